"""Recognises an archive that is newer than its cluster, as after a return to snapshots.

Each primary has a *claim*, a random token that it records in the store and in the archive. The
store is behind if it lacks the archive's newest claim, or has not heard of minutes of its log. The
archiver notices a shorter stretch, when it compares the archive with its own history.
"""

from primacy.backup.archive import Archive
from primacy.backup.claims import Claims, read_claims
from primacy.backup.state import ArchiveEnd, read_state
from primacy.backup.writing import LACKS_COMMITS, TAKEN_OVER
from primacy.coordination.api import Store
from primacy.model import ORIGIN
from primacy.operations.backup.access import in_thread
from primacy.operations.backup.base_job import node_statuses


async def newer_end(store: Store, archive: Archive) -> ArchiveEnd | None:
    """Return the archive's end if neither the store nor any node has come that far.

    The archive is read first, so that the store cannot seem to lag just because time has passed.
    """
    tail = await in_thread(archive.tail)
    state = await read_state(store)
    if state is not None and LACKS_COMMITS in state.error:
        return ArchiveEnd(tail.end, tail.end_s)
    if state is None or not Claims(await read_claims(store), state.archived_s).is_behind(tail):
        return None
    node_positions = [each.received for each in (await node_statuses(store)).values()]
    # `ORIGIN` is the position of a node without data, which proves nothing.
    is_ahead = ORIGIN < max(node_positions, default=ORIGIN) < tail.end
    # The archiver's error has `TAKEN_OVER` if it has found another primary's claim there.
    return ArchiveEnd(tail.end, tail.end_s) if is_ahead or TAKEN_OVER in state.error else None
