"""The dashboard's verdicts, chart samples, panels and shared readings."""

import asyncio
import sqlite3
from contextlib import closing
from types import SimpleNamespace

import apsw
import pytest
from msgspec.structs import replace
from rich import filesize
from tests.unit.cluster.control.statuses import A, B, C, primary, replica, store, well
from tests.unit.operations.evidences import compared, evidence

from primacy.clock import SystemClock
from primacy.cluster import actions
from primacy.cluster.action_titles import TITLES, title_of
from primacy.cluster.control.status import answer_of
from primacy.coordination.api import Put, Txn
from primacy.coordination.jobs import Jobs
from primacy.coordination.memory import MemoryStore
from primacy.engines.occupancy import Occupancy
from primacy.health.doctor.checks import findings, results
from primacy.health.doctor.host_load import HostMeter
from primacy.model import Position
from primacy.security.tokens import Token, Tokens, digest_of
from primacy.sharding import MAP_KEY
from primacy.sharding.status import OBSERVATIONS_KEY
from primacy.verification.sqlite import SqliteReader
from primacy.web.access import Access
from primacy.web.dashboard import panels
from primacy.web.dashboard.cache import Cached
from primacy.web.dashboard.largest_tables import LargestTables
from primacy.web.dashboard.routes import read_only_reason
from primacy.web.dashboard.samples import Sampler
from primacy.web.dashboard.verdicts import can_write, is_data_safe, safeguards

ASYNC = replace(well().durability, acks=0)


def using(connections):
    findings = Occupancy(used=connections, limit=100).findings(is_blocked=False)
    return primary(findings=tuple(findings))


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
        ({"nodes": {A: using(80), B: replica(B), C: replica(C)}}, ("warn", "ok")),
        ({"nodes": {A: using(100), B: replica(B), C: replica(C)}}, ("bad", "ok")),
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


def test_missing_backups_are_part_of_the_answer():
    given = evidence({"backup": {"url": ""}})
    status = answer_of(given.status, findings(results(given)))
    verdict = is_data_safe(status)
    assert (verdict.tone, verdict.answer) == ("warn", "Yes, but without backups")
    assert "backup.url" in verdict.advice
    assert safeguards(status)[0] == "Backups are off."


@pytest.mark.parametrize(
    ("comparison", "ending", "tone"),
    [
        (None, "have not been compared yet.", "ok"),
        (compared(), "1972-09-27 00:00:00 UTC, and they were equal.", "ok"),
        (compared(result="incomplete"), "but not in full.", "ok"),
        (compared(result="disputed"), "and they differed.", "warn"),
    ],
)
def test_answer_tells_when_the_copies_were_compared(comparison, ending, tone):
    status = replace(answer_of(well()), comparison=comparison)
    assert safeguards(status)[-1].endswith(ending)
    assert is_data_safe(status).tone == tone


def test_term_does_not_fall_when_a_member_that_is_behind_answers():
    sampler = Sampler()
    for at_s, term in enumerate((2, 3, 2, 4)):
        sampler.add(None, [], term=term, at_s=at_s)
    assert [each.term for each in sampler.samples] == [2, 3, 3, 4]


def test_actions_are_named_in_words():
    assert [name for name in TITLES if not hasattr(actions, name)] == []
    assert title_of("SaveDiverged") == "Check for diverged transactions"
    assert title_of("RestartAgent") == "Restart agent"


@pytest.mark.parametrize(("token", "is_locked"), [("admin", False), ("", False), ("viewer", True)])
def test_only_a_read_only_token_disables_the_buttons(token, is_locked):
    tokens = Tokens(named={"viewer": Token(digest_of("viewer"), is_read_only=True, added_s=0)})
    access = Access("admin", is_loopback=True, read_tokens=lambda: tokens)
    headers = {"authorization": f"Bearer {token}"} if token else {}
    assert bool(read_only_reason(access, headers)) == is_locked


def test_host_load_is_the_mean_between_two_measurements(tmp_path):
    meter = HostMeter(tmp_path)
    assert meter.read() is None
    (tmp_path / "meminfo").write_text("MemTotal: 1000 kB\nMemFree: 1 kB\nMemAvailable: 400 kB\n")
    (tmp_path / "stat").write_text("cpu 100 0 0 100 0 0 0 0 50 0\n")
    assert meter.read().busy_fraction is None
    (tmp_path / "stat").write_text("cpu 120 0 5 170 5 0 0 0 70 0\n")
    load = meter.read()
    assert (load.busy_fraction, load.memory_used_bytes) == (0.25, 600 * 1024)


async def test_sizes_of_sqlite_tables_are_measured_and_not_guessed(tmp_path, monkeypatch):
    with closing(sqlite3.connect(tmp_path / "db", autocommit=True)) as db:
        numbers = "WITH n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n LIMIT 2000)"
        for name, row in (("mysql", "i * 1000000, 1"), ("late", "i, zeroblob((i > 1000) * 1000)")):
            db.execute(f"CREATE TABLE {name} (k INTEGER PRIMARY KEY, v)")
            db.execute(f"{numbers} INSERT INTO {name} SELECT {row} FROM n")
    with closing(apsw.Connection(str(tmp_path / "db"))) as db:
        sizes = dict(db.execute("SELECT name, sum(pgsize) FROM dbstat GROUP BY 1"))

    async def shown():
        largest = LargestTables(A, lambda: SqliteReader(tmp_path / "db"), SystemClock())
        return (await largest.read(answer_of(well()))).rows

    assert await shown() == [[name, filesize.decimal(sizes[name])] for name in ("late", "mysql")]
    monkeypatch.setattr("primacy.web.dashboard.largest_tables.SQLITE_PAGES_MAX", 100)
    assert await shown() == [
        ["late", "at least 409.6 kB"],
        ["mysql", filesize.decimal(sizes["mysql"])],
    ]


async def test_largest_tables_are_those_of_users_and_are_read_once(tmp_path):
    with closing(sqlite3.connect(tmp_path / "db")) as db:
        for name, size in (("small", 10), ("large", 100_000), ("_primacy_epochs", 500_000)):
            db.execute(f"CREATE TABLE {name} AS SELECT zeroblob({size}) AS data")
    readers = [SqliteReader(tmp_path / "db")]
    largest = LargestTables(A, readers.pop, SimpleNamespace(now_s=float, wall_s=float))
    for _ in range(2):
        shown = await largest.read(answer_of(well()))
        assert [name for name, _ in shown.rows] == ["large", "small"]
    stopped = await largest.read(answer_of(well(stores={B: store(B), C: store(C)})))
    assert "runs no database now" in stopped.empty
