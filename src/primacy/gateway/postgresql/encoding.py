"""Gives rows and their descriptions the formats and type OIDs that the client expects.

Each shard has its own OIDs for user-defined types, and clients see those of the first shard. They
are translated in descriptions, and inside binary values such as arrays.

The planner's rows are text. If the client wants binary, the gateway encodes the common types itself
and has a shard convert the others. A *chunk* is a run of DataRow messages.

`translator.between(a, b, oids)` returns the types of the shards a and b. On the first of them,
`oid_in` gives a type's OID on the other, and `value_in` converts a binary value for it. `formats`
are the format codes of a Bind message, in which 0 is text and 1 is binary.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from functools import lru_cache
from itertools import islice

from primacy.gateway.postgresql.executor import GatewayExecutor
from primacy.gateway.postgresql.oids import FIRST_USER_OID, may_differ
from primacy.gateway.postgresql.shard import Request
from primacy.gateway.postgresql.values import BINARY_ENCODERS, text_of
from primacy.routing.pgwire import queries
from primacy.routing.pgwire.blocking import CHUNK_BYTES
from primacy.routing.pgwire.queries import Bind, Field
from primacy.sharding.sessions import Result

CONVERTED_VALUES_MAX = 2000


def first_shard_types(executor: GatewayExecutor, shard: str, types: Sequence[int]) -> Sequence[int]:
    """Return the first shard's OIDs for the types that have these OIDs on `shard`."""
    first = executor.sessions.map.first_shard
    if shard == first or max(types, default=0) < FIRST_USER_OID:
        return types
    shard_types, first_types = executor.translator.between(shard, first, types)
    return [shard_types.oid_in(first_types, each) for each in types]


def translated_fields(
    executor: GatewayExecutor, shard: str, fields: Sequence[Field]
) -> tuple[Field, ...]:
    """Return a shard's columns with the first shard's type OIDs.

    The OIDs of tables differ too, so the table and position are 0, as for a computed column.
    """
    types = first_shard_types(executor, shard, [each.type for each in fields])
    # The remaining fields are the size, the type modifier and the format.
    return tuple(Field(f.name, 0, 0, oid, *f[4:]) for f, oid in zip(fields, types, strict=True))


def description_of(executor: GatewayExecutor, shard: str, columns: bytes) -> bytes:
    """Return the RowDescription for the client, given the body of the shard's own."""
    return plain_description(columns) or queries.row_description(
        translated_fields(executor, shard, queries.decode_fields(columns))
    )


@lru_cache(maxsize=256)
def plain_description(columns: bytes) -> bytes:
    """As `description_of`, but returns b"" if a type's OID has to be translated."""
    fields = [each._replace(table=0, position=0) for each in queries.decode_fields(columns)]
    has_user_types = any(each.type >= FIRST_USER_OID for each in fields)
    return b"" if has_user_types else queries.row_description(fields)


def text_chunks(result: Result) -> Iterator[bytes]:
    """Encode the rows of the planner."""
    count = 1
    with closing(result):
        while rows := list(islice(result.rows, count)):
            yield (chunk := queries.data_rows([list(map(text_of, each)) for each in rows]))
            # Double the number of rows in each chunk until it has about `CHUNK_BYTES`.
            count = min(2 * count, count * CHUNK_BYTES // len(chunk) + 1)


def _binary_columns(fields: Sequence[Field], formats: Sequence[int]) -> dict[int, int]:
    """Return the type of each column that the client wants in binary, by its index."""
    codes = queries.each_format(formats, len(fields))
    return {index: each.type for index, each in enumerate(fields) if codes[index]}


def _close(chunks: object) -> None:
    if close := getattr(chunks, "close", None):
        close()


def with_first_shard_oids(
    executor: GatewayExecutor,
    shard: str,
    chunks: Iterator[bytes],
    fields: Sequence[Field],
    formats: Sequence[int],
) -> Iterator[bytes]:
    """Translate the OIDs inside a shard's binary values. Other rows stay undecoded."""
    types = {n: oid for n, oid in _binary_columns(fields, formats).items() if may_differ(oid)}
    if not types:
        return chunks
    first_types, shard_types = executor.translator.between(
        executor.sessions.map.first_shard, shard, types.values()
    )
    types = {index: first_types.oid_in(shard_types, oid) for index, oid in types.items()}

    def translated() -> Iterator[bytes]:
        try:
            for rows in map(queries.decode_rows, chunks):
                for row in rows:
                    for index, oid in types.items():
                        row[index] = (value := row[index]) and shard_types.value_in(
                            first_types, oid, value
                        )
                yield queries.data_rows(rows)
        finally:
            _close(chunks)

    return translated()


def in_formats(
    executor: GatewayExecutor,
    chunks: Iterator[bytes],
    fields: Sequence[Field],
    formats: Sequence[int],
) -> Iterator[bytes]:
    """Convert rows in text to the formats of a Bind message."""
    types = _binary_columns(fields, formats)
    return _converted(executor, chunks, types) if types else chunks


def _converted(
    executor: GatewayExecutor, chunks: Iterable[bytes], types: dict[int, int]
) -> Iterator[bytes]:
    encoders = {n: BINARY_ENCODERS[oid] for n, oid in types.items() if oid in BINARY_ENCODERS}
    server_types = {index: oid for index, oid in types.items() if index not in encoders}
    try:
        for rows in map(queries.decode_rows, chunks):
            for index, encode in encoders.items():
                for row in rows:
                    row[index] = None if (value := row[index]) is None else encode(value)
            step = CONVERTED_VALUES_MAX // max(len(server_types), 1)
            for start in range(0, len(rows), step) if server_types else ():
                _convert_on_server(executor, rows[start : start + step], server_types)
            yield queries.data_rows(rows)
    finally:
        _close(chunks)


def _convert_on_server(
    executor: GatewayExecutor, rows: list[list[bytes | None]], types: dict[int, int]
) -> None:
    """Convert the columns in `types` to binary, in place.

    A shard reads each value as a parameter in text, and returns it in binary, which is format 1.
    """
    width = len(types)
    values = [row[index] for row in rows for index in types]
    marks = [f"${number + 1}" for number in range(len(values))]
    lists = (", ".join(marks[start : start + width]) for start in range(0, len(marks), width))
    sql = f"VALUES ({'), ('.join(lists)})"
    # The Bind has no names, all parameters in text, and all results in binary.
    request = Request(sql, tuple(types.values()) * len(rows), Bind(b"", b"", (), values, (1,)))
    # Values that contain OIDs must have the first shard's. Otherwise any shard will do.
    needs_first = any(map(may_differ, types.values()))
    shard = executor.sessions.map.first_shard if needs_first else executor.anchor()
    chunks = executor.relay_aside(shard, request).chunks
    for row, converted in zip(rows, queries.decode_rows(b"".join(chunks)), strict=True):
        for index, value in zip(types, converted, strict=True):
            row[index] = value
