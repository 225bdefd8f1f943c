"""The interface for carrying the rows of several shards into one further statement.

If the shards' results cannot simply be merged, they are gathered in the client, and a database runs
the last step of the query over them. There, the values must keep their types and collations. Each
engine has a `Transport` for this: `probe` finds the types, `exported` makes the shards return the
values without loss, and `inline` writes the SQL that reads them back.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal
from typing import Any, NamedTuple

from primacy.sharding.query.api import Result, Row
from primacy.sharding.query.context import Run
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.parameters import Sql

EXACT = Context(prec=MAX_PREC, Emax=MAX_EMAX, Emin=MIN_EMIN, traps=[])
"""Decimal arithmetic without rounding."""


class Loss(NamedTuple):
    """Tells the few values of a type that their text does not give back."""

    condition: str
    """SQL that is true for such a value, which `{0}` stands for."""
    value: str
    hint: str


@dataclass(frozen=True)
class ColumnType:
    name: str
    collation: str = ""
    sort_key: Callable[[Any], Any] | None = None
    """Orders and equates values other than NULL as the engine does. None if only it can."""
    is_number: bool = False
    lossy_setting: str = ""
    """The session's setting under which the text of a value may not give that value back."""
    declaration: str = ""
    """On MariaDB and MySQL, the type with those attributes that expressions can observe."""
    is_enumerated: bool = False
    """Whether it is an ENUM or SET of MariaDB or MySQL, of which only the text can be gathered."""
    loss: Loss | None = None
    shown_as: ColumnType | None = None
    """A type that is enough for values that only go to the client, if this one has limits."""

    @property
    def is_exact(self) -> bool:
        """Whether values that DISTINCT takes as equal are so under any other collation too."""
        return self.sort_key is not None and self.collation not in ("NOCASE", "RTRIM")

    @property
    def character_set(self) -> str:
        """On MariaDB and MySQL, the character set of the collation."""
        return self.collation.partition("_")[0]

    @property
    def has_fixed_digits(self) -> bool:
        """Whether it is a FLOAT(m, d) or DOUBLE(m, d) of MariaDB or MySQL."""
        return self.declaration.startswith(("FLOAT(", "DOUBLE("))

    @property
    def is_anonymous(self) -> bool:
        """Whether it is a record without a named type, which PostgreSQL cannot read from text."""
        return self.name in ("record", "record[]")


@dataclass
class Gathered:
    """Rows from the shards, for a statement that has `SELECT marker` in their place.

    A *marker* is a named placeholder. Its value becomes the SQL that yields these rows.
    """

    marker: str
    names: list[str]
    types: list[ColumnType]
    rows: Iterable[Row]
    indexes: Sequence[Sequence[str]] = ()
    """The columns of each index that the embedded SQLite should create."""


class Transport(ABC):
    sum_for_average = "sum({})"
    """The sum that each shard returns for `avg()`, along with its count."""
    count_type = "bigint"
    """The type to which a sum of counts is cast."""

    @abstractmethod
    def probe(self, run: Run, query: str, width: int) -> list[ColumnType]:
        """Find the types of a query's columns without running it."""

    @abstractmethod
    def inline(self, run: Run, gathered: Gathered) -> str:
        """A select list and FROM clause that produce the rows from bound parameters."""

    @abstractmethod
    def average(self, total: Any, count: int, scale: int | None, /) -> Any:
        """Divide as `avg()` does. `scale` is what the driver's description gives for the result."""

    def described(self, _description: Sequence[Any], /) -> ColumnType | None:
        """As much of a column's type as a constant needs, from the driver's description of it."""
        return None

    def exported(self, query: str, _types: list[ColumnType]) -> str:
        """The query, changed so that the driver returns its values without loss."""
        return query

    def typed(self, sql: str, _type: ColumnType) -> str:
        """Give an exported value, or a sum of sums, its original type."""
        return sql

    def combine(self, run: Run, query: str, inputs: Iterable[Gathered]) -> Result:
        """Run the last step of a query over the gathered rows."""
        for each in inputs:
            run.values[each.marker] = Sql(self.inline(run, each))
        return run.on_coordinator(query, stream=True)


def column_names(width: int) -> list[str]:
    return [f"_c{index}" for index in range(width)]


def check_losses(losses: list[Loss], conditions: Iterable[Any]) -> None:
    """Refuse a row in which the condition of a loss is true."""
    for loss, is_met in zip(losses, conditions, strict=False):
        if is_met:
            raise refused(f"{loss.value} cannot be sent between shards", loss.hint)


def unchanged(value: Any) -> Any:
    return value


def with_all_digits(sql: str) -> str:
    """MariaDB and MySQL send only six digits of a FLOAT, unless it is widened to a DOUBLE."""
    return f"({sql}) + 0e0"


def scale_of(value: Decimal) -> int:
    return max(0, -int(value.as_tuple().exponent))


def divide(total: Decimal, count: int, scale: int) -> Decimal:
    """Divide to `scale` fractional digits, rounding halves away from zero."""
    numerator, denominator = total.as_integer_ratio()
    denominator *= count
    digits = (2 * abs(numerator) * 10**scale + denominator) // (2 * denominator)
    return Decimal(digits if numerator >= 0 else -digits).scaleb(-scale, EXACT)
