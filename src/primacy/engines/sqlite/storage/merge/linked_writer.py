"""What the writer does in addition at a linked site.

Captured rows are stamped at the end of their transaction, or earlier if a rule or a schema change
requires it. The resulting versions and messages join the same transaction, so a rollback undoes
them together with the rows. An unlinked cluster never loads this module.

To *stamp* a change is to give it a logical time and record that in the row's versions. To *publish*
it is to add a message to the transaction's log record, where other sites read it. The site writes
under an *origin*, a number that stands for one unbroken history. A site that was copied or may have
lost writes takes a new one. A row is *withheld* if it is kept out of its table, usually because
another site's row has one of its unique values (`visibility.py`).

The recorder *captures* each changed row as an event, and a *mark* is a count of those events.
`positions` has the latest stamp that this site has seen from each origin. `self.rules` is the SQL
authorizer, and is unrelated to a table's `rules`, which say how its columns merge.
"""

import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

import apsw
import msgspec

from primacy.clock import SystemClock
from primacy.engines.sqlite.storage import enforcement
from primacy.engines.sqlite.storage.authorizer import Authorizer, Caller
from primacy.engines.sqlite.storage.images import Published, encode
from primacy.engines.sqlite.storage.merge.carry_over import CarryOver
from primacy.engines.sqlite.storage.merge.catalog import (
    check_objects,
    objects_of,
)
from primacy.engines.sqlite.storage.merge.definitions import fold
from primacy.engines.sqlite.storage.merge.keys import KeyGenerator, with_generated_key
from primacy.engines.sqlite.storage.merge.local_rows import LocalRows, RowChange, changes_of
from primacy.engines.sqlite.storage.merge.messages import (
    InsertRow,
    Join,
    Operation,
    Rename,
)
from primacy.engines.sqlite.storage.merge.metadata import ORIGINS, Metadata
from primacy.engines.sqlite.storage.merge.rows import Instance
from primacy.engines.sqlite.storage.merge.schema_changes import (
    SchemaChanges,
    object_operation,
    table_operation,
)
from primacy.engines.sqlite.storage.merge.stamps import ORIGIN_MAX, Positions, next_stamp
from primacy.engines.sqlite.storage.merge.visibility import Visibility
from primacy.engines.sqlite.storage.merge.withheld import WithheldRows
from primacy.engines.sqlite.storage.recorder import ChangeRecorder
from primacy.engines.sqlite.storage.schema import SITE
from primacy.engines.sqlite.storage.statements import Facts, Plan
from primacy.errors import Rejected
from primacy.runtime.timeofday import TimeOfDay

MESSAGE_BYTES = 128 << 10
"""A transaction continues in another message once its operations exceed this size."""

_ADVANCE = f"UPDATE {ORIGINS} SET stamp = ?, last_key = ? WHERE origin = ?"
_OWN = Caller.OWN


class LinkedWriter:
    """Observes the recorder of a writer. `define` runs and logs a schema change."""

    def __init__(
        self,
        connection: apsw.Connection,
        recording: ChangeRecorder,
        rules: Authorizer,
        *,
        define: Callable[[str], None],
        wall_s: Callable[[], float],
    ) -> None:
        self.metadata = Metadata(connection, recording, wall_s)
        self._time = TimeOfDay(wall_s, SystemClock().now_s)
        """Later stamps cannot go back, so they do not follow a sudden step forward."""
        self.keys = KeyGenerator(self.metadata, rules, self.refresh)
        self.visibility = Visibility(self.metadata, WithheldRows(self.metadata, define))
        self._carry_over = CarryOver(self.metadata, self.visibility.withheld)
        self.schema = SchemaChanges(self.metadata, self.visibility, self._define_remote)
        self.rules = rules
        self.define = define
        self._recording = recording
        self._capture = recording.capture
        self._rows = LocalRows(self.metadata)
        self.lineage: str | None = None
        """Identifies the cluster and its last loss of writes, if the agent has recorded that."""
        self._is_stale = True
        """The cached metadata must be read again."""
        self._spare_origin = 0
        self._handled = [0]
        """The counts of captured events up to which the open transaction has been stamped."""

    # Calls from the recorder.

    def on_schema(self) -> None:
        self.metadata.forget_tables()

    def on_rollback(self) -> None:
        self._is_stale = True
        self._rows.corrections.clear()
        self.visibility.forget()

    def on_cut(self, mark: int) -> None:
        """Forget the stamping of the events after `mark`, which SQLite has undone."""
        while self._handled[-1] > mark:
            self._handled.pop()
            self.on_rollback()

    def on_taken(self) -> None:
        """The transaction has ended, so the count of events starts at 0 again."""
        del self._handled[1:]

    def flush(self) -> None:
        """Stamp and publish the rows that have been captured since the last call."""
        capture, rules = self._capture, self.rules
        if capture.count == self._handled[-1] or not self.is_enabled:
            return
        caller, rules.caller = rules.caller, _OWN  # As `own_writes`, without its overhead.
        try:
            self.refresh()
            self._stamp_rows()
            self._end_own_writes()
        except BaseException:
            self.on_rollback()
            raise
        finally:
            rules.caller = caller

    # Calls from the statement runner.

    @property
    def is_enabled(self) -> bool:
        """Whether this database is a linked site now."""
        return SITE in self._recording.schema.tables

    def adapt(self, plan: Plan, facts: Facts) -> Plan:
        """Add key generation and rule checks to the plan of a write."""
        self.refresh()
        rewritten = ""
        in_triggers = set()
        for action in facts.actions:
            # `action.first` is the table, and `action.inside` the trigger that inserts, if any.
            # Only a table whose key is the rowid (`alias`) needs generated keys.
            table = self.metadata.table(action.first) if action.code == apsw.SQLITE_INSERT else None
            if table is None or table.table.map.alias is None or action.inside.startswith(SITE):
                continue
            if action.inside:
                in_triggers.add((table.name, action.inside))
            else:
                rewritten = with_generated_key(facts.sql, table)
        if self.metadata.withholding and not facts.has_parameters:
            for source, target in plan.copies:
                self._carry_over.note_copy(source, target, facts.sql)
        has_rules = any(each and each.rules for each in map(self.metadata.table, plan.written))
        return replace(
            plan,
            rewritten=rewritten,
            keyed_by_triggers=tuple(name for name, _ in in_triggers),
            has_rules=has_rules,
            is_order_free=False,
            is_simple=plan.is_simple and not in_triggers,
            is_single_row=plan.is_single_row and not has_rules,
        )

    @contextmanager
    def changing_schema(self) -> Iterator[None]:
        """Check and publish the schema change that a client makes inside."""
        connection = self.metadata.connection
        with self.own_writes():
            self.keys.drop_triggers()
            schema = self._recording.schema
            before = objects_of(connection.execute)
            with self.rules.as_caller(Caller.CLIENT):
                yield
            after = objects_of(connection.execute)
            check_objects(connection, self._recording.schema, after - before)
            table_change = table_operation(schema, self._recording.schema)
            operation, definition = table_change or (object_operation(before, after), "")
            if operation is None:
                return
            self.schema.record(operation, self.publish(operation), definition)
            for rule in self.schema.inherited_rules(operation):
                self.schema.record(rule, self.publish(rule))
            if isinstance(operation, Rename) and operation.column is None and operation.new:
                self._take_over_rows(operation.table, fold(operation.new))
            self.settle()

    def _take_over_rows(self, old_name: str, name: str) -> None:
        """Carry the withheld rows of a dropped table over to the one that has got its name."""
        metadata = self.metadata
        table = self.metadata.table(name)
        if table is None:
            return
        for key, values in self._carry_over.rows(old_name, table):
            stamp = self.publish(InsertRow(name, key, values, is_pinned=True))
            metadata.save_instances(name, key, [Instance(stamp, pinned_before=stamp + 1)])
            self.visibility.withheld.take_over(table, key, values)
            self.visibility.take_out(table, key, values)

    # For the requests of links.

    @contextmanager
    def own_writes(self) -> Iterator[None]:
        """Let the block write as primacy itself.

        That is logged, but not stamped as a client's change.
        """
        self.flush()
        with self.rules.as_caller(_OWN):
            try:
                self.refresh()
                yield
                self._end_own_writes()
            except BaseException:
                self.on_rollback()
                raise

    def refresh(self) -> None:
        """Load the site's metadata, if it has not been read since the start or a rollback."""
        if not self._is_stale or not self.is_enabled:
            return
        with self.rules.as_caller(_OWN):
            self.metadata.load()
            if not self.metadata.origin or self.lineage not in (None, self.metadata.lineage):
                # A copy, or a site that may have lost writes, joins anew at its first write.
                self.metadata.origin = self.unused_origin()
            self.keys.load(self.metadata.origin)
        self._is_stale = False

    def unused_origin(self) -> int:
        """Choose a random origin that no known site has used. It is kept until it is taken."""
        if not self._spare_origin or self._spare_origin in self.metadata.sites:
            free = [each for each in range(1, ORIGIN_MAX + 1) if each not in self.metadata.sites]
            if not free:
                raise Rejected(f"all {ORIGIN_MAX} origins are used", hint="Link new clusters.")
            self._spare_origin = secrets.choice(free)
        return self._spare_origin

    def join(self) -> None:
        """Announce this site's new origin."""
        metadata = self.metadata
        update = f"UPDATE {SITE} SET origin = ?, lineage = coalesce(?, lineage)"
        metadata.execute(update, (metadata.origin, self.lineage))
        metadata.add_origin(metadata.origin, metadata.name)
        self.publish(Join(metadata.name))

    def publish(self, operation: Operation) -> int:
        """Log a message with one operation, and return its stamp."""
        stamp, seen = self._begin_message()
        self._end_message(stamp, seen, [msgspec.Raw(encode(operation))])
        return stamp

    def stamp_own(self, change: RowChange) -> None:
        """Publish a change that a request has made, as if a client had made it."""
        stamp, seen = self._begin_message()
        self._end_message(stamp, seen, [msgspec.Raw(encode(self._rows.stamp(change, stamp)))])
        if self._rows.corrections.written_bytes:
            self._rows.correct()

    def settle(self) -> None:
        """Decide again on the withheld rows that local changes affect."""
        metadata, visibility = self.metadata, self.visibility
        visibility.due_tables &= metadata.withholding
        if visibility.due or visibility.due_tables:
            with enforcement.suspended(metadata.connection, self._recording.schema.enforced):
                for operation in visibility.settle_locally():
                    self.publish(operation)

    def _watched(self, changes: Iterator[RowChange]) -> Iterator[RowChange]:
        """Note what the changes mean for withheld rows. An insert replaces one that has its key."""
        withheld = self.visibility.withheld
        for change in changes:
            table, key, old, _ = change
            if old is None and withheld.conflict_of(table.name, key) is not None:
                withheld.remove(table.name, key, loss="a new row has replaced the withheld one")
                # A change is (table, key, old row, new values). This one deletes the withheld row.
                yield table, key, {}, None
            self.visibility.touch(table, key)
            yield change

    def _stamp_rows(self) -> None:
        """Turn the newly captured rows into messages of about `MESSAGE_BYTES`."""
        operations: list[msgspec.Raw] = []
        size_bytes = 0
        stamp = 0
        seen = self.metadata.positions
        changes = changes_of(self._capture.events_since(self._handled[-1]), self.metadata)
        is_withholding = bool(self.metadata.withholding)
        for change in self._watched(changes) if is_withholding else changes:
            if not operations:
                stamp, seen = self._begin_message()
            data = encode(self._rows.stamp(change, stamp))
            operations.append(msgspec.Raw(data))
            size_bytes += len(data)
            if size_bytes > MESSAGE_BYTES:
                self._end_message(stamp, seen, operations)
                operations = []
                size_bytes = 0
        if operations:
            self._end_message(stamp, seen, operations)
        if self._rows.corrections.written_bytes:
            self._rows.correct()
        if is_withholding:
            self.settle()

    def _begin_message(self) -> tuple[int, Positions]:
        """Return a new stamp, and the positions that this site had before it."""
        metadata = self.metadata
        if metadata.origin not in metadata.sites:
            self.join()
        seen = metadata.positions.copy()
        latest = max(seen.values()) if seen else 0
        stamp = next_stamp(latest, self._time.earliest_s(), metadata.origin)
        metadata.positions[metadata.origin] = stamp
        return stamp, seen

    def _end_message(self, stamp: int, seen: Positions, operations: list[msgspec.Raw]) -> None:
        """Store this origin's new stamp, and add the message to the transaction's log record."""
        self.metadata.execute(_ADVANCE, (stamp, self.keys.last, self.metadata.origin))
        self._capture.add(Published([stamp], [encode((stamp, seen, operations))]))

    def _end_own_writes(self) -> None:
        """Mark all captured events as handled, or raise if capturing has failed."""
        if self._capture.problem is not None:
            raise self._capture.problem
        self._handled.append(self._capture.count)

    def _define_remote(self, sql: str) -> None:
        """Run another site's schema change, with the rights and the restrictions of a client."""
        connection = self.metadata.connection
        if self._recording.schema.has_counters:
            self._recording.note_counters()
        self.keys.drop_triggers()
        before = objects_of(connection.execute)
        with self.rules.as_caller(Caller.CLIENT):
            self.define(sql)
        added = objects_of(connection.execute) - before
        check_objects(connection, self._recording.schema, added)
