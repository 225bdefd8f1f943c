"""Intermediate results on MariaDB and MySQL. Rows travel as one document for JSON_TABLE.

One shard finishes a query over the rows of all, which must behave there as the originals did:

1. `probe` learns each column's type and collation. It joins one row to the query's empty result, so
   that `COLLATION()` has something to describe.
2. `exported` makes the shards return the values without loss.
3. `inline` returns SQL that reads them from a JSON parameter, with those types.
"""

import json
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from primacy.sharding.query.context import Run
from primacy.sharding.query.intermediate.base import (
    ColumnType,
    Gathered,
    Transport,
    column_names,
    divide,
    scale_of,
    unchanged,
)
from primacy.sharding.query.refusal import refused

GATHERED_BYTES_MAX = 15 << 20
"""MariaDB's default max_allowed_packet is 16 MB."""
_VARCHAR_MAX = 500
_AVERAGE_DIGITS = 4
"""The fractional digits that `avg()` adds, by the default of `div_precision_increment`."""
_NUMERIC_COERCIBILITY = 5

# By the type codes of the client protocol.
FLOAT = 4
_NUMBERS = {
    **dict.fromkeys((1, 2, 3, 8, 9, 13), "BIGINT"),
    5: "DOUBLE",
    246: "DECIMAL(65,{})",
}
_DATES = {7: "DATETIME({})", 12: "DATETIME({})", 10: "DATE"}
_OTHERS = {FLOAT: "FLOAT", 16: "BIT", 245: "JSON", 255: "GEOMETRY"}
_TIME = 11
_CHAR = 254


class MysqlTransport(Transport):
    count_type = "SIGNED"

    def probe(self, run: Run, query: str, width: int) -> list[ColumnType]:
        names = column_names(width)
        facts = ", ".join(f"{n}, COLLATION({n}), COERCIBILITY({n})" for n in names)
        result = run.on_coordinator(
            f"WITH _q({', '.join(names)}) AS ({query}) SELECT {facts} "
            "FROM (SELECT 1) _one LEFT JOIN (SELECT * FROM _q LIMIT 0) _empty ON true"
        )
        [row] = result.rows
        return list(
            map(_column_type, (result.description or ())[::3], row[1::3], row[2::3], strict=False)
        )

    def exported(self, query: str, types: list[ColumnType]) -> str:
        names = column_names(len(types))
        items = [
            with_all_digits(name) if kind.name == "FLOAT" else name
            for name, kind in zip(names, types, strict=True)
        ]
        if items == names:
            return query
        return f"WITH _q({', '.join(names)}) AS ({query}) SELECT {', '.join(items)} FROM _q"

    def inline(self, run: Run, gathered: Gathered) -> str:
        rows = list(gathered.rows)
        document = json.dumps(rows, default=_as_text, ensure_ascii=False, separators=(",", ":"))
        bound = run.bind(document)
        # Measure all texts of the statement, with the backslashes that the driver will add.
        texts = (each for each in run.values.values() if isinstance(each, str))
        if (
            sum(len(each.encode()) + sum(map(each.count, "\"'\\")) for each in texts)
            > GATHERED_BYTES_MAX
        ):
            raise refused(
                f"the rows that this statement gathers exceed {GATHERED_BYTES_MAX >> 20} MB",
                "Add a filter or a LIMIT, or join on the shard key.",
            )
        columns = []
        items = []
        for index, (name, kind) in enumerate(zip(gathered.names, gathered.types, strict=True)):
            declared, conversion = _declaration(kind, [row[index] for row in rows if row[index]])
            columns.append(f"_c{index} {declared} PATH '$[{index}]'")
            items.append(f"{conversion.format(f'_c{index}')} AS {name}")
        table = f"JSON_TABLE({bound}, '$[*]' COLUMNS ({', '.join(columns)})) _rows"
        # The LIMIT makes the server store the rows once and index them for joins.
        return f"{', '.join(items)} FROM {table} LIMIT {len(rows) + 1}"

    def average(self, total: Any, count: int) -> Any:
        """Divide the combined sum by the count, with the digits that the server would give."""
        if isinstance(total, float):
            return total / count
        return divide(total, count, scale_of(total) + _AVERAGE_DIGITS)


def with_all_digits(sql: str) -> str:
    """The server sends only six digits of a FLOAT, unless it is widened to a DOUBLE."""
    return f"({sql}) + 0e0"


def temporal_type(described: Sequence[Any]) -> ColumnType | None:
    """Return the type of a column of dates or times from the driver's description, or else None."""
    is_temporal = described[1] in (*_DATES, _TIME)
    return _column_type(described, "", _NUMERIC_COERCIBILITY) if is_temporal else None


def _column_type(described: Sequence[Any], collation: str, coercibility: int) -> ColumnType:
    """Choose a column's type from the driver's description, its collation and coercibility."""
    code = described[1]
    # The fields are those of PEP 249, in which 1 is the type code and 5 the scale.
    scale = described[5]
    # `is_number` lets Python add and average the values. Code 5 is DOUBLE. A decimal with more than
    # 26 fractional digits is left to the server, whose averages may stop at 30.
    if code in _NUMBERS:
        return ColumnType(
            _NUMBERS[code].format(scale), "", unchanged, is_number=code == 5 or scale <= 26
        )
    # The third argument of `ColumnType` is the sort key. Without one, only a server can sort.
    if code in _DATES:  # The driver returns a zero date as a string.
        return ColumnType(_DATES[code].format(min(scale, 6)), "", str)
    if code == _TIME:
        return ColumnType(f"TIME({min(scale, 6)})", "", unchanged)
    if code in _OTHERS:
        return ColumnType(_OTHERS[code])
    if collation == "binary":
        return ColumnType("BINARY", "", unchanged)
    # MariaDB describes UUID and INET values as CHAR, but with the coercibility of a number.
    if code == _CHAR and coercibility >= _NUMERIC_COERCIBILITY:
        return ColumnType("UUID or INET")
    return ColumnType("TEXT", collation)


def _declaration(kind: ColumnType, values: list[Any]) -> tuple[str, str]:
    """The column's type in JSON_TABLE, and the expression that restores its value."""
    match kind.name:
        case "TEXT" | "LONGTEXT":
            length = max(map(len, values), default=1)
            is_short = kind.name == "TEXT" and length <= _VARCHAR_MAX
            name = f"VARCHAR({length})" if is_short else "LONGTEXT"
            return (
                f"{name} CHARACTER SET {kind.collation.partition('_')[0]} COLLATE {kind.collation}",
                "{}",
            )
        case "BINARY" if (length := max(map(len, values), default=1)) <= _VARCHAR_MAX:
            return f"VARCHAR({2 * length}) CHARACTER SET ascii", "UNHEX({})"  # It can be indexed.
        case "BINARY":
            # MariaDB stores UNHEX of a LONGTEXT in a column of length zero.
            return "MEDIUMTEXT CHARACTER SET ascii", "UNHEX({})"
        case "JSON":
            return "LONGTEXT CHARACTER SET utf8mb4", "CAST({} AS JSON)"
        case "UUID or INET":
            sample = values[0] if values else "-"
            name = "UUID" if "-" in sample else "INET6" if ":" in sample else "INET4"
            return "VARCHAR(64)", f"CAST({{}} AS {name})"
        case "BIT" | "GEOMETRY":
            raise refused(
                f"{kind.name} values cannot be sent between shards",
                "Cast the column in a subquery.",
            )
        case "BIGINT" if max(values, default=0) >= 2**63:
            return "BIGINT UNSIGNED", "{}"
        case _:
            return kind.name, "{}"


def _as_text(value: object) -> str:
    if isinstance(value, timedelta):
        size = abs(value)
        minutes, seconds = divmod(size.days * 86400 + size.seconds, 60)
        sign = "" if size == value else "-"
        return f"{sign}{minutes // 60}:{minutes % 60:02}:{seconds:02}.{size.microseconds:06}"
    return value.hex() if isinstance(value, bytes) else str(value)
