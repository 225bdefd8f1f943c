"""The comparisons that are due after schema changes on MariaDB and MySQL, as the store has them.

Each is a key of its own, which a later change of the same object overwrites. Progress is saved only
if the key is unchanged, so a comparison never settles a change that was recorded after it began.

These servers replicate a schema change as a statement, which can have another result on a replica.
An agent that finds one therefore records what it has touched as `Due`, and the primary later
compares that on all nodes.

The store also holds the lease, so the backlog is bounded as it is recorded. Dropping a table
removes its keys, since no node has it afterwards. Many single definitions are merged into one key.

A comparison can miss a difference once another node is primary, because that node's writes replace
the rows that clients have seen. Rows that are still due at a change of primary are therefore
reported in an entry of `primacy diverged`.

A *definition* is the schema of one object. A `Range` is a table with optional bounds on its key.
One definition is the range of `OBJECTS` from that object's key to itself.
"""

from collections.abc import Collection, Iterable, Sequence
from hashlib import sha256

import msgspec
from msgspec.structs import replace

from primacy.clock import Clock
from primacy.coordination.api import TXN_PARTS_MAX, Delete, Op, Put, Store, Txn
from primacy.coordination.pagination import read_all
from primacy.coordination.records import read
from primacy.engines.mariadb.binlog.statements import SchemaChange
from primacy.model import NodeId
from primacy.replication.records import (
    DIVERGED_PREFIX,
    PRIMARY_KEY,
    DivergedRecord,
    PrimaryRecord,
    decoded,
    encoded,
)
from primacy.replication.suspicion import UNCOMPARED
from primacy.telemetry import Event, Sink
from primacy.verification.model import OBJECTS, Key, Range, TableName, key_of
from primacy.verification.mysql.definitions import LOCAL_SCHEMAS
from primacy.verification.records import DUE_PREFIX, MIGRATION_KEY, Migration

CHANGES_AT_ONCE = TXN_PARTS_MAX // 2
DEFINITIONS_MAX = 500
"""If more single definitions are due, all definitions are compared instead."""
WAITING_MAX = 5000
"""The rows of further tables are left to the next comparison of all data."""
REPORTED_MAX = 20
"""The number of tables that a report of uncompared rows names."""
REWRITE_BYTES_S = 256 << 20
"""A server converts a table's values no faster than this."""


class Due(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The rows of one table, one definition, or all definitions."""

    target: Range
    """A whole table, or a range of `OBJECTS`, the pseudo-table whose rows are the definitions."""
    cause: str
    """The statement or the crash, in words that can follow "after"."""
    origin: NodeId | None = None
    """The primary on which it happened, if that is known."""
    compared: frozenset[NodeId] = frozenset()
    """The nodes that have been compared with each other."""
    comparing: frozenset[NodeId] = frozenset()
    """The nodes that were equal up to the key `after`."""
    after: Key | None = None
    units: int = 0
    """The size of the next range in rows, or 0 if none has been chosen yet."""
    found_at_s: float = 0.0
    """When the earliest of the changes that it stands for was found."""
    size_bytes_max: int | None = None
    """The statement was too quick to have converted the values of a larger table."""

    @property
    def is_one_definition(self) -> bool:
        return self.target.until is not None

    @property
    def is_of_altered_rows(self) -> bool:
        """Whether each node has computed these rows. Those of a CREATE ... SELECT are logged."""
        return self.target.table != OBJECTS and not self.cause.upper().startswith('"CREATE')

    def next_attempt(self, primary: NodeId, replicas: Collection[NodeId]) -> "Due | None":
        """Return the state from which to go on, or None if none of `replicas` needs comparing.

        An interrupted comparison continues if the primary and one of the replicas were part of it.
        Otherwise one begins with the replicas that have not been compared with this primary.
        """
        compared = self.compared if primary in self.compared else frozenset()
        if primary in self.comparing and (remaining := self.comparing.intersection(replicas)):
            return replace(self, compared=compared, comparing=remaining | {primary})
        if not (others := frozenset(replicas) - compared):
            return None
        return replace(self, compared=compared, comparing=others | {primary}, after=None, units=0)


def due_key(target: Range) -> str:
    return DUE_PREFIX + sha256(encoded(target)).hexdigest()[:32]


async def uncompared_tables(store: Store, origin: NodeId) -> list[str]:
    """Return the tables that were altered on `origin`, and not compared there with any node."""
    dues = (decoded(Due, each.value) for each in (await read_all(store, DUE_PREFIX)).items)
    return _uncompared(dues, origin, origin)


def _uncompared(dues: Iterable[Due], origin: NodeId, other: NodeId) -> list[str]:
    """Return the tables that were altered on `origin`, and not compared between both nodes."""
    altered = (each for each in dues if each.origin == origin and each.is_of_altered_rows)
    return sorted({str(it.target.table) for it in altered if not {origin, other} <= it.compared})


async def _report_uncompared(store: Store, dues: Collection[Due], now_s: float) -> None:
    """Report the tables that a former primary has altered, if they may differ on the present one.

    There is one entry for each former primary and epoch. Only a further table brings it back once
    it has been dismissed.
    """
    if not (origins := {each.origin for each in dues if each.origin and each.is_of_altered_rows}):
        return
    primary, _ = await read(store, PRIMARY_KEY, PrimaryRecord)
    if primary is None:
        return  # The next primary calls this when it takes over.
    for origin in sorted(origins - {primary.node}):
        ident = f"{origin}-rows-{primary.epoch}"
        earlier, _ = await read(store, DIVERGED_PREFIX + ident, DivergedRecord)
        known = earlier.tables if earlier else ()
        found = _uncompared(dues, origin, primary.node)
        tables = tuple(dict.fromkeys((*known, *found)))[:REPORTED_MAX]
        if tables == known:
            continue
        names = ", ".join(tables) + (" and perhaps more" if len(tables) == REPORTED_MAX else "")
        record = DivergedRecord(
            ident=ident,
            node=origin,
            epoch=primary.epoch,
            count=0,
            tables=tables,
            why_replaced=f"{UNCOMPARED} when {primary.node} became primary, so clients may have"
            f" seen other values in {names}",
            wall_s=now_s,
        )
        await store.txn(Txn(then=(Put(DIVERGED_PREFIX + ident, encoded(record)),)))


async def record_changes(
    store: Store,
    clock: Clock,
    events: Sink,
    node: NodeId,
    changes: Sequence[SchemaChange],
    *,
    compares: bool,
) -> None:
    """Note the time of the changes, and with `compares` what is due because of them.

    A new primary calls this even without changes, to report what its predecessor has left due.
    """
    changes = [it for it in changes if it.named is None or it.named.schema not in LOCAL_SCHEMAS]
    now_s = clock.wall_s()
    stored = (await read_all(store, DUE_PREFIX)).items if compares else ()
    before = {each.key: decoded(Due, each.value) for each in stored}
    dues = dict(before)
    for change in changes if compares else ():
        _add(dues, change, node, now_s)
    # `before` has what these changes overwrite, and `dues` what a former primary records late.
    late = [each for each in dues.values() if each.origin == node]
    await _report_uncompared(store, [*before.values(), *late], now_s)
    if not changes:
        return
    if given_up := _limit(dues):
        reason = f"{given_up} comparisons after schema changes were given up; run `primacy verify`"
        events(Event("comparison-failed", {"reason": reason}))
    # Nothing is deleted before what replaces it has been stored.
    writes: list[Op] = [Put(k, encoded(due)) for k, due in dues.items() if due is not before.get(k)]
    writes += map(Delete, before.keys() - dues.keys())
    since_s = min((each.found_at_s for each in dues.values()), default=now_s)
    migration = Put(MIGRATION_KEY, encoded(Migration(now_s, compares, due_since_s=since_s)))
    for start in range(0, max(len(writes), 1), CHANGES_AT_ONCE):
        await store.txn(Txn(then=(*writes[start : start + CHANGES_AT_ONCE], migration)))


def _add(dues: dict[str, Due], change: SchemaChange, node: NodeId, now_s: float) -> None:
    """Enter the changed definition and perhaps its rows, or all definitions if none is named."""
    origin = node if change.is_own else None
    due = Due(target=Range(OBJECTS), cause=change.cause, origin=origin, found_at_s=now_s)
    if (named := change.named) is None:
        _merge(dues, due)
        return
    name = key_of((named.kind, named.schema, named.name))
    definition, rows = Range(OBJECTS, name, name), Range(TableName("", named.schema, named.name))
    if named.is_dropped:
        for key in map(due_key, (definition, rows)):
            # A former primary may read its log late, when the name belongs to a new table.
            if key in dues and dues[key].origin == origin:
                del dues[key]
        return
    _merge(dues, replace(due, target=definition))
    if named.may_change_rows:
        size_bytes = change.took_s * REWRITE_BYTES_S if named.needs_rewrite else None
        _merge(dues, replace(due, target=rows, size_bytes_max=size_bytes))
    # A renamed table takes over the comparison that was due under its former name.
    if named.rows_from and (former := dues.get(due_key(Range(TableName("", *named.rows_from))))):
        _merge(
            dues,
            replace(
                due,
                target=rows,
                cause=former.cause,
                origin=former.origin,
                found_at_s=former.found_at_s,
            ),
        )


def _merge(dues: dict[str, Due], due: Due) -> None:
    """Start the target's comparison over, for this change and any earlier one."""
    key = due_key(due.target)
    earlier = dues.get(key, due)
    sizes = (due.size_bytes_max, earlier.size_bytes_max)
    dues[key] = replace(
        due,
        origin=due.origin or earlier.origin,
        found_at_s=min(due.found_at_s, earlier.found_at_s),
        size_bytes_max=None if None in sizes else max(each or 0 for each in sizes),
    )


def _limit(dues: dict[str, Due]) -> int:
    """Keep the backlog within its bounds, and return how many comparisons had to be given up."""
    definitions = [key for key, due in dues.items() if due.is_one_definition]
    if len(definitions) > DEFINITIONS_MAX:
        merged = [dues.pop(key) for key in definitions]
        oldest = min(merged, key=lambda each: each.found_at_s)
        _merge(
            dues,
            Due(
                target=Range(OBJECTS),
                cause="a series of schema changes",
                origin=oldest.origin,
                found_at_s=oldest.found_at_s,
            ),
        )
    # Definitions sort first, so that only the newest comparisons of rows are given up.
    newest = sorted(
        dues, key=lambda key: (dues[key].target.table != OBJECTS, dues[key].found_at_s)
    )[WAITING_MAX:]
    for key in newest:
        del dues[key]
    return len(newest)
