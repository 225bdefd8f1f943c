"""Reads from a node's file in the client's process: when they happen, and what they may see."""

import asyncio
import shutil
import time
from contextlib import closing

import pytest
from tests.integration.sqlite.in_process import trio
from tests.integration.sqlite.serving import Served

import primacy
from primacy.engines.sqlite.server import replica
from primacy.sqlwire.tokens import token_in

pytestmark = pytest.mark.integration

QUERY = "SELECT * FROM t"


def read(connection, sql=QUERY):
    """The rows, and whether they came without a request to a server."""
    core = connection._sql_session.core  # noqa: SLF001 - the request counter shows who answered.
    before = vars(core)["_last_number"]
    return connection.execute(sql).fetchall(), vars(core)["_last_number"] == before


def read_until(connection, *, is_local):
    deadline_s = time.monotonic() + 60
    while (found := read(connection))[1] != is_local:
        assert time.monotonic() < deadline_s
        time.sleep(0.01)
    return found[0]


def test_a_replica_file_keeps_read_your_writes_and_is_withdrawn_for_a_rewind(tmp_path):
    def client(nodes, on_loop):
        roles = nodes.servers["b"].roles
        url = f"{nodes.url_of('a')}?local={tmp_path}"
        with (
            closing(primacy.connect(url, isolation_level=None, fresh_ms=600_000)) as one,
            closing(primacy.connect(url, fresh_ms=2000)) as strict,
        ):
            one.execute("CREATE TABLE t (a)")
            empty = int(one.token.rpartition(":")[2])
            assert read_until(one, is_local=True) == []
            on_loop(roles.rest())
            one.execute("INSERT INTO t VALUES (7)")
            assert read(one) == ([(7,)], False)
            assert read_until(strict, is_local=False) == [(7,)]
            on_loop(nodes.follow("b", "a", 1))
            assert read_until(one, is_local=True) == [(7,)]
            assert read(one, "SELECT last_insert_rowid()") == ([(1,)], False)
            one.executescript("BEGIN; DELETE FROM t")
            assert read(one) == ([], False)
            one.rollback()
            on_loop(roles.rest())
            on_loop(roles.rewind(empty))
            assert read(one) == ([(7,)], False)

    async def work():
        loop = asyncio.get_running_loop()
        async with trio(tmp_path) as nodes:
            await nodes.enthrone("a", 1, acks=1, others="bc")
            await asyncio.to_thread(
                client, nodes, lambda call: asyncio.run_coroutine_threadsafe(call, loop).result()
            )

    (tmp_path / "data").symlink_to("b")
    asyncio.run(work())


def test_a_replica_stops_batching_for_a_local_reader_that_is_ahead_of_it(tmp_path, monkeypatch):
    def client(nodes):
        url = f"{nodes.url_of('a')}?local={tmp_path}"
        with closing(primacy.connect(url, isolation_level=None, fresh_ms=600_000)) as one:
            one.execute("CREATE TABLE t AS SELECT 0 AS a")
            read_until(one, is_local=True)
            monkeypatch.setattr(replica, "APPLY_EVERY_S", 3600)
            for number in range(1, 4):
                one.execute("UPDATE t SET a = ?", (number,))
                assert read_until(one, is_local=True) == [(number,)]

    async def work():
        async with trio(tmp_path) as nodes:
            await nodes.enthrone("a", 1, acks=1, others="bc")
            await asyncio.to_thread(client, nodes)

    (tmp_path / "data").symlink_to("b")
    asyncio.run(work())


def test_the_primarys_file_answers_directly_after_a_write(tmp_path):
    with (
        Served(tmp_path) as server,
        closing(server.connect(local=tmp_path, isolation_level=None, fresh_ms=600_000)) as one,
    ):
        one.execute("CREATE TABLE t AS SELECT 0 AS a")
        read_until(one, is_local=True)
        for number in range(1, 20):
            one.execute("UPDATE t SET a = ?", (number,))
            assert read(one) == ([(number,)], True)


def test_what_a_connection_has_learnt_is_never_missing_from_its_next_read(tmp_path):
    with (
        Served(tmp_path) as server,
        closing(server.connect(local=tmp_path, isolation_level=None, fresh_ms=600_000)) as one,
        closing(server.connect(isolation_level=None)) as other,
    ):
        one.execute("CREATE TABLE t (a UNIQUE)")
        read_until(one, is_local=True)
        other.execute("INSERT INTO t VALUES (1)")
        assert read(one) == ([(1,)], True)
        assert token_in(one.token) >= token_in(other.token)
        with pytest.raises(primacy.IntegrityError):
            one.execute("INSERT INTO t VALUES (1)")
        assert [read(one)[1] for _ in range(2)] == [False, True]
        one.executescript("BEGIN; SELECT a FROM t; ROLLBACK")
        assert [read(one)[1] for _ in range(2)] == [False, True]


def test_a_replaced_file_is_opened_again(tmp_path):
    with Served(tmp_path) as server, closing(server.connect(local=tmp_path, fresh_ms=1500)) as one:
        one.execute("CREATE TABLE t AS SELECT 1")
        assert read_until(one, is_local=True) == [(1,)]
        server.kill()
        (tmp_path / "data").rename(tmp_path / "old-data")
        shutil.copytree(tmp_path / "old-data", tmp_path / "data")
        server.start()
        one.executescript("UPDATE t SET [1] = 2")
        assert read(one)[0] == read_until(one, is_local=True) == [(2,)]
        with pytest.raises(primacy.InterfaceError, match="not the state directory"):
            server.connect(local=tmp_path / "typo")


def test_replaced_builtin_function_turns_local_reads_off(tmp_path):
    module = tmp_path / "functions.py"
    module.write_text("def register(db):\n    db.create_function('lower', 1, str.lower)\n")
    with (
        Served(tmp_path, functions=[str(module)]) as server,
        closing(server.connect(local=tmp_path)) as one,
    ):
        one.execute("CREATE TABLE t AS SELECT 'É' AS x")
        for _ in range(20):  # Long enough for the server to publish its status.
            assert read(one, "SELECT lower(x) FROM t") == ([("é",)], False)
            time.sleep(0.05)
