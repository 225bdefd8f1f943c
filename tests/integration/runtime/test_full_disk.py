"""A member's disk has no space when it starts, on a real kernel."""

import asyncio
from pathlib import Path

import pytest

from primacy.clock import SystemClock
from primacy.consensus.machine import Entry, Persist
from primacy.local.disks import SmallDisk, why_no_disk
from primacy.model import LogIndex, NodeId, Term
from primacy.runtime.files import DiskFull
from primacy.runtime.member.storage import MemberStorage

WHY_NOT = why_no_disk(supports_user_namespace=False)

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(WHY_NOT != "", reason=f"unavailable: no disk can be mounted: {WHY_NOT}"),
    pytest.mark.servers,
]

DEADLINE_S = 10.0


def opened(place: Path) -> MemberStorage:
    return MemberStorage.open(place, cluster="shop", node=NodeId("a"))


def test_member_started_on_full_disk_resumes_when_space_is_freed(tmp_path: Path) -> None:
    entries = tuple(Entry(Term(1), LogIndex(n), b"x" * 100_000) for n in range(1, 11))
    disk = SmallDisk(tmp_path, SystemClock())
    try:

        async def write() -> None:
            with opened(tmp_path) as storage:
                said: asyncio.Queue[int | Exception] = asyncio.Queue()
                storage.start(said.put_nowait, said.put_nowait)
                storage.write(Persist(1, entries=entries))
                async with asyncio.timeout(DEADLINE_S):
                    assert await said.get() == 1
            await disk.fill()

        asyncio.run(write())
        before = sorted(path.name for path in tmp_path.iterdir())
        with pytest.raises(DiskFull, match="no space"):
            opened(tmp_path)
        assert sorted(path.name for path in tmp_path.iterdir()) == before
        disk.free()
        with opened(tmp_path) as storage:
            assert storage.restored.entries == entries
    finally:
        disk.close(is_kept=False)
