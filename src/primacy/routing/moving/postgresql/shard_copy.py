"""Refuses `COPY table TO`, and so `pg_dump`, for a table of which this server has only a part.

A shard's server refuses every other use of such a table (`sharding/guards/postgresql.py`). So the
router asks it whether the table is guarded, and then sends a query in place of the COPY, which
fails with the guard's error.
"""

import re

from primacy.routing.moving.postgresql import probe
from primacy.sqlwire.shards import IS_ONE_SHARD, PART_PREFIX

_QUOTED = rb'"[^"]*+"'
_COPY_TO = re.compile(
    rb"(?:\s|--[^\n]*+|/\*.*?\*/)*+COPY\b\s*+(?:BINARY\s++)?((?:[\w$.\x80-\xff]|%b)++)\s*+"
    rb'(?:\((?:[^")]|%b)*+\)\s*+)?TO\b' % (_QUOTED, _QUOTED),
    re.IGNORECASE | re.DOTALL,
)
_IS_GUARDED = f"""SELECT 1 FROM pg_catalog.pg_trigger
WHERE EXISTS (
  SELECT FROM pg_catalog.pg_namespace WHERE nspname OPERATOR(pg_catalog.=) 'primacy_shard')
AND tgrelid OPERATOR(pg_catalog.=) (SELECT pg_catalog.to_regclass($1)::pg_catalog.oid)
AND ({IS_ONE_SHARD}) IS NOT TRUE
AND pg_catalog.starts_with(tgname, '{PART_PREFIX}')""".encode()
"""On a server that is no shard, it does not even look the name up."""


def copied_table(query: bytes) -> bytes:
    """Return the table, as it is written, if the query begins with `COPY table TO`."""
    found = _COPY_TO.match(query)
    return found[1] if found else b""


async def is_guarded(server: probe.Probe, table: bytes) -> bool:
    return bool((await server.send(probe.query(_IS_GUARDED, table) + probe.CLOSE)).rows)


def failing_query(table: bytes, length: int) -> bytes:
    """The body of a Query message that is as long as the one that it replaces."""
    return (b"TABLE " + table).ljust(length - 1) + b"\0"
