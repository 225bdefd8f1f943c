"""MySQL and MariaDB sessions whose move is interrupted or does not make progress."""

import json
import random
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pymysql
import pytest
from tests.integration.sessions.mysql_support import mysql_cluster, opened, root_of, rows
from tests.integration.sessions.support import succeed, url_at
from tests.polling import until

from primacy.runtime.ports import PortBlocks

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

ABORT_ONCE = """
import pathlib
from primacy.routing.moving.mysql.session import MySqlMovableSession

restore = MySqlMovableSession._restore

async def restore_and_abort(self, found):
    await restore(self, found)
    if not (marker := pathlib.Path("aborted")).exists():
        marker.touch()
        self._abort(self._server)

MySqlMovableSession._restore = restore_and_abort
"""
READ_SLOWLY = """
from primacy.routing.moving.mysql.reading import Reading

async def run(self):
    while True:
        await self._server.query(b"DO SLEEP(0.1)")

Reading.run = run
"""
RUN = "import runpy; runpy.run_module('primacy.cli.main', run_name='__main__')"


@pytest.fixture(scope="module", params=["mariadb", "mysql"])
def cluster(request):
    with mysql_cluster(request.param, witness="c") as made:
        yield made


@contextmanager
def session_through_faulty_router(cluster, name, fault):
    """Yield a connection and the directory of its router, which has run the program `fault`."""
    with ExitStack() as stack:
        rw_port, ro_port = stack.enter_context(PortBlocks(random.Random())).take(2)
        add = ["app-router", "add", name, "--role", "app", "--json"]
        add += ["--rw-port", str(rw_port), "--ro-port", str(ro_port)]
        bundle = json.loads(succeed(cluster, *add))["bundle"]
        argv = [sys.executable, "-c", fault + RUN, "app-router", "run", "router.toml"]
        stack.callback(stack.enter_context(subprocess.Popen(argv, cwd=bundle)).terminate)

        def connect():
            with suppress(pymysql.OperationalError):
                return opened(cluster, cluster.url, port=rw_port)

        yield stack.enter_context(closing(until(connect, "the router listens"))), Path(bundle)


def test_the_saved_state_is_restored_again_if_the_new_connection_ends(cluster):
    """A drain that begins again can abort it just after the server's last answer."""
    with session_through_faulty_router(cluster, "aborting", ABORT_ONCE) as (session, directory):
        rows(session, "SET @drawn = UUID()")
        drawn = rows(session, "SELECT @drawn")
        cluster.switchover()
        until((directory / "aborted").exists, "the idle session reconnects")
        assert rows(session, "SELECT @drawn") == drawn


def test_a_reading_that_outlasts_the_drain_is_given_as_the_reason(cluster):
    with session_through_faulty_router(cluster, "slow", READ_SLOWLY) as (session, _):
        rows(session, "SET @drawn = UUID()")
        cluster.switchover()
        with pytest.raises(pymysql.OperationalError, match="state could not be read"):
            rows(session, "SELECT @drawn")


def test_a_list_of_transactions_that_stays_stale_is_not_awaited_for_the_whole_drain(cluster):
    """InnoDB renews the list only when nobody has read it for a tenth of a second."""
    url = url_at(cluster, cluster.primary)
    with closing(opened(cluster, url)) as session, ThreadPoolExecutor() as pool:
        rows(session, "SET TRANSACTION READ ONLY")
        with closing(root_of(cluster)) as monitor, suppress(pymysql.OperationalError):
            switched = pool.submit(cluster.switchover)
            while not switched.done():
                rows(monitor, "SELECT count(*) FROM information_schema.innodb_trx")
        switched.result()
        # If the monitor has been delayed, the router has got a new list and moved the session.
        with pytest.raises(pymysql.OperationalError, match=r"its next transaction|READ ONLY"):
            rows(session, "CREATE TABLE forbidden (n int PRIMARY KEY)")
