"""`primacy sessions`, `switchover --check` and the doctor's finding, on PostgreSQL."""

import json
import random
import subprocess
import sys
from contextlib import ExitStack, closing

import psycopg
import pytest
from tests.integration.postgresql.conftest import command, eventually, start_cluster
from tests.integration.sessions.support import succeed

from primacy.runtime.ports import PortBlocks

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

DYNAMIC_TRIGGER = """
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN EXECUTE TG_ARGV[0]; END $$;
CREATE TABLE audited (n int);
CREATE TRIGGER audit AFTER INSERT ON audited FOR EACH ROW EXECUTE FUNCTION audit('SELECT 1')
"""


def finding_of(cluster):
    return next(
        line for line in command(cluster, "doctor").stdout.splitlines() if "sessions" in line
    )


def test_the_operator_learns_beforehand_what_a_switchover_would_do():
    with ExitStack() as stack:
        cluster = stack.enter_context(start_cluster({"cluster": {"lease_ttl_s": 20.0}}))
        rw_port, ro_port = stack.enter_context(PortBlocks(random.Random())).take(2)
        add = ["app-router", "add", "web", "--role", "app", "--json"]
        add += ["--rw-port", str(rw_port), "--ro-port", str(ro_port)]
        bundle = json.loads(succeed(cluster, *add))["bundle"]
        silent = command(cluster, "sessions")
        assert (silent.returncode, "app:web: it did not answer" in silent.stderr) == (1, True)
        argv = [sys.executable, "-m", "primacy.cli.main", "app-router", "run", "router.toml"]
        stack.callback(stack.enter_context(subprocess.Popen(argv, cwd=bundle)).terminate)

        def connect(**options):
            return stack.enter_context(
                closing(psycopg.connect(cluster.url, autocommit=True, **options))
            )

        plain, listening = connect(), eventually(lambda: connect(port=rw_port, sslmode="disable"))
        listening.execute("LISTEN news")
        listed = json.loads(succeed(cluster, "sessions", "--json"))["sessions"]
        verdicts = {(s["router"] == "app:web", s["would_move"], s["reason"]) for s in listed}
        assert verdicts == {(False, True, ""), (True, False, "listen")}

        primary = cluster.primary
        plain.execute("CREATE UNLOGGED TABLE staging AS SELECT 1 AS n")
        check = json.loads(succeed(cluster, "switchover", "--check", "--json"))
        assert check["would_move"] + check["would_end"] == 2
        assert ["staging" in name for name in check["emptied_tables"]] == [True]
        assert cluster.primary == primary
        assert command(cluster, "switchover", "--check", "--to", "nowhere").returncode == 2

        ended = succeed(cluster, "sessions", "--end", "127.0.0.1", "--router", "app:web")
        assert ended == "ended 1 session(s)\n"
        with pytest.raises(psycopg.OperationalError, match="an operator has ended"):
            listening.execute("SELECT 1")

        assert "audit" not in finding_of(cluster)
        plain.execute(DYNAMIC_TRIGGER)
        assert "audit" in command(cluster, "doctor").stdout
        plain.execute("DROP FUNCTION audit CASCADE")
        assert "audit" not in command(cluster, "doctor").stdout
