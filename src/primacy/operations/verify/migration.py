"""Leads the comparisons that are due after schema changes, in the primary's side process.

A round compares what it can, definitions and small tables first. `migration_schedule` starts it.

A schema change can have different results on different nodes. So each leaves a `Due` record in the
store for a definition or for a table's rows. It holds the nodes that have been compared, those in
progress, and how far they have come. `OBJECTS` is a pseudo-table whose rows are the definitions.

1. Find the replicas that can take part. The reason why one cannot is an *obstacle*.
2. Hash a batch on the primary, and compare it with those replicas.
3. Confirm each difference, and report it as a write that did not replicate.
4. Save each record's progress, or delete it once all nodes have been compared.

If the schema changes meanwhile, the round reads the records again, so that small objects need not
wait for a large table. It does so only after it has spent as much time on what was waiting already
as on what it last took in. A large table thus keeps half of the time, however many come and go.

A round takes turns with a comparison's job, batch by batch. It leaves out a replica that is down,
stays 30 s behind, is known to be wrong or runs another release, and the records remain for it. A
difference in a definition counts only if no statement has named the object a second later.

In a `Due`, `target` is the range to compare, whose end `until` is set only for a single definition.
`comparing` are the nodes in progress, which were equal up to the key `after`. The `Migration`
record is rewritten by each schema change, and says whether anything is due. `TURN` is the lock for
taking turns, and `COMPARING` is the thread that reads the database, one call after another.
"""

from collections import Counter, deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from primacy.cluster.suspects import read_suspects, record_unreplicated
from primacy.coordination.api import Compare, Delete, Put, Store, Txn, unchanged
from primacy.coordination.pagination import read_all
from primacy.coordination.records import read
from primacy.errors import Unavailable
from primacy.model import Incarnation, NodeId, Revision
from primacy.node.components import Components
from primacy.operations.verify.copies import reader_for
from primacy.operations.verify.exchange import StoreReplicas
from primacy.operations.verify.roster import compared_nodes, obstacles, read_statuses
from primacy.operations.verify.runner import COMPARING, TURN, busy_pause_s, objects_table
from primacy.operations.verify.scanner import Batch, add_range
from primacy.replication.records import PrimaryRecord, decoded, encoded
from primacy.telemetry import Event
from primacy.verification.comparison import Comparison, Findings, NodeFailed
from primacy.verification.differences import Difference
from primacy.verification.migrations import CHANGES_AT_ONCE, Due, due_key
from primacy.verification.model import OBJECTS, Range, Table, TableName, values_of
from primacy.verification.mysql.definitions import shown
from primacy.verification.orders import Copy, Order
from primacy.verification.records import DUE_PREFIX, MIGRATION_KEY, ROUND_KEY, Migration

ROUND_MIN_S = 2.0
"""After this long, a round takes further schema changes in."""
CONFIRM_AFTER_S = 1.0
"""Long enough for the agent to record a schema change that ran during a comparison."""
OBSTACLES_SHOWN = 3


@dataclass(slots=True)
class _Entry:
    """A `Due` record with its key and revision in the store, and its state in this round."""

    key: str
    mod: Revision
    due: Due
    table: Table
    """The table as the primary lists it, whose name may differ in case from the record's."""
    has_ended: bool = False
    """Whether the latest batch has reached the end of its target."""
    error: str = ""

    @property
    def rest(self) -> Range:
        """What has yet to be read."""
        due = self.due
        return Range(self.table.name, due.target.after or due.after, due.target.until)

    def has_part(self, part: Range) -> bool:
        """Whether a range that was read belongs to this entry."""
        return part == self.rest if self.due.is_one_definition else part.table == self.table.name

    def has_difference(self, difference: Difference) -> bool:
        """Whether a difference is in this entry's definition, or else in its table."""
        if (key := self.due.target.until) is not None:
            return any(row.key == shown(values_of(key)) for row in difference.rows)
        return difference.table == str(self.table.name)


class MigrationRound:
    """One round of comparisons. Any error leaves what is due in the store."""

    def __init__(
        self, parts: Components, store: Store, primary: PrimaryRecord, fence: Compare
    ) -> None:
        """`fence` holds while this node is the primary."""
        self._config = parts.config
        self._clock = parts.clock
        self._events = parts.events
        self._store = store
        self._primary = primary
        self._node = primary.node
        self._fence = fence
        self._replicas = StoreReplicas(store, (fence,))
        self._own_copy = Copy(reader_for(parts.config, parts.node))
        self._ready_replicas: dict[NodeId, Incarnation | None] = {}
        self._obstacles: list[str] = []
        self._migration: Migration | None = None
        self._revision = Revision(0)
        self._queue: deque[_Entry] = deque()

    async def run(self) -> None:
        try:
            while not await self._compare_all():
                pass
        except Unavailable as error:
            self._obstacles.insert(0, error.what)
        if self._migration is not None:
            await self._conclude(self._migration)
        await self._store.txn(Txn((self._fence,), (Delete(ROUND_KEY),)))

    async def _compare_all(self) -> bool:
        """Compare what is due. Return False to have further schema changes taken in first."""
        waiting_keys = {each.key for each in self._queue}
        self._migration, self._revision = await read(self._store, MIGRATION_KEY, Migration)
        self._obstacles, started_s, waiting_s = [], self._clock.now_s(), 0.0
        async with TURN:
            self._ready_replicas = await self._participants(self._config.data_nodes)
            self._queue = deque(await self._entries())
        while entries := await self._next_entries():
            began_s = self._clock.now_s()
            async with TURN:
                size_bytes = await self._compare(entries)
            if not self._queue:
                break
            took_s = self._clock.now_s() - began_s
            pause_s = max(size_bytes / (self._config.verify.mb_s * (1 << 20)) - took_s, 0)
            due = self._queue[0].due
            is_large = due.after is not None and due.target.table != OBJECTS
            await self._clock.sleep(max(pause_s, busy_pause_s(took_s) if is_large else 0))
            is_any_waiting = any(each.key in waiting_keys for each in self._queue)
            # `waiting_s` is the time spent on what was queued before the records were read again.
            # Once none of that is left, all time counts.
            if entries[0].key in waiting_keys or not is_any_waiting:
                waiting_s += self._clock.now_s() - began_s
            needed_s = max(ROUND_MIN_S, (self._clock.now_s() - started_s) / 2)
            if waiting_s >= needed_s and await self._has_changed(MIGRATION_KEY):
                return False
        return True

    async def _conclude(self, migration: Migration) -> None:
        """Record whether comparisons remain due and why, unless the schema has changed again."""
        is_due = bool((await self._store.range(DUE_PREFIX, is_prefix=True)).items)
        reasons = list(dict.fromkeys(self._obstacles))[:OBSTACLES_SHOWN]
        obstacle = ("; ".join(reasons) or "it was interrupted") if is_due else ""
        change = Put(MIGRATION_KEY, encoded(replace(migration, is_due=is_due, obstacle=obstacle)))
        fences = (self._fence, unchanged(MIGRATION_KEY, self._revision))
        if (await self._store.txn(Txn(fences, (change,)))).is_success and not is_due:
            self._events(Event("migration-compared", {}))

    async def _participants(self, among: Collection[NodeId]) -> dict[NodeId, Incarnation | None]:
        """Return the replicas that can be compared now, and note why the others cannot."""
        statuses = await read_statuses(self._store)
        reasons = obstacles(self._config, self._primary, statuses)
        for node, mark in (await read_suspects(self._store)).items():
            if mark.is_wrong and node == self._node:
                raise Unavailable("the primary's data is to be replaced", hint="Try again.")
            if mark.is_wrong and node in reasons:
                reasons[node] = "its data is to be replaced"
        order = Order(kind="version")
        own_answer = await COMPARING.run(partial(self._own_copy.carry_out, order))
        if own_answer.error:
            raise NodeFailed(self._node, own_answer.error)
        candidates = [node for node, reason in reasons.items() if not reason and node in among]
        for node, answer in (
            await self._replicas.ask(candidates, order) if candidates else {}
        ).items():
            is_alike = answer.knows_objects and answer.text == own_answer.text
            reasons[node] = answer.error or ("" if is_alike else "it runs another release")
        self._obstacles += [f"{node}: {reason}" for node, reason in reasons.items() if reason]
        return {node: statuses[node].incarnation for node in candidates if not reasons[node]}

    async def _entries(self) -> list[_Entry]:
        """Read the `Due` records, single definitions first and then the smallest tables.

        A record that need not be compared gets an obstacle in its `table`, and is later deleted.
        """
        items = (await read_all(self._store, DUE_PREFIX)).items
        dues = [decoded(Due, item.value) for item in items]
        listed: list[Table] = []
        if any(due.target.table != OBJECTS for due in dues):
            listing = COMPARING.run(self._own_copy.reader.tables)
            _ = COMPARING.run(self._own_copy.release)
            listed = await listing
        tables = {each.name: each for each in listed}
        tables[OBJECTS] = Table(await objects_table(self._store))
        entries = []
        for item, due in zip(items, dues, strict=True):
            name = due.target.table
            lowered = TableName("", name.schema.lower(), name.name.lower())
            table = tables.get(name) or tables.get(lowered) or Table(name, obstacle="it is gone")
            if due.size_bytes_max is not None and table.size_bytes > due.size_bytes_max:
                table = replace(table, obstacle="its values were not converted")
            entries.append(_Entry(item.key, item.mod, due, table))
        return sorted(
            entries, key=lambda each: (not each.due.is_one_definition, each.table.size_bytes)
        )

    async def _next_entries(self) -> list[_Entry]:
        """Take entries from the queue that need the same nodes, and remove those that need none."""
        entries: list[_Entry] = []
        needless: list[_Entry] = []
        while self._queue and len(entries) < CHANGES_AT_ONCE:
            entry = self._queue[0]
            due = entry.due.next_attempt(self._node, self._ready_replicas)
            if entry.table.obstacle or self._is_done(entry.due):
                needless.append(entry)
            elif due is not None:
                if entries and not _go_together(entries[0].due, due):
                    break
                entry.due = due
                entries.append(entry)
            self._queue.popleft()
        await self._let_renames_be_recorded(needless)
        for start in range(0, len(needless), CHANGES_AT_ONCE):
            await self._save(needless[start : start + CHANGES_AT_ONCE])
        return entries

    async def _let_renames_be_recorded(self, ended: Sequence[_Entry]) -> None:
        """Pause before the records of tables are removed, in case a table has been renamed.

        The agent then has time to copy its record to the new name.
        """
        if any(each.due.target.table != OBJECTS for each in ended):
            await self._clock.sleep(CONFIRM_AFTER_S)

    def _is_done(self, due: Due) -> bool:
        nodes = compared_nodes(self._config)
        return len(nodes) < 2 or due.compared.issuperset(nodes)

    async def _compare(self, entries: Sequence[_Entry]) -> int:
        """Compare one batch, put back what is left of `entries`, and return the bytes read."""
        nodes = sorted(entries[0].due.comparing - {self._node})
        batch = Batch(cursor=None, units=0)
        try:
            read_entries = await COMPARING.run(partial(self._hash, entries, batch))
            comparison = Comparison(
                self._node, self._own_copy, COMPARING, self._replicas, nodes, Counter()
            )
            findings = await comparison.compare(batch.hashed)
        except NodeFailed as failure:
            if failure.node == self._node:
                raise
            del self._ready_replicas[failure.node]
            self._obstacles.append(failure.what)
            self._queue.extendleft(reversed(entries))
            return batch.size_bytes
        finally:
            _ = COMPARING.run(self._own_copy.release)
        self._queue.extendleft(reversed(entries[len(read_entries) :]))
        if findings.differences and not await self._confirm(read_entries, findings):
            return batch.size_bytes
        for entry in read_entries:
            await self._advance(entry, batch, findings)
        await self._let_renames_be_recorded([each for each in read_entries if each.has_ended])
        await self._save(read_entries)
        self._queue.extendleft(each for each in read_entries if each.due.comparing)
        return batch.size_bytes

    def _hash(self, entries: Sequence[_Entry], batch: Batch) -> list[_Entry]:
        """Fill the batch, blocking, and return the entries that it has a part of."""
        for count, entry in enumerate(entries):
            due, hashed, unchecked = entry.due, len(batch.hashed), len(batch.unchecked)
            batch.cursor, batch.units = entry.rest, due.units
            entry.has_ended = add_range(self._own_copy.reader, batch, entry.rest, self._clock)
            entry.error = "".join(each.reason for each in batch.unchecked[unchecked:])
            if not entry.has_ended:
                has_begun = len(batch.hashed) > hashed
                return [*entries[: count + 1 if has_begun else count]]
        return [*entries]

    async def _confirm(self, entries: Sequence[_Entry], findings: Findings) -> bool:
        """Whether the differences stand. If not, the entries are compared again.

        No lock covers all kinds of definition, so an object that is created and dropped repeatedly
        can seem to differ. A replica may also have been replaced meanwhile.
        """
        changed = []
        if entries[0].due.target.table == OBJECTS:
            await self._clock.sleep(CONFIRM_AFTER_S)
            for entry in entries:
                watched = (
                    (entry.key, entry.mod) if entry.due.is_one_definition else (MIGRATION_KEY,)
                )
                is_found = any(map(entry.has_difference, findings.differences))
                if is_found and await self._has_changed(*watched):
                    changed.append(entry)
        before, self._ready_replicas = (
            self._ready_replicas,
            await self._participants(self._ready_replicas),
        )
        nodes = entries[0].due.comparing - {self._node}
        if not changed and all(
            # The default "" equals no incarnation, so a replica that has dropped out is a change.
            self._ready_replicas.get(node, "") == before[node]
            for node in nodes
        ):
            return True
        self._queue.extendleft(each for each in reversed(entries) if each not in changed)
        return False

    async def _has_changed(self, key: str, mod: Revision | None = None) -> bool:
        """Whether `key` has left revision `mod`, by default that of the round's `Migration`."""
        items = (await self._store.range(key)).items
        return [each.mod for each in items] != [mod or self._revision]

    async def _advance(self, entry: _Entry, batch: Batch, findings: Findings) -> None:
        """Report the entry's differences, and note how far each node has come."""
        due = entry.due
        errors = [entry.error, *(why for part, why in findings.unchecked if entry.has_part(part))]
        differing_nodes: set[NodeId] = set()
        for difference in filter(entry.has_difference, findings.differences):
            errors += [f"{node}: {error}" for node, error in difference.damaged.items()]
            if difference.groups:
                await self._report(entry, difference)
                differing_nodes.update(
                    *(each for each in difference.groups if self._node not in each)
                )
        error = next(filter(None, errors), "")
        if error:
            self._obstacles.append(f"{entry.table.name} could not be compared: {error}")
        # A node that differs has been reported, so the rest of it need not be compared.
        finished_nodes = due.comparing if entry.has_ended and not error else differing_nodes
        compared = (
            due.compared.union(finished_nodes, [self._node]) if finished_nodes else due.compared
        )
        remaining_nodes = due.comparing - finished_nodes - {self._node}
        if error or not remaining_nodes or batch.cursor is None:
            entry.due = replace(due, compared=compared, comparing=frozenset(), after=None, units=0)
        else:
            comparing, after = remaining_nodes | {self._node}, batch.cursor.after
            entry.due = replace(
                due, compared=compared, comparing=comparing, after=after, units=batch.units
            )

    async def _report(self, entry: _Entry, difference: Difference) -> None:
        """Record a difference as a write that did not replicate.

        `difference.groups` are the sets of nodes that agree. The *origin* is the node whose version
        clients have seen.
        """
        due = entry.due
        seen_on = (each.seen_on for each in (await read_suspects(self._store)).values())
        sides = {node: group for group in difference.groups for node in group}
        origin = (
            next((each for each in (due.origin, *seen_on) if each in sides), None) or self._node
        )
        equal = set(sides.get(origin, ()))
        if self._node in equal:
            equal |= due.compared
        if due.target.table == OBJECTS:
            what = f"the definition of {difference.rows[0].key} differs"
        else:
            what = f"the rows of {entry.table.name} differ"
        detail = f"{what} after {due.cause}"
        await record_unreplicated(self._store, self._clock, origin, detail, equal=equal)
        if due.target.until is not None:  # Rows cannot be compared under different definitions.
            _, schema, name = map(str, values_of(due.target.until))
            rows = due_key(Range(TableName("", schema, name)))
            self._queue = deque(each for each in self._queue if each.key != rows)
            await self._store.txn(Txn((self._fence,), (Delete(rows),)))

    async def _save(self, entries: Sequence[_Entry]) -> None:
        """Store the entries' progress, or delete those that are done.

        An entry that a later schema change has overwritten waits until it is read again.
        """
        compares = (self._fence, *(unchanged(each.key, each.mod) for each in entries))
        changes = tuple(
            Delete(each.key)
            if each.table.obstacle or self._is_done(each.due)
            else Put(each.key, encoded(each.due))
            for each in entries
        )
        result = await self._store.txn(Txn(compares, changes))
        for entry in entries:
            if result.is_success:
                entry.mod = result.revision
            elif len(entries) > 1:  # Find out which of them has been overwritten.
                await self._save([entry])
            else:
                entry.due = replace(entry.due, comparing=frozenset())


def _go_together(first: Due, other: Due) -> bool:
    """Whether both can share a batch: they need the same nodes, and are of the same kind.

    Otherwise a difference could not be attributed to one of them.
    """
    kinds = {(each.is_one_definition, each.target.table == OBJECTS) for each in (first, other)}
    return first.comparing == other.comparing and len(kinds) == 1
