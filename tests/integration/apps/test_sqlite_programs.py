"""Unmodified programs give the same results on a cluster as on a file, also across switchovers."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from tests import servers
from tests.integration.apps.sqlite_applications import APPLICATIONS
from tests.integration.apps.support import run_libsql
from tests.polling import until
from tests.ports import free_ports

import primacy
from primacy.integrations.redirection import placeholder

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

GUIDE = Path(__file__).parents[3] / "docs/topics/libsql.md"
ROUNDS = 3
NO_TELEMETRY = {
    "DO_NOT_TRACK": "1",
    "DBT_SEND_ANONYMOUS_USAGE_STATS": "false",
    "LANGSMITH_TRACING": "false",
    "MLFLOW_DISABLE_TELEMETRY": "true",
}


def results(folder, server, arguments, prefix=(), during_round=lambda: None):
    """Run the program beside this file that is named after `server`, with that one's packages."""
    folder.mkdir()
    program = Path(__file__).with_name(f"{server.replace('-', '_')}.py")
    (packages,) = servers.directory(server).glob("lib/python3.??/site-packages")
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "cwd": folder}
    environment = os.environ | NO_TELEMETRY | {"PYTHONPATH": str(packages), "HOME": str(folder)}
    command = [*prefix, sys.executable, program, *arguments]
    with subprocess.Popen(command, env=environment, **options) as run:
        lines = []
        for number in range(ROUNDS):
            print(file=run.stdin, flush=True)
            if number:
                during_round()
            lines.append(json.loads(run.stdout.readline()))
    assert run.returncode == 0
    return lines


def compare_with_file(tmp_path, server, *arguments, path="app.db"):
    on_file = results(tmp_path / "file", server, arguments)
    assert on_file[0] != on_file[-1]
    settings = {"cluster": {"lease_ttl_s": 30}}
    with primacy.local_cluster(partitions=False, settings=settings) as cluster:
        program = [sys.executable, "-m", "primacy"]
        prefix = [*program, "exec", "--database", f"{path}={cluster.url}", "--"]
        redirected = results(tmp_path / "cluster", server, arguments, prefix, cluster.switchover)
        assert redirected == on_file
        subprocess.run([*program, "verify", "--dir", cluster.directory], check=True, timeout=300)
    assert (tmp_path / "cluster" / path).read_bytes() == placeholder.TEXT


def test_libraries_run_through_switchovers(tmp_path):
    compare_with_file(tmp_path, "sqlite-programs")


@pytest.mark.parametrize("name", APPLICATIONS)
def test_application_installs_and_runs_through_switchovers(tmp_path, name):
    path = "site/db/trac.db" if name == "trac" else "app.db"
    compare_with_file(tmp_path, "sqlite-applications", name, path=path)


def test_libsql_client_survives_the_loss_of_each_host_behind_haproxy(tmp_path):
    with primacy.local_cluster(partitions=False) as cluster:
        (port,) = free_ports(1)
        text = re.search(r"```haproxy\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1]
        text = text.replace("*:8080", f"127.0.0.1:{port}")
        for name, node in cluster.config.nodes.items():
            values = {"HOST": node.host, "HTTP_PORT": node.http_port, "API_PORT": node.api_port}
            for key, value in values.items():
                text = text.replace(f"{name.upper()}_{key}", str(value))
        (tmp_path / "haproxy.cfg").write_text(text)
        argv = [servers.program("haproxy", "haproxy"), "-db", "-f", tmp_path / "haproxy.cfg"]

        def write(value):
            return int(run_libsql("write", f"http://127.0.0.1:{port}", value))

        with subprocess.Popen(argv) as haproxy:
            try:
                assert until(lambda: write("first")) == 1
                for count, node in enumerate(cluster.nodes, 2):
                    cluster.kill(node)
                    assert until(lambda node=node: write(node)) == count
                    cluster.start(node)
            finally:
                haproxy.terminate()
