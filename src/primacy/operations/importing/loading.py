"""Creates a database from an archive of the source, and removes it again.

The load, the rehearsal and the comparison of definitions all use `restore`, so they behave alike.
The superuser creates the schemas and extensions while nothing else exists, and restores the grants
at the end. The *loader*, a temporary role called `NAME`, restores all that can run the source's
code. It owns the database until that is *handed over* to its real owner. An *archive* is here a
file from `pg_dump` with the source's definitions.
"""

import re
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from psycopg.sql import SQL, Identifier

from primacy.engines.seed import Report
from primacy.operations.importing import gate
from primacy.operations.importing.catalog import USER_SCHEMAS, configuration_relations, relations
from primacy.operations.importing.dumps import Dumps, Failure
from primacy.operations.importing.roles import Roles
from primacy.operations.importing.servers import NAME, Connection, Target, column, composed

_SCHEMAS = (
    f"SELECT nspname, pg_get_userbyid(nspowner) FROM pg_namespace WHERE oid IN ({USER_SCHEMAS})"
)
_MISSING_OBJECT = re.compile(r"(?!role ).* does not exist")
"""An extension has other objects in another version, and none if it is excluded."""
_LOADERS_DATABASES = f"SELECT datname FROM pg_database WHERE datdba = to_regrole('{NAME}')"


class Restored(NamedTuple):
    failures: list[Failure]
    skipped_grants: list[Failure]
    """They concern objects that the cluster does not have."""


def restore(
    dumps: Dumps,
    archive: Path,
    roles: Roles,
    target: Target,
    load_rows: Callable[[], None] | None = None,
) -> Restored:
    """Create the database for the loader, and return the statements that have failed.

    With `load_rows`, going on would take long, so any failure before the grants raises at once.
    """
    options = ["--exit-on-error"] if load_rows else []
    roles.create_database(target.database)
    with target.admin(target.database) as admin:
        failures = dumps.restore(archive, "foundation", target, *options)
        # Each schema, with the roles that get all rights on it until the objects exist.
        lent = [
            (Identifier(name), SQL(", ").join(map(Identifier, {NAME, *roles.owners} - {owner})))
            for name, owner in admin.execute(_SCHEMAS)
        ]
        for each in lent:  # A role cannot be given an object in a schema without this right.
            admin.execute(composed("GRANT ALL ON SCHEMA {} TO {}", *each))
        failures += dumps.restore(archive, "objects", target, "--section=pre-data", *options)
        admit_loader(admin)
        if load_rows:
            load_rows()
        failures += dumps.restore(archive, "objects", target, "--section=post-data", *options)
        for each in lent:
            admin.execute(composed("REVOKE ALL ON SCHEMA {} FROM {}", *each))
    refused = dumps.restore(archive, "grants", target)
    skipped = [each for each in refused if _MISSING_OBJECT.fullmatch(each.reason)]
    return Restored(failures + [each for each in refused if each not in skipped], skipped)


def admit_loader(admin: Connection) -> None:
    """Grant the loader what it needs in the copy, and does not get from the owners."""
    lacking = [each for each in relations(admin, "rS") if not each.has_full_owner]
    for each in (*lacking, *configuration_relations(admin)):
        rights = "SELECT, UPDATE" if each.kind == "S" else "SELECT, INSERT, DELETE, REFERENCES"
        admin.execute(composed(f"GRANT {rights} ON {{}} TO {NAME}", each.sql))
    for schema in column(admin, _SCHEMAS):
        admin.execute(composed("GRANT USAGE ON SCHEMA {} TO {}", schema, NAME))


def close_copy(target: Target, report: Report) -> None:
    """Let only the import write to the copy's tables, including any that are new."""
    with target.admin(target.database) as admin:
        admin.execute("SET synchronous_commit = local")
        if not gate.is_installed(admin):
            admin.execute(f"CREATE SCHEMA {NAME}")
            gate.set_copy(admin, is_closed=True)
        gate.install(admin, report)
        admit_loader(admin)


def drop_database(admin: Connection, name: str) -> None:
    admin.execute(composed("DROP DATABASE IF EXISTS {} WITH (FORCE)", name))


def drop_unfinished(admin: Connection) -> None:
    """Drop the databases that have not been handed over, which only the import can have used."""
    for name in column(admin, _LOADERS_DATABASES):
        drop_database(admin, name)
