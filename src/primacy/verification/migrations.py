"""The comparisons that are due after schema changes on MariaDB and MySQL, as the store has them.

Each is a key of its own, which a later change of the same object overwrites. Progress is saved only
if the key is unchanged, so a comparison never settles a change that was recorded after it began.

These servers replicate a schema change as a statement, which can have another result on a replica.
An agent that finds one therefore records what it has touched as `Due`, and the primary later
compares that on all nodes.
"""

from collections.abc import Collection, Iterator, Sequence
from hashlib import sha256

import msgspec
from msgspec.structs import replace

from primacy.clock import Clock
from primacy.coordination.api import TXN_PARTS_MAX, Put, Store, Txn
from primacy.coordination.records import read_prefix
from primacy.engines.mariadb.binlog.statements import SchemaChange
from primacy.model import NodeId
from primacy.replication.records import encoded
from primacy.verification.model import OBJECTS, Key, Range, TableName, key_of
from primacy.verification.mysql.definitions import LOCAL_SCHEMAS
from primacy.verification.records import DUE_PREFIX, MIGRATION_KEY, Migration

CHANGES_AT_ONCE = TXN_PARTS_MAX // 2


class Due(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The rows of one table, one definition, or all definitions."""

    target: Range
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

    @property
    def is_one_definition(self) -> bool:
        return self.target.until is not None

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


async def record_changes(
    store: Store, clock: Clock, node: NodeId, changes: Sequence[SchemaChange], *, compares: bool
) -> None:
    """Note the time of the changes, and with `compares` what is due because of them."""
    dues = {due_key(due.target): due for each in changes for due in _dues(each, node)}
    if not dues:
        return
    if any(due.origin is None for due in dues.values()):
        for name, recorded in (await read_prefix(store, DUE_PREFIX, Due)).items():
            if (due := dues.get(DUE_PREFIX + name)) and due.origin is None:
                dues[DUE_PREFIX + name] = replace(due, origin=recorded.origin)
    puts = [Put(key, encoded(due)) for key, due in dues.items() if compares]
    for start in range(0, max(len(puts), 1), CHANGES_AT_ONCE):
        migration = Put(MIGRATION_KEY, encoded(Migration(clock.wall_s(), is_due=compares)))
        await store.txn(Txn(then=(*puts[start : start + CHANGES_AT_ONCE], migration)))


def _dues(change: SchemaChange, node: NodeId) -> Iterator[Due]:
    """The changed definition and perhaps its rows, or all definitions if no object is named."""
    targets = []
    if (named := change.named) is None:
        targets.append(Range(OBJECTS))
    elif named.schema not in LOCAL_SCHEMAS:
        key = key_of((named.kind, named.schema, named.name))
        targets.append(Range(OBJECTS, key, key))
        if named.may_change_rows:
            targets.append(Range(TableName("", named.schema, named.name)))
    origin = node if change.is_own else None
    return (Due(target=each, cause=change.cause, origin=origin) for each in targets)
