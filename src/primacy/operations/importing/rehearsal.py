"""Tries an import without the rows of its tables, and removes it again.

No list of checks can foresee what a server will refuse. The rehearsal therefore runs the import's
own code in the cluster: it creates the roles and the database, and runs the cutover's statements.
The source is only read. The database has its real name, because an extension can insist on that.

The *loader* is the import's temporary role, and is called `NAME`. The *ledger*, a comment on that
role, lists what has been created, so that `clear` can remove it even after a crash.

The *source* is the database to import, and the `Record` has the import's options. `admin` is the
superuser's connection to the cluster, and `copy` the loader's. `about` makes one finding for a list
of names, or none if that is empty.
"""

import shlex
from collections.abc import Iterator

import psycopg
from msgspec.structs import replace
from psycopg.errors import UndefinedFunction, UndefinedObject, UndefinedTable

from primacy.engines.seed import Report
from primacy.errors import PrimacyError, Rejected
from primacy.operations.adoption.api import Finding, about
from primacy.operations.importing import comparing, loading, roles, views
from primacy.operations.importing.catalog import USER_SCHEMAS, configuration_relations, relations
from primacy.operations.importing.dumps import Dumps, Failure
from primacy.operations.importing.record import Record, read_ledger, write_ledger
from primacy.operations.importing.servers import (
    NAME,
    Connection,
    Target,
    composed,
    reason_of,
    value,
)

FAILURES_SHOWN = 20
SAMPLE_ROWS = 20
_FAULTS_OF_DEFINITIONS = ("0A", "3F", "42")
"""Classes of SQLSTATE. Other errors, such as a division by zero, may be due to the empty tables."""
_HAS_ADMITTED_LOADER = f"""
SELECT true FROM pg_database, aclexplode(datacl)
WHERE datname = %s AND grantee = to_regrole('{NAME}')"""
FUNCTIONS_WITHOUT_PATH = f"""
SELECT DISTINCT p.oid::regproc::text FROM pg_depend JOIN pg_proc p ON p.oid = refobjid
JOIN pg_language l ON l.oid = prolang LEFT JOIN pg_rewrite r ON r.oid = objid
WHERE refclassid = 'pg_proc'::regclass AND lanname NOT IN ('c', 'internal') AND prosrc <> ''
  AND pronamespace IN ({USER_SCHEMAS})
  AND NOT EXISTS (SELECT FROM unnest(proconfig) AS setting WHERE setting ~ '^search_path=')
  AND CASE classid WHEN 'pg_rewrite'::regclass
    THEN ev_class IN (SELECT oid FROM pg_class WHERE relkind = 'm')
    WHEN 'pg_attrdef'::regclass THEN objid IN (SELECT d.oid FROM pg_attrdef d JOIN pg_attribute
      ON (attrelid, attnum) = (adrelid, adnum) WHERE attgenerated <> '')
    ELSE classid IN ('pg_constraint'::regclass, 'pg_class'::regclass) END"""
"""The users' functions that an import runs, and that depend on their caller's `search_path`.

The deciding filter is `NOT EXISTS`: the function sets no `search_path` of its own. The tests of
`lanname` and `prosrc` leave out compiled functions, and SQL bodies such as `BEGIN ATOMIC`, whose
names were resolved when they were created.

The `CASE` looks at the object that calls the function. It keeps materialized views (`pg_rewrite`),
generated columns (`pg_attrdef`), constraints (`pg_constraint`) and indexes (`pg_class`).
"""


def rehearse(
    record: Record, source: Connection, admin: Connection, target: Target, report: Report
) -> list[Finding]:
    """Return what would make the import fail.

    `admin` must hold the import's lock, and the cluster must have no other import.
    """

    def show(step: str) -> None:
        report(f"rehearsal: {step}")

    findings: list[Finding] = []
    try:
        write_ledger(admin, replace(read_ledger(admin, record), is_rehearsal=True))
        findings.extend(_load(record, source, admin, target, show))
        if not any(each.is_blocking for each in findings):
            findings.extend(_cut_over(record, source, target, show))
    except Rejected as error:
        findings.append(Finding(error.what, error.hint))
    except (psycopg.Error, PrimacyError) as error:
        remedy = (
            "If the cluster lacks a locale or a file, install it on every host and restart the"
            " databases. Otherwise change the source, or use --exclude-schema."
        )
        findings.append(Finding(f"the rehearsal has failed: {reason_of(error)}", remedy))
    finally:
        clear(record, target)
    return findings


def clear(record: Record, target: Target) -> None:
    """Remove what a rehearsal has created, if anything. The import's lock must be held."""
    with target.admin() as admin:
        ledger = read_ledger(admin, record)
        if ledger.is_rehearsal:
            loading.drop_unfinished(admin)
            # Only a database that has a grant for the loader is the rehearsal's own.
            if value(admin, _HAS_ADMITTED_LOADER, ledger.copy_name):
                loading.drop_database(admin, ledger.copy_name)
            roles.drop_with_loader(admin, ledger.new_roles)


def _load(
    record: Record, source: Connection, admin: Connection, target: Target, report: Report
) -> Iterator[Finding]:
    """Create the roles and the database with its definitions, and yield what fails."""
    dumps = Dumps(record, source, target, report)
    source_roles = roles.Roles(source, admin, record)
    source_roles.copy()
    with dumps.archive() as archive:
        failures, skipped_grants = loading.restore(dumps, archive, source_roles, target)
    yield from map(_finding_of, failures[:FAILURES_SHOWN])
    further = [each.statement for each in failures[FAILURES_SHOWN:]]
    yield from about(further, "further statements fail", "They may follow from those above.")
    # A failed statement can leave objects missing. Skipped grants and failing functions could then
    # be mere consequences, so both are reported only if nothing has failed.
    if not failures:
        yield from about(
            [each.reason.removesuffix(" does not exist") for each in skipped_grants],
            "the cluster will lack these objects, so their grants will not be copied",
            "If an extension's newer version replaces one, check its grants after the cutover.",
            is_blocking=False,
        )
    # The import's last two steps are rehearsed in any case: closing the copy to other writers, and
    # giving it the source's owner and settings. As in the import, rows go in before the latter.
    loading.close_copy(target, report)
    if not failures:
        yield from _try_functions(source, target, report)
    source_roles.hand_over(target.database)


def _finding_of(failure: Failure) -> Finding:
    remedy = (
        "If it needs something that is missing or excluded, provide that. Otherwise use"
        " --exclude-schema, or drop it on the source and create it after the cutover with"
        " `primacy sql --admin`."
    )
    if failure.statement.startswith("CREATE EXTENSION IF NOT EXISTS "):
        # The extension's name is the word after EXISTS.
        name = failure.statement.split()[5].strip('"')
        remedy = (
            "Put what it needs, such as shared_preload_libraries, into postgresql.settings."
            f" Or add --exclude-extension {shlex.quote(name)}."
        )
    return Finding(f"the cluster refuses `{failure.statement}`: {failure.reason}", remedy)


def _try_functions(source: Connection, target: Target, report: Report) -> Iterator[Finding]:
    """Report the tables whose constraints or indexes call a function that cannot find a name.

    A function looks up its names only when it is given a row. A few rows therefore pass through a
    temporary table, which keeps them out of the WAL.
    """
    if not value(source, FUNCTIONS_WITHOUT_PATH):
        return
    with target.loader() as copy:
        for table in (each for each in relations(source, "r") if each.size_bytes):
            report(f"trying the constraints and indexes of {table}")
            # The temporary table only shares its name with the loader's role.
            sample = table._replace(schema="pg_temp", name=NAME)
            creation = composed("CREATE TABLE {} (LIKE {} INCLUDING ALL)", sample.sql, table.sql)
            rows = composed(f"FROM ONLY {{}} LIMIT {SAMPLE_ROWS}", table.sql)
            try:
                with copy.transaction(force_rollback=True):
                    copy.execute(creation)
                    comparing.copy_rows(source, copy, sample, rows)
            except (UndefinedFunction, UndefinedObject, UndefinedTable) as error:
                yield Finding(
                    f"the rows of {table} cannot be loaded: {reason_of(error)}",
                    "Run ALTER FUNCTION ... SET search_path = public for the functions that its"
                    " constraints, indexes and generated columns call.",
                )
            except psycopg.Error:  # A check may be NOT VALID, or read a table that is empty here.
                if copy.broken or source.broken:
                    raise


def _cut_over(
    record: Record, source: Connection, target: Target, report: Report
) -> Iterator[Finding]:
    """Run the cutover's statements on tables without rows, and roll them back."""
    # These are the tables, the sequences and the materialized views. A `condition` ends the query
    # for a table's rows, so with "LIMIT 0", `make_equal` sees no rows on either side to copy.
    found = [each._replace(condition="LIMIT 0") for each in relations(source, "rSm")]
    with target.loader() as copy, source.transaction(), copy.transaction(force_rollback=True):
        # A table `can_be_followed` if logical replication can carry its changes. That depends on
        # its owner's rights, such as BYPASSRLS, so it can hold on the source and not in the copy.
        followable = {str(each) for each in relations(copy, "r") if each.can_be_followed}
        if not record.is_offline:
            yield from about(
                [str(it) for it in found if it.can_be_followed and str(it) not in followable],
                "in the cluster, the owners of these tables could not apply the source's changes",
                "Give them BYPASSRLS there too. Or use --offline.",
            )
        comparing.make_equal(source, copy, found, report)
        for relation in configuration_relations(source):
            try:
                with copy.transaction():
                    comparing.make_equal(source, copy, [relation], report)
            except psycopg.Error as error:
                yield Finding(
                    f"the extension's rows in {relation} cannot be copied: {reason_of(error)}",
                    "Give both sides the same version of it. Or use --exclude-extension.",
                )
        for view, failure in views.refresh(source, copy, found, report):
            if (failure.sqlstate or "").startswith(_FAULTS_OF_DEFINITIONS):
                yield Finding(*views.describe(view, failure))
