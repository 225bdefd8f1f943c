"""Finds the unlogged tables and sequences of a running primary, and which have contents."""

import asyncio
from contextlib import suppress

from primacy.engines.postgresql import unlogged
from primacy.engines.postgresql.connection import Pool, peer_pool
from primacy.engines.postgresql.settings import PostgresSettings
from primacy.engines.postgresql.unlogged_queries import RELATIONS, TABLES_READ_MAX, has_rows
from primacy.errors import Unavailable

WITHIN_S = 3.0
"""The time limit of a survey, which holds up other upkeep and the beginning of a switchover."""

# A `datconnlimit` of -2 marks a database whose DROP was interrupted.
_DATABASES = """
SELECT json_object_agg(datname, quote_ident(datname) ORDER BY oid) FROM pg_database
WHERE oid = ANY(%s::oid[]) AND datconnlimit > -2
"""
_RELATIONS = f"SELECT json_agg(json_build_array(oid::int8, name, contents)) FROM ({RELATIONS}) r"


async def survey_unlogged(settings: PostgresSettings, sql: Pool) -> dict[str, bool]:
    """Return whether each relation that is not disposable may have contents, by its full name.

    A database that cannot be read in time is listed as `DATABASE.*`.
    """
    # The files show which databases have unlogged relations, so only those are visited.
    if not (oids := list(await asyncio.to_thread(unlogged.find, settings.layout.pgdata))):
        return {}
    databases = await sql.value(_DATABASES, oids) or {}
    relations = {f"{quoted}.*": True for quoted in databases.values()}
    with suppress(TimeoutError):
        async with asyncio.timeout(WITHIN_S):
            for database, quoted in databases.items():
                with suppress(Unavailable), peer_pool(settings, settings.node, database) as inside:
                    relations |= await _of_database(inside, quoted)
                    del relations[f"{quoted}.*"]
    return relations


async def _of_database(sql: Pool, database: str) -> dict[str, bool]:
    """Survey one database. A table whose size does not tell is read, or else counts as filled."""
    rows = await sql.value(_RELATIONS) or ()
    relations = {f"{database}.{name}": contents != "empty" for _, name, contents in rows}
    unknown = [(oid, name) for oid, name, contents in rows if contents == "unknown"]
    for oid, name in unknown[:TABLES_READ_MAX]:
        with suppress(Unavailable):
            statements = "; ".join(has_rows(oid, name, is_superuser=True))
            relations[f"{database}.{name}"] = await sql.value(statements)
    return relations
