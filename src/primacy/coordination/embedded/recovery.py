"""Reads the store of a stopped member, and writes a store that starts from given keys."""

import shutil
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from primacy.clock import SystemClock
from primacy.consensus.machine import SnapshotMeta
from primacy.consensus.membership import Membership
from primacy.consensus.raft.log import Log
from primacy.coordination.api import KeyValue, Range
from primacy.coordination.embedded.kv import Kv
from primacy.coordination.embedded.snapshot_chunks import pieces_of
from primacy.model import LogIndex, NodeId, Revision, Term
from primacy.runtime.member.storage import MemberStorage


@contextmanager
def stopped_store(directory: Path, *, cluster: str, node: NodeId) -> Iterator[Kv]:
    """Lock a member's directory and yield its state, including entries not known to be committed.

    Raises `Conflict` if the member is running.
    """
    with MemberStorage.open(directory, cluster=cluster, node=node) as storage:
        snapshot = storage.restored.snapshot
        kv = Kv.from_pieces(storage.snapshots.load(snapshot)) if snapshot.index else Kv()
        log = Log(snapshot, storage.restored.entries)
        for entry in log.slice(snapshot.index + 1, log.last_index):
            kv.apply(entry.index, entry.term, entry.data)
        yield kv


def all_keys(kv: Kv) -> Iterator[KeyValue]:
    after = ""
    while items := kv.range(Range("", is_prefix=True, after=after)).items:
        yield from items
        after = items[-1].key


async def write_store(
    directory: Path,
    keys: Iterable[KeyValue],
    *,
    cluster: str,
    node: NodeId,
    index: LogIndex,
    revision: Revision,
) -> None:
    """Replace `directory` with a store whose only voter is `node`. The keys must have no leases.

    The store consists of one snapshot, and continues from `index` and `revision`.
    """
    shutil.rmtree(directory, ignore_errors=True)
    with MemberStorage.open(directory, cluster=cluster, node=node) as storage:
        pieces = pieces_of(
            index=index,
            revision=revision,
            keys=iter(sorted(keys, key=lambda item: item.key)),
            leases=(),
            sessions=iter(()),
            membership=Membership((node,), incarnations={node: storage.identity.incarnation}),
        )
        await storage.snapshots.save(SnapshotMeta(index=index, term=Term(0)), pieces, SystemClock())
