"""The catalog of a PostgreSQL shard: the output of pg_dump, and the roles.

`base.py` explains entries and their comparison. They have three sources here: `postgresql_text.py`
divides the dump, `postgresql_roles.py` reads the roles and the database's properties, and a query
finds the *key triggers*, the internal triggers of foreign keys, that are not in their usual mode.

An `Entry` is an object, or one aspect of it such as its owner, with the statements that `create`
it. The first shard's entries are *wanted*, and are compared with the *actual* ones of another
shard. The *registered user* is the one with which primacy connects to a shard.
"""

import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Self

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from primacy.errors import Rejected, Unavailable
from primacy.net.keepalive import (
    libpq_keepalive,
)
from primacy.sharding.dumps import postgresql_text
from primacy.sharding.dumps.base import Dump, Entry, Phase, Step
from primacy.sharding.dumps.postgresql_roles import Globals, Names, alter_role
from primacy.sharding.query.sql.lexer import find, identifier, postgresql_literal, top_level
from primacy.sharding.sessions import ShardSession
from primacy.sharding.sessions.base import CONNECT_TIMEOUT_S
lazy from primacy.engines.postgresql.programs import find_bin_dir

LOCK_WAIT_S = 10

_OPTIONS = (
    "--schema-only --no-password --no-tablespaces --no-publications --no-subscriptions"
    f" --encoding=UTF8 --lock-wait-timeout={LOCK_WAIT_S}s -N primacy -N primacy_shard"
    " -T *._primacy_*"
)
_FORMATS = "-c standard_conforming_strings=on -c TimeZone=UTC -c bytea_output=hex"
_SETTINGS = (
    "RESET ROLE; SET search_path = ''; SET standard_conforming_strings = on; SET TimeZone = UTC;"
    " SET check_function_bodies = off; SET xmloption = content; SET statement_timeout = 0;"
    f" SET lock_timeout = '{LOCK_WAIT_S}s'; SET default_transaction_read_only = off"
)
_KEY_TRIGGERS = """
SELECT tgrelid::regclass::text, conname, tgenabled::text FROM pg_trigger
JOIN pg_constraint c ON c.oid = tgconstraint
WHERE tgisinternal AND tgenabled <> 'O' GROUP BY 1, 2, 3 ORDER BY 1, 2, 3"""
"""pg_dump does not show that DISABLE TRIGGER ALL has turned a foreign key off."""
_TRIGGER_MODES = {"O": "ENABLE", "D": "DISABLE", "R": "ENABLE REPLICA", "A": "ENABLE ALWAYS"}
_LASTING = re.compile("permission denied|version mismatch|authentication failed")
"""The errors of pg_dump that another attempt would not cure."""
_INSTALL = "Put a pg_dump that is at least as new as the servers on PATH."


class PostgresDump(Dump):
    def __init__(self, shard: str, session: ShardSession, url: str) -> None:
        super().__init__(shard, session, url)
        session.settings = [(_SETTINGS, None)]

    def read(self) -> None:
        self._globals = Globals(self.session.query)
        self._text = self._run_pg_dump()
        self._key_triggers = [_key_trigger(*row) for row in self.session.query(_KEY_TRIGGERS)]

    def _run_pg_dump(self) -> str:
        options: dict[str, Any] = {"connect_timeout": CONNECT_TIMEOUT_S, **libpq_keepalive()}
        options |= conninfo_to_dict(self._url)
        options["options"] = f"{options.get('options', '')} {_FORMATS}"
        environment = dict(os.environ)  # noqa: TID251 - passed on, as psycopg sees it too.
        if "password" in options:
            environment["PGPASSWORD"] = options.pop("password")
        command = [_program(), *_OPTIONS.split(), "--dbname", make_conninfo(**options)]
        done = subprocess.run(command, env=environment, capture_output=True, check=False)
        if not done.returncode:
            return done.stdout.decode()
        reason = " ".join(done.stderr.decode(errors="replace").splitlines()[:2])[:500]
        what = f"the catalog of {self.shard} cannot be read: {reason}"
        if not _LASTING.search(reason):
            raise Unavailable(what, hint="Try again.")
        hint = "The registered user must own every table, or be a member of the role that does."
        raise Rejected(what, hint=_INSTALL if "mismatch" in reason else hint)

    def entries(self) -> list[Entry]:
        roles = self._globals.entries(self._globals.names, only_used=False)
        return [*postgresql_text.parse(self._text), *self._key_triggers, *roles]

    def entries_for(self, other: Self) -> list[Entry]:
        """Return the entries that `other` must have, under its names for the user and database."""
        user, theirs = self._globals.names.user, other._globals.names
        if other._globals.has_role(user):  # Then that role owns the objects there too.
            theirs = Names(user, theirs.database)
        roles = self._globals.entries(theirs, only_used=True)
        return [*postgresql_text.parse(self._text, user, theirs.user), *self._key_triggers, *roles]

    def is_equivalent(self, wanted: Entry, actual: Entry) -> bool:
        """Whether two different texts can come from the same definition."""
        # Roles, owners and privileges are equal only if their texts are.
        if wanted.is_right:
            return False
        if postgresql_text.canonical(wanted.text) == postgresql_text.canonical(actual.text):
            return True
        with suppress(Rejected):
            return wanted.kind == "VIEW" and self._read_back(wanted) == self._read_back(actual)
        return False

    def _read_back(self, view: Entry) -> list[str]:
        """Return the view's definition as the server prints it after parsing it once more.

        A view that was created from a dump can print differently from its original.
        """
        sql, *rest = view.create
        parts = top_level(sql, "postgresql")
        start = parts[find(parts, "AS")].start
        self.session.begin()
        try:
            self.session.execute(f"CREATE TEMPORARY VIEW _primacy_view {sql[start:]}")
            [(query,)] = self.session.query("SELECT pg_get_viewdef('pg_temp._primacy_view')")
        finally:
            self.session.rollback()
        option = re.search(r"WITH \w+ CHECK OPTION$", sql)
        return [sql[:start], postgresql_text.canonical(query), option[0] if option else "", *rest]

    def removal(self, entry: Entry) -> Sequence[str]:
        """Return the statements that remove an entry. There are none if that could lose rows."""
        if entry.kind == "KEY TRIGGER":
            return entry.create[:1]
        return postgresql_text.removal(entry)

    def replacement(self, wanted: Entry, actual: Entry) -> tuple[Sequence[str], Sequence[str]]:
        """Return the statements that remove `actual`, and those that create `wanted`.

        The first are empty where the object can be changed in place.
        """
        if wanted.kind == "ROLE":
            return (), [alter_role(wanted, actual)]
        if wanted.kind == "ACL":
            extra = [each for each in actual.create if each not in wanted.create]
            return self.removal(Entry("", "", extra, kind="ACL")), wanted.create
        # A routine's `kind` goes on with its signature.
        if wanted.kind.startswith(("FUNCTION ", "PROCEDURE ")) or wanted.kind == "VIEW":
            sql, *rest = wanted.create
            return (), [sql.replace("CREATE", "CREATE OR REPLACE", 1), *rest]
        return ((), wanted.create) if wanted.is_right else super().replacement(wanted, actual)

    def _prepared(self, step: Step) -> list[str]:
        """Return the step's statements, inside a temporary GRANT if a change of owner needs one.

        A new owner needs CREATE on the object's schema, which it may have lost since.
        """
        statements = step.executable()
        is_owner = step.entry.phase == Phase.OWNER
        if not (is_owner and (change := postgresql_text.new_owner(statements[0]))):
            return statements
        schema, role = change
        names = (
            identifier(top_level(each, "postgresql")[0], "postgresql") for each in (role, schema)
        )
        arguments = ", ".join(map(postgresql_literal, names))
        if self.session.query(f"SELECT has_schema_privilege({arguments}, 'CREATE')")[0][0]:
            return statements
        privilege = f"CREATE ON SCHEMA {schema}"
        return [f"GRANT {privilege} TO {role}", *statements, f"REVOKE {privilege} FROM {role}"]


def _key_trigger(table: str, constraint: str, mode: str) -> Entry:
    """Describe a constraint whose triggers are in an unusual mode.

    The entry's first statement restores the usual mode, and so also serves to remove it.
    """
    statements = [_set_trigger_mode(table, constraint, each) for each in ("O", mode)]
    label = f"disabled check of constraint {table.removeprefix('public.')}.{constraint}"
    return Entry(label, mode, statements, Phase.PRIVILEGE, kind="KEY TRIGGER")


def _set_trigger_mode(table: str, constraint: str, mode: str) -> str:
    """The triggers are named after their OIDs, so the shard has to look them up."""
    alter = postgresql_literal(f"ALTER TABLE ONLY {table} {_TRIGGER_MODES[mode]} TRIGGER ")
    return "DO " + postgresql_literal(
        "DECLARE t name; BEGIN FOR t IN SELECT tgname FROM pg_trigger JOIN pg_constraint c"
        f" ON c.oid = tgconstraint WHERE tgrelid = {postgresql_literal(table)}::regclass"
        f" AND conname = {postgresql_literal(constraint)}"
        f" LOOP EXECUTE {alter} || quote_ident(t); END LOOP; END"
    )


def _program() -> str:
    try:
        return shutil.which("pg_dump") or str(find_bin_dir() / "pg_dump")
    except Rejected:
        raise Rejected("comparing the shards' catalogs needs pg_dump", hint=_INSTALL) from None
