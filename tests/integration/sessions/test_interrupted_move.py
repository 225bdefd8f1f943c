"""A session whose new connection ends at the last moment of a move.

A drain that begins again aborts it then, if it is noticed together with the server's last answer.
"""

import json
import random
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pymysql
import pytest
from tests.integration.sessions.mysql_support import mysql_cluster, opened, rows
from tests.integration.sessions.support import succeed
from tests.polling import until

from primacy.runtime.ports import PortBlocks

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

ROUTER_THAT_ABORTS_ONCE = """
import pathlib, runpy
from primacy.routing.moving.mysql.session import MySqlMovableSession

restore = MySqlMovableSession._restore

async def restore_and_abort(self, found):
    await restore(self, found)
    if not (marker := pathlib.Path("aborted")).exists():
        marker.touch()
        self._abort(self._server)

MySqlMovableSession._restore = restore_and_abort
runpy.run_module("primacy.cli.main", run_name="__main__")
"""


@pytest.mark.parametrize("server", ["mariadb", "mysql"])
def test_the_saved_state_is_restored_again(server):
    with ExitStack() as stack:
        cluster = stack.enter_context(mysql_cluster(server, witness="c"))
        rw_port, ro_port = stack.enter_context(PortBlocks(random.Random())).take(2)
        add = ["app-router", "add", "web", "--role", "app", "--json"]
        add += ["--rw-port", str(rw_port), "--ro-port", str(ro_port)]
        bundle = json.loads(succeed(cluster, *add))["bundle"]
        argv = [sys.executable, "-c", ROUTER_THAT_ABORTS_ONCE, "app-router", "run", "router.toml"]
        stack.callback(stack.enter_context(subprocess.Popen(argv, cwd=bundle)).terminate)

        def connect():
            with suppress(pymysql.OperationalError):
                return opened(cluster, cluster.url, port=rw_port)

        session = stack.enter_context(closing(until(connect, "the router listens")))
        rows(session, "SET @drawn = UUID()")
        drawn = rows(session, "SELECT @drawn")
        cluster.switchover()
        until(Path(bundle, "aborted").exists, "the idle session reconnects")
        assert rows(session, "SELECT @drawn") == drawn
