"""The time-dependent parts of building a view from the store's records."""

import msgspec
import pytest

from primacy.cluster.view_builder import Records
from primacy.coordination.api import KeyValue
from primacy.model import Epoch, NodeId, Revision
from primacy.replication.records import (
    HISTORY_PREFIX,
    TASKS_PREFIX,
    HistoryRecord,
    encoded,
    epoch_key,
)

A = NodeId("a")
NOW_S = 1_800_000_000.0
DAY_S = 86_400.0


def failover(epoch: Epoch, wall_s: float) -> KeyValue:
    record = HistoryRecord(
        epoch=epoch, node=A, kind="failover", reason="", steps_s={}, wall_s=wall_s
    )
    key, first = epoch_key(HISTORY_PREFIX, epoch), Revision(1)
    return KeyValue(key=key, value=encoded(record), create=first, mod=first, version=1)


@pytest.mark.parametrize(
    ("ago_s", "count"),
    [(60.0, 3), (-2.0, 3), (DAY_S, 0), (-DAY_S, 0)],
    ids=["just now", "by a clock that is a little ahead", "long ago", "by a clock that was wrong"],
)
def test_recent_failovers_are_counted(ago_s: float, count: int) -> None:
    records = Records(A, 0.0)
    past = [failover(Epoch(number), NOW_S - ago_s) for number in (1, 2, 3)]
    records.load(past, Revision(1), 0.0)
    assert records.view(0.0, NOW_S).recent_failover_count == count


def test_record_of_later_version_is_ignored_and_reported() -> None:
    records = Records(A, 0.0)
    later = msgspec.msgpack.encode({"request_id": "x", "node": A, "kind": "vacuum", "of": "7"})
    known = failover(Epoch(1), NOW_S)
    task = KeyValue(
        key=f"{TASKS_PREFIX}{A}", value=later, create=known.create, mod=known.mod, version=1
    )
    assert records.load([task, known], Revision(1), 0.0) == [task.key]
    assert records.view(0.0, NOW_S).tasks == {}
    assert records.view(0.0, NOW_S).recent_failover_count == 1
