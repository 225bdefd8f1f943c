"""Statements whose caller has given up must not take effect after the caller's next step."""

import asyncio
import gc
import threading

import pytest
from tests.integration.mariadb.conftest import A, B, Trio

from primacy.engines.mariadb import connection, server
from primacy.engines.mariadb.accounts import Login
from primacy.engines.mariadb.connection import Session, Target
from primacy.model import Epoch

DELAY_S = 1.0


async def cancel_when(has_begun: threading.Event, task: asyncio.Future) -> None:
    assert await asyncio.to_thread(has_begun.wait, 30)
    await asyncio.sleep(DELAY_S / 5)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_receiver_that_starts_late_does_not_run_after_a_seal(
    trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_begun = threading.Event()

    def slow_to_start(opened, statement, *arguments):
        if statement == "START SLAVE":
            statement = f"BEGIN NOT ATOMIC DO SLEEP({DELAY_S}); START SLAVE; END"
            has_begun.set()
        return connection.rows(opened, statement, *arguments)

    async with trio:
        await trio.up()
        engine = trio[B].engine
        await trio[B].sql("STOP SLAVE IO_THREAD")
        monkeypatch.setattr(server, "rows", slow_to_start)
        following = asyncio.ensure_future(engine.follow(A, Epoch(1), acknowledge=True))
        await cancel_when(has_begun, following)
        sealed = await engine.seal(Epoch(2))
        await asyncio.sleep(DELAY_S * 1.5)
        await trio[A].sql("INSERT INTO shop.t VALUES (901, 901)")
        seen = await engine.observe()
        assert not seen.replication.is_receiving
        assert seen.received == sealed.received


async def test_statement_is_not_sent_if_it_was_cancelled_while_connecting(
    trio: Trio, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_begun, may_connect = threading.Event(), threading.Event()
    open_socket, threads, sent = connection.open_socket, [], []

    def slow_to_connect(target):
        if threading.current_thread().name == "mariadb-abandoned":
            threads.append(threading.current_thread())
            has_begun.set()
            may_connect.wait(30)
        return open_socket(target)

    async with trio:
        await trio.up()
        monkeypatch.setattr(connection, "open_socket", slow_to_connect)
        session = server.maintenance_session(trio[B].settings, "abandoned", read_s=30)
        await cancel_when(has_begun, asyncio.ensure_future(session.run(sent.append, within_s=30)))
        may_connect.set()
        await asyncio.to_thread(threads[0].join)
        assert sent == []


async def test_a_failure_that_nobody_waits_for_is_not_logged(tmp_path, caplog):
    where = tmp_path / "no-server.sock"
    session = Session("test", Target(login=Login("a", "b"), where=where, connect_s=1, read_s=1))
    await asyncio.wait([session.begin(bool)])
    await asyncio.wait([last := session.begin(bool)])  # The thread now forgets the first.
    assert last.exception()
    session.reset()
    gc.collect()
    assert not caplog.records
