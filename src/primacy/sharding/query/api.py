"""What the query layer needs from a sharded connection, and what it returns.

Plans reach the databases only through `Shards`, which `client/executor.py` implements. A shard's
*fence* is the lowest map version that it serves, and the *registered user* is the one with which it
was added to the map.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from primacy.coordination.api import Store
from primacy.sharding.map.model import Table
from primacy.sharding.sessions.base import ShardSession
from primacy.sharding.sessions.clock import SharedClock

Row = tuple[Any, ...]
Parameters = Sequence[Any] | Mapping[str, Any] | None
Description = Sequence[Sequence[Any]]


class Request(NamedTuple):
    """A statement for one shard, in the parameter style of the engine's driver."""

    shard: str
    sql: str
    parameters: Parameters = None


@dataclass(slots=True)
class Result:
    description: Description | None = None
    rows: Iterable[Row] = ()
    """A list, or a generator that must be exhausted or closed."""
    rowcount: int = -1
    lastrowid: int | None = None


class SideReads(NamedTuple):
    """The tables of which a statement that writes or locks rows must see one version.

    A plan that calls `Shards.check_complete` leaves out those whose rows it locks.
    """

    tables: Sequence[Table]
    are_named_by_write: bool
    """Whether an INSERT, UPDATE or DELETE names them all itself.

    InnoDB then locks their rows at REPEATABLE READ, which it does not for a query or function.
    """


NO_TABLES = SideReads((), are_named_by_write=True)
"""For a plan that needs `Shards.on_one_version` only to call `check_complete`."""


class SchemaChanges(Protocol):
    """The schema changes of a PostgreSQL transaction. See `ddl/transaction.py`."""

    def failing_on_error(self) -> AbstractContextManager[None]: ...

    def apply(self, sql: str, requests: list[Request]) -> None: ...


class Shards(Protocol):
    """The sessions of one connection. Every request is checked against the shard's fence."""

    clock: SharedClock

    def read(self, requests: Sequence[Request], *, stream: bool = False) -> list[Result]:
        """Run queries in parallel, one per shard, inside the transaction if there is one.

        Returns only once every shard has answered. With `stream`, rows are fetched in batches.
        """

    def write(self, requests: Sequence[Request]) -> list[Result]:
        """Run statements that change or lock rows, one per shard."""

    def on_one_snapshot(self, query: Callable[[], Result]) -> Result:
        """Run the reads of a writing statement as a query would be run. It may be repeated."""

    def on_one_version(self, reads: SideReads, statement: Callable[[], Result], /) -> Result:
        """Run a statement so that all shards read one version. It may be undone and repeated."""

    def check_complete(self, is_complete: Callable[[], bool], /) -> None:
        """Inside `on_one_version`, repeat the statement unless it has locked all matching rows.

        `is_complete` is called only if another transaction can have added some unnoticed.
        """

    def locking_reads(self) -> AbstractContextManager[object]:
        """Enclose the reads of a write, which lock their rows if one server's would."""

    def joined(self) -> Collection[str]:
        """The shards that the transaction has used."""

    def aside(self, request: Request) -> Result:
        """Run a query without making its shard join the transaction."""

    def bookkeeping(self) -> AbstractContextManager[object]:
        """Enclose requests that do not count as the transaction's use of a shard's rows."""

    def setting(self, shard: str, assign: str, reset: str) -> AbstractContextManager[object]:
        """Change a setting of one shard's session for a block inside `atomic`.

        The statement `assign` runs before the block, and `reset` after it.
        """

    def atomic(self) -> AbstractContextManager[object]:
        """Make the enclosed requests take effect together or not at all."""

    def ddl_sessions(self) -> dict[str, ShardSession]:
        """Commit any open transaction, and return the sessions of all shards in map order."""

    def commit_schema_change(self, names: list[str]) -> None:
        """Commit the open transactions of these `ddl_sessions` together or not at all."""

    def check_may_change_schema(self) -> None:
        """Raises `NotSchemaOwner` unless the user has the rights of the registered one."""

    def user(self) -> str:
        """The user in the URL. It is empty if the registered users log in."""

    def schema_changed(self, *, is_in_doubt: bool = False) -> None:
        """Record the schema in the map, and make the shards refuse older maps.

        With `is_in_doubt`, first wait for all transactions, since one may be changing the schema.
        """

    def schema_transaction(self, *, begins: bool) -> SchemaChanges | None:
        """The open transaction's schema changes. With `begins`, any explicit one can have them."""

    def distribute(self, table: Table) -> None:
        """Declare an unsharded table as `table`, and move its rows."""

    def with_store[T](self, action: Callable[[Store], Awaitable[T]]) -> T:
        """Run `action` on the store that holds the map, under the database's key prefix."""
