"""Carrying out one statement on the writer's connection, and deciding how it stands in the log."""

from itertools import islice
from typing import NoReturn

import apsw
import msgspec

from primacy.engines.sqlite.storage.authorizer import Authorizer, Caller
from primacy.engines.sqlite.storage.connection import Logging, StorageSettings
from primacy.engines.sqlite.storage.ddl import define
from primacy.engines.sqlite.storage.determinism import Determinism
from primacy.engines.sqlite.storage.images import Params, Statement, Value, quoted
from primacy.engines.sqlite.storage.prepare import check_program, prepare
from primacy.engines.sqlite.storage.recorder import ChangeRecorder
from primacy.engines.sqlite.storage.schema import OWN
from primacy.engines.sqlite.storage.statements import Form, Plan, plan_of, zone_in
from primacy.errors import Rejected

ROWS_MAX = 100_000
"""What one query may return here; larger results belong to a reader, in pieces."""

ANSWER_BYTES_MAX = 64 << 20
"""And how many bytes: an answer of the writer is kept in memory until its client has it all."""

PLANS_MAX = 2_000
PLAN_CHARS_MAX = 10_000
"""Texts of SQL that are remembered. An application with parameters has some hundreds; a long text
has its values in it, and comes once."""

_FLUSH = ("SAVEPOINT _primacy_f", "RELEASE _primacy_f")
"""Virtual tables write what they hold back when a savepoint opens."""


class Result(msgspec.Struct, frozen=True, gc=False):
    """What one statement answered."""

    columns: tuple[str, ...]
    rows: list[tuple[Value, ...]]
    rows_affected: int
    last_insert_rowid: int


class Runner:
    """Its caller opens savepoints, and undoes what raises."""

    def __init__(
        self,
        connection: apsw.Connection,
        recording: ChangeRecorder,
        rules: Authorizer,
        *,
        settings: StorageSettings,
        stillness: Determinism,
    ) -> None:
        self._connection = connection
        self._recording = recording
        self._rules = rules
        self._settings = settings
        self._stillness = stillness
        self._cursor = connection.cursor()
        self._plans: dict[str, Plan] = {}
        self.simple: dict[str, bool] = {}
        """Texts that need nothing but to be run: rows in the log, no answer, no clock. And whether
        such a one inserts a single row, which SQLite undoes by itself when it fails."""

    def forget_plans(self) -> None:
        """The schema has changed."""
        self._plans.clear()
        self.simple.clear()

    def plan(self, sql: str, params: Params) -> Plan:
        plan = self._plans.get(sql)
        if plan is None:
            facts = prepare(self._connection, self._rules, sql, params)
            plan = plan_of(facts, self._recording.schema)
            if plan.may_end_group:
                check_program(self._connection, self._rules, sql, params)
            if len(sql) > PLAN_CHARS_MAX:
                return plan
            if len(self._plans) >= PLANS_MAX:
                self.forget_plans()
            self._plans[sql] = plan
            if plan.is_simple and self._settings.logging is Logging.ROW:
                self.simple[sql] = plan.is_single_row
        return plan

    def carry_out(self, plan: Plan, sql: str, params: Params, *, rows_max: int) -> Result:
        match plan.form:
            case Form.WRITE:
                return self._write(plan, sql, params, rows_max)
            case Form.READ | Form.SAVEPOINT:
                self._freeze(plan)
                rows = self._rows(sql, params, rows_max)
                return Result(plan.columns, rows, 0, self._connection.last_insert_rowid())
            case Form.DEFINE | Form.CREATE_FROM_QUERY | Form.RUN_AGAIN:
                return self._define(plan, sql, params)

    def carry_out_own(self, sql: str, params: Params) -> Result:
        """Rows of primacy's own tables, always as rows. `Authorizer` must know who calls."""
        if sql.lstrip()[:6].upper() == "CREATE":
            return self._define(Plan(form=Form.DEFINE), sql, params)
        cursor = self._connection.execute(sql, params)
        rows = [tuple(row) for row in islice(cursor, ROWS_MAX)]
        self.check_captured()
        changes = self._connection.changes()
        return Result((), rows, changes, self._connection.last_insert_rowid())

    def write_blob(self, table: str, column: str, rowid: int, offset: int, data: bytes) -> Result:
        found = self._recording.schema.tables.get(table)
        if found is None or table.startswith(OWN) or found.is_opaque or found.is_keyed:
            raise Rejected(
                f"{table!r} has no values that can be written in part",
                hint="Use an ordinary table with a rowid, and without VIRTUAL columns.",
            )
        opened = self._connection.blob_open("main", table, column, rowid, writeable=True)
        with opened as blob:
            blob.seek(offset)
            blob.write(data)
        self._read_blobs()
        self.check_captured()
        return Result((), [], 1, self._connection.last_insert_rowid())

    def _read_blobs(self) -> None:
        """What was written in part, as a whole."""
        blobs = self._recording.capture.blobs
        for table, rowid, column, values in blobs:
            name, rowid_name = quoted(table.name), quoted(table.rowid_name)
            values[0] = self._connection.execute(
                f"SELECT {quoted(table.map.columns[column])} FROM {name} WHERE {rowid_name} = ?",
                (rowid,),
            ).get
        blobs.clear()

    def has_violations(self) -> bool:
        """Of deferred foreign keys, now."""
        return bool(self._connection.status(apsw.SQLITE_DBSTATUS_DEFERRED_FKS)[0])

    def _write(self, plan: Plan, sql: str, params: Params, rows_max: int) -> Result:
        connection, events = self._connection, self._recording.events
        mark = len(events)
        self._freeze(plan)
        if plan.is_opaque:
            self._check_opaque(plan, params)
        last = connection.last_insert_rowid()
        if plan.columns:
            rows = self._rows(sql, params, rows_max)
        else:
            self._cursor.execute(sql, params)
            rows = []
        changes = connection.changes()
        if plan.is_virtual:
            rowid = connection.last_insert_rowid()
            for each in _FLUSH:
                self._cursor.execute(each)
            connection.set_last_insert_rowid(rowid)  # It would be one of a shadow table.
            self._read_blobs()
            if self._recording.merges_unseen(mark):
                self._forget_merging()
        self.check_captured(plan)
        if len(events) > mark and self._goes_as_statement(plan, params, mark):
            digest = self._digest(mark)
            del events[mark:]
            self._recording.capture.opaque_count = 0
            events.append(
                Statement(
                    sql,
                    _plain(params),
                    self._stillness.now_ms if plan.reads_time else 0,
                    self._stillness.seed if plan.draws else 0,
                    last,
                    changes,
                    digest,
                )
            )
        if plan.is_counting:
            self._recording.note_counters()
        return Result(plan.columns, rows, changes, connection.last_insert_rowid())

    def _forget_merging(self) -> NoReturn:
        """FTS would remember it whatever savepoint is undone, and do it at the next COMMIT."""
        self._connection.execute("ROLLBACK")
        with self._rules.as_caller(Caller.OWN):
            self._connection.execute("PRAGMA writable_schema = RESET")  # Connects it anew.
        raise Rejected(
            "the log cannot carry what FTS4 does for `automerge`, or FTS3 for that and `merge`",
            hint="Send `optimize` now and then instead, or use FTS5.",
        )

    def _digest(self, since: int) -> int:
        try:
            return self._recording.digest(since)
        except UnicodeDecodeError as error:
            raise _unloggable(error) from error

    def _freeze(self, plan: Plan) -> None:
        self._stillness.next_statement(reads_time=plan.reads_time, draws=plan.draws)

    def _rows(self, sql: str, params: Params, rows_max: int) -> list[tuple[Value, ...]]:
        cursor = self._connection.cursor()
        rows: list[tuple[Value, ...]] = []
        size_bytes = 0
        try:
            for row in cursor.execute(sql, params):
                rows.append(row)
                size_bytes += weight_of(row)
                if len(rows) > rows_max:
                    raise _too_much(f"{rows_max} rows")
                if size_bytes > ANSWER_BYTES_MAX:
                    raise _too_much(f"{ANSWER_BYTES_MAX >> 20} MiB")
        finally:
            cursor.close(force=True)  # What is left is not wanted.
        return rows

    def check_captured(self, plan: Plan | None = None) -> None:
        capture = self._recording.capture
        problem = capture.problem
        if problem is None and (capture.opaque_count == 0 or (plan and plan.is_opaque)):
            return
        raise problem if isinstance(problem, Rejected) else _unloggable(problem) from problem

    def _check_opaque(self, plan: Plan, params: Params) -> None:
        why = plan.why_not_replayable
        if not why and plan.reads_time and zone_in(params):
            why = "it uses the time zone of the host"
        if not why and self._recording.schema.has_deferred_keys and self.has_violations():
            why = "a deferred foreign key is violated at the moment"
        if why:
            self._refuse_opaque(why)

    def _refuse_opaque(self, why: str) -> NoReturn:
        raise Rejected(
            "it writes a table with a VIRTUAL generated column, which the log carries only as a "
            f"statement, and {why}",
            hint="Make the column STORED, or write the statement without that.",
        )

    def _check_replayed(self, mark: int) -> None:
        """What only shows when an opaque statement has run."""
        recording = self._recording
        if recording.schema.has_deferred_keys and self.has_violations():
            self._refuse_opaque("it leaves a deferred foreign key violated")
        if recording.has_drawn_rowids(mark):
            self._refuse_opaque("SQLite chose a rowid by chance, since the last one is taken")

    def _goes_as_statement(self, plan: Plan, params: Params, mark: int) -> bool:
        if plan.is_opaque:
            self._check_replayed(mark)
            return True
        rows_count = len(self._recording.events) - mark
        logging = self._settings.logging
        if logging is Logging.ROW or not plan.is_order_free:
            return False
        if logging is Logging.MIXED and rows_count < self._settings.mixed_rows_min:
            return False
        has_zone = plan.reads_time and zone_in(params)
        if has_zone or self._recording.schema.has_deferred_keys:
            return False
        return not self._recording.has_drawn_rowids(mark)

    def _define(self, plan: Plan, sql: str, params: Params) -> Result:
        self._freeze(plan)
        rows: list[tuple[Value, ...]] = []

        def run() -> None:
            rows.extend(self._rows(sql, params, ROWS_MAX))
            if self._recording.schema.virtual:
                for each in _FLUSH:  # A trigger may have written one: now, while it is seen.
                    self._cursor.execute(each)
                self._read_blobs()

        self._rules.refusal = None
        define(
            self._recording,
            self._connection,
            self._rules,
            form=plan.form,
            sql=sql,
            run=run,
        )
        self.forget_plans()
        return Result(plan.columns, rows, 0, self._connection.last_insert_rowid())


def weight_of(row: tuple[Value, ...]) -> int:
    """About how many bytes it takes in an answer."""
    return 9 * len(row) + sum(len(each) for each in row if isinstance(each, str | bytes))


def _too_much(limit: str) -> Rejected:
    return Rejected(
        f"the answer has more than {limit}",
        hint="Ask for less at a time: LIMIT, and WHERE with the last key; or ask outside of the "
        "transaction, where an answer has no end.",
    )


def _unloggable(problem: Exception | None) -> Rejected:
    return Rejected(
        "a row cannot be logged: it holds text that is not UTF-8, or its table has a VIRTUAL "
        f"column that the statement reaches in a way of its own ({problem})",
        hint="Store such bytes as a BLOB; make the generated column STORED.",
    )


def _plain(params: Params) -> list[Value] | dict[str, Value]:
    """As the log holds them: buffers are bytes, a bool is a number."""
    if isinstance(params, dict):
        return {key: _plain_value(value) for key, value in params.items()}
    return [_plain_value(value) for value in params]


def _plain_value(value: object) -> Value:
    match value:
        case None | float() | str() | bytes():
            return value
        case int():
            return int(value)
        case bytearray() | memoryview():
            return bytes(value)
        case _:
            raise Rejected(
                f"a parameter of type {type(value).__name__} has no form in the log",
                hint="Use None, int, float, str or bytes.",
            )
