"""The guide's steps for adopting the primary of a running Patroni cluster."""

import json
import os
import shlex
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psycopg
import pytest
from tests import servers
from tests.integration.adoption.adopting import begin, check_nodes, cluster_of, primacy, writing
from tests.integration.adoption.sources import PASSWORD, Postgres, eventually
from tests.integration.mariadb.conftest import folder_for_all
from tests.ports import free_ports

from primacy.engines.postgresql.programs import find_bin_dir
from primacy.local.setup import is_local

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

GUIDE = Path(__file__).parents[3] / "docs/topics/adopting.md"
LEADER_TTL_S = 20
"""The lowest value that Patroni allows."""


class Member(Postgres):
    """A server that Patroni runs."""

    def __init__(self, root, etcd_port):
        port, api_port = free_ports(2)
        super().__init__(root, port)
        self.file = root / "patroni.yml"
        api, address = f"127.0.0.1:{api_port}", f"127.0.0.1:{port}"
        logins = {"superuser": "admin", "replication": "replicator"}
        server = {"listen": address, "connect_address": address, "data_dir": str(self.data)}
        server |= {
            "bin_dir": str(find_bin_dir()),
            "pgpass": str(root / "pgpass"),
            "parameters": {"unix_socket_directories": ""},
            "basebackup": {"checkpoint": "fast"},
            "pg_hba": ["host all,replication all 127.0.0.1/32 scram-sha-256"],
            "authentication": {k: {"username": v, "password": PASSWORD} for k, v in logins.items()},
        }
        timing = {"ttl": LEADER_TTL_S, "loop_wait": 2, "retry_timeout": 8}
        settings = {
            "scope": "shop",
            "name": root.name,
            "etcd3": {"host": f"127.0.0.1:{etcd_port}"},
            "restapi": {"listen": api, "connect_address": api},
            "bootstrap": {"dcs": timing, "initdb": ["no-sync", {"encoding": "UTF8"}]},
            "watchdog": {"mode": "off"},
            "postgresql": server,
        }
        self.file.write_text(json.dumps(settings))

    def pg_ctl_stop(self, mode):
        as_owner = [shutil.which("setpriv"), "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
        return [*as_owner, str(find_bin_dir() / "pg_ctl"), "stop", "-m", mode, "-D", str(self.data)]

    @contextmanager
    def managed(self):
        patroni = self.spawn(servers.program("patroni", "patroni"), self.file)
        try:
            eventually(lambda: self.admin("SELECT 1 FROM pg_roles WHERE rolname = 'replicator'"))
            yield patroni
        finally:
            patroni.kill()
            patroni.wait()
            subprocess.run(self.pg_ctl_stop("immediate"), check=False, cwd="/")
            sys.stdout.write((self.root / "log").read_text()[-3000:])


@contextmanager
def etcd(root):
    ports = free_ports(2)
    client, peer = (f"http://127.0.0.1:{port}" for port in ports)
    argv = [servers.program("etcd", "etcd"), f"--data-dir={root}/etcd"]
    argv += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
    argv += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
    argv += [f"--initial-cluster=default={peer}"]
    with (root / "etcd.log").open("wb") as log, subprocess.Popen(argv, stderr=log) as process:
        try:
            yield ports[0]
        finally:
            process.kill()


def steps_of_the_guide():
    block = GUIDE.read_text().split("### Patroni")[1].split("```sh\n")[1].split("```")[0]
    return [shlex.split(line) for line in block.splitlines()]


def test_the_steps_for_patroni_leave_one_writable_database(monkeypatch):
    monkeypatch.setenv("PATH", os.defpath)
    pause, copy, _stop_over_ssh, cutover = steps_of_the_guide()
    with ExitStack() as stack:
        root = stack.enter_context(folder_for_all())
        monkeypatch.setenv("HOME", str(root))
        port = stack.enter_context(etcd(root))
        leader, standby, late = (Member(root / f"old-{n}", port) for n in (1, 2, 3))
        stack.enter_context(leader.managed())
        stack.enter_context(standby.managed())
        stack.callback(lambda: is_local(root / ".primacy") and cluster_of(leader).close())
        leader.admin(f"CREATE USER app PASSWORD $${PASSWORD}$$", "CREATE DATABASE shop OWNER app")
        leader.query("CREATE TABLE ledger (id int PRIMARY KEY)")
        eventually(lambda: leader.admin("SELECT 1 FROM pg_stat_replication"))
        warnings = json.dumps(begin(leader, "--dry-run")["warnings"])
        assert "Patroni cluster, old-2 at 127.0.0.1" in warnings

        assert pause[:2] == ["patronictl", "-c"]
        patronictl = [servers.program("patroni", "patronictl"), "-c", leader.file]
        subprocess.run([*patronictl, *pause[3:]], check=True, timeout=120)
        assert copy[:2] == ["primacy", "adopt"]
        with writing(leader) as acknowledged:
            begin(leader, "--nodes=1")
            check_that_a_new_member_leaves_the_slot(leader, late)
            stop = shlex.join(leader.pg_ctl_stop("fast"))
            options = [each.replace("$stop", stop) for each in cutover[1:]]
            unconfirmed = [each for each in options if each != "--confirm-no-promotion"]
            assert primacy(leader, *unconfirmed, code=2)["state"] == "blocked"
            primacy(leader, *options)
        check_nodes(leader, acknowledged)

        time.sleep(LEADER_TTL_S + 10)  # An active Patroni would have failed over by now.
        assert standby.admin("SELECT pg_is_in_recovery()") == [True]
        with pytest.raises(psycopg.OperationalError, match="refused"):
            leader.admin("SELECT 1")


def check_that_a_new_member_leaves_the_slot(leader, member):
    """A new member makes Patroni read the slots again, and drop the idle ones that are not its."""
    cluster_of(leader).kill("a")
    slots = "SELECT slot_name FROM pg_replication_slots WHERE NOT active ORDER BY 1"
    (own,) = eventually(lambda: leader.admin(slots))
    with member.spawn(servers.program("patroni", "patroni"), member.file) as patroni:
        try:
            eventually(lambda: "old_3" in leader.admin(slots))
            time.sleep(5)  # Two more of Patroni's cycles.
        finally:
            patroni.kill()
    assert own in leader.admin(slots)
    begin(leader)
