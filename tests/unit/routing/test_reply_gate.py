"""The reply gate on a real log file, with barriers that the test completes."""

import asyncio
import os
import random
import threading
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest
from tests.polling import eventually

from primacy.clock import SystemClock
from primacy.engines.postgresql.parameters import BARRIER_REQUEST, hides_warning
from primacy.routing.moving.postgresql.tracker import Tracker
from primacy.routing.pgwire import messages
from primacy.routing.postgresql_wire import SSL_REQUEST, ReadOnlyStartup
from primacy.routing.reply_gate import gate as gate_module
from primacy.routing.reply_gate.gate import ReplyGate
from primacy.routing.reply_gate.witness import READ_BYTES, Witness
from primacy.runtime.tasks import background

WARNING = (
    b"[7] WARNING:  canceling wait for synchronous replication due to user request\n"
    b"[7] DETAIL:  The transaction has already committed locally"
)
CANCELLED = WARNING + b", but might not have been replicated to the standby.\n"
LOST_REPLICA = (
    b"[8] LOG:  unexpected EOF on standby connection\n"
    b'[8] STATEMENT:  START_REPLICATION SLOT "primacy_node_b" 0/3000000 TIMELINE 2\n'
)
BACKLOG = b"LOG:  statement: SELECT 1\n" * 50_000


@pytest.fixture
def log(tmp_path):
    with (tmp_path / "server.out").open("ab", buffering=0) as file:
        file.write(b"LOG:  database system is ready\n")
        yield file


@pytest.fixture
def witness(log):
    with closing(Witness(Path(log.name))) as opened:
        yield opened


def has_new_doubt(witness):
    before = witness.doubts
    if not witness.look():
        witness.catch_up()
    return witness.doubts > before


@pytest.mark.parametrize("seed", range(20))
def test_a_warning_is_found_exactly_when_its_last_word_is_written(log, witness, seed):
    rng = random.Random(seed)
    sizes = [0, 1, 100, 4096, READ_BYTES - 150, 5 * READ_BYTES]
    pieces = []
    for _ in range(10):
        cut = rng.randrange(len(CANCELLED))
        filler = rng.randbytes(rng.choice(sizes) + rng.randrange(30))
        pieces += [filler + CANCELLED[:cut], CANCELLED[cut:]]
    assert has_new_doubt(witness), "the start is a doubt"
    while pieces:
        before = Path(log.name).read_bytes()
        count = rng.randint(1, 3)
        text, pieces = b"".join(pieces[:count]), pieces[count:]
        log.write(text)
        assert has_new_doubt(witness) == ((before + text).count(WARNING) > before.count(WARNING))


@pytest.mark.parametrize(
    ("text", "is_doubt"),
    [
        (CANCELLED + b"[7] STATEMENT:  COMMIT -- HINT:  at RAISE\n", True),
        (CANCELLED + b"[7] CONTEXT:  PL/pgSQL function p() line 1 at COMMIT\n", True),
        (CANCELLED + b"[9] CONTEXT:  PL/pgSQL function f() line 1 at RAISE\n", True),
        (CANCELLED.replace(b"[7]", b"[7] LOG:  DETAIL:  a client's name"), True),
        (BARRIER_REQUEST, True),
        (CANCELLED + b"[7] CONTEXT:  PL/pgSQL function f() line 1 at RAISE\n", False),
        (CANCELLED + b"\tmore\n[7] HINT:  a real one has none\n", False),
        (b"[9] STATEMENT:  " + CANCELLED.replace(b"\n", b"\n\t"), False),
        (b"[9] STATEMENT:  " + BARRIER_REQUEST + b"\t" + BARRIER_REQUEST, False),
    ],
)
def test_only_the_servers_own_entry_is_a_doubt(log, witness, text, is_doubt):
    witness.catch_up()
    log.write(text)
    assert has_new_doubt(witness) == is_doubt


def test_a_replaced_log_is_one_doubt(log, witness):
    witness.catch_up()
    Path(log.name).unlink()
    Path(log.name).touch()
    before = witness.doubts
    witness.catch_up()
    witness.catch_up()
    assert witness.doubts == before + 1


@pytest.mark.parametrize("size", [0, 31, 1000], ids=["empty", "as long", "longer"])
def test_a_rotation_is_one_doubt(log, witness, size):
    witness.catch_up()
    log.truncate(0)
    log.write(bytes(size))
    assert [has_new_doubt(witness) for _ in range(2)] == [True, False]
    log.write(CANCELLED)
    assert has_new_doubt(witness)


def test_every_look_at_a_missing_log_is_a_doubt(tmp_path):
    witness = Witness(tmp_path / "missing")
    assert [has_new_doubt(witness) for _ in range(2)] == [True, True]


def test_text_that_has_left_the_page_cache_is_found(log, witness):
    log.write(bytes(4096 - log.tell()))
    witness.catch_up()
    log.write(CANCELLED)
    os.fsync(log.fileno())
    os.posix_fadvise(log.fileno(), 4096, 4096, os.POSIX_FADV_DONTNEED)
    assert has_new_doubt(witness)


class Primary:
    """Stands for a gate's sockets and for the server that commits its barriers."""

    is_open = True

    def __init__(self, witness):
        self.gate = ReplyGate(witness, self._commit, SystemClock())
        self.delivered = []
        self.barriers = asyncio.Queue()

    async def _commit(self):
        self.barriers.put_nowait(outcome := asyncio.get_running_loop().create_future())
        return bool(await outcome)

    async def next_barrier(self):
        return await asyncio.wait_for(self.barriers.get(), 30)

    def reply(self, data):
        if self.gate.admits(self, data):
            self.delivered.append(data)

    def hold(self, _reason):
        pass

    def resume_with(self, data):
        self.delivered.append(data)

    async def until_delivered(self, *expected):
        await eventually(lambda: len(self.delivered) >= len(expected))
        assert self.delivered == list(expected)


@asynccontextmanager
async def open_primary(witness):
    primary, failures = Primary(witness), []
    async with background(failures.append, primary.gate.run()):
        primary.gate.set_epoch(1)
        (await primary.next_barrier()).set_result(None)
        await asyncio.sleep(0)
        yield primary
    assert failures == []


async def test_a_reply_waits_for_a_barrier_that_began_after_its_doubt(log, witness):
    async with open_primary(witness) as primary:
        primary.reply(b"before")
        log.write(CANCELLED)
        primary.reply(b"first")
        barrier = await primary.next_barrier()
        log.write(CANCELLED)
        primary.reply(b"second")
        assert (primary.delivered, primary.gate.held_count) == ([b"before"], 2)
        barrier.set_result(None)
        barrier = await primary.next_barrier()
        await primary.until_delivered(b"before", b"first")
        barrier.set_result(None)
        await primary.until_delivered(b"before", b"first", b"second")
        assert primary.barriers.empty()


async def test_a_blind_gate_commits_a_barrier_before_every_reply(log, witness):
    async with open_primary(witness) as primary:
        log.write(CANCELLED)
        primary.reply(b"first")
        barrier = await primary.next_barrier()
        primary.reply(b"read during the barrier")
        barrier.set_result(True)
        barrier = await primary.next_barrier()
        assert b"read during the barrier" not in primary.delivered
        barrier.set_result(True)
        await primary.until_delivered(b"first", b"read during the barrier")
        primary.delivered.clear()
        primary.reply(b"held")
        barrier = await primary.next_barrier()
        assert primary.delivered == []
        barrier.set_result(False)
        await primary.until_delivered(b"held")
        primary.reply(b"free")
        assert primary.delivered == [b"held", b"free"]


@pytest.mark.parametrize("verdict", [b"", BARRIER_REQUEST], ids=["none", "request"])
async def test_after_the_loss_of_a_replica_the_agent_gets_time_for_a_verdict(log, witness, verdict):
    async with open_primary(witness) as primary:
        log.write(LOST_REPLICA)
        primary.reply(b"reply")
        await primary.next_barrier()
        assert primary.delivered == []
        log.write(verdict)
        await eventually(lambda: not witness.has_lost_replica)
        await asyncio.sleep(0.01)
        assert primary.delivered == ([] if verdict else [b"reply"])


async def test_a_failed_barrier_is_reported_and_releases_nothing(log, witness, monkeypatch):
    monkeypatch.setattr(gate_module, "REPORTED_AFTER_S", 0.0)
    async with open_primary(witness) as primary:
        log.write(CANCELLED)
        primary.reply(b"retry")
        (await primary.next_barrier()).set_exception(ConnectionError("too many clients"))
        barrier = await primary.next_barrier()
        assert primary.delivered == []
        assert "too many clients" in primary.gate.problem()
        barrier.set_result(None)
        await primary.until_delivered(b"retry")
        assert primary.gate.problem() == ""


async def test_a_search_does_not_vouch_for_a_reply_that_was_read_during_it(log, witness):
    has_searched, may_return = threading.Event(), threading.Event()

    def slow_search(**options):
        Witness.catch_up(witness, **options)
        has_searched.set()
        may_return.wait(30)

    async with open_primary(witness) as primary:
        witness.catch_up = slow_search
        log.write(BACKLOG)
        primary.reply(b"read")
        await eventually(has_searched.is_set)
        log.write(CANCELLED)
        primary.reply(b"retry")
        may_return.set()
        barrier = await primary.next_barrier()
        await primary.until_delivered(b"read")
        barrier.set_result(None)
        await primary.until_delivered(b"read", b"retry")


async def test_closed_connections_are_forgotten_during_an_outage(log, witness, monkeypatch):
    monkeypatch.setattr(gate_module, "FOLLOW_EVERY_S", 0.01)
    async with open_primary(witness) as primary:
        log.write(CANCELLED)
        await primary.next_barrier()  # The gate has noticed the doubt without any reply.
        primary.reply(b"retry")
        primary.is_open = False
        await eventually(lambda: primary.gate.held_count == 0)
        assert primary.delivered == []


async def test_a_cancel_request_waits_for_a_new_barrier_and_holds_no_reply(witness):
    async with open_primary(witness) as primary:
        first = asyncio.create_task(primary.gate.after_barrier())
        barrier = await primary.next_barrier()
        second = asyncio.create_task(primary.gate.after_barrier())
        primary.reply(b"read")
        assert primary.delivered == [b"read"]
        barrier.set_result(None)
        await first
        barrier = await primary.next_barrier()
        assert not second.done()
        barrier.set_exception(ConnectionError("too many clients"))
        await asyncio.wait_for(second, 30)


@pytest.mark.parametrize(
    ("name", "harmless", "harmful"),
    [
        ("logging_collector", ["off", "False", "0"], ["on", "True", "y", "1"]),
        ("log_error_verbosity", ["default", "verbose"], ["TERSE"]),
        ("log_line_prefix", ["%m [%p] %q%u@%d\t%a "], ["\t%m", "%m\n", "x" * 200]),
        ("log_destination", ["stderr", "syslog, STDERR"], ["syslog", ""]),
        (
            "log_min_messages",
            ["warning", "debug1", "warning, checkpointer:error"],
            ["ERROR", "log", "panic", "warning, backend:fatal", "autovacuum:debug1,error"],
        ),
        ("lc_messages", ["C", "C.UTF-8", "POSIX", "en_US.utf8", ""], ["de_DE.UTF-8", "cs_CZ"]),
    ],
)
def test_settings_that_hide_the_warning_are_recognised(name, harmless, harmful):
    assert [value for value in harmless + harmful if hides_warning(name, value)] == harmful


@pytest.mark.parametrize("seed", range(20))
def test_a_startup_packet_becomes_read_only_however_it_is_divided(seed):
    rng, request = random.Random(seed), messages.first_packet(SSL_REQUEST)
    given = {b"user": b"app", b"options": b"x" * rng.randrange(500)}
    wanted = messages.startup({**given, b"default_transaction_read_only": b"on"}).packet
    hello = b"\x16\3\1" + rng.randbytes(200)
    for data, expected in ((messages.startup(given).packet, wanted), (hello, hello)):
        startup, rest, passed = ReadOnlyStartup(), request + data + b"more", b""
        while rest:
            size = rng.randint(1, 30)
            passed, rest = passed + startup.feed(rest[:size]), rest[size:]
        assert (passed, startup.has_failed) == (request + expected + b"more", data == hello)


@pytest.mark.parametrize(
    "text",
    [
        b"BEGIN READ %b",
        b"select ';'; /* ; */ start transaction isolation level read committed, read -- a\n%b",
        b"BEGIN; SET TRANSACTION READ %b; SELECT '; begin read write', read write FROM t",
        b"SET SESSION CHARACTERISTICS AS TRANSACTION READ %b; SET a.b = $$read write$$",
    ],
)
def test_a_reader_that_asks_for_read_write_gets_read_only_however_it_is_divided(text):
    def requests(mode):
        bodies = {b"Q": text % mode + b"\0", b"P": b"it's\0" + text % mode + b"\0\0\0"}
        return b"".join(kind + (len(it) + 4).to_bytes(4) + it for kind, it in bodies.items())

    data = requests(b"Write")
    for at in range(1, len(data)):
        tracker = Tracker()
        tracker.is_read_only = True
        assert tracker.from_client(data[:at]) + tracker.from_client(data[at:]) == requests(b"ONLY ")
    assert Tracker().from_client(data) == data
