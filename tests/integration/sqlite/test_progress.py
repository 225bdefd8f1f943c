"""Without a `timeout_s` of its own, the driver gives up only on a request that is stuck."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from tests.integration.sqlite.in_process import tried, trio
from tests.integration.sqlite.serving import Served
from tests.polling import until

import primacy
import primacy.driver as db
from primacy.cli.main import exit_code_of
from primacy.driver import target
from primacy.replication.pull.acks import Requirement

pytestmark = pytest.mark.integration

TIMEOUT_S = 2.0
LIMIT_S = 3.0
ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n"


@pytest.fixture(autouse=True)
def _short_default_timeout(monkeypatch):
    monkeypatch.setattr(target, "TIMEOUT_S", TIMEOUT_S)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    limits = {"statement_s": LIMIT_S, "read_total_s": LIMIT_S}
    with Served(tmp_path_factory.mktemp("served"), limits=limits) as made:
        with closing(made.connect(isolation_level=None)) as connection:
            connection.execute("CREATE TABLE t (a)")
        yield made


def error_of(server, sql, *, has_handler=False, **options):
    with closing(server.connect(isolation_level=None, **options)) as connection:
        if has_handler:
            connection.set_progress_handler(lambda: False, 1000)
        with pytest.raises(db.Error) as raised:
            connection.execute(sql)
    return raised.value


def test_running_statements_reach_the_servers_limit_unless_the_client_has_its_own(server):
    with ThreadPoolExecutor(4) as threads:
        patient = [
            threads.submit(error_of, server, f"INSERT INTO t {ENDLESS}"),
            threads.submit(error_of, server, ENDLESS),
            threads.submit(error_of, server, ENDLESS, has_handler=True),
        ]
        limited = threads.submit(error_of, server, ENDLESS, timeout_s=TIMEOUT_S)
    for each in patient:
        assert "time limit of 3 s" in str(each.result())
    assert "no answer came in time" in str(limited.result())


def test_write_waits_for_a_long_transaction_unless_the_client_has_its_own_limit(server):
    with (
        closing(server.connect()) as migration,
        closing(server.connect(isolation_level=None, check_same_thread=False)) as other,
        ThreadPoolExecutor(1) as thread,
    ):
        migration.execute("INSERT INTO t VALUES ('first')")
        waiting = thread.submit(other.execute, "INSERT INTO t VALUES ('second')")
        limited = error_of(server, "INSERT INTO t VALUES ('never')", timeout_s=TIMEOUT_S)
        time.sleep(TIMEOUT_S / 2)
        migration.commit()
        waiting.result()
        assert "waited too long for the writer" in str(limited)
        assert other.execute("SELECT a FROM t").fetchall() == [("first",), ("second",)]


def test_interrupt_ends_the_wait_for_the_writer(server):
    with (
        closing(server.connect(isolation_level=None)) as migration,
        closing(server.connect(isolation_level=None, check_same_thread=False)) as other,
        ThreadPoolExecutor(1) as thread,
    ):
        migration.execute("BEGIN IMMEDIATE")
        waiting = thread.submit(other.execute, "INSERT INTO t VALUES ('never')")
        until(lambda: other.interrupt() or waiting.done(), "the write gives up")
        migration.execute("COMMIT")  # It would have expired had the write waited for it.
        with pytest.raises(db.Unavailable, match="cancelled"):
            waiting.result()


async def test_writes_that_wait_for_a_missing_replica_are_given_up(tmp_path):
    async with trio(tmp_path) as nodes:
        await nodes.enthrone("a", 1, acks=1, others="b")
        writers = [await primacy.connect_async(nodes.url, isolation_level=None) for _ in "12"]
        await writers[0].execute("CREATE TABLE t (a)")
        nodes.servers["a"].roles.require(Requirement(acks=2))
        logged = asyncio.create_task(tried(writers[0], "INSERT INTO t VALUES (1)"))
        await asyncio.sleep(0.2)
        async with asyncio.timeout(10 * TIMEOUT_S):
            queued = await tried(writers[1], "INSERT INTO t VALUES (2)")
            assert isinstance(await logged, db.OutcomeUnknown)
        assert isinstance(queued, db.Unavailable | db.OutcomeUnknown)
        for each in writers:
            await each.close()


@pytest.mark.parametrize(("options", "limit"), [("", "86400"), ("?timeout_s=9", "0")])
def test_script_of_the_shell_is_a_bulk_job(server, capsys, options, limit):
    assert exit_code_of(["sql", server.url + options, "-c", "PRAGMA time_limit_s"]) == 0
    assert capsys.readouterr().out.split()[-1] == limit
