"""Lets a statement that writes or locks rows on several shards see one version of the database.

At READ COMMITTED, each shard takes a snapshot when its turn comes, so a transaction that commits
in between would be seen by only some of them. The statement may wait for row locks, and therefore
first runs without the commit barrier. If it may have seen part of a transaction, it is undone and
runs once more while it holds the barrier. That depends on the tables that it is given:

- If one of them is sharded, any commit counts that `Barrier.watch` finds.
- If all are reference tables, only a write to one of them counts.
- A plan that leaves out the table whose rows it changes or locks checks that table itself, with
  `Shards.check_complete`. The rows that it has found are locked. If no other row matches once all
  decided transactions are visible, it has the same effect as if it had begun at that moment.

A statement that runs twice also draws sequence values twice. It fails with `Conflict` if the
servers release the *commit barrier* (`transactions/barrier.py`) and another transaction commits.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from primacy.sharding.client.executor import Executor
from primacy.sharding.map.model import Table
from primacy.sharding.query.api import Result
from primacy.sharding.query.writes.copier import lock_id
from primacy.sharding.sessions.errors import TransactionConflict
from primacy.sharding.sessions.results import Row
from primacy.sharding.transactions.barrier import Barrier
from primacy.sharding.transactions.snapshots import Snapshots


class VersionsDiffer(TransactionConflict):
    def __init__(self, tables: Sequence[Table] = ()) -> None:
        names = ", ".join(each.name for each in tables) or "its table"
        super().__init__(
            "the transaction was rolled back: another one committed while the statement ran, so"
            f" its shards may have read different versions of {names}, which ISOLATION LEVEL"
            " REPEATABLE READ prevents"
        )


class OneVersion:
    """One execution of a statement that needs one version of `tables`."""

    def __init__(self, executor: Executor, snapshots: Snapshots, tables: Sequence[Table]) -> None:
        self._executor = executor
        self._snapshots = snapshots
        self._tables = tables
        self._is_repeated = False

    def run(self, statement: Callable[[], Result]) -> Result:
        executor = self._executor
        has_changed = self._watch()
        with suppress(VersionsDiffer), executor.atomic():
            result = statement()
            with self._snapshots.unlocked_barrier() as barrier:
                if has_changed(barrier):
                    raise VersionsDiffer
            return result
        with executor.atomic():
            return self._snapshots.run_holding_barrier(
                executor.transaction, partial(self._repeat, statement)
            )

    def _repeat(self, statement: Callable[[], Result]) -> Result:
        """Run the statement for the second time, under the barrier.

        If the barrier is lost, this is called again while the statement's writes are still in
        place. It then fails instead of writing twice.
        """
        if self._is_repeated:
            raise VersionsDiffer(self._tables)
        self._is_repeated = True
        transaction = self._executor.transaction
        transaction.holds_barrier = True
        try:
            return statement()
        finally:
            transaction.holds_barrier = False

    def _watch(self) -> Callable[[Barrier], bool]:
        """Wait until the shards agree. Returns a test of whether the tables may have changed."""
        snapshots = self._snapshots
        if not self._tables:
            return lambda _: False
        if any(each.is_sharded for each in self._tables):
            name = self._executor.transaction.name
            return snapshots.when_settled(lambda barrier: barrier.watch(name, snapshots.ticks))
        counts = snapshots.when_settled(self._write_counts)
        return lambda barrier: self._write_counts(barrier) != counts

    def _write_counts(self, barrier: Barrier) -> list[list[Row]]:
        """Read on each shard how often each reference table has been written.

        The writers of such a table lock a row among the decisions, and count in its `decided_s`.
        """
        ids = ", ".join(f"'{lock_id(each.name)}'" for each in self._tables)

        def read(shard: str) -> list[Row]:
            with barrier.using(shard) as session:
                table = session.decisions_table
                return sorted(
                    session.query(f"SELECT id, decided_s FROM {table} WHERE id IN ({ids})")
                )

        return barrier.sessions.in_parallel(read, sorted(barrier.sessions.map.shards))
