"""A disk that fails for a while, on a real kernel: what a failed sync leaves behind."""

import os
import queue
from pathlib import Path

import pytest
from tests.loops import FailingDisk, forget_cached, why_no_loop

from primacy.consensus.machine import Entry, Persist
from primacy.errors import Unavailable
from primacy.model import LogIndex, Term
from primacy.runtime.member.wal import Wal

DEADLINE_S = 20.0
ENTRY_BYTES = 200_000


pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(why_no_loop() != "", reason=f"unavailable: no loop device: {why_no_loop()}"),
    pytest.mark.servers,
]


def written_until_it_fails(directory: Path) -> int:
    """Write until the disk fails, and return the number of entries attempted."""
    wal = Wal.open(directory)
    said: queue.SimpleQueue[int | Exception] = queue.SimpleQueue()
    wal.start(said.put, said.put)
    for index in range(1, 200):
        entry = Entry(Term(1), LogIndex(index), os.urandom(ENTRY_BYTES))
        wal.write(Persist(index, entries=(entry,)))
        answer = said.get(timeout=DEADLINE_S)
        if isinstance(answer, Exception):
            assert isinstance(answer, Unavailable)
            wal.close()
            return index
    raise AssertionError("the disk did not fail")


def recovered(directory: Path) -> list[Entry]:
    wal = Wal.open(directory)
    wal.close()
    return wal.image.entries


def test_entries_recovered_after_failed_sync_are_durable(failing_disk: FailingDisk) -> None:
    """After a failed sync, the page cache can still show data that never reached the disk."""
    disk = failing_disk
    asked = written_until_it_fails(disk.place)
    disk.mend()
    found = recovered(disk.place)
    assert len(found) in (asked - 1, asked)
    forget_cached(disk.place)
    assert recovered(disk.place) == found
