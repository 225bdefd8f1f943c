"""A log on a disk that fails for a while, on a real kernel: what a failed sync leaves behind."""

import os

import pytest
from tests.loops import FailingDisk, forget_cached, why_no_loop

from primacy.errors import Unavailable
from primacy.model import Epoch, NodeId
from primacy.replication.log.log import Log, LogLimits
from primacy.replication.log.record import Entry, Kind, epoch_entry
from primacy.telemetry import ignore

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(why_no_loop() != "", reason=f"unavailable: no loop device: {why_no_loop()}"),
    pytest.mark.servers,
]

A, ONE = NodeId("a"), Epoch(1)
ENTRY_BYTES = 200_000


def written_until_it_fails(log: Log) -> int:
    """Write until the disk fails, and return the last index reported as durable."""
    log.append([epoch_entry(A, schema_hash=0, commit_time_us=0)], epoch=ONE, source=A)
    durable = log.sync().index
    for _ in range(200):
        try:
            log.append([Entry(Kind.ROWS, os.urandom(ENTRY_BYTES), 0, 0)], epoch=ONE, source=A)
            durable = log.sync().index
        except Unavailable:
            return durable
    raise AssertionError("the disk did not fail")


def test_records_recovered_after_failed_sync_are_durable(failing_disk: FailingDisk) -> None:
    """Otherwise a replica would acknowledge records that a power loss could still remove."""
    directory = failing_disk.place / "log"
    limits = LogLimits(file_bytes=1 << 30)
    with Log.open(directory, limits=limits, events=ignore) as log:
        durable = written_until_it_fails(log)
    failing_disk.mend()
    with Log.open(directory, limits=limits, events=ignore) as log:
        found = log.end
        assert durable <= found.index <= durable + 1
        forget_cached(directory)
    with Log.open(directory, limits=limits, events=ignore) as log:
        assert log.end == found
