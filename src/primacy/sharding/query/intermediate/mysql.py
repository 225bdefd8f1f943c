"""Intermediate results on MariaDB and MySQL. Rows travel as one document for JSON_TABLE.

One shard finishes a query over the rows of all, which must behave there as the originals did:

1. `probe` learns each column's type and collation. It joins one row to the query's empty result, so
   that `COLLATION()` has something to describe.
2. `exported` makes the shards return the values without loss.
3. `inline` returns SQL that reads them from a JSON parameter, with those types.
"""

import json
from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any

from pymysql.constants import FIELD_TYPE, FLAG

from primacy.sharding.query.context import Run
from primacy.sharding.query.intermediate.base import (
    ColumnType,
    Gathered,
    Transport,
    column_names,
    divide,
    unchanged,
    with_all_digits,
)
from primacy.sharding.query.refusal import refused

GATHERED_BYTES_MAX = 15 << 20
"""MariaDB's default max_allowed_packet is 16 MB."""
_VARCHAR_MAX = 500
_NUMERIC_COERCIBILITY = 5
_FLOATING_SCALE = 31
"""The scale of a FLOAT or DOUBLE that has no fixed number of fractional digits."""
_FIXED_DOUBLE_MAX = 1e200

_INTEGERS = (FIELD_TYPE.TINY, FIELD_TYPE.SHORT, FIELD_TYPE.INT24, FIELD_TYPE.LONG)
_STRINGS = (FIELD_TYPE.VARCHAR, *range(FIELD_TYPE.TINY_BLOB, FIELD_TYPE.STRING + 1))
_OTHERS = {FIELD_TYPE.BIT: "BIT", FIELD_TYPE.JSON: "JSON", FIELD_TYPE.GEOMETRY: "GEOMETRY"}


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
        if years := {n for n, each in enumerate(gathered.types) if each.name == "YEAR"}:
            # JSON_TABLE converts text, in which 0 is the year 2000.
            rows = [
                tuple("0000" if n in years and v == 0 else v for n, v in enumerate(r)) for r in rows
            ]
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

    def described(self, description: Sequence[Any]) -> ColumnType:
        return _column_type(description, "", 0)

    def average(self, total: Any, count: int, scale: int | None) -> Any:
        return total / count if isinstance(total, float) else divide(total, count, scale or 0)


def _column_type(described: Any, collation: str, coercibility: int) -> ColumnType:
    """Choose a column's type from the driver's description, its collation and coercibility."""
    _, code, _, length, _, scale, _ = described
    # The third argument of `ColumnType` is the sort key. Without one, only a server can sort.
    match code:
        case FIELD_TYPE.DATE:  # The driver returns a zero date as a string.
            kind = ColumnType("DATE", "", str)
        case FIELD_TYPE.DATETIME | FIELD_TYPE.TIMESTAMP:
            kind = ColumnType(f"DATETIME({min(scale, 6)})", "", str)
        case FIELD_TYPE.TIME:
            kind = ColumnType(f"TIME({min(scale, 6)})", "", unchanged)
        case FIELD_TYPE.YEAR:
            return ColumnType("YEAR", "", unchanged, declaration=f"YEAR({length})")
        case _ if code in (*_STRINGS, FIELD_TYPE.NULL) and collation == "binary":
            kind = ColumnType("BINARY", "", unchanged)
        # MariaDB describes UUID and INET values as CHAR, but with the coercibility of a number.
        case FIELD_TYPE.STRING if coercibility >= _NUMERIC_COERCIBILITY:
            kind = ColumnType("UUID or INET")
        case _ if code in _STRINGS:
            is_enumerated = bool(described.flags & (FLAG.ENUM | FLAG.SET))
            kind = ColumnType("TEXT", collation, is_enumerated=is_enumerated)
        case _:
            kind = _number_type(code, length, scale, described.flags)
    return replace(kind, declaration=kind.declaration or kind.name)


def _number_type(code: int, length: int, scale: int, flags: int) -> ColumnType:
    """Return a numeric type, or else one that only has a name.

    A declaration is as wide as possible, because a query's types are probed once for parameters of
    many sizes. Only ZEROFILL makes the width visible.
    """
    is_padded = bool(flags & FLAG.ZEROFILL)
    if code == FIELD_TYPE.LONGLONG or code in _INTEGERS:
        declared = "INT" if code in _INTEGERS else "BIGINT"
        declared += f"({length}) ZEROFILL" if is_padded else " UNSIGNED"
        return ColumnType(
            "BIGINT",
            "",
            unchanged,
            is_number=True,
            declaration=declared if flags & FLAG.UNSIGNED else "",
        )
    if code == FIELD_TYPE.NEWDECIMAL:
        declared = f"DECIMAL({length - bool(scale)},{scale}) ZEROFILL" if is_padded else ""
        # `is_number` lets Python add and average the values. With more than 26 fractional digits,
        # that is left to the server, whose averages may stop at 30.
        return ColumnType(f"DECIMAL(65,{scale})", "", unchanged, scale <= 26, declaration=declared)
    if code in (FIELD_TYPE.FLOAT, FIELD_TYPE.DOUBLE):
        name = "FLOAT" if code == FIELD_TYPE.FLOAT else "DOUBLE"
        size = f"({length if is_padded else 255},{scale})" if scale < _FLOATING_SCALE else ""
        declared = f"{name}{size} ZEROFILL" if is_padded else name + size
        sort_key = unchanged if name == "DOUBLE" else None
        return ColumnType(name, "", sort_key, declared == "DOUBLE", declaration=declared)
    return ColumnType(_OTHERS.get(code, f"type {code}"))


def _declaration(kind: ColumnType, values: list[Any]) -> tuple[str, str]:
    """The column's type in JSON_TABLE, and the expression that restores its value."""
    match kind.name:
        case "TEXT" | "LONGTEXT":
            length = max(map(len, values), default=1)
            is_short = kind.name == "TEXT" and length <= _VARCHAR_MAX
            name = f"VARCHAR({length})" if is_short else "LONGTEXT"
            return f"{name} CHARACTER SET {kind.character_set} COLLATE {kind.collation}", "{}"
        case "BINARY":
            # A short value can be indexed. MariaDB stores UNHEX of a LONGTEXT with length zero.
            length = max(map(len, values), default=1)
            name = f"VARCHAR({2 * length})" if length <= _VARCHAR_MAX else "MEDIUMTEXT"
            # Without the cast, it would take the collation of any text that it meets.
            return f"{name} CHARACTER SET ascii", "CAST(UNHEX({}) AS BINARY)"
        case "JSON":
            return "LONGTEXT CHARACTER SET utf8mb4", "CAST({} AS JSON)"
        case "UUID or INET":
            sample = values[0] if values else "-"
            name = "UUID" if "-" in sample else "INET6" if ":" in sample else "INET4"
            return "VARCHAR(64)", f"CAST({{}} AS {name})"
        case "BIGINT":
            return _integer_declaration(kind.declaration, values), "{}"
        case "FLOAT" | "DOUBLE" if "(" not in kind.declaration or all(
            abs(each) < _FIXED_DOUBLE_MAX for each in values
        ):
            return kind.declaration, "{}"
        case "YEAR" if kind.declaration == "YEAR(4)":
            return "YEAR", "{}"
        case name if name.startswith(("DECIMAL", "DATE", "TIME")):
            return kind.declaration, "{}"
        case _:
            raise refused(
                f"{kind.declaration} values cannot be sent between shards",
                "Cast the column in a subquery.",
            )


def _integer_declaration(probed: str, values: list[int]) -> str:
    """Keep the probed type, unless other parameters have led to values that it cannot hold."""
    if min(values, default=0) < 0:
        return "BIGINT"
    limit = 2**32 if probed.startswith("INT") else 2**63 if probed == "BIGINT" else 2**64
    return probed if max(values, default=0) < limit else "BIGINT UNSIGNED"


def _as_text(value: object) -> str:
    if isinstance(value, timedelta):
        size = abs(value)
        minutes, seconds = divmod(size.days * 86400 + size.seconds, 60)
        sign = "" if size == value else "-"
        return f"{sign}{minutes // 60}:{minutes % 60:02}:{seconds:02}.{size.microseconds:06}"
    return value.hex() if isinstance(value, bytes) else str(value)
