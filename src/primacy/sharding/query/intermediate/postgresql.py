"""Intermediate results on PostgreSQL. Values travel as text and are cast back to their types.

One shard finishes a query over the rows of all, which must behave there as the originals did:

1. `probe` learns each column's type and collation, and whether Python can sort it. It joins one row
   to the query's empty result, so that `pg_typeof` has something to describe.
2. `exported` makes the shards return text, and refuses settings under which that loses information.
3. `inline` returns SQL that reads the rows from one array parameter for each column.
"""

from collections.abc import Callable, Sequence
from datetime import UTC
from decimal import Decimal
from typing import Any

from primacy.sharding.query.context import Run
from primacy.sharding.query.intermediate.base import (
    EXACT,
    ColumnType,
    Gathered,
    Transport,
    column_names,
    divide,
    scale_of,
    unchanged,
)
from primacy.sharding.query.refusal import refused
from primacy.sharding.sessions.qualified import qualified

_INTEGERS = ("smallint", "integer", "bigint")
_FRACTIONS = ("numeric", "real", "double precision")
_TEXTS = ("text", "character varying", "name", "bpchar")
_PLAIN = (
    "boolean",
    "date",
    "timestamp without time zone",
    "time without time zone",
    "uuid",
    "bytea",
)
"""Further types whose values Python orders as the server does."""
_UNFORMATTED = (*_INTEGERS, *_TEXTS, "numeric", "boolean", "uuid", "bytea", "json", "jsonb")
"""The types whose text depends on neither DateStyle nor extra_float_digits."""
_FORMATS = qualified("current_setting('DateStyle'), current_setting('extra_float_digits')")
# A column's type and collation. `qualified` makes the names independent of the search path.
_FACTS = qualified("format_type(pg_typeof({0}), -1), pg_collation_for({0}::text)")
_CODE_POINT_ORDER = ("c", "posix", "c.utf-8", "c.utf8", "ucs_basic", "pg_c_utf8")
"""The collations under which Python can sort text."""
_SORT_KEYS: dict[str, Callable[[Any], Any]] = {
    **dict.fromkeys((*_INTEGERS, *_TEXTS, *_PLAIN), unchanged),
    # NaN, the only value that differs from itself, sorts last.
    **dict.fromkeys(_FRACTIONS, lambda value: (0, value) if value == value else (1,)),
    "bpchar": lambda value: value.rstrip(" "),
    "timestamp with time zone": lambda value: value.astimezone(UTC),
}


class PostgresTransport(Transport):
    sum_for_average = "sum(({}) * 1)"  # Widens real to double precision, as avg() does.

    def probe(self, run: Run, query: str, width: int) -> list[ColumnType]:
        names = column_names(width)
        facts = ", ".join(map(_FACTS.format, names))
        empty = f"SELECT * FROM ({query}) _q({', '.join(names)}) LIMIT 0"
        sql = f"SELECT {_FORMATS}, {facts} FROM (SELECT) _one LEFT JOIN ({empty}) _q ON true"
        with run.shards.bookkeeping():
            [(style, digits, *row)] = run.on_coordinator(sql).rows
        types = []
        # After the two settings, the row has a type and a collation for each column.
        for name, collation in zip(row[::2], row[1::2], strict=True):
            explicit = "" if collation in (None, '"default"') else collation
            effective = explicit.strip('"') or run.context.catalog.default_collation
            can_sort = name not in _TEXTS or effective.lower() in _CODE_POINT_ORDER
            is_number = name in (*_INTEGERS, "numeric", "double precision")
            sort_key = _SORT_KEYS.get(name) if can_sort else None
            lossy = _lossy_setting(name, style, int(digits))
            types.append(ColumnType(name, explicit, sort_key, is_number, lossy))
        return types

    def exported(self, query: str, types: list[ColumnType]) -> str:
        """Return the query with all but text and integers cast to text, or refuse it."""
        if any(each.is_anonymous for each in types):
            raise refused("anonymous records cannot be sent between shards", "Select their fields.")
        for each in types:
            if each.lossy_setting:
                raise refused(
                    f"{each.name} values cannot be sent between shards with {each.lossy_setting}",
                    "Set DateStyle to ISO and extra_float_digits to 1.",
                )
        names = column_names(len(types))
        is_exact = [each.name in (*_TEXTS, *_INTEGERS) for each in types]
        items = [
            name if exact else f"{name}::pg_catalog.text"
            for name, exact in zip(names, is_exact, strict=True)
        ]
        return (
            query
            if all(is_exact)
            else f"SELECT {', '.join(items)} FROM ({query}) _q({', '.join(names)})"
        )

    def typed(self, sql: str, _type: ColumnType) -> str:
        return f"CAST({sql} AS {_type.name})"

    def inline(self, run: Run, gathered: Gathered) -> str:
        """Return what follows SELECT in a query that yields the gathered rows."""
        names = column_names(len(gathered.types))
        columns = list(zip(*gathered.rows, strict=True)) or [()] * len(names)
        arrays = (
            f"{run.bind(each)}::pg_catalog.text[]"
            for each in map(_array, columns, gathered.types, strict=False)
        )
        items = (
            f"{self.typed(column, kind)}{kind.collation and ' COLLATE ' + kind.collation} AS {name}"
            for column, kind, name in zip(names, gathered.types, gathered.names, strict=True)
        )
        source = ", ".join(f"pg_catalog.unnest({each})" for each in arrays)
        rows = f"SELECT {', '.join(items)} FROM ROWS FROM ({source}) _u({', '.join(names)})"
        return f"* FROM (WITH _rows AS MATERIALIZED ({rows}) SELECT * FROM _rows) _rows"

    def average(self, total: Any, count: int, _scale: int | None) -> Any:
        """Divide with as many fractional digits as PostgreSQL's own `avg()` returns.

        Its numeric quotient has at least 16 significant digits, estimated in base 10000.
        """
        if isinstance(total, float) or not (total := Decimal(total)).is_finite():
            return total / count
        weight, digit = _leading(total)
        count_weight, count_digit = _leading(Decimal(count))
        # This follows `select_div_scale` in PostgreSQL's numeric.c.
        quotient_weight = weight - count_weight - (digit <= count_digit)
        return divide(total, count, min(max(16 - 4 * quotient_weight, scale_of(total)), 1000))


def _lossy_setting(type_name: str, style: str, digits: int) -> str:
    """The setting under which this type's text may not give its value back, or "" if none."""
    if type_name in _UNFORMATTED:
        return ""
    if not style.startswith("ISO") and type_name not in _FRACTIONS:
        return f"DateStyle = {style}"
    is_time = type_name.startswith(("date", "time", "interval"))
    return f"extra_float_digits = {digits}" if digits < 1 and not is_time else ""


def _leading(value: Decimal) -> tuple[int, int]:
    """The position and value of the first digit in base 10000."""
    weight = value.adjusted() // 4 if value else 0
    return weight, abs(int(value.scaleb(-4 * weight, EXACT)))


def _array(values: Sequence[object], kind: ColumnType) -> str:
    """Format one column's values as the text of a PostgreSQL array."""
    if kind.name in _INTEGERS and None not in values:
        return "{" + ",".join(map(str, values)) + "}"
    return "{" + ",".join(map(_element, values)) + "}"


def _element(value: object) -> str:
    if isinstance(value, str):
        return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'
    return "NULL" if value is None else str(value)
