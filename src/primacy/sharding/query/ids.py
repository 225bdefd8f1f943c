"""Hands out integers that are unique across all shards and clients.

Each counter is a key in the store. A client reserves a block with a compare-and-swap, so a client
that dies leaves a gap but never a duplicate.

A column's counter is named `table.column`, and that of `next_id()` has no dot in its name. A
counter's *floor* is the highest id that is known to be in use, such as one that the application
chose itself. On PostgreSQL, a sequence can *adopt* a counter and take its place, which
`writes/sequences.py` explains.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple
from urllib.parse import quote

from primacy.coordination.api import Delete, Put, Store, Txn, unchanged
from primacy.errors import OutcomeUnknown
from primacy.model import Revision
from primacy.sharding.map.storage import PREFIX
from primacy.sharding.query.api import Shards

BLOCK_MAX = 4096


@dataclass
class SequenceState:
    """What a connection knows about a PostgreSQL sequence on the first shard."""

    name: str
    step: int
    may_use: bool
    """Whether the user may call nextval(). `may_read` is for SELECT on the sequence itself."""
    may_read: bool
    durable: range = range(0)
    """Values that no failover can make the sequence return again, once it has returned them."""


class Counter(NamedTuple):
    last: int
    revision: Revision


class IdAllocator:
    """The blocks of ids that one connection has reserved.

    Blocks grow with use, so that short-lived connections do not exhaust a 32-bit column.
    """

    def __init__(self) -> None:
        # By counter: the ids that are reserved and unused, how many were handed out, and the floor.
        self._blocks: dict[str, range] = {}
        self._taken: dict[str, int] = {}
        self._floors: dict[str, int] = {}
        self.sequences: dict[str, SequenceState] = {}
        """By the name of the column's counter."""
        self.is_for_other_user = False
        """Whether the store's credentials are not those of the database user, as in the gateway.

        A counter must then not stand in for a sequence that the user may not use.
        """

    def forget_columns(self) -> None:
        """Give up what was reserved for columns, whose counters a schema change can restart."""
        self._floors.clear()
        self._blocks = {name: block for name, block in self._blocks.items() if "." not in name}
        self._taken = {name: count for name, count in self._taken.items() if "." not in name}

    def take(
        self,
        shards: Shards,
        counter: str,
        count: int,
        largest: Callable[[], int] = int,
        *,
        is_cheap: bool = True,
    ) -> range:
        """Return consecutive ids.

        `largest` finds the largest value in use. It is called once per connection if that is
        cheap, and otherwise only when the counter is created.
        """
        block = self._blocks.get(counter, range(0))
        taken = self._taken.get(counter, 0)
        floor = self._floors.get(counter, 0)
        block = range(max(block.start, floor + 1), block.stop)
        if len(block) < count:
            key = _key(counter)
            if not taken and (is_cheap or not shards.with_store(lambda s: s.range(key)).items):
                floor = max(floor, largest())
            size = max(count, min(4 * taken, BLOCK_MAX))
            block = shards.with_store(lambda store: reserve(store, key, size, floor))
        self._blocks[counter] = block[count:]
        self._taken[counter] = taken + count
        return block[:count]

    def skip(self, counter: str, value: int) -> None:
        """Note an id that the application has chosen itself."""
        self._floors[counter] = max(value, self._floors.get(counter, 0))


def _key(counter: str, kind: str = "ids") -> str:
    return f"{PREFIX}{kind}/{quote(counter, safe='')}"


async def _read(store: Store, key: str) -> Counter:
    items = (await store.range(key)).items
    return Counter(int(items[0].value), items[0].mod) if items else Counter(0, Revision(0))


async def reserve(store: Store, key: str, count: int, floor: int) -> range:
    """Advance a counter by `count`, from at least `floor`, and return the ids in between."""
    while True:
        last, revision = await _read(store, key)
        last = max(last, floor)
        swap = Txn((unchanged(key, revision),), (Put(key, b"%d" % (last + count)),))
        with suppress(OutcomeUnknown):
            if (await store.txn(swap)).is_success:
                return range(last + 1, last + count + 1)


async def unadopted(store: Store, counter: str) -> Counter | None:
    """A counter's state, unless a sequence has taken its place."""
    state = await _read(store, _key(counter))
    return None if (await store.range(_key(counter, "sequences"))).items else state


async def adopt(store: Store, counter: str, seen: Counter, last: int) -> bool:
    """Record that a sequence has replaced a counter, and raise the counter to `last`.

    Returns False if the counter has changed since it was `seen`, or if the outcome is unknown.
    """
    key = _key(counter)
    puts = Put(key, b"%d" % max(last, seen.last)), Put(_key(counter, "sequences"), b"")
    with suppress(OutcomeUnknown):
        return (await store.txn(Txn((unchanged(key, seen.revision),), puts))).is_success
    return False


async def counters_of(store: Store, table: str) -> dict[str, Revision]:
    """The keys of a table's counters, for `restart`."""
    items = (await store.range(_key(f"{table}."), is_prefix=True)).items
    return {each.key: each.mod for each in items if "." not in each.key[len(_key(table)) + 1 :]}


async def restart(store: Store, counters: dict[str, Revision]) -> None:
    """Delete the counters from which nobody has reserved a block since they were read."""
    for key, revision in counters.items():
        await store.txn(Txn((unchanged(key, revision),), (Delete(key),)))
