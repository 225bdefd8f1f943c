"""Reads and writes the rows of one shard in batches, whatever the map says about them.

A row's *identity* is its primary key. In a table without one it is the shard key, and all rows that
share it are handled together. Values are read in a form that can be written back without loss.

This is the SQL of a move, with a subclass for each engine. A *key list* is a table of the shard
keys whose rows a shard holds but does not own (`mover.py`). The *token* table has one row, which
keeps a former mover from writing (`workspace.py`).
"""

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, ClassVar

from msgspec.structs import replace

from primacy.errors import Rejected
from primacy.sharding.map.model import INTERNAL_PREFIX, Column, Table
from primacy.sharding.query.catalog import Catalog
from primacy.sharding.sessions import ShardSession

Row = tuple[Any, ...]

BATCH_ROWS = 1000
MOVE_PREFIX = f"{INTERNAL_PREFIX}move_"
"""The prefix of the tables and triggers that exist only during a move."""
IDLE_LIMIT_S = 10
"""After this long, a server ends the open transaction of a mover that has frozen."""


def column(table: Table, name: str) -> Column:
    return next(each for each in table.columns if each.name == name)


def identity(table: Table) -> list[Column]:
    return [column(table, name) for name in table.primary_key or (table.key,)]


def stored(table: Table) -> list[Column]:
    """The columns that are copied, starting with the identity."""
    first = identity(table)
    return first + [each for each in table.columns if each not in first and not each.is_generated]


def unmovable(table: str, why: str, hint: str) -> Rejected:
    return Rejected(f"the rows of {table} cannot be moved, because {why}", hint=hint)


class ShardRows(ABC):
    """The SQL of a move, on one shard's session.

    The statements are sent with parameters, so `quote` doubles any percent sign in a name.
    """

    schema: ClassVar[str] = ""
    """The qualifier of primacy's own tables."""
    _settings: ClassVar[tuple[str, ...]]
    """The statements that make a session read and write values exactly."""
    _random: ClassVar[str]
    """SQL for a random number from 0 to 1."""
    _size: ClassVar[str]
    """A query for the size of the database in bytes."""
    _insert: ClassVar[str] = "INSERT"
    _insert_new: ClassVar[str]
    """A template that inserts values into a table and skips duplicates."""

    def __init__(self, session: ShardSession) -> None:
        self.session = session
        self._configure(*self._settings)

    def _configure(self, *statements: str) -> None:
        """Add settings to the session, which runs them before its next statement."""
        if new := [(sql, None) for sql in statements if (sql, None) not in self.session.settings]:
            self.session.settings += new
            self.session.is_configured = False

    def quote(self, name: str) -> str:
        return self.session.quote(name).replace("%", "%%")

    def name(self, table: Table) -> str:
        return self.quote(table.name)

    def size_bytes(self) -> int:
        return int(self.session.query(self._size)[0][0] or 0)

    def count(self, table: Table, hidden: str | None = None) -> int:
        """Count the rows, except those whose keys are listed in `hidden`."""
        where = f" WHERE NOT {self._is_listed(table, hidden)}" if hidden else ""
        sql = f"SELECT count(*) FROM {self.name(table)} AS t{where}"
        return int(self._long_query(sql)[0][0])

    def has_rows(self, table: Table, *, with_null: Sequence[str] = ()) -> bool:
        where = " OR ".join(f"{self.quote(each)} IS NULL" for each in with_null) or "1 = 1"
        sql = f"SELECT 1 FROM {self.name(table)} WHERE {where} LIMIT 1"
        return bool(self._long_query(sql))

    def sample_keys(self, table: Table, share: float) -> list[Any]:
        key = self.outputs([column(table, table.key)])
        sql = f"SELECT {key} FROM {self.name(table)} AS t WHERE {self._random} < {share!r}"
        return [value for (value,) in self._long_query(sql)]

    def scan(self, table: Table, listed_in: str | None = None) -> Iterator[list[Row]]:
        """Yield pages of identities in order. With `listed_in`, only those on that key list."""
        columns = identity(table)
        last_identity = None
        order = self._inputs(columns)
        group = "" if table.primary_key else f"GROUP BY {order}"
        while True:
            where, values = self._after(columns, last_identity) if last_identity else ("1 = 1", ())
            if listed_in:
                where += f" AND {self._is_listed(table, listed_in)}"
            page = self._long_query(
                f"SELECT {self.outputs(columns)} FROM {self.name(table)} AS t WHERE {where}"
                f" {group} ORDER BY {order} LIMIT {BATCH_ROWS}",
                values,
            )
            if page:
                yield page
            if len(page) < BATCH_ROWS:
                return
            last_identity = page[-1]

    def read(
        self, table: Table, identities: Sequence[Row], columns: Sequence[Column]
    ) -> Iterator[Row]:
        where, values = self._among(identity(table), identities)
        sql = f"SELECT {self.outputs(columns)} FROM {self.name(table)} AS t WHERE {where}"
        return self.session.execute(sql, values, write=False, stream=True).rows

    def delete(self, table: Table, identities: Sequence[Row]) -> None:
        where, values = self._among(identity(table), identities)
        self.session.execute(f"DELETE FROM {self.name(table)} WHERE {where}", values)

    def insert(self, table: Table, rows: Sequence[Row]) -> None:
        columns = stored(table)
        into = f"{self.name(table)} ({self._inputs(columns, '')})"
        self.session.executemany(f"{self._insert} INTO {into} VALUES {self._marks(columns)}", rows)

    def list_keys(self, name: str, table: Table, keys: Iterable[Any]) -> None:
        """Add keys to a table made by `create_key_list`."""
        source, values = self._values([column(table, table.key)], list(zip(keys)))
        self.session.execute(self._insert_new.format(name, source), values)

    def has_keys(self, name: str, table: Table, keys: Collection[Any]) -> bool:
        """Whether a key list contains exactly these spellings of all the keys."""
        columns = [replace(column(table, table.key), name="k")]
        where, values = self._among(columns, rows := list(zip(keys)))
        sql = f"SELECT {self.outputs(columns)} FROM {name} AS t WHERE {where}"
        return set(rows) <= set(self.session.query(sql, values))

    def create_token(self, name: str) -> None:
        """Create the token table. Its row starts at 0, below every mover's token."""
        self.session.execute(
            f"CREATE TABLE IF NOT EXISTS {name} (id int PRIMARY KEY, token bigint NOT NULL)"
        )
        self.session.execute(self._insert_new.format(name, "VALUES (1, 0)"))

    def outputs(self, columns: Iterable[Column]) -> str:
        """The select list for columns of the table `t`."""
        return ", ".join(self._output(f"t.{self.quote(c.name)}", c.type) for c in columns)

    def _long_query(self, sql: str, values: Row = ()) -> list[Row]:
        """Run a query that may read a whole table."""
        return self.session.query(sql, values)

    def _output(self, name: str, _type: str) -> str:
        """Return the expression that reads a column without loss."""
        return name

    def _inputs(self, columns: Iterable[Column], qualifier: str = "t.") -> str:
        """List the columns' names, without the conversions of `outputs`."""
        return ", ".join(qualifier + self.quote(each.name) for each in columns)

    def _marks(self, columns: Sequence[Column]) -> str:
        return f"({', '.join([self.session.placeholder] * len(columns))})"

    def _values(self, columns: Sequence[Column], rows: Sequence[Row]) -> tuple[str, list[Any]]:
        """Return SQL that yields `rows`, such as `VALUES (?, ?), (?, ?)`, and its parameters."""
        marks = ", ".join([self._marks(columns)] * len(rows))
        return f"VALUES {marks}", [value for row in rows for value in row]

    def _among(self, columns: Sequence[Column], rows: Sequence[Row]) -> tuple[str, list[Any]]:
        """Return a condition that `columns` equal one of `rows`, and its parameters."""
        source, values = self._values(columns, rows)
        return f"({self._inputs(columns, '')}) IN (SELECT * FROM ({source}) AS v)", values

    def _after(self, columns: Sequence[Column], last: Row) -> tuple[str, Row]:
        """Return a condition that `columns` sort after `last`, and its parameters."""
        return f"({self._inputs(columns)}) > {self._marks(columns)}", last

    def _is_listed(self, table: Table, name: str) -> str:
        """Return a condition that the key list `name` has the key of the row `t`."""
        # EXISTS could be planned as a join that reads the whole list for every page.
        lookup = f"SELECT 1 FROM {name} AS h WHERE h.k = t.{self.quote(table.key)} LIMIT 1"
        return f"(({lookup}) IS NOT NULL)"

    def missing_privileges(self, catalog: Catalog, tables: Sequence[Table]) -> list[str]:  # noqa: ARG002 - SQLite needs none.
        """What an administrator has to do before this user can move the tables."""
        return []

    @abstractmethod
    def bypass_checks(self, catalog: Catalog, tables: Sequence[Table]) -> None:
        """Keep foreign keys and triggers from acting on our writes, or raise `Rejected`."""

    @abstractmethod
    def create_key_list(self, name: str, table: Table) -> None:
        """Create a table with one column `k`, which compares like the shard key."""

    @abstractmethod
    def leftovers(self) -> list[str]:
        """Statements that drop every object named with `MOVE_PREFIX`."""


class TriggerRows(ShardRows):
    """An engine on which triggers record the changed rows."""

    @abstractmethod
    def capture(self, log: str, table: Table, catalog: Catalog) -> list[str]:
        """Repeatable statements that make the table `log` collect the identities of changed rows.

        Besides the identity's columns, it has a unique number `_primacy_n`.
        """

    @abstractmethod
    def captures(self, log: str, table: Table) -> bool:
        """Whether the triggers of `capture` are still in force."""
