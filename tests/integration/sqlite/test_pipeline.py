"""The writer thread on a real database and log: group commit and its failures."""

import asyncio
import itertools
import queue
import random
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import apsw
import pytest
from tests.polling import until

from primacy.clock import SystemClock
from primacy.engines.sqlite.server import group, interactive
from primacy.engines.sqlite.server.committer import Committer, Outside, State
from primacy.engines.sqlite.server.jobs import Answer, Job, Own
from primacy.engines.sqlite.server.pipeline import Pipeline
from primacy.engines.sqlite.server.recovery import Replay
from primacy.engines.sqlite.server.spec import Limits
from primacy.engines.sqlite.storage.authorizer import Authorizer
from primacy.engines.sqlite.storage.connection import StorageSettings, open_reader
from primacy.engines.sqlite.storage.writer import Writer
from primacy.errors import Conflict, PrimacyError
from primacy.model import Epoch, NodeId
from primacy.replication.log.log import Log, LogLimits
from primacy.replication.log.record import Kind, Point, decode
from primacy.replication.log.tail import Tail
from primacy.runtime import loop_writes
from primacy.sqlwire.protocol import Access, Branch, Done, End, Failure, Run, Statement
from primacy.telemetry import ignore

pytestmark = pytest.mark.integration

WAIT_S = 10.0
SETTINGS = StorageSettings()
RUN = Run(1, [Statement("INSERT INTO t VALUES (9)", [[]])])
BOOM = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n"


class Harness:
    """A write pipeline whose dependencies the test controls."""

    def __init__(self, folder: Path, *, limits: Limits | None = None) -> None:
        self.path = folder / "db.sqlite"
        self.log_path = folder / "log"
        self.acknowledge: Callable[[Point], None] | None = None
        self.is_permitted = True
        self.has_one_client = False
        self.ended: queue.Queue[tuple[State, str]] = queue.Queue()
        self.opened: queue.Queue[int] = queue.Queue()
        self.log = Log.open(self.log_path, limits=LogLimits(), events=ignore)
        outside = Outside(
            appended=None,
            persisted=None,
            acknowledged=self._acknowledged,
            permits=lambda _epoch: self.is_permitted,
            applied=lambda _point: None,
            opened=self.opened.put,
            has_one_client=lambda: self.has_one_client,
            ended=lambda state, why: self.ended.put((state, why)),
        )
        self.committer = Committer(
            Writer(self.path, SETTINGS, clock=SystemClock(), seeds=random.Random(1)),
            self.log,
            node=NodeId("a"),
            epoch=Epoch(1),
            limits=limits or Limits(),
            outside=outside,
            clock=SystemClock(),
            events=ignore,
        )
        self.loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self._thread.start()
        self.pipeline = self.on_loop(Pipeline, self.committer)

    def on_loop(self, function, *arguments, **options):
        async def call():
            result = function(*arguments, **options)
            return await result if asyncio.iscoroutine(result) else result

        return asyncio.run_coroutine_threadsafe(call(), self.loop).result(WAIT_S)

    async def _acknowledged(self, point: Point) -> None:
        if self.acknowledge is not None:
            await asyncio.to_thread(self.acknowledge, point)

    def held(self, owner, sql):
        is_end = sql in ("COMMIT", "ROLLBACK")
        asked = Asked(End(1, sql == "COMMIT") if is_end else Run(1, [Statement(sql, [[]])]), owner)
        assert self.on_loop(self.pipeline.inbox.put_held, asked.job)
        return asked

    def submit(self, sql: str, *, begin: Access = Access.NONE, owner: object = None) -> Asked:
        asked = Asked(Run(1, [Statement(sql, [[]])], begin=begin), owner)
        assert self.on_loop(self.pipeline.inbox.put, asked.job)
        return asked

    def own(self, kind: Kind | None) -> int:
        answers: queue.Queue[int | PrimacyError] = queue.Queue()
        assert self.on_loop(self.pipeline.inbox.put_own, Own(kind, answers.put))
        answer = answers.get(timeout=WAIT_S)
        if isinstance(answer, PrimacyError):
            raise answer
        return answer

    def rows(self, sql: str) -> list[object]:
        reader = open_reader(self.path, SETTINGS, rules=Authorizer())
        try:
            return list(reader.execute(sql))
        finally:
            reader.close()

    def close(self) -> None:
        if self.loop.is_closed():
            return
        self.on_loop(self.pipeline.close, "the test ends")
        self.on_loop(self.pipeline.join)
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()
        self.committer.writer.close()
        self.log.close()


class Asked:
    def __init__(self, request: Run | End, owner: object = None) -> None:
        self._answers: queue.Queue[Answer] = queue.Queue()
        self.job = Job(request, time.monotonic() + 60, self._answers.put, owner)
        self.job.begins = getattr(request, "begin", None) is Access.WRITE

    @property
    def answer(self) -> Answer:
        return self._answers.get(timeout=WAIT_S)

    @property
    def is_answered(self) -> bool:
        return not self._answers.empty()


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[Harness]:
    made = Harness(tmp_path)
    assert isinstance(made.submit("CREATE TABLE t (a)").answer, Done)
    yield made
    made.close()


def held_back(harness: Harness) -> threading.Event:
    """The next acknowledgement waits for the event."""
    release = threading.Event()
    harness.acknowledge = lambda _point: stage_waits(release)
    return release


def stage_waits(release: threading.Event) -> None:
    assert release.wait(WAIT_S)


def interrupted(harness: Harness, asked: Asked) -> bool:
    """Interrupt the job. Callers repeat this, because an interrupt that comes too early is lost."""
    harness.committer.interrupt(asked.job)
    return harness.committer.running is not asked.job


def test_event_loop_syncs_only_small_writes_of_a_single_client(harness, monkeypatch):
    monkeypatch.setattr(loop_writes, "SLOW_WRITE_S", 0.3)

    def is_synced_in_loop(value="1", takes_s=0.0):
        threads = []

        def fdatasync(_tail):
            threads.append(threading.current_thread())
            time.sleep(takes_s)

        with monkeypatch.context() as patch:
            patch.setattr(Tail, "sync", fdatasync)
            assert isinstance(harness.submit(f"INSERT INTO t VALUES ({value})").answer, Done)
        return threads == [harness.on_loop(threading.current_thread)]

    assert [is_synced_in_loop() for _ in range(2)] == [False, False]
    harness.has_one_client = True
    assert is_synced_in_loop()
    assert not is_synced_in_loop("zeroblob(1000000)")
    assert is_synced_in_loop(takes_s=0.31)
    assert not is_synced_in_loop()


def test_requests_queued_behind_waiting_group_form_next_group(
    harness: Harness,
) -> None:
    before = harness.committer.committed_groups
    release = held_back(harness)
    first = harness.submit("INSERT INTO t VALUES (0)")
    until(lambda: harness.log.end.index == 3)
    others = [harness.submit(f"INSERT INTO t VALUES ({number})") for number in range(1, 50)]
    assert harness.rows("SELECT a FROM t") == []
    assert not first.is_answered
    release.set()
    answers = [each.answer for each in (first, *others)]
    tokens = [each.token for each in answers if isinstance(each, Done)]
    assert tokens == [f"a@1:{index}" for index in range(3, 53)]
    assert harness.committer.committed_groups == before + 2
    assert len(harness.rows("SELECT a FROM t")) == 50


def test_failed_statement_does_not_affect_its_group(harness: Harness) -> None:
    harness.submit("CREATE UNIQUE INDEX i ON t (a)").answer  # noqa: B018 - waits for it.
    release = held_back(harness)
    first = harness.submit("INSERT INTO t VALUES (0)")
    until(lambda: harness.log.end.index == 4)
    mixed = [harness.submit(f"INSERT INTO t VALUES ({number})") for number in (1, 0, 2)]
    release.set()
    kinds = [type(each.answer) for each in (first, *mixed)]
    assert kinds == [Done, Done, Failure, Done]
    assert harness.rows("SELECT a FROM t ORDER BY a") == [(0,), (1,), (2,)]


def test_a_group_that_sqlite_undoes_is_run_again_without_the_one_that_was_interrupted(
    harness: Harness,
) -> None:
    release = held_back(harness)
    first = harness.submit("INSERT INTO t VALUES (0)")
    until(lambda: harness.log.end.index == 3)
    good, endless, behind = (
        harness.submit(sql)
        for sql in ("INSERT INTO t VALUES (1)", f"INSERT INTO t {BOOM}", "INSERT INTO t VALUES (2)")
    )
    release.set()
    assert isinstance(first.answer, Done)
    until(lambda: harness.committer.running is endless.job)
    until(lambda: interrupted(harness, endless))
    failed = endless.answer
    assert isinstance(failed, Failure)
    assert failed.branch is Branch.UNAVAILABLE
    assert isinstance(good.answer, Done)
    assert isinstance(behind.answer, Done)
    assert harness.rows("SELECT a FROM t") == [(0,), (1,), (2,)]


def test_a_commit_that_is_not_acknowledged_is_in_doubt_and_the_log_decides(
    harness: Harness, tmp_path: Path
) -> None:
    def refuse(_point: Point) -> None:
        raise Conflict("sealed for epoch 2", hint="Demote.")

    harness.submit("INSERT INTO t VALUES (1)").answer  # noqa: B018 - waits for it.
    harness.acknowledge = refuse
    failed = harness.submit("INSERT INTO t VALUES (2)").answer
    assert isinstance(failed, Failure)
    assert (failed.number, failed.branch) == (0, Branch.OUTCOME_UNKNOWN)
    state, why = harness.ended.get(timeout=WAIT_S)
    assert state is State.IN_DOUBT
    assert "sealed for epoch 2" in why
    assert harness.rows("SELECT a FROM t") == [(1,)]
    harness.close()
    with Log.open(harness.log_path, limits=LogLimits(), events=ignore) as log:
        assert log.end.index == 4
        replay = Replay(harness.path, log, SETTINGS)
        assert replay.step() == log.end
        assert replay.is_done
        replay.close()
    assert harness.rows("SELECT a FROM t") == [(1,), (2,)]


def test_a_lease_that_ended_before_the_commit_leaves_it_in_doubt(harness: Harness) -> None:
    harness.is_permitted = False
    failed = harness.submit("INSERT INTO t VALUES (1)").answer
    assert isinstance(failed, Failure)
    assert failed.branch is Branch.OUTCOME_UNKNOWN
    state, why = harness.ended.get(timeout=WAIT_S)
    assert (state, "the lease of epoch 1 has ended" in why) == (State.IN_DOUBT, True)
    assert harness.rows("SELECT a FROM t") == []


def test_a_log_that_cannot_be_written_breaks_the_pipeline(harness: Harness) -> None:
    harness.log.close()
    failed = harness.submit("INSERT INTO t VALUES (1)").answer
    assert isinstance(failed, Failure)
    assert failed.branch is Branch.OUTCOME_UNKNOWN
    state, _ = harness.ended.get(timeout=WAIT_S)
    assert state is State.BROKEN
    assert harness.rows("SELECT a FROM t") == []


def with_damage(folder: Path) -> Harness:
    """Return a pipeline in which table `big` is corrupt and table `t` is intact."""
    made = Harness(folder)
    for sql in (
        "CREATE TABLE t (a)",
        "CREATE TABLE big (a)",
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100) "
        "INSERT INTO big SELECT zeroblob(2000) FROM n",
    ):
        assert isinstance(made.submit(sql).answer, Done)
    made.close()
    connection = apsw.Connection(str(made.path))
    connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    root = connection.execute("SELECT rootpage FROM sqlite_schema WHERE name = 'big'").get
    page_bytes = connection.execute("PRAGMA page_size").get
    connection.close()
    with made.path.open("r+b") as file:
        file.seek((root - 1) * page_bytes)
        file.write(b"\xaa" * page_bytes)
    return Harness(folder)


def test_a_page_that_is_damaged_breaks_the_pipeline_and_nothing_of_its_group_is_logged(
    tmp_path: Path,
) -> None:
    harness = with_damage(tmp_path)
    release = held_back(harness)
    first = harness.submit("INSERT INTO t VALUES (0)")
    until(lambda: harness.log.end.index == 5)
    good, bad, behind = (
        harness.submit(sql)
        for sql in ("INSERT INTO t VALUES (1)", "DELETE FROM big", "INSERT INTO t VALUES (2)")
    )
    release.set()
    assert isinstance(first.answer, Done)
    failed = bad.answer
    assert isinstance(failed, Failure)
    assert (failed.branch, failed.code) == (Branch.REJECTED, apsw.SQLITE_CORRUPT)
    state, why = harness.ended.get(timeout=WAIT_S)
    assert (state, "the database file is damaged" in why) == (State.BROKEN, True)
    assert harness.log.end.index == 5
    harness.close()  # The primary role does this when it is notified.
    for each in (good, behind):
        again = each.answer
        assert isinstance(again, Failure)
        assert again.branch is Branch.NOT_PRIMARY


def test_a_page_that_is_damaged_breaks_the_pipeline_in_a_transaction_too(tmp_path: Path) -> None:
    harness = with_damage(tmp_path)
    failed = harness.submit("DELETE FROM big", begin=Access.WRITE, owner=object()).answer
    assert isinstance(failed, Failure)
    assert failed.code == apsw.SQLITE_CORRUPT
    state, _ = harness.ended.get(timeout=WAIT_S)
    assert state is State.BROKEN
    assert harness.log.end.index == 4
    harness.close()


def test_client_damage_to_its_own_index_does_not_stop_primary(harness: Harness) -> None:
    for sql in (
        "CREATE VIRTUAL TABLE f USING fts5(a, content='t')",
        "INSERT INTO t VALUES ('not in it')",
    ):
        assert isinstance(harness.submit(sql).answer, Done)
    failed = harness.submit("INSERT INTO f(f, rank) VALUES('integrity-check', 1)").answer
    assert isinstance(failed, Failure)
    assert failed.code == apsw.SQLITE_CORRUPT_VTAB
    assert isinstance(harness.submit("INSERT INTO t VALUES (1)").answer, Done)
    assert harness.ended.empty()


def test_closing_pipeline_rolls_back_open_transaction(harness: Harness) -> None:
    owner = object()
    held = harness.submit("INSERT INTO t VALUES (1)", begin=Access.WRITE, owner=owner)
    opened = held.answer
    assert isinstance(opened, Done)
    assert opened.is_in_transaction
    waiting = harness.submit("INSERT INTO t VALUES (2)")
    harness.on_loop(harness.pipeline.close, "a failover")
    refused = waiting.answer
    assert isinstance(refused, Failure)
    assert refused.branch is Branch.NOT_PRIMARY
    assert "was not started: a failover" in refused.what
    harness.on_loop(harness.pipeline.join)
    assert harness.rows("SELECT a FROM t") == []


def test_closing_pipeline_interrupts_running_group_without_logging_it(harness: Harness) -> None:
    release = held_back(harness)
    first = harness.submit("INSERT INTO t VALUES (0)")
    until(lambda: harness.log.end.index == 3)
    before = harness.submit("INSERT INTO t VALUES (1)")
    endless = harness.submit(f"INSERT INTO t {BOOM}")
    behind = harness.submit("INSERT INTO t VALUES (2)")
    release.set()
    assert isinstance(first.answer, Done)
    until(lambda: harness.committer.running is endless.job)
    harness.on_loop(harness.pipeline.close, "a failover")
    until(lambda: interrupted(harness, endless))
    harness.on_loop(harness.pipeline.join)
    for each in (before, endless, behind):
        refused = each.answer
        assert isinstance(refused, Failure)
        assert refused.branch is Branch.NOT_PRIMARY
    assert harness.log.end.index == 3
    assert harness.rows("SELECT a FROM t") == [(0,)]


def test_pause_rolls_back_unlogged_work_and_can_resume(harness: Harness) -> None:
    owner = object()
    held = harness.submit("INSERT INTO t VALUES (1)", begin=Access.WRITE, owner=owner)
    assert isinstance(held.answer, Done)
    harness.on_loop(harness.pipeline.pause, "a handover", grace_s=0)
    until(lambda: harness.pipeline.inbox.is_aborting)
    assert not harness.on_loop(harness.pipeline.inbox.put, Asked(RUN).job)
    assert not harness.on_loop(
        harness.pipeline.inbox.put_held, Asked(End(2, is_commit=True), owner).job
    )
    assert harness.own(None) == 2
    assert harness.own(Kind.MARKER) == 3
    assert harness.rows("SELECT a FROM t") == []
    harness.on_loop(harness.pipeline.resume)
    assert isinstance(harness.submit("INSERT INTO t VALUES (5)").answer, Done)
    assert harness.rows("SELECT a FROM t") == [(5,)]


def test_pause_waits_for_group_being_logged(harness: Harness) -> None:
    release = held_back(harness)
    first = harness.submit("INSERT INTO t VALUES (0)")
    until(lambda: harness.log.end.index == 3)
    second = harness.submit("INSERT INTO t VALUES (1)")
    harness.on_loop(harness.pipeline.pause, "a handover", grace_s=0)
    refused = second.answer
    assert isinstance(refused, Failure)
    assert refused.branch is Branch.NOT_PRIMARY
    assert not first.is_answered
    answers: queue.Queue[int | PrimacyError] = queue.Queue()
    barrier = Own(None, answers.put)
    assert harness.on_loop(harness.pipeline.inbox.put_own, barrier)
    release.set()
    assert answers.get(timeout=WAIT_S) == 3
    assert not harness.on_loop(harness.pipeline.inbox.withdraw, barrier)
    assert isinstance(first.answer, Done)


def test_a_heartbeat_waits_for_its_acknowledgement_and_a_marker_does_not(harness: Harness) -> None:
    release = held_back(harness)
    beats: queue.Queue[int | PrimacyError] = queue.Queue()
    assert harness.own(Kind.MARKER) == 3
    assert harness.on_loop(harness.pipeline.inbox.put_own, Own(Kind.HEARTBEAT, beats.put))
    until(lambda: harness.log.durable.index == 4)
    late = Own(Kind.MARKER, beats.put)
    assert harness.on_loop(harness.pipeline.inbox.put_own, late)
    assert beats.empty()
    assert harness.on_loop(harness.pipeline.inbox.withdraw, late)
    release.set()
    assert beats.get(timeout=WAIT_S) == 4
    assert [header.kind for header, _ in decode(harness.log.read(2, bytes_max=10_000))] == [
        Kind.MARKER,
        Kind.HEARTBEAT,
    ]


def test_internal_writes_are_notified_when_epoch_ends(harness: Harness) -> None:
    def refuse(_point: Point) -> None:
        raise Conflict("sealed for epoch 2", hint="Look.")

    harness.acknowledge = refuse
    with pytest.raises(Conflict, match=r"the epoch has ended: .*sealed for epoch 2"):
        harness.own(Kind.HEARTBEAT)
    answers: queue.Queue[int | PrimacyError] = queue.Queue()
    assert harness.on_loop(harness.pipeline.inbox.put_own, Own(Kind.MARKER, answers.put))
    harness.on_loop(harness.pipeline.close, "in doubt")
    left = answers.get(timeout=WAIT_S)
    assert isinstance(left, Conflict)
    assert not harness.on_loop(harness.pipeline.inbox.put_own, Own(Kind.MARKER, answers.put))


def test_large_write_is_synced_in_parts(harness: Harness) -> None:
    """A sync that takes a second would be mistaken for a hung disk."""
    synced: list[int] = []
    may_go_on = threading.Event()

    def acknowledge(point: Point) -> None:
        synced.append(harness.log.size_bytes)
        assert may_go_on.wait(WAIT_S)

    harness.acknowledge = acknowledge
    first = harness.submit("INSERT INTO t VALUES ('small')")
    while not synced:
        time.sleep(0.001)
    large = [harness.submit("INSERT INTO t VALUES (zeroblob(4000000))") for _ in range(10)]
    may_go_on.set()
    assert all(isinstance(each.answer, Done) for each in (first, *large))
    grown = [after - before for before, after in itertools.pairwise(synced)]
    assert sum(grown) > 40_000_000
    assert max(grown) < 20_000_000
    assert harness.rows("SELECT count(*) FROM t") == [(11,)]


def test_a_pause_lets_a_short_transaction_finish(harness):
    assert harness.submit(INSERT, begin=Access.WRITE, owner="a").answer.is_in_transaction
    harness.on_loop(harness.pipeline.pause, "a handover", grace_s=60)
    assert not harness.on_loop(harness.pipeline.inbox.put, Asked(RUN).job)
    assert harness.held("a", "COMMIT").answer.token == "a@1:3"
    assert harness.own(None) == 3


INSERT = "INSERT INTO t VALUES (1)"


@pytest.fixture
def first_commit(harness, monkeypatch):
    """The COMMIT of client a, with the open transaction of client b on top of it."""
    monkeypatch.setattr(group, "COLLECT_S", 60)
    monkeypatch.setattr(interactive, "SHARE_S", 60)
    assert harness.submit(INSERT, begin=Access.WRITE, owner="a").answer.last_rowid == 1
    second = harness.submit(INSERT, begin=Access.WRITE, owner="b")
    commit = harness.held("a", "COMMIT")
    assert second.answer.last_rowid == 2
    assert not commit.is_answered
    return commit


@pytest.mark.parametrize(("end", "rows"), [("COMMIT", 2), ("ROLLBACK", 1)])
def test_interactive_transactions_share_a_commit(harness, first_commit, end, rows):
    before = harness.committer.committed_groups
    assert isinstance(harness.held("b", end).answer, Done)
    assert first_commit.answer.token == "a@1:3"
    assert harness.committer.committed_groups == before + 1
    assert harness.rows("SELECT count(*) FROM t") == [(rows,)]


def test_a_transaction_reads_only_acknowledged_rows(harness, first_commit):
    release = held_back(harness)
    query = harness.held("b", "SELECT rowid FROM t")
    until(lambda: harness.log.durable.index == 3)
    assert not query.is_answered
    release.set()
    assert query.answer.rows == [(1,), (2,)]
    assert isinstance(first_commit.answer, Done)
    assert harness.rows("SELECT rowid FROM t") == [(1,)]


@pytest.mark.parametrize(
    ("sql", "is_shared"),
    [
        ("INSERT INTO u VALUES (NULL, 2) RETURNING k", True),
        ("INSERT INTO u VALUES (NULL, (SELECT v FROM u WHERE k = 1)) RETURNING v", False),
        ("INSERT INTO u VALUES (NULL, 1 IN (SELECT k FROM u)) RETURNING v", False),
        ("INSERT INTO u VALUES (NULL, 2) RETURNING (SELECT v FROM u WHERE k = 1)", False),
        ("INSERT INTO u VALUES (1, 2) ON CONFLICT DO UPDATE SET v = v RETURNING v", False),
        ("UPDATE u SET v = v WHERE k = 1 RETURNING v", False),
    ],
)
def test_returning_shares_a_commit_only_if_it_shows_no_older_row(
    harness, monkeypatch, sql, is_shared
):
    monkeypatch.setattr(group, "COLLECT_S", 60)
    monkeypatch.setattr(interactive, "SHARE_S", 60)
    create = "CREATE TABLE u (k INTEGER PRIMARY KEY AUTOINCREMENT, v)"
    for each in (create, "INSERT INTO u VALUES (1, 1)", sql):
        assert isinstance(harness.submit(each).answer, Done)
    assert isinstance(harness.submit(INSERT, begin=Access.WRITE, owner="a").answer, Done)
    second = harness.submit(sql, begin=Access.WRITE, owner="b")
    commit = harness.held("a", "COMMIT")
    assert len(second.answer.rows) == 1
    assert commit.is_answered != is_shared


def test_a_slow_client_does_not_delay_the_commit_before_it(harness, first_commit, monkeypatch):
    monkeypatch.setattr(interactive, "SHARE_S", 0)
    harness.on_loop(harness.pipeline.inbox.wake)
    assert isinstance(first_commit.answer, Done)
    assert harness.rows("SELECT rowid FROM t") == [(1,)]
    assert harness.held("b", "COMMIT").answer.token == "a@1:4"
    assert harness.rows("SELECT rowid FROM t") == [(1,), (2,)]


def test_a_failover_commits_nothing_of_a_shared_group(harness, first_commit):
    harness.on_loop(harness.pipeline.close, "a failover")
    assert first_commit.answer.branch is Branch.UNAVAILABLE
    assert (harness.log.end.index, harness.rows("SELECT * FROM t")) == (2, [])
