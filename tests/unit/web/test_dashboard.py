"""The dashboard's verdicts, chart samples, panels and shared readings."""

import asyncio
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from tests.unit.cluster.control.test_status import A, B, C, primary, replica, store, well

from primacy.clock import SystemClock
from primacy.cluster.control.status import answer_of
from primacy.coordination.api import Put, Txn
from primacy.coordination.jobs import Jobs
from primacy.coordination.memory import MemoryStore
from primacy.model import Position
from primacy.sharding import MAP_KEY
from primacy.sharding.status import OBSERVATIONS_KEY
from primacy.web.dashboard import panels
from primacy.web.dashboard.cache import Cached
from primacy.web.dashboard.samples import Sampler
from primacy.web.dashboard.verdicts import can_write, is_data_safe

ASYNC = replace(well().durability, acks=0)


@pytest.mark.parametrize(
    ("changes", "tones"),
    [
        ({}, ("ok", "ok")),
        ({"has_majority": False}, ("bad", "warn")),
        ({"primary": None}, ("bad", "warn")),
        ({"stores": {B: store(B), C: store(C)}}, ("bad", "warn")),
        ({"stores": {A: store(A), B: store(B)}}, ("ok", "warn")),
        ({"nodes": {A: primary(waiting_commits=2)}}, ("bad", "warn")),
        ({"nodes": {A: primary(is_disk_full=True)}}, ("bad", "warn")),
        ({"durability": ASYNC}, ("ok", "warn")),
        ({"durability": replace(ASYNC, is_degraded=True)}, ("ok", "bad")),
    ],
)
def test_verdicts_give_advice_unless_all_is_well(changes, tones):
    status = answer_of(well(**changes))
    for verdict, tone in zip((can_write(status), is_data_safe(status)), tones, strict=True):
        assert (verdict.tone, bool(verdict.advice)) == (tone, tone != "ok")


def test_writes_are_blocked_without_replicas_even_if_none_is_waiting_yet():
    status = answer_of(well(stores={A: store(A), C: store(C)}))
    assert can_write(status).tone != "ok"


def test_samples_give_the_write_rate_and_leave_out_a_silent_node():
    sampler = Sampler()
    for at_s, sequence in ((10, 100), (12, 400)):
        leading = primary(wall_s=at_s, received=Position(4, sequence))
        nodes = [leading, replica(B, wall_s=at_s, lag_s=1.5), replica(C, lag_s=0.0)]
        sampler.add(well().primary, nodes, term=1, at_s=at_s)
    assert [(one.write_rate, one.lag_s) for one in sampler.samples] == [(None, {}), (150, {B: 1.5})]


def test_panels_show_the_earliest_candidate_and_the_jobs():
    async def read():
        context = SimpleNamespace(store=MemoryStore(SystemClock()))
        for lease, value in (("f", b"first"), ("a", b"second")):
            await context.store.txn(Txn(then=(Put(f"primacy/elections/a%2Fb/{lease}", value),)))
        await Jobs(context.store, SystemClock()).create("test", "Add node d", {})
        return *await panels.locks(context), *await panels.jobs(context)

    locks, elections, jobs = asyncio.run(read())
    assert locks.rows == []
    assert [(name, leader, waiting) for name, leader, _, waiting in elections.rows] == [
        ("a/b", "first", 1)
    ]
    assert jobs.rows[0][1:3] == ["Add node d", panels.Badge("running", "info")]


def test_the_shards_panel_shows_schema_drift_first():
    async def read():
        context = SimpleNamespace(store=MemoryStore(SystemClock()))
        shard_map = Put(MAP_KEY, b'{"id": "1", "engine": "sqlite"}')
        drift = Put(OBSERVATIONS_KEY, b'{"drift": ["orders differs on s2"]}')
        await context.store.txn(Txn(then=(shard_map, drift)))
        return await panels.shards(context)

    assert asyncio.run(read())[0].rows == [["schema drift: orders differs on s2"]]


def test_many_pages_share_one_reading():
    async def read():
        await asyncio.sleep(0)
        return object()

    async def poll():
        cached = Cached(read, SimpleNamespace(now_s=lambda: 0.0))
        return await asyncio.gather(*(cached.get() for _ in range(50)))

    assert len(set(asyncio.run(poll()))) == 1
