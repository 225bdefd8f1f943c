"""Finds all that stands in the way of an import, and what it would leave out. Changes nothing."""

from collections.abc import Iterator, Mapping
from contextlib import closing

import psycopg

from primacy.operations.adoption.api import Finding, about
from primacy.operations.importing import following, gate
from primacy.operations.importing.catalog import RELATIONS, USER_SCHEMAS, relations
from primacy.operations.importing.loading import EXTENSION_TABLES, find_programs
from primacy.operations.importing.roles import Roles, owners_of, without_password
from primacy.operations.importing.servers import (
    NAME,
    Connection,
    Target,
    column,
    connect_source,
    major_version,
    reason_of,
    value,
)

SOURCE_VERSION_MIN = 13
FOLLOWING_VERSION_MIN = 16
LARGE_OBJECTS_MAX = 100_000
RELATIONS_MAX = 100_000

_OFFLINE = "Or use --offline."
_AFTERWARDS = "Create them after the cutover if you need them, with `primacy sql --admin`."
_BLOCKING = (
    (
        f"SELECT oid::regclass::text FROM pg_class WHERE oid IN ({RELATIONS})"
        " AND relrowsecurity AND relforcerowsecurity",
        "row security hides rows from the owners of these tables",
        "Run ALTER TABLE ... NO FORCE ROW LEVEL SECURITY, and force it again in the cluster. Their"
        " owners see all rows meanwhile.",
    ),
    (
        f"SELECT p.oid::regproc::text FROM pg_proc p JOIN pg_language l ON l.oid = prolang"
        f" WHERE pronamespace IN ({USER_SCHEMAS}) AND NOT lanpltrusted AND prokind <> 'a'"
        " AND NOT EXISTS (SELECT FROM pg_depend"
        " WHERE classid = 'pg_proc'::regclass AND objid = p.oid AND deptype IN ('e', 'i'))",
        "only a superuser could create these functions",
        "Drop them, and create them again in the cluster.",
    ),
    (
        "SELECT srvname FROM pg_foreign_server",
        "the passwords of these foreign servers cannot be read",
        "Drop them, and create them again in the cluster.",
    ),
    (
        f"SELECT nspname FROM pg_namespace WHERE oid IN ({USER_SCHEMAS})"
        " AND NOT has_schema_privilege(oid, 'USAGE')",
        "the login cannot use these schemas",
        "Grant it USAGE on them.",
    ),
    (
        "SELECT current_database() WHERE NOT has_database_privilege(current_database(), 'CREATE')",
        "the login cannot create a schema in the database",
        "Log in as its owner.",
    ),
    (
        "SELECT current_database() WHERE pg_is_in_recovery()",
        "the source is a replica",
        "Give the URL of its primary.",
    ),
    (
        f"SELECT 'large objects' FROM pg_largeobject_metadata HAVING count(*) > {LARGE_OBJECTS_MAX}"
        f" UNION SELECT 'relations' FROM pg_class HAVING count(*) > {RELATIONS_MAX}",
        f"the source has more than {RELATIONS_MAX:,} of these",
        "Use pg_dump instead.",
    ),
)
_LEFT_OUT = {
    "event triggers": "SELECT evtname FROM pg_event_trigger",
    "publications": f"SELECT pubname FROM pg_publication WHERE pubname <> '{NAME}'",
    "subscriptions": "SELECT subname FROM pg_subscription JOIN pg_database d ON d.oid = subdbid"
    " WHERE datname = current_database()",
    "rows of extensions' tables": EXTENSION_TABLES,
}
_WITHOUT_PATH = """
SELECT DISTINCT p.oid::regproc::text FROM pg_depend JOIN pg_proc p ON p.oid = refobjid
JOIN pg_language l ON l.oid = prolang LEFT JOIN pg_rewrite r ON r.oid = objid
WHERE refclassid = 'pg_proc'::regclass AND lanname NOT IN ('c', 'internal') AND prosrc <> ''
  AND NOT EXISTS (SELECT FROM unnest(proconfig) AS setting WHERE setting ~ '^search_path=')
  AND CASE classid WHEN 'pg_rewrite'::regclass
    THEN ev_class IN (SELECT oid FROM pg_class WHERE relkind = 'm')
    WHEN 'pg_attrdef'::regclass THEN objid IN (SELECT d.oid FROM pg_attrdef d JOIN pg_attribute
      ON (attrelid, attnum) = (adrelid, adnum) WHERE attgenerated <> '')
    ELSE classid IN ('pg_constraint'::regclass, 'pg_class'::regclass) END"""
"""The functions that constraints, indexes, generated columns and materialized views call."""
_NOTES = (
    (
        _WITHOUT_PATH,
        "the import fails if these functions use a table or function without naming its schema",
        "If they do, run ALTER FUNCTION ... SET search_path = public for them before you begin.",
    ),
    (
        "SELECT oid::regclass::text FROM pg_class WHERE relkind = 'r' AND relpersistence = 'u'",
        "the cluster empties these unlogged tables at every change of primary",
        "To keep their rows, run ALTER TABLE ... SET LOGGED before you begin.",
    ),
)
_FIRING_TWICE = f"""
SELECT tgrelid::regclass || '.' || tgname FROM pg_trigger
WHERE tgenabled IN ('A', 'R') AND tgname <> '{NAME}' AND tgrelid IN ({RELATIONS})"""
_FREE_SLOTS = """
SELECT current_setting('max_replication_slots')::int - count(*) FROM pg_replication_slots"""


def check(login: Mapping[str, str], target: Target, *, is_offline: bool) -> list[Finding]:
    with connect_source(login) as source, target.admin() as admin:
        version = major_version(source)
        if not SOURCE_VERSION_MIN <= version <= target.version:
            problem = f"the source has version {version}, and the cluster {target.version}"
            remedy = f"The source needs at least {SOURCE_VERSION_MIN}, and the cluster no less."
            return [Finding(problem, remedy)]
        found = [*_of_source(source), *_of_cluster(source, admin, target)]
        found += _of_roles(source, admin)
        if not is_offline:
            found += _of_following(source, admin, login, target)
    return sorted(found, key=lambda each: not each.is_blocking)


def _of_source(source: Connection) -> Iterator[Finding]:
    for query, problem, remedy in _BLOCKING:
        yield from about(column(source, query), problem, remedy)
    for query, problem, remedy in _NOTES:
        yield from about(column(source, query), problem, remedy, is_blocking=False)
    if gate.is_installed(source):
        yield Finding(
            f"the source has the schema {NAME} of another import",
            "Cancel that in the directory in which it began, or see the guide to importing.",
        )
    for what, query in _LEFT_OUT.items():
        problem = f"these {what} will not be copied"
        yield from about(column(source, query), problem, _AFTERWARDS, is_blocking=False)


def _of_cluster(source: Connection, admin: Connection, target: Target) -> Iterator[Finding]:
    if value(admin, "SELECT true FROM pg_database WHERE datname = %s", target.database):
        yield Finding(
            f"the cluster already has a database {target.database}",
            "Drop it with `primacy sql --admin` if it is unused, or rename the source's.",
        )
    if value(admin, f"SELECT to_regrole('{NAME}')::oid"):
        yield Finding("another import into this cluster has not ended", "Finish or cancel it.")
    offered = column(admin, "SELECT name FROM pg_available_extensions")
    used = column(source, "SELECT extname FROM pg_extension")
    yield from about(
        [each for each in used if each not in offered],
        "the cluster lacks these extensions",
        "Install them on every host. Drop those that only the provider has.",
    )
    if find_programs(target, major_version(source)) is None:
        yield Finding(
            f"this machine has no pg_dump of version {target.version}",
            f"Install it. On Debian: apt-get install postgresql-client-{target.version}",
        )


def _of_roles(source: Connection, admin: Connection) -> Iterator[Finding]:
    roles, owners = Roles(source, admin), owners_of(source)
    lacks = "SELECT name FROM unnest(%s::name[]) AS name WHERE NOT pg_has_role(name, 'USAGE')"
    yield from about(
        column(source, lacks, owners),
        "the login lacks the rights of these owners",
        "Grant it those roles, or give their objects to one of its own.",
    )
    yield from about(
        [each for each in owners if roles.is_reserved(each)],
        "the cluster reserves the names of these owners for itself",
        "Use another role on the source, or create the cluster with another postgresql.superuser.",
    )
    for locale in dict.fromkeys(roles.locales):
        try:
            admin.execute("SELECT set_config('lc_time', %s, true)", [locale])
        except psycopg.errors.InvalidParameterValue:
            remedy = "Install it on every host, and restart the databases."
            yield Finding(f"the cluster lacks the locale {locale}", remedy)
    known = roles.names(exist=True)
    with_password = {*known} - {*without_password(admin, known)}
    with_password |= {source.info.user} if source.info.password else set()
    for names, problem, remedy in (
        (known, "the cluster already has these roles", "They keep their attributes and passwords."),
        ([*roles.left_out()], "these will not be copied", _AFTERWARDS),
        (
            [each for each in roles.logins() if each not in with_password],
            "these roles will need a password",
            r"Once they exist, run `primacy sql --admin -c '\password ROLE'` for each in use.",
        ),
    ):
        yield from about(names, problem, remedy, is_blocking=False)


def _of_following(
    source: Connection, admin: Connection, login: Mapping[str, str], target: Target
) -> Iterator[Finding]:
    if target.version < FOLLOWING_VERSION_MIN:
        yield Finding(
            f"a cluster of version {target.version} would apply changes as a superuser",
            f"Use version {FOLLOWING_VERSION_MIN} or later. {_OFFLINE}",
        )
    if value(source, "SHOW wal_level") != "logical":
        yield Finding("the source's wal_level is not logical", f"Change it there. {_OFFLINE}")
    if value(source, _FREE_SLOTS) < 1:
        yield Finding("the source has no free slot", f"Raise max_replication_slots. {_OFFLINE}")
    problem = "the login cannot use replication"
    remedy = "Grant it REPLICATION, or the provider's role for that."
    try:  # Providers grant this right without the attribute, so it is tried.
        with closing(connect_source(login, replication="database")):
            problem = "the cluster's primary cannot connect to the source"
            remedy = "Let every host reach it, and give them any sslrootcert under the same path."
        following.try_subscribing(admin, source, login)
    except psycopg.Error as error:
        yield Finding(f"{problem}: {reason_of(error)}", f"{remedy} {_OFFLINE}")
    problem = "these triggers would fire again in the cluster"
    yield from about(column(source, _FIRING_TWICE), problem, f"Enable them as usual. {_OFFLINE}")
    late = [each for each in relations(source, "r") if not each.can_be_published]
    size_bytes = sum(each.size_bytes for each in late)
    size_bytes += value(source, "SELECT pg_table_size('pg_largeobject')")
    yield from about(
        ["sequences", "large objects", *map(str, sorted(late, key=lambda it: -it.size_bytes))],
        f"these are copied while the cutover pauses writes ({size_bytes / 1e6:,.1f} MB)",
        "A logged table is followed instead if it has a primary key or a replica identity index.",
        is_blocking=False,
    )
