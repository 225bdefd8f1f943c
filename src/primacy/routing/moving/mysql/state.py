"""A MySQL or MariaDB session's state, and the queries that read its values.

The queries give the same answer whatever the session's character sets, SQL mode and limits are.

Values are kept as SQL expressions that recreate them on another server. Text is written in
hexadecimal, so `UTC` becomes `_utf8mb4 X'555443'`.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from primacy.routing.moving.mysql import packets
from primacy.routing.moving.mysql.channel import Channel, Result
from primacy.routing.moving.mysql.code import quoted

ALL_ROWS = b" LIMIT 100000"
"""It overrides the session's `sql_select_limit`."""
IDENTITY = (b"DATABASE()", b"CURRENT_ROLE()", b"LAST_INSERT_ID()")

# The protocol's codes for column types, and its flag for an unsigned column.
_INTEGERS, _DECIMALS, _FLOATS = (1, 2, 3, 8, 9), (0, 246), (4, 5)
_UNSIGNED = 32
_NUMBER = re.compile(rb"-?\d+(?:\.\d+)?(?:e[-+]?\d+)?")
_SWITCHES = (b"ON", b"OFF")


@dataclass(slots=True, repr=False)
class State:
    settings: dict[bytes, bytes] = field(default_factory=dict)
    """The system variables that the session has chosen, with their values as SQL expressions."""
    character_sets: bytes = b""
    """The clause of SET that has chosen them. MariaDB keeps a collation that no variable shows."""
    variables: dict[bytes, bytes] = field(default_factory=dict)
    identity: tuple[bytes | None, ...] = (None, None, b"0")
    """The values of `IDENTITY`."""
    next_transaction: bytes = b""
    """The clauses of a SET TRANSACTION that no transaction has used."""
    row_count: int = 0
    found_rows: int | None = None
    """None if it is not to be restored."""
    position: bytes = b""
    """The session has seen no data beyond this GTID position."""

    @property
    def database(self) -> bytes:
        return self.identity[0] or b""


def select(expressions: Sequence[bytes]) -> bytes:
    """Return a query for the values as bytes."""
    return b"SELECT " + b", ".join(b"CAST(%b AS BINARY)" % each for each in expressions) + ALL_ROWS


async def values(server: Channel, expressions: Sequence[bytes]) -> list[bytes | None]:
    """Return the value of each expression as bytes, or None for NULL."""
    return (await server.query(select(expressions))).rows[0] if expressions else []


async def read_settings(
    server: Channel, names: Sequence[bytes], scope: bytes = b"session"
) -> dict[bytes, bytes]:
    """Return the values of system variables, as SQL expressions."""
    return decode_settings(names, await values(server, [b"@@%b.%b" % (scope, n) for n in names]))


def decode_settings(names: Sequence[bytes], row: Sequence[bytes | None]) -> dict[bytes, bytes]:
    return {name: _setting(value) for name, value in zip(names, row, strict=True)}


def _setting(value: bytes | None) -> bytes:
    if value is None:
        return b"NULL"
    return value if value in _SWITCHES or _NUMBER.fullmatch(value) else text_literal(value)


def select_variables(names: Sequence[bytes]) -> bytes:
    """Return a query with three columns for each user variable: type, value and collation.

    The first column is always NULL. Only its definition is used.
    """
    parts = (
        b"NULLIF(%b, %b), CAST(%b AS BINARY), CAST(COLLATION(%b) AS BINARY)" % ((each,) * 4)
        for each in (b"@" + quoted(name) for name in names)
    )
    return b"SELECT " + b", ".join(parts) + ALL_ROWS


def set_variables(variables: Mapping[bytes, bytes]) -> bytes:
    return b"SET " + b", ".join(b"@%b = %b" % (quoted(n), each) for n, each in variables.items())


def decode_variables(names: Sequence[bytes], result: Result) -> dict[bytes, bytes]:
    row = result.rows[0]
    return {
        name: _variable(result.columns[3 * index], row[3 * index + 1], row[3 * index + 2] or b"")
        for index, name in enumerate(names)
    }


def _variable(column: bytes, value: bytes | None, collation: bytes) -> bytes:
    """Return an expression with a user variable's value, type and collation.

    `column` is a column definition packet, whose last six bytes begin with the type and the flags.
    """
    kind = column[-6]
    if value is None:
        return b"NULL"
    if kind not in (*_INTEGERS, *_DECIMALS, *_FLOATS) or not _NUMBER.fullmatch(value):
        charset = collation.partition(b"_")[0]
        return b"_%b X'%b' COLLATE %b" % (charset, value.hex().encode(), quoted(collation))
    if kind in _FLOATS and b"e" not in value:
        return value + b"e0"
    if kind in _DECIMALS and b"." not in value:
        return b"CAST(%b AS DECIMAL(65))" % value
    if kind in _INTEGERS and packets.number(column[-5:], 0, 2) & _UNSIGNED:
        return b"CAST(%b AS UNSIGNED)" % value
    return value


def differences(wanted: Mapping[bytes, bytes], actual: Mapping[bytes, bytes]) -> list[bytes]:
    """Name the variables that do not have the wanted value.

    Further switches that a newer server has in a list such as `optimizer_switch` do not count.
    """
    return [
        name
        for name, value in wanted.items()
        if value != actual[name]
        and not (_switches(value) and _switches(value) < _switches(actual[name]))
    ]


def _switches(literal: bytes) -> set[bytes]:
    """Return the items of a list such as `a=on,b=off`, or nothing for any other value."""
    match = re.fullmatch(rb"_utf8mb4 X'(\w+)'", literal)
    items = set(bytes.fromhex(match[1].decode()).split(b",")) if match else set()
    return items if all(each.endswith((b"=on", b"=off")) for each in items) else set()


def text_literal(value: bytes) -> bytes:
    return b"_utf8mb4 X'%b'" % value.hex().encode()


def unlimited(query: bytes, engine: str) -> bytes:
    """Exempt a SELECT from the session's limits on time and joins."""
    if engine == "mariadb":
        return b"SET STATEMENT max_statement_time = 0, sql_big_selects = 1 FOR " + query
    hints = b"SELECT /*+ MAX_EXECUTION_TIME(3600000) SET_VAR(sql_big_selects = ON) */"
    return hints + query.removeprefix(b"SELECT")


def time_limit_of(engine: str) -> bytes:
    """Return the name of the system variable that limits a statement's time."""
    return b"max_statement_time" if engine == "mariadb" else b"max_execution_time"


def position_of(engine: str) -> bytes:
    """Return the SQL expression for the GTID position that the server has applied."""
    return b"@@global.gtid_current_pos" if engine == "mariadb" else b"@@global.gtid_executed"


async def has_reached(server: Channel, position: bytes, engine: str) -> bool:
    """Whether the server has applied all transactions up to the GTID `position`."""
    variable = position_of(engine)
    if engine == "mysql":
        return await values(
            server, [b"GTID_SUBSET(%b, %b)" % (text_literal(position), variable)]
        ) == [b"1"]
    # MariaDB's position has one `domain-server-sequence` for each domain.
    gtid = re.compile(rb"(\d+)-\d+-(\d+)")
    reached = dict(gtid.findall((await values(server, [variable]))[0] or b""))
    return all(int(reached.get(domain, 0)) >= int(n) for domain, n in gtid.findall(position))
