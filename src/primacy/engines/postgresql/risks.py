"""Finds what a failover would lose or fail on. Imports and running servers share these checks.

The capitalised names are queries, and each function `of_...` turns the rows of one into findings.
"""

from collections.abc import Iterable
from pathlib import Path

from primacy.codes import FindingCode
from primacy.engines.postgresql import unlogged
from primacy.engines.postgresql.connection import Pool
from primacy.engines.postgresql.notices import listed
from primacy.engines.postgresql.unlogged_queries import RELATIONS
from primacy.model import Finding
from primacy.replication.records import DISPOSABLE

DEFAULTS = """
SELECT 'ALTER ' || CASE
  WHEN setrole = 0 AND setdatabase <> 0 THEN format('DATABASE %I', datname)
  ELSE 'ROLE ' || coalesce(quote_ident(rolname), 'ALL')
    || coalesce(' IN DATABASE ' || quote_ident(datname), '') END AS statement, setting
FROM pg_db_role_setting LEFT JOIN pg_database d ON d.oid = setdatabase
LEFT JOIN pg_authid r ON r.oid = setrole, unnest(setconfig) setting
"""
"""Each default of a role or database, with the beginning of a statement that changes it."""
WEAK_DEFAULTS = f"""
SELECT statement FROM ({DEFAULTS}) defaults
WHERE setting ~* '^synchronous_commit=(?!(on|true|yes|1|remote_apply)$)'
"""
TABLESPACES = "SELECT spcname::text FROM pg_tablespace WHERE spcname !~ '^pg_'"
# The unlogged relations of the current database that no comment declares disposable.
INDISPENSABLE_UNLOGGED = f"SELECT format('%I.%s', current_database(), name) FROM ({RELATIONS}) r"


def of_weak_defaults(statements: Iterable[str]) -> list[Finding]:
    """Warn of the roles and databases whose commits do not wait for standbys by default.

    `statements` are the rows of `WEAK_DEFAULTS`.
    """
    if not (ordered := sorted(statements)):
        return []
    return [
        Finding(
            "writers",
            "warning",
            "a default for synchronous_commit lets a failover lose the commits of "
            + listed(each.removeprefix("ALTER ").replace("ROLE", "role", 1) for each in ordered),
            f"Run: {ordered[0]} RESET synchronous_commit",
        )
    ]


def of_tablespaces(names: Iterable[str]) -> list[Finding]:
    if not (shown := listed(names)):
        return []
    return [
        Finding(
            "database",
            "critical",
            f"tablespaces are not supported, and break copies and backups: {shown}",
            "Move their contents to pg_default and drop them.",
            is_problem=True,
            code=FindingCode.UNSUPPORTED_TABLESPACES,
        )
    ]


def of_unlogged(names: Iterable[str]) -> list[Finding]:
    if not (shown := listed(names)):
        return []
    return [
        Finding(
            "writers",
            "warning",
            f"a change of primary empties these unlogged tables and sequences: {shown}",
            "Run ALTER TABLE ... SET LOGGED for those whose contents matter, and"
            f" COMMENT ON TABLE ... IS '{DISPOSABLE}' for the others.",
            code=FindingCode.UNLOGGED_TABLES,
        )
    ]


def file_warnings(pgdata: Path) -> list[str]:
    """Return what the files of a stopped server show. The rest is found once it runs."""
    files_by_database = unlogged.find(pgdata)
    names = (f"{len(files)} relation(s) in base/{oid}" for oid, files in files_by_database.items())
    return [f"{each.message}. {each.remedy}" for each in of_unlogged(names)]


async def in_shared_catalogs(sql: Pool) -> list[Finding]:
    """Check a running server for weak defaults and tablespaces."""
    weak, tablespaces = await sql.value(
        f"SELECT json_build_array(ARRAY({WEAK_DEFAULTS}), ARRAY({TABLESPACES}))"
    )
    return [*of_weak_defaults(weak), *of_tablespaces(tablespaces)]
