"""After a write whose outcome is unknown, a read shows what has become of it for good."""

import asyncio
import os
import socket
import sqlite3
import subprocess
import sys
import threading
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine
from tests import releases
from tests.integration.sqlite.in_process import given_up, trio
from tests.integration.sqlite.serving import Served
from tests.polling import eventually
from tests.ports import LOOPBACK

import primacy
import primacy.driver as db
from primacy.driver.abandoned import READ_FIRST
from primacy.errors import MAY_STILL_APPLY
from primacy.gateway.libsql.messages import encode_error
from primacy.sharding.sessions import open_session

pytestmark = pytest.mark.integration

WITHIN_S = 60
INSERT = "INSERT INTO t VALUES ('abandoned')"
COUNT = "SELECT count(*) FROM t"


class FrozenRouter:
    """Forwards connections, but keeps the request that contains `trigger` until `resume`.

    Its client loses the connection, unless it is left to give up by itself.
    """

    def __init__(self, port):
        self.trigger = b"abandoned"
        self.cuts_client = True
        self.has_frozen = threading.Event()
        self._port = port
        self._sockets = ExitStack()
        self._listener = self._sockets.enter_context(socket.create_server((LOOPBACK, 0)))
        self.url = f"primacy://{LOOPBACK}:{self._listener.getsockname()[1]}/db"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with suppress(OSError):
            while True:
                client = self._sockets.enter_context(self._listener.accept()[0])
                server = self._sockets.enter_context(
                    socket.create_connection((LOOPBACK, self._port))
                )
                answered = threading.Event()
                for copy in (self._copy_requests, self._copy_answers):
                    arguments = (client, server, answered)
                    threading.Thread(target=copy, args=arguments, daemon=True).start()

    def _copy_requests(self, client, server, answered):
        with suppress(OSError):
            while data := client.recv(1 << 16):
                if self.trigger in data and not self.has_frozen.is_set():
                    self._kept = (server, data, answered)
                    self.has_frozen.set()
                    if self.cuts_client:
                        client.shutdown(socket.SHUT_RDWR)
                    return
                server.sendall(data)
            server.shutdown(socket.SHUT_RDWR)

    def _copy_answers(self, client, server, answered):
        with suppress(OSError):
            while data := server.recv(1 << 16):
                if self.has_frozen.is_set() and self._kept[0] is server:
                    break
                client.sendall(data)
        answered.set()

    def resume(self):
        """Pass the request on, and wait until the server has answered or closed the connection."""
        server, data, answered = self._kept
        with suppress(OSError):
            server.sendall(data)
        assert answered.wait(WITHIN_S)

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._sockets.close()


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Served(tmp_path_factory.mktemp("served")) as served:
        yield served


@contextmanager
def router_to(server):
    with closing(server.connect()) as connection:
        connection.executescript("DROP TABLE IF EXISTS t; CREATE TABLE t (a)")
    with closing(FrozenRouter(server.port)) as router:
        yield router


@pytest.fixture
def router(server):
    with router_to(server) as router:
        yield router


def count_after_resuming(router, server):
    router.resume()
    with closing(server.connect()) as connection:
        return connection.execute(COUNT).fetchone()[0]


@pytest.mark.parametrize("request_kind", ["autocommit", "commit"])
def test_write_that_a_read_has_not_found_is_never_applied(server, router, request_kind):
    with closing(primacy.connect(router.url, isolation_level=None)) as connection:
        last = INSERT
        if request_kind == "commit":
            router.trigger, last = b"\xa3end", "COMMIT"
            connection.executescript(f"BEGIN; {INSERT}")
        with pytest.raises(db.OutcomeUnknown) as caught:
            connection.execute(last)
        assert caught.value.hint == READ_FIRST
        assert connection.execute(COUNT).fetchone() == (0,)
    assert count_after_resuming(router, server) == 0
    assert encode_error(caught.value)["message"].endswith(MAY_STILL_APPLY), "as sent over HTTP"


async def cancel_when_frozen(router, write):
    router.cuts_client = False
    writing = asyncio.ensure_future(write)
    await eventually(router.has_frozen.is_set)
    writing.cancel()
    await asyncio.wait([writing])


async def test_cancelled_write_does_not_overtake_the_next_one(server, router):
    connection = await primacy.connect_async(router.url, isolation_level=None)
    await cancel_when_frozen(router, connection.execute(INSERT))
    await connection.execute("DELETE FROM t")
    await connection.close()
    assert count_after_resuming(router, server) == 0


async def test_any_connection_of_a_pool_settles_a_cancelled_write(server, router):
    engine = create_async_engine(router.url, isolation_level="AUTOCOMMIT")
    async with engine.connect() as writer, engine.connect() as reader:
        await cancel_when_frozen(router, writer.exec_driver_sql(INSERT))
        assert await reader.scalar(sqlalchemy.text(COUNT)) == 0
    await engine.dispose()
    assert count_after_resuming(router, server) == 0


def test_redirected_file_is_settled_when_it_is_opened_again(server, router, tmp_path):
    path = tmp_path / "app.db"
    with primacy.redirect(path, router.url):
        with (
            closing(sqlite3.connect(path, isolation_level=None)) as writer,
            pytest.raises(db.OutcomeUnknown),
        ):
            writer.execute(INSERT)
        with closing(sqlite3.connect(path)) as reader:
            assert reader.execute(COUNT).fetchone() == (0,)
    assert count_after_resuming(router, server) == 0


def test_shard_session_settles_the_write_of_its_earlier_connection(server, router):
    with open_session(router.url) as session:
        with pytest.raises(db.OutcomeUnknown):
            session.execute(INSERT)
        session.close()
        assert session.query(COUNT) == [(0,)]
    assert count_after_resuming(router, server) == 0


DJANGO = f"""
import sys
from django.conf import settings
from django.db import OperationalError, connection
database = dict(ENGINE="primacy.integrations.django", NAME=sys.argv[1])
settings.configure(DATABASES=dict(default=database))
try:
    connection.cursor().execute({INSERT!r})
except OperationalError:
    connection.close()
    print(connection.cursor().execute({COUNT!r}).fetchone())
"""


def test_django_settles_a_write_after_it_has_reconnected(server, router):
    assert subprocess.check_output([sys.executable, "-c", DJANGO, router.url]) == b"(0,)\n"
    assert count_after_resuming(router, server) == 0


def test_connection_that_may_reach_a_replica_is_not_advised_to_read(router):
    with (
        closing(primacy.connect(f"{router.url}?target=any", isolation_level=None)) as connection,
        pytest.raises(db.OutcomeUnknown) as caught,
    ):
        connection.execute(INSERT)
    assert caught.value.hint == MAY_STILL_APPLY


@pytest.mark.soak
@pytest.mark.parametrize("version", ["0.4.0", "0.6.0"])
def test_server_of_an_earlier_release_is_refused(version, tmp_path, monkeypatch):
    source = releases.unpack(version, tmp_path / "release") / "src"
    monkeypatch.setenv("PYTHONPATH", str(source), prepend=os.pathsep)
    with Served(tmp_path) as server, pytest.raises(db.OperationalError, match=r"version 1|0\.8\.0"):
        primacy.connect(server.url, connect_timeout_s=1).execute(COUNT)


@pytest.mark.soak
def test_driver_of_an_earlier_protocol_is_refused(server, tmp_path):
    environment = os.environ | {"PYTHONPATH": str(releases.unpack("0.4.0", tmp_path) / "src")}
    script = f"import primacy; primacy.connect({server.url!r}).execute('SELECT 7')"
    command = [sys.executable, "-c", script]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert "speaks version 2 of the SQL protocol" in done.stderr


async def test_read_waits_for_a_commit_that_waits_for_replicas(tmp_path):
    """The replica's file is current until the commit, so a local read would answer at once."""
    (tmp_path / "data").symlink_to("c")
    async with trio(tmp_path) as nodes:
        await nodes.enthrone("a", 1, acks=2, others="bc")
        url = f"{nodes.url_of('a')}?local={tmp_path}&fresh_ms=600000"
        writer, impatient, reader = [
            await primacy.connect_async(url, isolation_level=None, timeout_s=timeout_s)
            for timeout_s in (WITHIN_S, 1, WITHIN_S)
        ]
        for each in (writer, impatient, reader):
            each._sql_session.core.abandoned.join_pool()  # noqa: SLF001 - as SQLAlchemy does.
        await writer.execute("CREATE TABLE t (n)")
        await nodes.servers["b"].roles.rest()
        await nodes.servers["c"].roles.rest()
        await nodes.follow("c", "a", 1, apply_until=2)
        assert isinstance(await given_up(nodes, writer, at=3), db.OutcomeUnknown)
        with pytest.raises(db.Unavailable):
            await impatient.execute(COUNT)
        reading = asyncio.create_task(writer.execute(COUNT))
        await nodes.follow("b", "a", 1)
        assert await (await reading).fetchone() == (1,)
        assert await (await reader.execute(COUNT)).fetchone() == (1,)
        for each in (writer, impatient, reader):
            await each.close()


async def test_abandoned_write_is_withdrawn_without_waiting_for_the_writer(tmp_path):
    async with trio(tmp_path) as nodes:
        await nodes.enthrone("a", 1, acks=1, others="b")
        holder, writer = [
            await primacy.connect_async(nodes.url_of("a"), isolation_level=None) for _ in range(2)
        ]
        await holder.executescript("CREATE TABLE t (a); PRAGMA time_limit_s = 600; BEGIN IMMEDIATE")
        writing = asyncio.create_task(writer.execute(INSERT))
        await eventually(lambda: nodes.servers["a"].roles.pipeline.inbox.waiting_count)
        writing.cancel()
        await asyncio.wait([writing])
        assert await (await writer.execute(COUNT)).fetchone() == (0,)
        await holder.commit()
        await holder.execute("INSERT INTO t VALUES ('later')")
        assert await (await writer.execute(COUNT)).fetchone() == (1,)
        for each in (holder, writer):
            await each.close()
