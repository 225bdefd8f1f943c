"""The temporary objects of one move, and the token that keeps a former mover from writing.

The *mover* is the process that runs a move's job. If it stalls and loses the job's lock, another
takes over, and the first may still wake up and write. Each shard therefore has a table with the
highest fencing token of that lock. A new mover raises it with `take_tokens`, and `writing` checks
and locks that row in every transaction.

The other temporary objects are the lists of hidden keys, the logs of changed rows and their
triggers. All their names start with `MOVE_PREFIX`, by which `sweep` finds them.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial

from primacy.coordination.jobs import JobRun
from primacy.errors import LeaseLost
from primacy.sharding.control import LOCK_WAIT_S, Control
from primacy.sharding.map.model import Table
from primacy.sharding.moves.engines import rows_of
from primacy.sharding.moves.engines.base import MOVE_PREFIX, ShardRows


class Workspace:
    def __init__(self, control: Control, run: JobRun, index: int) -> None:
        self.control = control
        self.run = run
        self._prefix = f"{MOVE_PREFIX}{run.job.id}_{index}_"

    def rows(self, shard: str) -> ShardRows:
        return rows_of(self.control.session(shard))

    def name(self, shard: str, suffix: str) -> str:
        """The qualified name of a temporary table. No other move uses it."""
        return f"{self.rows(shard).schema}{self._prefix}{suffix}"

    def report(self, text: str, fraction: float | None = None) -> None:
        self.control.check_running()
        self.control.call(self.run.progress(text, fraction))

    def claim(self, shards: list[str], tables: list[Table]) -> None:
        """Get ready to write to `tables`. From now on the shards refuse earlier movers."""
        if not tables:
            return
        catalog = self.control.catalog(shards[0])
        for shard in shards:
            self.rows(shard).bypass_checks(catalog, tables)
        self.take_tokens(shards)

    def take_tokens(self, shards: list[str]) -> None:
        token = self.run.token
        for shard in shards:
            sql = f"UPDATE {self.name(shard, 'token')} SET token = {token} WHERE token <= {token}"
            self.rows(shard).session.execute(sql)
        # The table proves nothing alone: a former mover can create it again after the job's end.
        self._confirm_lock()

    def _confirm_lock(self) -> None:
        """Make an empty update of the job, which fails if this process has lost the job's lock."""
        self.control.call(self.run.update())

    @contextmanager
    def writing(self, shard: str) -> Iterator[ShardRows]:
        """A transaction that fails unless this mover was the last to take the shard's token."""
        rows = self.rows(shard)
        token = self.run.token
        sql = f"UPDATE {self.name(shard, 'token')} SET token = {token} WHERE token = {token}"
        with rows.session.transaction():
            if rows.session.execute(sql).rowcount != 1:
                raise LeaseLost(
                    "another process has taken over the job", hint="See `primacy jobs`."
                )
            yield rows

    def alter(self, shard: str, statements: Iterable[str], *, needs_token: bool) -> None:
        """Run DDL without letting the application queue behind it for long."""

        def attempt(sql: str) -> None:
            with self.control.locking(shard) as session, session.transaction():
                session.lock_timeout_s = LOCK_WAIT_S
                with self.writing(shard) if needs_token else nullcontext():
                    session.execute(sql, ())

        for sql in statements:
            self.control.retry(partial(attempt, sql), self.report)

    def purge(self, shard: str, table: Table, listed_in: str | None) -> None:
        """Delete the rows whose keys are listed, or all rows."""
        count = 0
        for page in self.rows(shard).scan(table, listed_in):
            with self.writing(shard) as rows:
                rows.delete(table, page)
            count += len(page)
            self.control.made_progress()
            self.report(f"{table.name}: deleted {count:,} rows from {shard}")

    def sweep(self, shard: str, *, only_triggers: bool = False) -> None:
        """Drop the temporary objects of this move and of any earlier one."""
        statements = self.rows(shard).leftovers()
        # If the job is still ours after the listing, none of them belongs to a later move.
        self._confirm_lock()
        drops = [each for each in statements if not (only_triggers and "DROP TABLE" in each)]
        self.alter(shard, drops, needs_token=False)
