"""Finds the unlogged tables and sequences of a running primary that have contents."""

import asyncio
from contextlib import suppress

from primacy.engines.postgresql import unlogged
from primacy.engines.postgresql.connection import Pool, peer_pool
from primacy.engines.postgresql.settings import PostgresSettings
from primacy.engines.postgresql.unlogged_queries import (
    RELATIONS,
    TABLES_READ_MAX,
    USED_SEQUENCES,
    has_rows,
)
from primacy.errors import Unavailable

WITHIN_S = 3.0
"""The time limit of a survey, which holds up other upkeep and the beginning of a switchover."""

# A `datconnlimit` of -2 marks a database whose DROP was interrupted.
_DATABASES = """
SELECT json_object_agg(datname, quote_ident(datname) ORDER BY oid) FROM pg_database
WHERE oid = ANY(%s::oid[]) AND datconnlimit > -2
"""
_TABLES = f"""
SELECT json_agg(json_build_array(oid::int8, name, contents)) FROM ({RELATIONS}) r
WHERE contents <> 'empty' AND oid NOT IN (SELECT seqrelid FROM pg_sequence)
"""
_SEQUENCES = f"SELECT json_agg(name) FROM ({USED_SEQUENCES}) s"


async def survey_unlogged(settings: PostgresSettings, sql: Pool) -> list[str]:
    """Return the sorted, full names of the relations that may have contents and are not disposable.

    A database that cannot be read in time is listed as `DATABASE.*`.
    """
    # The files show which databases have unlogged relations, so only those are visited.
    if not (oids := list(await asyncio.to_thread(unlogged.find, settings.layout.pgdata))):
        return []
    databases = await sql.value(_DATABASES, oids) or {}
    filled = {quoted: ["*"] for quoted in databases.values()}
    with suppress(TimeoutError):
        async with asyncio.timeout(WITHIN_S):
            for database, quoted in databases.items():
                with suppress(Unavailable), peer_pool(settings, settings.node, database) as inside:
                    filled[quoted] = await _of_database(inside)
    return sorted(f"{database}.{name}" for database, names in filled.items() for name in names)


async def _of_database(sql: Pool) -> list[str]:
    """Survey one database. A table whose size does not tell is read, or else counts as filled."""
    tables = await sql.value(_TABLES) or ()
    filled = {name for _, name, _ in tables}
    unknown = [(oid, name) for oid, name, contents in tables if contents == "unknown"]
    for oid, name in unknown[:TABLES_READ_MAX]:
        with suppress(Unavailable):
            if not await sql.value("; ".join(has_rows(oid, name, is_superuser=True))):
                filled.remove(name)
    return [*filled, *(await sql.value(_SEQUENCES) or ())]
