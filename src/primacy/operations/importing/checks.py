"""Finds all that stands in the way of an import, and what it would leave out.

A *rehearsal* tries the import in the cluster without the tables' rows. The checks here concern what
it cannot try: the login's rights on the source, replication, and the conditions for the rehearsal
itself. The source is only read. `admin` is always the superuser's connection to the cluster.

`about(names, problem, remedy)` yields a finding only if there are any names. `target.owner()` is
None unless the cluster already has the database. The *login* is the role in the source's URL.
"""

from collections.abc import Iterator, Mapping
from contextlib import closing
from typing import NamedTuple

import psycopg

from primacy.engines.seed import Report
from primacy.operations.adoption.api import Finding, about
from primacy.operations.importing import following, gate, rehearsal
from primacy.operations.importing.catalog import (
    EXTENSIONS,
    RELATIONS,
    UNCOPIED_CONFIGURATION,
    USER_SCHEMAS,
    relations,
)
from primacy.operations.importing.record import Record, has_loader, read_ledger
from primacy.operations.importing.roles import Roles, without_password
from primacy.operations.importing.servers import (
    NAME,
    Connection,
    PooledSource,
    Target,
    column,
    connect_source,
    lock_out_other_commands,
    major_version,
    reason_of,
    value,
)
from primacy.replication.records import DISPOSABLE

SOURCE_VERSION_MIN = 13
FOLLOWING_VERSION_MIN = 16
LARGE_OBJECTS_MAX = 100_000
RELATIONS_MAX = 100_000

_OFFLINE = "Or use --offline."
_AFTERWARDS = "Create them after the cutover if you need them, with `primacy sql --admin`."
_UNUSABLE_SCHEMAS = f"""
SELECT nspname FROM pg_namespace WHERE oid IN ({USER_SCHEMAS})
  AND NOT has_schema_privilege(oid, 'USAGE')"""
_SCHEMAS_WITH_LOGINS_TABLES = f"""
SELECT DISTINCT nspname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE c.oid IN ({RELATIONS}) AND relkind = 'r' AND pg_has_role(relowner, 'USAGE')"""
_IAM_USERS = """
SELECT rolname FROM pg_roles
WHERE NOT rolsuper AND pg_has_role(oid, to_regrole('rds_iam'), 'MEMBER')"""
_UNVALIDATED_DOMAINS = f"""
SELECT format('%s of %s', conname, contypid::regtype) FROM pg_constraint
WHERE contypid <> 0 AND NOT convalidated AND connamespace IN ({USER_SCHEMAS})"""
"""An update on the source checks only the values that it sets, but a subscriber checks them all."""
# Each entry has a query that lists offending objects, the problem and its remedy.
_BLOCKING = (
    (
        f"SELECT oid::regclass::text FROM pg_class WHERE oid IN ({RELATIONS})"
        " AND relforcerowsecurity AND row_security_active(oid)",
        "row security hides rows from the owners of these tables",
        "Use a login with BYPASSRLS. Or run ALTER TABLE ... NO FORCE ROW LEVEL SECURITY, which"
        " shows their owners all rows, and force it again after the cutover.",
    ),
    (_UNUSABLE_SCHEMAS, "the login cannot use these schemas", "Grant it USAGE on them."),
    (
        f"SELECT unnest(current_setting('{NAME}.schemas')::name[])"
        " EXCEPT SELECT nspname FROM pg_namespace"
        f" UNION (SELECT unnest(current_setting('{NAME}.extensions')::name[])"
        " EXCEPT SELECT extname FROM pg_extension)",
        "the source does not have these excluded schemas or extensions",
        "Give one exact name with each option.",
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
    "publications": f"SELECT pubname FROM pg_publication WHERE pubname !~ '^{NAME}'",
    "subscriptions": "SELECT subname FROM pg_subscription JOIN pg_database d ON d.oid = subdbid"
    " WHERE datname = current_database()",
    "rows of extensions' tables": UNCOPIED_CONFIGURATION,
    "grants and revocations on built-in functions": "SELECT DISTINCT proname FROM pg_proc p"
    " LEFT JOIN pg_init_privs ON (classoid, objoid) = (p.tableoid, p.oid)"
    " WHERE pronamespace = 'pg_catalog'::regnamespace AND proacl IS DISTINCT FROM initprivs",
}
_NOTES = (
    (
        rehearsal.FUNCTIONS_WITHOUT_PATH,
        "the import fails if these functions use a table or function without naming its schema",
        "If they do, run ALTER FUNCTION ... SET search_path = public for them before you begin.",
    ),
    (
        f"SELECT oid::regclass::text FROM pg_class WHERE oid IN ({RELATIONS})"
        " AND relkind = 'r' AND relpersistence = 'u'",
        "a failover empties these unlogged tables, and their rows prevent a switchover",
        f"Before you begin, run ALTER TABLE ... SET LOGGED, or give them the comment {DISPOSABLE}.",
    ),
)
_FIRING_TWICE = f"""
SELECT tgrelid::regclass || '.' || tgname FROM pg_trigger
WHERE tgenabled IN ('A', 'R') AND tgname <> '{NAME}' AND tgrelid IN ({RELATIONS})"""
_FREE_SLOTS = """
SELECT current_setting('max_replication_slots')::int - count(*) FROM pg_replication_slots"""


class Verdict(NamedTuple):
    findings: list[Finding]
    suggested_options: list[str]
    """They would leave out what seems to be the provider's, or avoid a name that is taken."""


def check(record: Record, target: Target, report: Report) -> Verdict:
    """Run the checks and the rehearsal, after removing what an earlier rehearsal has left."""
    try:
        with record.connect() as source, target.admin() as admin:
            lock_out_other_commands(admin)
            rehearsal.clear(record, target)
            return _check(record, source, admin, target, report)
    except PooledSource as error:
        return Verdict([Finding(error.what, error.hint)], [])


def _check(
    record: Record, source: Connection, admin: Connection, target: Target, report: Report
) -> Verdict:
    version = major_version(source)
    if not SOURCE_VERSION_MIN <= version <= target.version:
        problem = f"the source has version {version}, and the cluster {target.version}"
        remedy = f"The source needs at least {SOURCE_VERSION_MIN}, and the cluster no less."
        return Verdict([Finding(problem, remedy)], [])
    if has_loader(admin):  # That role exists for as long as an import does.
        address = read_ledger(admin, record).source_address
        remedy = "Finish it with --cutover, or run `primacy import URL --cancel` with its URL."
        return Verdict([Finding(f"an import of {address} has not ended", remedy)], [])
    source.execute("SET default_transaction_read_only = on")
    roles = Roles(source, admin, record)
    findings = [
        *_of_source(source),
        *_of_cluster(source, admin, target),
        *_of_owners(source, roles),
        *roles.unwanted_merges(),
    ]
    if any(each.is_blocking for each in findings):
        remedy = "It runs once the obstacles above are gone, and may find more."
        findings.append(Finding("the rehearsal has not run", remedy, is_blocking=False))
    else:
        findings += rehearsal.rehearse(record, source, admin, target, report)
    findings += _of_roles(source, admin, roles)
    findings += about(
        column(source, gate.ENABLED_SUBSCRIPTIONS),
        gate.SUBSCRIPTIONS_PROBLEM,
        gate.SUBSCRIPTIONS_REMEDY,
        is_blocking=record.is_offline,
    )
    if not record.is_offline:
        findings += _of_following(source, admin, record.source, target)
    findings.sort(key=lambda each: not each.is_blocking)
    return Verdict(findings, _suggested_options(source, admin, target, roles))


def _suggested_options(
    source: Connection, admin: Connection, target: Target, roles: Roles
) -> list[str]:
    """Return the options that would leave out a provider's objects, or avoid a name in use.

    A schema seems to be the provider's if it is an obstacle and has no table of the login's.
    """
    schemas = {each.schema for each in roles.ownership if not each.is_held_by_login}
    schemas.update(column(source, _UNUSABLE_SCHEMAS))
    schemas -= {"", "public", *column(source, _SCHEMAS_WITH_LOGINS_TABLES)}
    options = [f"--exclude-schema={name}" for name in sorted(schemas)]
    options += [f"--exclude-extension={name}" for name in _missing_extensions(source, admin)]
    if target.owner() is not None:
        options.append(f"--database={target.database}_imported")
    return options


def _missing_extensions(source: Connection, admin: Connection) -> list[str]:
    used = column(source, f"SELECT extname FROM ({EXTENSIONS}) AS kept")
    return sorted({*used} - {*column(admin, "SELECT name FROM pg_available_extensions")})


def _of_source(source: Connection) -> Iterator[Finding]:
    for query, problem, remedy in _BLOCKING:
        yield from about(column(source, query), problem, remedy)
    for query, problem, remedy in _NOTES:
        yield from about(column(source, query), problem, remedy, is_blocking=False)
    if gate.is_installed(source):
        yield Finding(
            f"the source has the schema {NAME} of another import",
            "Run `primacy import URL --cancel` for the cluster that it went to.",
        )
    for what, query in _LEFT_OUT.items():
        problem = f"these {what} will not be copied"
        yield from about(column(source, query), problem, _AFTERWARDS, is_blocking=False)


def _of_cluster(source: Connection, admin: Connection, target: Target) -> Iterator[Finding]:
    if target.owner() is not None:
        remedy = "Choose another name with --database."
        yield Finding(f"the cluster already has a database {target.database}", remedy)
    yield from about(
        _missing_extensions(source, admin),
        "the cluster lacks these extensions",
        "Install them on every host, or leave them out with --exclude-extension.",
    )


def _of_owners(source: Connection, roles: Roles) -> Iterator[Finding]:
    lacking = {each.owner for each in roles.ownership if not each.is_held_by_login}
    with_iam = lacking & {*column(source, _IAM_USERS)}
    yield from about(
        sorted(lacking - with_iam),
        "the login lacks the rights of these owners",
        "Grant it those that are yours. Leave a provider's objects out with --exclude-schema.",
    )
    yield from about(
        sorted(with_iam),
        "the login lacks the rights of these owners, which are members of rds_iam",
        "Move rds_iam to a separate login before you grant them. Otherwise RDS stops accepting"
        " this login's password.",
    )
    yield from about(
        sorted({each.owner for each in roles.ownership} - lacking - roles.owners),
        "the cluster reserves the names of these owners for itself",
        "Roles of these names can reach the cluster's hosts. Use other roles on the source, or"
        " create the cluster with another postgresql.superuser.",
    )


def _of_roles(source: Connection, admin: Connection, roles: Roles) -> Iterator[Finding]:
    yield from about(
        roles.withheld_memberships(of_existing=True),
        "roles that the cluster already has would gain these memberships",
        "Rename the cluster's roles. Or, if they are the same users, create and grant these roles"
        " with `primacy sql --admin`.",
    )
    known = roles.names(exist=True)
    with_password = {*known} - {*without_password(admin, known)}
    with_password |= {source.info.user} if source.info.password else set()
    for names, problem, remedy in (
        (
            known,
            "these roles exist and are not copied",
            "They keep their attributes and passwords.",
        ),
        (
            roles.withheld_memberships(of_existing=False),
            "these memberships will not be copied, because they give other rights in the cluster",
            "If you need one, grant it after the load with `primacy sql --admin`.",
        ),
        (
            roles.with_access_to_all_databases(),
            "these memberships will apply to the cluster's other databases too",
            "To prevent that, revoke CONNECT on those from PUBLIC.",
        ),
        ([*roles.left_out()], "these will not be copied", _AFTERWARDS),
        (
            [each for each in roles.having("LOGIN") if each not in with_password],
            "these roles will need a password",
            r"After the load, run `primacy sql --admin -c '\password ROLE'` for each in use.",
        ),
    ):
        yield from about(names, problem, remedy, is_blocking=False)


def _of_following(
    source: Connection, admin: Connection, login: Mapping[str, str], target: Target
) -> Iterator[Finding]:
    """Check that the cluster can follow the source by logical replication."""
    if target.version < FOLLOWING_VERSION_MIN:
        yield Finding(
            f"a cluster of version {target.version} would apply changes as a superuser",
            f"Use version {FOLLOWING_VERSION_MIN} or later. {_OFFLINE}",
        )
    if value(source, "SHOW wal_level") != "logical":
        yield Finding(
            "the source's wal_level is not logical",
            "Change it, and restart the source. RDS has rds.logical_replication for that, and Cloud"
            f" SQL has cloudsql.logical_decoding. {_OFFLINE}",
        )
    if value(source, _FREE_SLOTS) < 1:
        yield Finding("the source has no free slot", f"Raise max_replication_slots. {_OFFLINE}")
    # These texts describe the step that is tried next, and are reported if it fails.
    problem = "the login cannot use replication"
    remedy = "Grant it REPLICATION, or the provider's role for that."
    try:  # Providers grant this right without the attribute, so it is tried.
        with closing(connect_source(login, replication="database")):
            problem = "the cluster's primary cannot connect to the source"
            remedy = "Let every host reach it, and give them the URL's files under the same paths."
        following.try_subscribing(admin, source, login)
    except psycopg.Error as error:
        yield Finding(f"{problem}: {reason_of(error)}", f"{remedy} {_OFFLINE}")
    problem = "these triggers would fire again in the cluster"
    yield from about(column(source, _FIRING_TWICE), problem, f"Enable them as usual. {_OFFLINE}")
    yield from about(
        column(source, _UNVALIDATED_DOMAINS),
        "the cluster could not follow changes of rows that break these NOT VALID constraints",
        "Run ALTER DOMAIN ... VALIDATE CONSTRAINT, or drop them until after the cutover."
        f" {_OFFLINE}",
    )
    late = [each for each in relations(source, "r") if not each.can_be_followed]
    size_bytes = sum(each.size_bytes for each in late)
    size_bytes += value(source, "SELECT pg_table_size('pg_largeobject')")
    yield from about(
        ["sequences", "large objects", *map(str, sorted(late, key=lambda it: -it.size_bytes))],
        f"these are copied while the cutover pauses writes ({size_bytes / 1e6:,.1f} MB)",
        "A logged table is followed instead if it has a primary key or a replica identity index.",
        is_blocking=False,
    )
