"""Keeps a cluster that was started from copies of the nodes' disks away from the archive.

Such a copy has the original's store, and so its right to the archive. If the original was stopped
while it was copied, nothing in the archive tells the two apart (`backup/claims.py`). The machines
on which they run do.

1. Each node records its machine in the store. The first record for an archive is *confirmed*.
2. A node that finds itself on another machine records that one as unconfirmed, and does not use the
   archive.
3. A node that is still on its confirmed machine confirms all the others, since the store that it
   shares with them must be the original. So nodes can move one at a time.
4. If all have moved, only the owner knows whether this is the original, and can confirm them.
"""

import msgspec

from primacy.backup.state import MACHINES_PREFIX, MOVED
from primacy.config.loader import environment
from primacy.coordination.api import Put, Store, Txn, unchanged
from primacy.errors import Unavailable
from primacy.model import Revision
from primacy.replication.records import decoded, encoded
from primacy.runtime.machine import Machine, this_machine


class MachineRecord(msgspec.Struct, frozen=True, kw_only=True):
    url: str
    """The archive to which the record applies. A copy is free to begin another."""
    machine: Machine
    is_confirmed: bool


async def check_machine(store: Store, url: str, node: str) -> None:
    """Take steps 1 to 3 for this node. Raises `Unavailable` if it may not use the archive."""
    key, machine = MACHINES_PREFIX + node, this_machine(environment())
    mods, records = await _read(store, url)
    if (known := records.get(key)) is None:  # A node that joins a copy must not confirm it.
        is_confirmed = all(each.is_confirmed for each in records.values())
    else:
        is_confirmed = known.is_confirmed and known.machine.may_be(machine)
    own = MachineRecord(url=url, machine=machine, is_confirmed=is_confirmed)
    if own != known:
        compare = unchanged(key, mods.get(key, Revision(0)))
        await store.txn(Txn((compare,), (Put(key, encoded(own)),)))
    if not is_confirmed:
        raise moved()
    if not all(each.is_confirmed for each in records.values()):
        await confirm_machines(store, url)


async def confirm_machines(store: Store, url: str) -> list[str]:
    """Let the nodes that have moved use the archive, and return their names."""
    mods, records = await _read(store, url)
    keys = [key for key, each in records.items() if not each.is_confirmed]
    for key in keys:
        record = msgspec.structs.replace(records[key], is_confirmed=True)
        await store.txn(Txn((unchanged(key, mods[key]),), (Put(key, encoded(record)),)))
    return [key.removeprefix(MACHINES_PREFIX) for key in keys]


async def has_moved(store: Store, url: str) -> bool:
    """Whether some node is on a machine that has not been confirmed."""
    _, records = await _read(store, url)
    return not all(each.is_confirmed for each in records.values())


def moved() -> Unavailable:
    return Unavailable(
        f"{MOVED}, so this may be a copy of the cluster that owns the archive",
        hint="Give a copy a new backup.url. If this is the original, run `primacy backup resume`.",
    )


async def _read(store: Store, url: str) -> tuple[dict[str, Revision], dict[str, MachineRecord]]:
    """Return by key the revisions of all records, and the records that apply to `url`."""
    items = (await store.range(MACHINES_PREFIX, is_prefix=True)).items
    records = {item.key: decoded(MachineRecord, item.value) for item in items}
    mods = {item.key: item.mod for item in items}
    return mods, {key: each for key, each in records.items() if each.url == url}
