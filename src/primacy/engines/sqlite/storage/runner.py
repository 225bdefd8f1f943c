"""Runs one statement on the writer's connection, and logs it as rows or as a statement.

Whatever a statement changes must reach the log in a form that gives replicas the same result.

1. The statement is prepared once to get its `Plan`, which says what kind it is and what it uses.
2. It runs with a fixed time and random seed, while SQLite's preupdate hook *captures* its rows.
3. Normally those rows are logged. If the logging mode allows it and the statement is repeatable,
   they are replaced by the statement with that time and seed, and with a digest of the rows by
   which a replica checks its own result.

The hook cannot give the rows of a table with a VIRTUAL generated column, which is called *opaque*.
A write to one is always logged as a statement, and is refused if it is not repeatable. A schema
change is logged as its SQL.

All clients share this connection, so each one's `last_insert_rowid()` and `changes()` are put in
place before its statement and saved afterwards.

A *group* is the SQLite transaction in which the requests of several clients commit together. A
`mark` is the number of captured changes before a statement, and `client.overrides` has the pragmas
that the current client has changed.
"""

from dataclasses import replace
from itertools import islice
from typing import NoReturn

import apsw

from primacy.engines.sqlite.storage import position
from primacy.engines.sqlite.storage.authorizer import Authorizer, Caller
from primacy.engines.sqlite.storage.cascades import refusing_cascades
from primacy.engines.sqlite.storage.client_context import ClientContext
from primacy.engines.sqlite.storage.connection import Logging, StorageSettings
from primacy.engines.sqlite.storage.ddl import define
from primacy.engines.sqlite.storage.determinism import Determinism
from primacy.engines.sqlite.storage.dump_loading import loads_schema, refuse_schema_edit, script_for
from primacy.engines.sqlite.storage.guards import check_guards, check_spread
from primacy.engines.sqlite.storage.images import (
    Ddl,
    DdlWithPragmas,
    Params,
    Statement,
    StatementWithPragmas,
    Value,
)
from primacy.engines.sqlite.storage.lost_tables import (
    asks_for_reported_loss,
    explain_loss,
    replaced_placeholders,
    valid_placeholders,
)
from primacy.engines.sqlite.storage.pragmas import PER_CLIENT, Reply
from primacy.engines.sqlite.storage.prepare import check_program, is_bounded, prepare
from primacy.engines.sqlite.storage.private_plans import check_definition, restricted
from primacy.engines.sqlite.storage.rebuilds import RebuildGuard
from primacy.engines.sqlite.storage.recorder import ChangeRecorder
from primacy.engines.sqlite.storage.results import ROWS_MAX, Result, all_rows, plain_parameters
from primacy.engines.sqlite.storage.schema import OWN
from primacy.engines.sqlite.storage.statements import Facts, Form, Plan, plan_of, zone_in
from primacy.engines.sqlite.storage.temporary import too_large
from primacy.errors import Rejected
from primacy.sqlwire.commands import pragma_of
from primacy.sqlwire.keywords import first_word
from primacy.sqlwire.quoting import quoted

_REPLAYED_FLAGS = ("foreign_keys", "defer_foreign_keys", "recursive_triggers")

PLANS_MAX = 2_000
PLAN_CHARS_MAX = 10_000
"""Limits of the plan cache.

An application that uses parameters has a few hundred statements, and a long one usually has inline
values and is not repeated.
"""

_FLUSH = ("SAVEPOINT _primacy_f", "RELEASE _primacy_f")
"""Virtual tables flush their buffered writes when a savepoint opens."""


class Runner:
    """Plans and runs statements. The caller opens savepoints and rolls back after an error."""

    def __init__(
        self,
        connection: apsw.Connection,
        recording: ChangeRecorder,
        rules: Authorizer,
        *,
        settings: StorageSettings,
        determinism: Determinism,
    ) -> None:
        self._connection = connection
        self._recording = recording
        self._rules = rules
        self._settings = settings
        self._determinism = determinism
        self._cursor = connection.cursor()
        self.client = ClientContext(
            connection,
            rules,
            settings,
            is_in_schema=lambda name: bool(recording.schema.tables_using(name)),
        )
        self.client.on_flags_changed = self.forget_plans
        self.client.on_guards_applying = self._forget_unguarded_plans
        self.rebuilds = RebuildGuard(connection)
        self._quick: dict[str, bool] = {}
        self._plans: dict[str, Plan] = {}
        self.simple: dict[str, bool] = {}
        """Fast-path statements, which are logged as rows, return none and do not read the clock.

        The value is True for a single-row insert, which SQLite undoes by itself if it fails.
        """

    def forget_plans(self) -> None:
        """Clear the cached plans, for example after a schema change."""
        self._plans.clear()
        self.simple.clear()
        self._quick.clear()

    def _forget_unguarded_plans(self) -> None:
        if self._recording.schema.spread:
            self.forget_plans()

    def plan(self, sql: str, params: Params) -> Plan:
        """Return a statement's plan, which is cached. Raises `Rejected` for a forbidden write."""
        plan = self._plans.get(sql)
        if plan is not None:
            return plan
        plan = self._new_plan(sql, params)
        is_read = plan.form in (Form.READ, Form.PRAGMA, Form.SAVEPOINT)
        if "query_only" in self.client.overrides and not is_read:
            raise Rejected(
                "attempt to write a readonly database",
                hint="Turn PRAGMA query_only off, and open the database without mode=ro.",
            )
        self.rebuilds.note_copies(plan.copies)
        if len(sql) <= PLAN_CHARS_MAX:
            if len(self._plans) >= PLANS_MAX:
                self.forget_plans()
            self._plans[sql] = plan
            if plan.is_simple and self._settings.logging is Logging.ROW:
                is_deferred = "defer_foreign_keys" in self.client.overrides
                self.simple[sql] = plan.is_single_row and not is_deferred
        return plan

    def _new_plan(self, sql: str, params: Params) -> Plan:
        """Plan a statement. Those that primacy handles itself are recognized from their text."""
        temporary = self.client.temporary
        pragma = pragma_of(sql)
        if pragma and (pragma[0] in PER_CLIENT or asks_for_reported_loss(sql, temporary)):
            return Plan(form=Form.PRAGMA)
        if "writable_schema" in self.client.overrides and loads_schema(sql):
            return Plan(form=Form.LOAD_SCHEMA)
        if temporary.is_in_use and replaced_placeholders(sql, temporary):
            return Plan(form=Form.DEFINE_TEMPORARY, writes_temporary=True)
        self.client.prepare_for(sql)
        check_definition(sql, self.client)
        try:
            plan = self._plan_of(prepare(self._connection, self._rules, sql, params))
        except apsw.SQLError as error:
            explain_loss(error, temporary, sql)
            if "writable_schema" in self.client.overrides:
                refuse_schema_edit(error)
            raise
        may_cascade = plan.form is Form.WRITE and bool(plan.action_targets)
        if plan.may_end_group or (may_cascade and "replace" in sql.lower()):
            replaced = check_program(self._connection, self._rules, sql, params)
            if replaced and may_cascade:
                return replace(plan, deletes_implicitly=replaced, is_simple=False)
        return plan

    def _plan_of(self, facts: Facts) -> Plan:
        plan = plan_of(facts, self._recording.schema)
        check_guards(facts, plan, self._recording.schema)
        if not self._rules.is_one_shard:
            check_spread(facts, plan, self._recording.schema)
        return restricted(plan, facts, self._recording.schema, self.client)

    def is_quick(self, sql: str, params: Params) -> bool:
        """Whether a statement has run before, does bounded work and is deterministic."""
        is_known_quick = self._quick.get(sql)
        if is_known_quick is not None:
            return is_known_quick
        plan = self._plans.get(sql)
        if plan is None or plan.form not in (Form.READ, Form.WRITE):
            return False
        try:
            is_known_quick = is_bounded(self._connection, sql, params, plan)
        except apsw.Error, KeyError, TypeError:
            return False  # The parameters do not fit, which running it will report.
        self._quick[sql] = is_known_quick
        return is_known_quick

    def returns_own_rows(self, sql: str) -> bool:
        """See `Plan.returns_own_rows`. False for a statement that has not run before."""
        plan = self._plans.get(sql)
        return plan is not None and plan.returns_own_rows

    def carry_out(self, plan: Plan, sql: str, params: Params, *, rows_max: int) -> Result:
        """Run a client's statement, and update the client's counters as SQLite would."""
        connection, client = self._connection, self.client
        # Make `changes()` return this client's count, by rewriting an internal row that often.
        if plan.reads_changes and connection.changes() != client.changes:
            with self._rules.as_caller(Caller.OWN):
                position.rewrite(connection, times=client.changes)
        connection.set_last_insert_rowid(client.last_rowid)
        client.total_at_start = connection.total_changes()
        try:
            if plan.deletes_implicitly and not client.has_set_foreign_keys:
                with refusing_cascades(connection, plan):
                    result = self._carry_out(plan, sql, params, rows_max)
            else:
                result = self._carry_out(plan, sql, params, rows_max)
        except apsw.Error as error:
            if plan.form is Form.WRITE:
                client.changes = 0
            explain_loss(error, client.temporary)
            raise
        finally:
            client.last_rowid = connection.last_insert_rowid()
            client.total_changes += connection.total_changes() - client.total_at_start
        if plan.form is Form.WRITE:
            client.changes = result.rows_affected
        return result

    def run_simple(self, sql: str, params: Params) -> Result:
        """The fast path of `carry_out` for a statement in `simple`."""
        connection, client = self._connection, self.client
        connection.set_last_insert_rowid(client.last_rowid)
        client.total_at_start = before = connection.total_changes()
        try:
            self._cursor.execute(self._plans[sql].rewritten or sql, params)
        except apsw.Error as error:
            if not isinstance(error, apsw.BindingsError):
                client.changes = 0
            raise
        finally:
            client.last_rowid = rowid = connection.last_insert_rowid()
            client.total_changes += connection.total_changes() - before
        client.changes = changes = connection.changes()
        return Result((), [], changes, rowid)

    def _carry_out(self, plan: Plan, sql: str, params: Params, rows_max: int) -> Result:
        match plan.form:
            case Form.WRITE if not plan.writes_temporary:
                return self._write(plan, sql, params, rows_max)
            case Form.WRITE | Form.DEFINE_TEMPORARY:
                return self._write_temporary(plan, sql, params, rows_max)
            case Form.READ | Form.SAVEPOINT:
                self._freeze(plan)
                rows = all_rows(self._connection, sql, params, rows_max)
                return Result(plan.columns, rows, 0, self.client.last_rowid, plan.types)
            case Form.PRAGMA:
                reply = self.client.run_pragma(sql) or Reply()
                return Result(reply.columns, list(reply.rows), 0, self.client.last_rowid)
            case Form.LOAD_SCHEMA:
                script = script_for(self._connection, self._rules, sql)
                with self._rules.as_caller(Caller.OWN):
                    try:
                        return self._define(plan, script, ())
                    finally:
                        self._connection.config(apsw.SQLITE_DBCONFIG_WRITABLE_SCHEMA, 0)
            case Form.DEFINE if not plan.dropped:  # Other nodes repeat it, and lack the functions.
                check_definition(sql, self.client)
                with self.client.stubs.removed():
                    return self._define(plan, sql, params)
            case Form.DEFINE | Form.CREATE_FROM_QUERY | Form.RUN_AGAIN:
                return self._define(plan, sql, params)

    def _write_temporary(self, plan: Plan, sql: str, params: Params, rows_max: int) -> Result:
        """Run a statement that changes the client's temporary database, which is not logged."""
        self.client.temporary.begin_change()
        try:
            if plan.form is Form.WRITE:
                self._recording.capture.skip_temporary()
                return self._write(plan, sql, params, rows_max)
            self._recording.capture.stop()
            self._define_temporary(plan, sql, params)
            return Result((), [], 0, self.client.last_rowid)
        except apsw.FullError as error:
            raise too_large() from error
        finally:
            self._recording.capture.start(self._recording.schema.tables)

    def _define_temporary(self, plan: Plan, sql: str, params: Params) -> None:
        temporary = self.client.temporary
        if temporary.refusal:
            raise Rejected(temporary.refusal, hint="Use an ordinary table, or WITH in the query.")
        self.forget_plans()
        # A placeholder stands for a temporary table that was lost with an earlier connection.
        if lost := replaced_placeholders(sql, temporary):
            for name in lost:
                self._connection.execute(f"DROP VIEW temp.{quoted(name)}")
            temporary.refresh()
            if first_word(sql) == "DROP":
                return
            plan = self._new_plan(sql, params)
        self._freeze(plan)
        with valid_placeholders(sql, self._connection, temporary):
            all_rows(self._connection, sql, params, ROWS_MAX)
        temporary.refresh()

    def carry_out_own(self, sql: str, params: Params) -> Result:
        """Run a statement on primacy's own tables, whose changes are always logged as rows.

        The caller must first tell the `Authorizer` that the statement is internal.
        """
        if sql.lstrip()[:6].upper() == "CREATE":
            return self._define(Plan(form=Form.DEFINE), sql, params)
        cursor = self._connection.execute(sql, params)
        rows = [tuple(row) for row in islice(cursor, ROWS_MAX)]
        self.check_captured()
        changes = self._connection.changes()
        return Result((), rows, changes, self._connection.last_insert_rowid())

    def write_blob(self, table: str, column: str, rowid: int, offset: int, data: bytes) -> Result:
        """Overwrite a part of a stored value. Its complete new value is logged."""
        target = self._recording.schema.tables.get(table)
        if target is None or table.startswith(OWN) or target.is_opaque or target.is_keyed:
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
        """Read the complete values of incrementally written blobs, for the log."""
        blobs = self._recording.capture.blobs
        for table, rowid, column, values in blobs:
            name = f"main.{quoted(table.name)}"
            rowid_name = quoted(table.rowid_name)
            values[0] = self._connection.execute(
                f"SELECT {quoted(table.map.columns[column])} FROM {name} WHERE {rowid_name} = ?",
                (rowid,),
            ).get
        blobs.clear()

    def has_violations(self) -> bool:
        """Whether any deferred foreign key is currently violated."""
        return bool(self._connection.status(apsw.SQLITE_DBSTATUS_DEFERRED_FKS)[0])

    def _write(self, plan: Plan, sql: str, params: Params, rows_max: int) -> Result:
        """Run a write, and leave either its rows or the statement among the captured changes."""
        connection, mark = self._connection, self._recording.capture.count
        self._freeze(plan)
        if plan.is_opaque:
            self._check_opaque(plan, params)
        last = connection.last_insert_rowid()
        capture = self._recording.capture
        may_replay = plan.is_opaque or self._may_replay(plan, params)
        if plan.columns:
            rows = all_rows(self._connection, sql, params, rows_max)
        else:
            self._cursor.execute(sql, params)
            rows = []
        changes = connection.changes()
        if plan.is_virtual:
            rowid = connection.last_insert_rowid()
            for each in _FLUSH:
                self._cursor.execute(each)
            connection.set_last_insert_rowid(rowid)  # The flush set it to a shadow table's rowid.
            self._read_blobs()
            if self._recording.merges_unseen(mark):
                self._forget_merging()
        self.check_captured(plan)
        if may_replay and capture.count > mark and self._is_logged_as_statement(plan, mark):
            now_ms = self._determinism.now_ms if plan.reads_time else 0
            seed = self._determinism.seed if plan.draws else 0
            step = (sql, plain_parameters(params), now_ms, seed, last, changes, self._digest(mark))
            flags = self._replayed_flags()
            # Replace the statement's rows with the statement itself.
            capture.cut(mark)
            capture.add(StatementWithPragmas(*step, flags) if flags else Statement(*step))
        if plan.is_counting:
            self._recording.note_counters()
        return Result(plan.columns, rows, changes, connection.last_insert_rowid(), plan.types)

    def _forget_merging(self) -> NoReturn:
        """Roll back the group. After only a savepoint rollback, FTS would merge at COMMIT."""
        self._connection.execute("ROLLBACK")
        with self._rules.as_caller(Caller.OWN):
            self._connection.execute("PRAGMA writable_schema = RESET")  # Reconnects FTS tables.
        raise Rejected(
            "`automerge` in FTS3 and FTS4, and `merge` in FTS3, cannot be replicated",
            hint="Run `optimize` periodically instead, or use FTS5.",
        )

    def _digest(self, since: int) -> int:
        try:
            return self._recording.digest(since)
        except UnicodeDecodeError as error:
            raise _unloggable(error) from error

    def _freeze(self, plan: Plan) -> None:
        """Fix the time and the random seed for the next statement, as far as it uses them."""
        self._determinism.next_statement(reads_time=plan.reads_time, draws=plan.draws)

    def check_captured(self, plan: Plan | None = None) -> None:
        """Raise `Rejected` if a changed row was not captured, unless `plan` expects opaque rows."""
        capture = self._recording.capture
        problem = capture.problem
        if problem is None and (capture.opaque_count == 0 or (plan and plan.is_opaque)):
            return
        raise problem if isinstance(problem, Rejected) else _unloggable(problem) from problem

    def _check_opaque(self, plan: Plan, params: Params) -> None:
        """Raise `Rejected` unless a write to an opaque table can be repeated on replicas."""
        reason = plan.why_not_replayable
        if not reason and plan.reads_time and zone_in(params):
            reason = "it uses the time zone of the host"
        if not reason and self._has_unreplayable_violations():
            reason = "a deferred foreign key is violated at the moment"
        if not reason and "skip_triggers" in self.client.overrides:
            reason = "PRAGMA skip_triggers is on"
        if reason:
            self._refuse_opaque(reason)

    def _has_unreplayable_violations(self) -> bool:
        return "defer_foreign_keys" not in self.client.overrides and self.has_violations()

    def _replayed_flags(self) -> dict[str, int]:
        """The client's pragmas that a replica needs to repeat a statement."""
        overrides = self.client.overrides
        return {name: overrides[name] for name in _REPLAYED_FLAGS if name in overrides}

    def _refuse_opaque(self, reason: str) -> NoReturn:
        raise Rejected(
            "a write to a table with a VIRTUAL generated column must be repeatable on"
            f" replicas, but {reason}",
            hint="Make the column STORED, or change the statement.",
        )

    def _check_replayed(self, mark: int) -> None:
        """Check the conditions for replay that are known only after the statement has run."""
        recording = self._recording
        if self._has_unreplayable_violations():
            self._refuse_opaque("it leaves a deferred foreign key violated")
        if recording.has_drawn_rowids(mark):
            self._refuse_opaque("SQLite chose a random rowid because the largest one is taken")

    def _may_replay(self, plan: Plan, params: Params) -> bool:
        """Whether the logging mode allows the statement form, as far as is known beforehand."""
        return (
            self._settings.logging is not Logging.ROW
            and plan.is_order_free
            and not (self.client.overrides or self._recording.schema.has_deferred_keys)
            and not (plan.reads_time and zone_in(params))
        )

    def _is_logged_as_statement(self, plan: Plan, mark: int) -> bool:
        """Decide, after a repeatable write has run, whether to log it in place of its rows."""
        if plan.is_opaque:
            self._check_replayed(mark)
            return True
        recording = self._recording
        is_few = recording.capture.count - mark < self._settings.mixed_rows_min
        is_small = is_few and recording.capture.spool is None
        if self._settings.logging is Logging.MIXED and is_small:
            return False
        return not recording.has_drawn_rowids(mark)

    def _ddl_step(self, sql: str) -> Ddl:
        """Return the log entry for a schema change, with the pragmas that affect its result."""
        flags = self._settings.flags | self.client.overrides
        if "legacy_alter_table" not in flags or first_word(sql) != "ALTER":
            return Ddl(sql)
        return DdlWithPragmas(sql, {"legacy_alter_table": 1, "foreign_keys": flags["foreign_keys"]})

    def _define(self, plan: Plan, sql: str, params: Params) -> Result:
        """Run a schema change, or another statement that is logged as its SQL."""
        self._freeze(plan)
        rows: list[tuple[Value, ...]] = []

        def run() -> None:
            with valid_placeholders(sql, self._connection, self.client.temporary):
                rows.extend(all_rows(self._connection, sql, params, ROWS_MAX))
            if self._recording.schema.virtual:
                for each in _FLUSH:  # Capture what triggers wrote to virtual tables.
                    self._cursor.execute(each)
                self._read_blobs()

        check_definition(sql, self.client)
        if self.client.temporary.is_in_use and first_word(sql) == "ALTER":
            self.client.temporary.begin_change()  # Its views follow a renamed table.
        self._rules.refusal = None
        recording = self._recording
        step = self._ddl_step(sql)
        mark = recording.capture.count
        copies = self.rebuilds.copies_of(plan.dropped, recording.schema) if plan.dropped else set()
        changed = define(recording, self._connection, self._rules, plan=plan, step=step, run=run)
        self.forget_plans()
        if plan.dropped:
            self.rebuilds.note_drop(mark, plan.dropped, copies=copies, changed=changed)
        return Result(plan.columns, rows, 0, self._connection.last_insert_rowid())


def _unloggable(problem: Exception | None) -> Rejected:
    return Rejected(
        "a row cannot be logged: it holds text that is not UTF-8, or it was "
        f"written indirectly to a table with a VIRTUAL column ({problem})",
        hint="Store such bytes as a BLOB; make the generated column STORED.",
    )
