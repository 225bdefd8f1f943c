"""A router on the application's host, started from its bundle."""

import json
import random
import shutil
import subprocess
import sys
from contextlib import ExitStack, closing

import psycopg
import pytest
from tests.integration.postgresql.conftest import admin, command, eventually, start_cluster
from tests.integration.sessions.postgresql_support import node_of, value, wait_for_probe
from tests.integration.sessions.support import last_epoch, succeed
from tests.polling import until

from primacy.runtime.ports import PortBlocks

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


@pytest.mark.parametrize("tls", [None, True], ids=["plain", "tls"])
def test_it_keeps_a_session_through_the_loss_of_a_host_until_it_is_removed(tls, tmp_path):
    with ExitStack() as stack:
        cluster = stack.enter_context(start_cluster({"cluster": {"lease_ttl_s": 8.0}}, tls=tls))
        admin(cluster, cluster.primary, "CREATE ROLE other LOGIN PASSWORD 'secret'")
        rw_port, ro_port = stack.enter_context(PortBlocks(random.Random())).take(2)
        add = ["app-router", "add", "web", "--role", "app", "--json"]
        add += ["--rw-port", str(rw_port), "--ro-port", str(ro_port)]
        bundle = shutil.copytree(json.loads(succeed(cluster, *add))["bundle"], tmp_path / "host")
        assert json.loads(succeed(cluster, *add))["is_changed"] is False
        assert "exists" in command(cluster, *add, "--role", "other").stderr
        contents = "".join(path.read_text() for path in bundle.iterdir())
        assert "PRIVATE KEY" not in contents
        assert cluster.config.secret_path.read_text().strip() not in contents

        argv = [sys.executable, "-m", "primacy.cli.main", "app-router", "run", "router.toml"]
        stack.callback(stack.enter_context(subprocess.Popen(argv, cwd=bundle)).terminate)

        def connect(**options):
            options = {"port": rw_port, "sslmode": "disable", "autocommit": True} | options
            return stack.enter_context(closing(psycopg.connect(cluster.url, **options)))

        if cluster.primary != "a":
            cluster.switchover("a")
        session = eventually(connect)
        assert node_of(connect(port=ro_port)) in cluster.replicas
        with pytest.raises(psycopg.OperationalError, match="not listed for router web"):
            connect(user="other", password="secret")

        session.execute("SET app.tenant = 'kept'")
        wait_for_probe(cluster, cluster.primary, session)
        assert cluster.kill() == "a"  # Also the node that the router asks first.
        assert value(session, "SHOW app.tenant") == "kept"
        cluster.start("a")
        assert cluster.switchover("a") == node_of(session)
        until(lambda: last_epoch(cluster)["sessions_moved"].get("switchover"))

        assert json.loads(succeed(cluster, "app-router", "list", "--json")) == [
            {"name": "web", "roles": ["app"]}
        ]
        session.execute("BEGIN")
        succeed(cluster, "app-router", "remove", "web")
        with pytest.raises(psycopg.OperationalError):
            session.execute("SELECT pg_sleep(60)")
        with pytest.raises(psycopg.OperationalError):
            connect(connect_timeout=3)
