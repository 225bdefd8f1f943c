"""Intermediate results on MariaDB and MySQL. Rows travel as one document for JSON_TABLE.

One shard finishes a query over the rows of all, which must behave there as the originals did:

1. `probe` learns each column's type and collation. It joins one row to the query's empty result, so
   that `COLLATION()` has something to describe.
2. `exported` makes the shards return the values without loss, or mark those for which they cannot.
3. `inline` returns SQL that reads them from a JSON parameter, with those types.
"""

import json
import re
from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from decimal import Decimal
from typing import Any

from pymysql.constants import FIELD_TYPE, FLAG

from primacy.sharding.query.context import Run
from primacy.sharding.query.intermediate.base import (
    ColumnType,
    Gathered,
    Loss,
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

# Both passes through the hour count, because MySQL cannot tell them apart in a derived table.
_NEARBY_TIMES = ", ".join(
    f"FROM_UNIXTIME(UNIX_TIMESTAMP({{0}}) + {shift_s})"
    for shift_s in (-7200, -3600, -1800, 1800, 3600, 7200)
)
_REPEATED_HOUR = Loss(
    f"CAST({{0}} AS DATETIME(6)) IN ({_NEARBY_TIMES})",
    "a TIMESTAMP in the hour that repeats when summer time ends",
    "Run SET time_zone = '+00:00' first, or cast it to DATETIME in a subquery.",
)
_PARSED_AGAIN = "CAST(CAST({0} AS CHAR) AS JSON)"
_INEXACT_JSON = Loss(
    f"{_PARSED_AGAIN} <> {{0}} OR md5({_PARSED_AGAIN}) <> md5({{0}})",
    "JSON with a date, with bytes, or with a number that MySQL reads back differently",
    "Cast it to CHAR in a subquery.",
)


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
        kinds = map(
            _column_type, (result.description or ())[::3], row[1::3], row[2::3], strict=False
        )
        return [
            _with_limits(run, kind, described[1])
            for kind, described in zip(kinds, (result.description or ())[::3], strict=True)
        ]

    def exported(self, query: str, types: list[ColumnType]) -> str:
        names = column_names(len(types))
        items = [
            with_all_digits(name) if kind.name == "FLOAT" else name
            for name, kind in zip(names, types, strict=True)
        ]
        items += [k.loss.condition.format(n) for n, k in zip(names, types, strict=True) if k.loss]
        if items == names:
            return query
        return f"WITH _q({', '.join(names)}) AS ({query}) SELECT {', '.join(items)} FROM _q"

    def inline(self, run: Run, gathered: Gathered) -> str:
        for kind in gathered.types:
            if kind.shown_as and not kind.loss:
                raise _unsendable(kind)
        rows = list(gathered.rows)
        # JSON_TABLE reads the year 0 as 2000, and MySQL misreads the last digit of some numbers.
        forms = {"YEAR": "{:04}", "FLOAT": "{!r}", "DOUBLE": "{!r}"}
        texts = rows
        if any(chosen := [forms.get(each.name) for each in gathered.types]):
            texts = [
                tuple(
                    v if v is None or not f else f.format(v) for v, f in zip(r, chosen, strict=True)
                )
                for r in rows
            ]
        document = json.dumps(texts, default=_as_text, ensure_ascii=False, separators=(",", ":"))
        bound = run.bind(document)
        # Measure all texts of the statement, with the backslashes that the driver will add.
        sent = (each for each in run.values.values() if isinstance(each, str))
        if (
            sum(len(each.encode()) + sum(map(each.count, "\"'\\")) for each in sent)
            > GATHERED_BYTES_MAX
        ):
            raise refused(
                f"the rows that this statement gathers exceed {GATHERED_BYTES_MAX >> 20} MB",
                "Add a filter or a LIMIT, or join on the shard key.",
            )
        columns = []
        items = []
        for index, (name, kind) in enumerate(zip(gathered.names, gathered.types, strict=True)):
            values = [row[index] for row in rows if row[index]]
            # MySQL describes some expressions of a BIT as numbers, and returns them as bytes.
            if kind.is_number and any(isinstance(each, bytes) for each in values):
                raise _unsendable(replace(kind, declaration="BIT"))
            declared, conversion = _declaration(kind, values)
            # A date that the sql_mode forbids, such as 0000-00-00, would become NULL on MySQL.
            strict = " ERROR ON ERROR" if kind.name.startswith("DATE") else ""
            columns.append(f"_c{index} {declared} PATH '$[{index}]'{strict}")
            items.append(f"{conversion.format(f'_c{index}')} AS {name}")
        table = f"JSON_TABLE({bound}, '$[*]' COLUMNS ({', '.join(columns)})) _rows"
        # The LIMIT makes the server store the rows once and index them for joins.
        return f"{', '.join(items)} FROM {table} LIMIT {len(rows) + 1}"

    def described(self, description: Sequence[Any]) -> ColumnType:
        return _column_type(description, "", 0)

    def average(self, total: Any, count: int, scale: int | None) -> Any:
        return total / count if isinstance(total, float) else divide(total, count, scale or 0)


def _with_limits(run: Run, kind: ColumnType, code: int) -> ColumnType:
    """Add what depends on the engine or the session, such as what JSON_TABLE cannot restore."""
    if code == FIELD_TYPE.TIMESTAMP:
        kind = replace(kind, declaration=kind.name.replace("DATETIME", "TIMESTAMP"))
    if code == FIELD_TYPE.TIMESTAMP and run.context.catalog.has_summer_time:
        return replace(kind, sort_key=None, loss=_REPEATED_HOUR, shown_as=kind)
    if kind.name == "JSON":
        return replace(kind, loss=_INEXACT_JSON, shown_as=ColumnType("TEXT", "utf8mb4_bin"))
    if run.context.engine == "mysql" and " ZEROFILL" in kind.declaration:
        plain = kind.declaration.replace(" ZEROFILL", " UNSIGNED")
        return replace(kind, shown_as=replace(kind, declaration=plain))
    return kind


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

    The name is as wide as possible. A query's types are probed once for parameters of many sizes,
    so its values need not fit into the declaration.
    """
    is_padded = bool(flags & FLAG.ZEROFILL)
    if code == FIELD_TYPE.LONGLONG or code in _INTEGERS:
        declared = "INT" if code in _INTEGERS else "BIGINT"
        if flags & FLAG.UNSIGNED:
            declared += f"({length}) ZEROFILL" if is_padded else " UNSIGNED"
        return ColumnType("BIGINT", "", unchanged, is_number=True, declaration=declared)
    if code == FIELD_TYPE.NEWDECIMAL:
        digits = max(scale, min(65, length - bool(scale) - (not flags & FLAG.UNSIGNED)))
        declared = f"DECIMAL({digits},{scale}){' ZEROFILL' if is_padded else ''}"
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
        case name if name.startswith("DECIMAL"):
            digits, scale = map(int, re.findall(r"\d+", kind.declaration))
            fits = all(Decimal(each).adjusted() < digits - scale for each in values)
            return kind.declaration if fits and digits else name, "{}"
        case name if name.startswith(("DATE", "TIME")):
            return kind.declaration, "{}"
        case _:
            raise _unsendable(kind)


def _unsendable(kind: ColumnType) -> Exception:
    return refused(
        f"{kind.declaration} values cannot be sent between shards", "Cast the column in a subquery."
    )


def _integer_declaration(probed: str, values: list[int]) -> str:
    """Keep the probed type, unless other parameters have led to values that it cannot hold."""
    size = 2**32 if probed.startswith("INT") else 2**64
    start = 0 if " " in probed else -size // 2  # A second word is UNSIGNED or ZEROFILL.
    if all(start <= each < start + size for each in values):
        return probed
    return "BIGINT" if max(values) < 2**63 else "BIGINT UNSIGNED"


def _as_text(value: object) -> str:
    if isinstance(value, timedelta):
        size = abs(value)
        minutes, seconds = divmod(size.days * 86400 + size.seconds, 60)
        sign = "" if size == value else "-"
        return f"{sign}{minutes // 60}:{minutes % 60:02}:{seconds:02}.{size.microseconds:06}"
    return value.hex() if isinstance(value, bytes) else str(value)
