"""Clients that contend for the single writer and the few readers."""

import asyncio
import time
from contextlib import closing
from pathlib import Path

import pytest
from tests.integration.sqlite.serving import Raw, Served

import primacy
import primacy.driver as db
from primacy.driver import core
from primacy.sqlwire.protocol import (
    PROTOCOL_VERSION,
    Access,
    Branch,
    Cancel,
    Done,
    End,
    Failure,
    Login,
    Run,
    Statement,
    frame_of,
)

pytestmark = pytest.mark.integration


def test_writer_timeout_reports_that_nothing_was_executed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The response must arrive while the writer is still held."""
    limits = {"transaction_idle_s": 60.0, "transaction_total_s": 60.0}
    with Served(tmp_path, limits=limits) as server, closing(server.connect()) as holder:
        holder.execute("CREATE TABLE t (a)")
        holder.begin()
        monkeypatch.setattr(core, "SERVER_SHARE", 0.05)  # The server times out first.
        other = server.connect(isolation_level=None, timeout_s=30)
        with closing(other), pytest.raises(db.Unavailable, match="was not started"):
            other.execute("INSERT INTO t VALUES (1)")
        assert holder.in_transaction
        holder.commit()


MANY = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 5000) SELECT i FROM n"


def test_dropped_cursor_releases_its_reader(tmp_path: Path) -> None:
    async def awaited(server: Served) -> None:
        pool = [await primacy.connect_async(server.url, timeout_s=20) for _ in range(3)]
        for each in pool:
            assert await (await each.execute(MANY)).fetchone() == (1,)
        for each in pool:
            await each.close()

    with Served(tmp_path, limits={"readers": 1}) as server:
        pool = [server.connect("?timeout_s=20") for _ in range(3)]
        assert [each.execute(MANY).fetchone() for each in pool] == [(1,)] * 3
        asyncio.run(awaited(server))
        for each in pool:
            each.close()


ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n"


def test_a_query_whose_client_has_gone_does_not_keep_its_reader(tmp_path: Path) -> None:
    with Served(tmp_path, limits={"readers": 1}) as server, closing(server.connect()) as other:
        with Raw(server.port) as raw:
            raw.receive()
            raw.send(Login(PROTOCOL_VERSION, "", "", b""))
            raw.receive()
            raw.send(Run(1, [Statement(ENDLESS, [[]])]))
            with closing(server.connect()) as waiting, pytest.MonkeyPatch.context() as patch:
                patch.setattr(core, "SERVER_SHARE", 0.01)
                with pytest.raises(db.Unavailable, match="readers were busy"):
                    waiting.execute(MANY)
            assert other.execute("SELECT 6 * 7").fetchone() == (42,)  # A short one needs none.
        assert len(other.execute(MANY).fetchall()) == 5000


def test_an_interrupt_is_not_lost_whenever_it_comes(tmp_path: Path) -> None:
    with Served(tmp_path) as server, Raw(server.port) as raw:
        raw.receive()
        raw.send(Login(PROTOCOL_VERSION, "", "", b""))
        raw.receive()
        for number in range(1, 30, 2):
            raw.send(Cancel(number))  # Overtakes its own request.
            raw.send(Run(number, [Statement(ENDLESS, [[]])], is_read=True))
            raw.send(Run(number + 1, [Statement(ENDLESS, [[]])], is_read=True))
            raw.send(Cancel(number + 1))
            for _ in range(2):
                answer = raw.receive()
                assert isinstance(answer, Failure)
                assert answer.branch is Branch.UNAVAILABLE


@pytest.mark.parametrize("begin", [Access.NONE, Access.READ])
def test_interrupt_is_not_lost_on_idle_reader(tmp_path: Path, begin: Access) -> None:
    """Covers a reader kept by a cursor or a read-only transaction.

    The interrupt arrives immediately after its next query.
    """
    with Served(tmp_path) as server, Raw(server.port) as raw:
        raw.receive()
        raw.send(Login(PROTOCOL_VERSION, "", "", b""))
        raw.receive()
        for number in range(1, 40, 4):
            raw.send(Run(number, [Statement(MANY, [[]])], is_read=True, begin=begin))
            first = raw.receive()
            assert isinstance(first, Done)
            assert first.cursor
            endless = Run(number + 1, [Statement(ENDLESS, [[]])], is_read=True)
            raw.send(frame_of(endless) + frame_of(Cancel(number + 1)))
            answer = raw.receive()
            assert isinstance(answer, Failure)
            assert answer.branch is Branch.UNAVAILABLE
            if begin is Access.READ:
                raw.send(End(number + 2, is_commit=True))
                assert isinstance(raw.receive(), Done)


def test_nothing_is_done_for_a_client_that_does_not_read_its_answers(tmp_path: Path) -> None:
    count, large = 60, "SELECT zeroblob(3000000)"
    with Served(tmp_path) as server, Raw(server.port) as slow:
        slow.receive()
        slow.send(Login(PROTOCOL_VERSION, "", "", b""))
        slow.receive()
        for number in range(count):
            slow.send(Run(number + 1, [Statement(large, [[]])], is_read=True))
        with closing(server.connect()) as other:
            for _ in range(
                20
            ):  # Keep this under 3 s, after which a client that reads nothing is dropped.
                other.execute(large).fetchone()
        assert server.memory_mb < 120


def test_an_application_may_be_busy_while_a_large_answer_arrives(tmp_path: Path) -> None:
    with Served(tmp_path) as server, Raw(server.port) as busy:
        busy.receive()
        busy.send(Login(PROTOCOL_VERSION, "", "", b""))
        busy.receive()
        busy.send(Run(1, [Statement("SELECT zeroblob(8000000)", [[]])], is_read=True))
        time.sleep(4)  # The client deliberately reads nothing.
        assert isinstance(busy.receive(), Done)
