"""Refuses `COPY table TO`, and so `pg_dump`, for a table of which this server has only a part.

A shard's server refuses every other use of such a table (`sharding/guards/postgresql.py`). So the
router asks it whether the table is guarded, and then sends a statement that fails in its place.

The session itself is asked if the COPY begins its request. Otherwise that could disturb the
statements before it, which may also change the search path. Another connection then looks for the
name in all schemas.
"""

import re
from typing import NamedTuple

from primacy.routing.moving.postgresql import probe
from primacy.routing.moving.postgresql.skeleton import NAME, Skeleton
from primacy.routing.pgwire import messages
from primacy.sqlwire import shards

SETTING = shards.ONE_SHARD_SETTING.encode()
_COPY_TO = re.compile(
    rb"(?:^|;)\s*+copy\b\s*+(?:binary\b\s*+)?(%b(?:\s*+\.\s*+%b)*+)\s*+(?:\([^)]*+\)\s*+)?to\b"
    % (NAME, NAME)
)
_HINT = shards.ONE_SHARD_HINT.format(f"SET {shards.ONE_SHARD_SETTING} = on")
_REFUSAL = f"""SELECT pg_catalog.format('DO %L', pg_catalog.format(
  'BEGIN RAISE feature_not_supported USING MESSAGE = %L, HINT = %L; END',
  pg_catalog.format('{shards.PART_MESSAGE.format("%s")}, or the gateway', relname), '{_HINT}'))
FROM pg_catalog.pg_trigger JOIN pg_catalog.pg_class c ON c.oid OPERATOR(pg_catalog.=) tgrelid
WHERE EXISTS (
  SELECT FROM pg_catalog.pg_namespace WHERE nspname OPERATOR(pg_catalog.=) 'primacy_shard')
AND ({shards.IS_ONE_SHARD}) IS NOT TRUE AND pg_catalog.starts_with(tgname, '{shards.PART_PREFIX}')
AND """.encode()
"""On a server that is no shard, it does not even look the name up."""
_BY_SEARCH_PATH = (
    b"c.oid OPERATOR(pg_catalog.=) (SELECT pg_catalog.to_regclass($1)::pg_catalog.oid)"
)
_IN_ANY_SCHEMA = b"""EXISTS (SELECT FROM pg_namespace n WHERE n.oid = relnamespace
  AND parse_ident($1)::name[] IN (
    ARRAY[relname], ARRAY[nspname, relname], ARRAY[current_database(), nspname, relname]))"""


class Copy(NamedTuple):
    tables: tuple[bytes, ...]
    is_alone: bool
    """Whether no statement precedes it in its request."""


def find(text: bytes, *, is_first: bool, has_escapes: bool) -> Copy | None:
    """Return the tables that a query copies out, in quotes. `is_first` concerns its request."""
    skeleton = Skeleton(text, has_escapes=has_escapes)
    found = list(_COPY_TO.finditer(skeleton.code))
    names = (map(skeleton.name, re.findall(NAME, each[1])) for each in found)
    tables = [b".".join(b'"%b"' % it.replace(b'"', b'""') for it in each) for each in names]
    return Copy(tuple(tables), is_alone=is_first and found[-1].start() == 0) if found else None


async def refusal(server: probe.Probe, copy: Copy) -> bytes:
    """Return a statement that raises the error, or nothing if no table is guarded."""
    sql = _REFUSAL + (_BY_SEARCH_PATH if copy.is_alone else _IN_ANY_SCHEMA)
    batch = b"".join(probe.query(sql, table) for table in copy.tables)
    rows = (await server.send(batch + probe.CLOSE)).rows
    return rows[0][0] or b"" if rows else b""


def with_text(kind: bytes, body: bytes, text: bytes) -> bytes:
    """Return a Query or Parse message with another text. It never gets shorter."""
    start = body.find(b"\0") + 1 if kind == b"P" else 0
    old, end, rest = body[start:].partition(b"\0")
    return messages.message(kind, body[:start], text.ljust(len(old)), end, rest)
