"""Applies the saved changes of a prepared transaction on the writer, where they are captured again.

It does what a replica does with a log record. The database has not changed since the transaction
ran, so the result is the same, whatever clocks, random numbers or triggers it involved.

This is the COMMIT of a transaction across shards. `server/participant.py` explains how PREPARE has
saved the changes.
"""

from collections.abc import Iterable
from contextlib import ExitStack

import apsw

from primacy.engines.sqlite.storage import counters, enforcement, images
from primacy.engines.sqlite.storage.authorizer import Authorizer, Caller
from primacy.engines.sqlite.storage.connection import set_flag
from primacy.engines.sqlite.storage.determinism import Determinism
from primacy.engines.sqlite.storage.recorder import ChangeRecorder
from primacy.engines.sqlite.storage.schema import Schema
from primacy.engines.sqlite.storage.tables import TableSql
from primacy.errors import Corrupt


class ShardStorage:
    """What a shard needs from the writer's connection."""

    def __init__(
        self,
        connection: apsw.Connection,
        recorder: ChangeRecorder,
        determinism: Determinism,
        rules: Authorizer,
    ) -> None:
        self._rules = rules
        self._connection = connection
        self._recorder = recorder
        self._determinism = determinism
        self._schema: Schema | None = None
        self._tables: dict[str, TableSql] = {}

    def has_table(self, name: str) -> bool:
        return name in self._recorder.schema.tables

    def read(self, table: str, sql: str) -> list[tuple[images.Value, ...]]:
        """Run a query on a table. A missing table has no rows."""
        return list(self._connection.execute(sql)) if self.has_table(table) else []

    def replay(self, payloads: Iterable[bytes]) -> None:
        """Apply the saved changes. Call it inside a transaction, with the default pragmas."""
        schema = self._recorder.schema
        if schema is not self._schema:
            self._schema = schema
            self._tables = {}
        with self._rules.as_caller(Caller.OWN):
            for payload in payloads:
                for step in images.decode(payload):
                    self._apply(step)
        if schema.has_counters:
            self._recorder.note_counters()

    def _apply(self, step: images.Step) -> None:
        match step:
            case images.Rows():
                self._apply_rows(step)
            case images.Statement():
                self._repeat(step)
            case images.Counters():
                counters.apply(self._connection, step)
                self._recorder.note_counters()
            case images.Published():
                pass  # The commit derives it from the rows again.
            case images.Ddl():
                raise _mismatch()
        if self._recorder.capture.problem is not None:
            raise self._recorder.capture.problem

    def _apply_rows(self, step: images.Rows) -> None:
        """Write rows with triggers and constraints off, and shadow tables unlocked.

        The rows include the effects of triggers and cascades, and have passed their checks.
        """
        connection, schema = self._connection, self._recorder.schema
        tables = {number: self._table(table.name) for number, table in step.maps.items()}
        with enforcement.suspended(connection, schema.enforced), ExitStack() as restore:
            if schema.virtual:
                restore.callback(set_flag, connection, "writable_schema", 0)
                set_flag(connection, "writable_schema", 1)
            for row in step.rows:
                connection.execute(*tables[row.table].of(row))
                if connection.changes() != 1:
                    raise _mismatch()

    def _table(self, name: str) -> TableSql:
        if name not in self._tables:
            self._tables[name] = TableSql(self._recorder.schema.tables[name])
        return self._tables[name]

    def _repeat(self, step: images.Statement) -> None:
        """Run a saved statement with its time and seed, and log it in place of its rows."""
        connection, capture = self._connection, self._recorder.capture
        mark = capture.count
        self._determinism.time.now_ms = step.now_ms
        self._determinism.rng.reseed(step.seed)
        connection.set_last_insert_rowid(step.last_insert_rowid)
        flags = step.pragmas if isinstance(step, images.StatementWithPragmas) else {}
        with ExitStack() as restore:
            for name, value in flags.items():
                restore.callback(set_flag, connection, name, connection.pragma(name))
                set_flag(connection, name, value)
            connection.execute(step.sql, step.params).fetchall()
        if self._recorder.digest(mark) != step.rows_digest:
            raise _mismatch()
        capture.cut(mark)
        capture.add(step)


def _mismatch() -> Corrupt:
    return Corrupt(
        "the prepared transaction does not fit this node's database",
        hint="Switch over to another node, then rebuild this one.",
    )
