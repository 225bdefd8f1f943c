"""Agent events become the cause that `primacy history` shows."""

import asyncio
from dataclasses import replace

from tests.unit.web.given import HISTORY, A, B, shown

from primacy.clock import SystemClock
from primacy.cluster.causes import CAUSES_PREFIX, CauseRecorder, cause_of
from primacy.cluster.control.history import read_history
from primacy.cluster.snapshot import SnapshotSlot
from primacy.cluster.view import LeaseView
from primacy.coordination.api import Put, Txn
from primacy.coordination.memory import MemoryStore
from primacy.replication.records import HISTORY_PREFIX, encoded, epoch_key
from primacy.telemetry import Event, ignore


async def cause_after(node, *events):
    clock, slot = SystemClock(), SnapshotSlot()
    slot.show(
        replace(shown(), view=replace(shown().view, lease=LeaseView(lease=1, left_s=0, epoch=3)))
    )
    store = MemoryStore(clock)
    for record in HISTORY:
        await store.txn(Txn(then=(Put(epoch_key(HISTORY_PREFIX, record.epoch), encoded(record)),)))
    recorder = CauseRecorder(node, ignore, snapshots=slot, clock=clock, ttl_s=30)
    for event in events:
        recorder(event)
    async with asyncio.timeout(60), asyncio.TaskGroup() as tasks:
        running = tasks.create_task(recorder.run(store))
        while not (await store.range(CAUSES_PREFIX, is_prefix=True)).items:
            await asyncio.sleep(0.01)
        running.cancel()
    (epoch,) = (await read_history(store, limit=1)).epochs
    return f"{epoch.cause} [{epoch.cause_code}]"


def test_a_lost_lease_is_reported_with_where_the_time_went():
    events = [
        Event("store-leader", {"leader": "a", "term": 1}),
        Event("store-sync-slow", {"took_s": 9.0}),
        Event("store-leader", {"leader": "c", "term": 2}),
        Event("lease-lost", {"reason": "no renewal", "code": "lease-lost"}),
        Event("loop-stalled", {"late_s": 20.0}),
        Event("gave-up", {"epoch": 3, "reason": "the database exited", "code": "database-exited"}),
    ]
    assert asyncio.run(cause_after(B, *events)) == (
        "b lost its lease: no renewal; seen on b: the event loop stalled for 20.0 s,"
        " a disk sync of the store took 9.0 s, the store held an election [lease-lost]"
    )


def test_a_primary_that_steps_down_reports_its_reason():
    event = Event(
        "gave-up", {"epoch": 3, "reason": "the database exited", "code": "database-exited"}
    )
    assert (
        asyncio.run(cause_after(B, event))
        == "b stepped down: the database exited [database-exited]"
    )


def test_reconnecting_to_the_same_leader_is_not_called_an_election():
    events = [Event("store-leader", {"leader": leader, "term": 1}) for leader in ("c", None, "c")]
    cause = asyncio.run(
        cause_after(B, *events, Event("lease-lost", {"reason": "no renewal", "code": "lease-lost"}))
    )
    assert cause.endswith("seen on b: contact with the store's leader was lost [lease-lost]")


def test_the_successor_reports_a_primary_that_vanished():
    cause = asyncio.run(cause_after(A, Event("claimed", {"epoch": 4})))
    assert cause.startswith("b stopped renewing its lease without reporting")
    assert cause.endswith("[primary-vanished]")


def test_a_primary_that_handed_over_is_not_blamed_when_its_successor_fails():
    cause = asyncio.run(cause_after(A, Event("claimed", {"epoch": 4, "kind": "switchover"})))
    assert cause == "a began to take over in a switchover [switchover-begun]"


def test_no_cause_is_invented_for_an_earlier_release():
    assert cause_of(HISTORY[1], HISTORY[0], []) == ("", "")
