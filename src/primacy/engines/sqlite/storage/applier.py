"""Applies log records to a replica's database, several per COMMIT.

Old row values, schema hashes and the digests of repeated statements are all verified. A mismatch
raises `ApplyFailed` and leaves the file unchanged. The position is stored in the same commit as the
data, and records at or before it are skipped. The records of an overruled epoch, whose author's
data was wrong, are applied as far as they fit.

A record consists of *steps*, for which the connection switches between two modes:

- Row changes run without triggers, foreign keys and CHECK constraints, since their effects are in
  the log. Changes with the same SQL are queued, and `_flush` runs them together. After a mismatch,
  the batch runs again row by row, only to name the row in the error.
- A logged statement is *repeated* with all of these on, and with the primary's time and random
  seed.

Virtual tables are written through their shadow tables, so this connection's caches of them are
stale. They must not be queried here, and a promotion opens a new connection for the writer.

A *large* transaction spans several records, its *parts*. A *table map* describes a table in a step
and gives it the number that the step's rows use. `_recording` has the current schema, and its
`capture` collects the rows that a repeated statement changes.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby, takewhile
from pathlib import Path

import apsw
import msgspec

from primacy.engines.sqlite.storage import counters, external_writes, maintenance, position
from primacy.engines.sqlite.storage.batches import check_order, check_tail, joined, name_of
from primacy.engines.sqlite.storage.connection import (
    VALUE_BYTES_MAX,
    StorageSettings,
    check_constraints,
    commit,
    open_applier,
    set_flag,
)
from primacy.engines.sqlite.storage.determinism import FrozenTime, SeededRandom
from primacy.engines.sqlite.storage.failures import (
    RECLONE,
    ApplyFailed,
    ChangedByOthers,
    MissingRow,
    RowDiffers,
    RowExists,
    SchemaMismatch,
    StatementDiffers,
    TooLarge,
)
from primacy.engines.sqlite.storage.images import (
    DATA,
    Counters,
    Ddl,
    DdlWithPragmas,
    Insert,
    Published,
    Row,
    Rows,
    Statement,
    StatementWithPragmas,
    Step,
    decode,
    decode_table,
)
from primacy.engines.sqlite.storage.inverse import inverse_of
from primacy.engines.sqlite.storage.recorder import ChangeRecorder
from primacy.engines.sqlite.storage.tables import Binding, TableSql
from primacy.engines.sqlite.storage.wal_sync import Checkpointer
from primacy.errors import Corrupt, Unavailable
from primacy.replication.log import record
from primacy.replication.log.reader import LogReader, Purged
from primacy.replication.log.record import Header, Kind, Point
from primacy.replication.log.transactions import READ_BYTES, Record, Transaction, transactions
from primacy.runtime.files import DiskFull, free_bytes

WAL_INDEX_BYTES = 64 << 10
"""With less free space, the WAL index may fail to grow, which SQLite reports as an I/O error."""

MAKE_SPACE = "Free space in the node's state directory, and replication will resume."

KNOWN_MAX = 1_000
"""The limit on cached table maps, which accumulate because schema changes renumber tables."""


class Applier:
    """The only connection that writes to a replica's file. Use it from one thread at a time."""

    def __init__(self, path: Path, settings: StorageSettings) -> None:
        self._time = FrozenTime()
        self._rng = SeededRandom(blob_bytes_max=VALUE_BYTES_MAX)
        self._settings = settings
        self._directory = path.parent
        self._has_failed = False
        """The last check for another program's writes has failed, and must be repeated."""
        self._connection = open_applier(path, settings, vfs=self._time.name)
        self._rng.register(self._connection)
        checkpointer = Checkpointer(self._connection, pages_min=settings.checkpoint_pages)
        self._connection.set_wal_hook(checkpointer.on_commit)
        position.prepare(self._connection)
        self._cursor = self._connection.cursor()
        self.position: Point = position.read(self._connection)
        self._recording = ChangeRecorder(self._connection, images=settings.images)
        self._known: dict[bytes, tuple[int, TableSql]] = {}
        self._mapped: tuple[msgspec.Raw, ...] = ()
        self._numbered: dict[int, TableSql] = {}
        """The decoded form of `_mapped`. Consecutive steps usually have the same table maps."""
        self._is_repeating = True
        self._is_row_by_row = False
        """A slower mode that identifies the row that does not match."""
        self._pending_sql = ""
        self._pending: list[Binding] = []
        self._suspect: tuple[Header, TableSql, Row] | None = None
        """The current row in row-by-row mode."""
        self._at: Header
        """The record that is being applied."""
        self._refresh_schema()
        self._for_rows()

    @property
    def schema_hash(self) -> int:
        return self._recording.schema.hash

    def close(self) -> None:
        self._connection.close()

    def advance(
        self, log: LogReader, *, until: int | None = None, bytes_max: int = READ_BYTES
    ) -> list[Record]:
        """Apply the next batch of records, or the next large transaction, in one commit.

        Returns the records; for a large transaction, only its last header. Returns none if the log
        has no further complete transaction up to `until`, by default its durable end.
        """
        after = self.position.index
        until = log.durable.index if until is None else until
        records = record.decode(log.read(after, bytes_max=bytes_max, until=until))
        whole = takewhile(lambda each: each[0].kind is not Kind.PART, records)
        # A batch stays within one epoch, so the position after a mismatch shows who wrote it.
        for _, of_first_epoch in groupby(whole, lambda each: each[0].epoch):
            self.apply(batch := list(of_first_epoch))
            return batch
        large = next(transactions(log, after=after, until=until), None)
        if large is None:
            return []
        try:
            self._apply_large(large)
        except Purged as error:
            raise ApplyFailed(error.what, hint=RECLONE) from error
        return [(large.header, b"")]

    def _apply_large(self, large: Transaction) -> None:
        """Apply a large transaction in one commit, reading one part at a time."""
        self._at = large.header
        with self._committing(large.header.point):
            for payload in large.payloads():
                self._apply_steps(decode(payload))
                self._flush()
            if large.has_changes:
                self._check_schema()

    def skip_to(self, point: Point) -> None:
        """Move the position to `point`, past the parts of an unfinished transaction.

        Should the transaction be completed after all, `advance` reads them again.
        """
        with self._committing(point):
            pass

    def vacuum(self) -> None:
        """Reclaim free space, keeping all rowids."""
        try:
            maintenance.vacuum(self._connection, self._recording, self._settings)
        finally:
            self._for_rows()

    def apply(self, records: Sequence[tuple[Header, bytes]]) -> None:
        """Apply records atomically. After `ApplyFailed`, the node must be cloned."""
        done = self.position.index
        if records and records[0][0].index > done:
            todo = records
        else:
            todo = [each for each in records if each[0].index > done]
        if not todo:
            return
        steps = [decode(payload) if header.kind in DATA else [] for header, payload in todo]
        try:
            self._apply_group(todo, steps)
        except ChangedByOthers:
            raise
        except ApplyFailed:
            # Run the batch again row by row, which fails with an error that names the row.
            self._is_row_by_row = True
            try:
                self._apply_group(todo, steps)
            finally:
                self._is_row_by_row = False
            raise

    def rewind(self, records: Sequence[tuple[Header, bytes]], *, to: Point) -> None:
        """Undo all transactions after `to` in one commit, by applying their inverse changes.

        `records` must be exactly those transactions, oldest first. Raises `NotInvertible` if one
        has no inverse, and `ApplyFailed` if the database does not match them. Nothing changes then.
        """
        check_tail(records, to, self.position)
        steps = [inverse_of(decode(data)) if h.kind in DATA else [] for h, data in records]
        with self._committing(to):
            for (header, _), its_steps in zip(reversed(records), reversed(steps), strict=True):
                self._at = header
                if its_steps:
                    self._check_schema()
                for step in its_steps:
                    self._take_back(step)

    def _take_back(self, step: Step) -> None:
        """Apply one step of an inverse transaction, without changing AUTOINCREMENT counters."""
        if not isinstance(step, Rows):
            self._apply_record([step])
            return
        has_counters = self._recording.schema.has_counters
        before = counters.read(self._connection) if has_counters else {}
        self._is_row_by_row = True
        try:
            self._apply_rows(step)
            self._flush()
        finally:
            self._is_row_by_row = False
        after = counters.read(self._connection) if has_counters else {}
        if (moved := counters.moved(after, before)) is not None:
            counters.apply(self._connection, moved)  # Restoring a row advanced the counters.

    def _apply_group(
        self, todo: Sequence[tuple[Header, bytes]], steps: Sequence[list[Step]]
    ) -> None:
        """Apply records in one commit. `steps` has the decoded steps of each."""
        with self._committing(todo[-1][0].point):
            check_order(todo, after=self.position)
            is_singly = self._is_row_by_row or todo[0][0].epoch <= self._settings.overruled_epoch
            units = zip([header for header, _ in todo], steps, strict=True)
            # `joined` merges neighbouring records that only change rows of the same tables.
            for header, its_steps in units if is_singly else joined(units):
                if its_steps:
                    self._at = header
                    self._apply_record(its_steps)

    @contextmanager
    def _committing(self, reached: Point) -> Iterator[None]:
        """Run the block in one transaction, which also stores `reached` as the position."""
        self._cursor.execute("BEGIN IMMEDIATE")
        try:
            self._check_alone()
            yield
            self._flush()
            position.write(self._cursor.execute, reached)
            commit(self._connection)
            self._recording.is_committed()
        except BaseException as error:
            self._give_up()
            if isinstance(error, apsw.Error):
                raise self._translated(error) from error
            raise
        self.position = reached

    def _check_alone(self) -> None:
        """Raise if another program has changed the file. A failed check is repeated next time."""
        if not self._recording.sees_others() and not self._has_failed:
            return
        self._has_failed = True
        external_writes.check(self._connection, self.position)
        self._has_failed = False

    def _apply_record(self, steps: list[Step]) -> None:
        """Apply a record's steps. Its schema hash is that after a schema change, or else before."""
        at = self._at
        is_ddl = at.kind is Kind.DDL
        if not is_ddl:
            self._check_schema()
        self._apply_steps(steps)
        if is_ddl:
            self._check_schema()

    def _apply_steps(self, steps: list[Step]) -> None:
        for step in steps:
            match step:
                case Rows():
                    self._apply_rows(step)
                case Statement():
                    self._repeat(step)
                case Ddl():
                    self._define(step)
                case Counters():
                    self._flush()
                    counters.apply(self._connection, step)
                # These are messages for linked sites, which change no data.
                case Published():
                    pass

    @property
    def _is_overruled(self) -> bool:
        return self._at.epoch <= self._settings.overruled_epoch

    def _check_schema(self) -> None:
        at, schema = self._at, self._recording.schema
        if at.schema_hash != schema.hash and not self._is_overruled:
            raise SchemaMismatch(
                f"record {name_of(at)} is for schema {at.schema_hash:016x}, "
                f"this file has {schema.hash:016x}",
                hint=RECLONE,
            )

    # Row changes

    def _apply_rows(self, step: Rows) -> None:
        if self._is_repeating:
            self._for_rows()
        if step.tables != self._mapped:
            self._numbered = dict(map(self._table, step.tables))
            self._mapped = step.tables
        if self._is_overruled:
            # `regardless` gives SQL that compares no old values and skips a conflicting row.
            for row in step.rows:
                self._cursor.execute(*self._numbered[row.table].regardless(row))
        elif self._is_row_by_row or not self._put_inserts(step.rows):
            self._put_rows(step.rows)

    def _put_inserts(self, rows: list[Row]) -> bool:
        """Queue the rows and return True in the common case that all insert into one table."""
        bindings = [row.values for row in rows if type(row) is Insert]
        if len(bindings) < len(rows) or len({row.table for row in rows}) != 1:
            return False
        table = self._numbered.get(rows[0].table)
        # Only values that can be bound just as they were logged can take this short way.
        if table is None or not table.is_as_logged:
            return False
        if table.insert is not self._pending_sql:
            self._flush()
            self._pending_sql = table.insert
        self._pending += bindings
        return True

    def _put_rows(self, rows: list[Row]) -> None:
        """Queue any kind of row changes, and flush the queue whenever the SQL changes."""
        for row in rows:
            table = self._numbered.get(row.table)
            if table is None:
                what = f"record {name_of(self._at)} has rows of table {row.table}, and no map of it"
                raise SchemaMismatch(what, hint=RECLONE)
            if type(row) is Insert:
                sql = table.insert
                binding = row.values if table.is_as_logged else table.inserted(row)
            else:
                sql, binding = table.of(row)
            if sql is not self._pending_sql or self._is_row_by_row:
                self._flush()
                self._pending_sql = sql
            self._pending.append(binding)
            if self._is_row_by_row:
                self._suspect = (self._at, table, row)

    def _flush(self) -> None:
        """Execute the queued changes, and check that each affected one row."""
        pending = self._pending
        if not pending:
            return
        before = self._connection.total_changes()
        try:
            if len(pending) == 1:
                self._cursor.execute(self._pending_sql, pending[0])
            else:
                self._cursor.executemany(self._pending_sql, pending)
        except apsw.ConstraintError as error:
            raise RowExists(f"{self._which()} does not fit: {error}", hint=RECLONE) from error
        changed = self._connection.total_changes() - before
        if changed != len(pending):
            raise self._missing(changed=changed)
        pending.clear()

    def _missing(self, *, changed: int) -> ApplyFailed:
        """Return the error for a change that has found no row, or a row with other values."""
        if self._suspect is not None:
            _, table, row = self._suspect
            key = table.key(row.rowid, None if isinstance(row, Insert) else row.old)
            if self._connection.execute(table.exists, key).fetchall():
                what = f"{self._which()} has other values here than on the primary"
                return RowDiffers(what, hint=RECLONE)
        what = f"{self._which()} is not here ({changed} of {len(self._pending)} changed)"
        return MissingRow(what, hint=RECLONE)

    def _which(self) -> str:
        """Name the row that does not match, as exactly as the current mode allows."""
        if self._suspect is None:
            return f"a row of record {name_of(self._at)} or shortly before it"
        header, table, row = self._suspect
        return f"row {row.rowid} of {table.table.name} in record {name_of(header)}"

    def _table(self, raw: msgspec.Raw) -> tuple[int, TableSql]:
        """Return a table's number in the record, and its statements."""
        data = bytes(raw)
        entry = self._known.get(data)
        if entry is None:
            named = decode_table(raw)
            table = self._recording.schema.tables.get(named.name)
            if table is None:
                what = f"record {name_of(self._at)} names table {named.name}, which is not here"
                raise SchemaMismatch(what, hint=RECLONE)
            if len(self._known) >= KNOWN_MAX:
                self._known.clear()
            entry = self._known[data] = (named.number, TableSql(table))
        return entry

    # Replayed statements

    def _repeat(self, step: Statement) -> None:
        """Run a logged statement with the primary's time and seed, and compare what it changes."""
        self._flush()
        if not self._is_repeating:
            self._for_statements()
        capture = self._recording.capture
        capture.cut(0)  # Forget all rows captured so far.
        self._time.now_ms = step.now_ms
        self._rng.reseed(step.seed)
        self._connection.set_last_insert_rowid(step.last_insert_rowid)
        try:
            with self._pragmas_of(step):
                self._connection.execute(step.sql, step.params).fetchall()
        except apsw.ConstraintError as error:
            if self._is_overruled and self._connection.in_transaction:
                return
            raise StatementDiffers(
                f"a statement of record {name_of(self._at)} fails here: {error}: {step.sql[:80]!r}",
                hint=RECLONE,
            ) from error
        finally:
            if isinstance(capture.problem, TooLarge):
                raise DiskFull(capture.problem.what, hint=MAKE_SPACE)
        changed = self._connection.changes()
        digest = self._recording.digest(0)
        count = capture.count
        capture.cut(0)
        if (changed, digest) != (step.rows_affected, step.rows_digest) and not self._is_overruled:
            raise StatementDiffers(
                f"a statement of record {name_of(self._at)} changed {count} rows, {changed} of "
                f"them itself, digest {digest:08x}; on the primary {step.rows_affected} itself, "
                f"digest {step.rows_digest:08x}: {step.sql[:80]!r}",
                hint=RECLONE,
            )

    def _define(self, step: Ddl) -> None:
        """Run a schema change, and load the new schema."""
        self._flush()
        if self._is_repeating:
            self._for_rows()
        with self._pragmas_of(step):
            self._connection.execute(step.sql).fetchall()
        self._recording.load_schema(after=step.sql)
        self._recording.capture.stop()
        self._refresh_schema()

    @contextmanager
    def _pragmas_of(self, step: Statement | Ddl) -> Iterator[None]:
        """Set the pragmas with which a step ran on the primary, and restore them afterwards.

        Turning `defer_foreign_keys` off again also clears the violations that it counted.
        """
        wanted = step.pragmas if isinstance(step, StatementWithPragmas | DdlWithPragmas) else {}
        before = {name: self._connection.pragma(name) for name in wanted}
        try:
            for name, value in wanted.items():
                set_flag(self._connection, name, value)
            yield
        finally:
            for name, value in before.items():
                set_flag(self._connection, name, value)

    # Switching between row and statement mode

    def _for_rows(self) -> None:
        """Turn triggers, constraints and the capture of changes off."""
        self._recording.capture.stop()
        self._connection.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
        self._connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, 0)
        check_constraints(self._connection, are_checked=False)
        self._is_repeating = False

    def _for_statements(self) -> None:
        """Enforce triggers and constraints as the primary did, and capture the changed rows."""
        self._connection.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 1)
        foreign_keys = int(self._settings.foreign_keys)
        self._connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, foreign_keys)
        check_constraints(self._connection, are_checked=True)
        self._recording.capture.start(self._recording.schema.tables)
        self._is_repeating = True

    def _refresh_schema(self) -> None:
        self._known.clear()
        self._mapped = ()
        self._numbered = {}

    def _give_up(self) -> None:
        """Roll back, and discard the queued changes and all that is cached about the schema."""
        if self._connection.in_transaction:
            self._cursor.execute("ROLLBACK")
        self._pending.clear()
        self._suspect = None
        self._pending_sql = ""
        self._recording.forget_all()
        self._refresh_schema()
        self._for_rows()

    def _translated(self, error: apsw.Error) -> Exception:
        """Return the error that tells the caller whether to free space, retry or clone."""
        what = f"the records after {self.position} could not be applied: {error}"
        match error:
            case apsw.FullError():
                return DiskFull(what, hint=MAKE_SPACE)
            case apsw.IOError() if free_bytes(self._directory) < WAL_INDEX_BYTES:
                return DiskFull(what, hint=MAKE_SPACE)
            case apsw.BusyError() | apsw.NoMemError():
                return Unavailable(what, hint="They will be retried.")
            case apsw.IOError():
                return ApplyFailed(what, hint=f"The disk failed. {RECLONE}")
            case apsw.CorruptError() | apsw.NotADBError():
                return Corrupt(f"the database file is damaged: {error}", hint=RECLONE)
            case _:
                return ApplyFailed(
                    f"the records after {self.position} do not fit this file: {error}",
                    hint=RECLONE,
                )
