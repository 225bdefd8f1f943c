"""Checks that the clusters with witnesses share, for PostgreSQL, MariaDB and MySQL."""

import os
import pwd
import re
import subprocess
from pathlib import Path

import pytest
from tests.integration.backup.sqlite_clusters import state
from tests.integration.security.tls_clients import first_message, reply_to, store_client
from tests.integration.verification.databases import cli

from primacy.engines import programs
from primacy.errors import Unavailable
from primacy.local.cluster import run_blocking
from primacy.net.tls import Tls
from primacy.operations.backup.proof_process import prove

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="unavailable: needs root")


def commands(cluster, folder):
    """Run, one at a time, what makes commands or agents connect with high rights."""
    cluster.resize(3)  # With two nodes, neither may leave for a new copy.
    yield "node add"
    for line in (
        "status",
        "doctor",
        "sessions",
        "verify",
        f"report --output {folder}/report.tar.gz",
        "backup create --full",
        "backup verify",
        f"restore --output {folder}/restored",
        "switchover",
        "reinit {} --yes",
        "restart --rolling --agents --databases",
        "verify",
    ):
        code, result = cli(cluster, *line.format(cluster.replicas[0]).split(), "--json")
        assert code == 0 or (line == "doctor" and result["findings"]), (line, result)
        cluster.wait_until_ready()
        yield line


def may(owner, test, path):
    assert path.exists()
    return passes(owner, test, path)


def passes(owner, test, path):
    user, group = owner
    done = subprocess.run(
        ["test", test, path], user=user, group=group, extra_groups=[], check=False
    )
    return done.returncode == 0


def server_ids(cluster):
    name = getattr(cluster.config, cluster.config.cluster.engine).user
    return pwd.getpwnam(name)[2:4]


def check_servers_certificate(cluster):
    """What the database's Unix user can read opens none of primacy's ports."""
    config, node, peer = cluster.config, cluster.primary, cluster.replicas[0]
    own, copy = config.node_tls(peer), config.state_dir(peer) / "tls/server.pem"
    servers = Tls(own.ca_file, str(copy))
    assert may(server_ids(cluster), "-r", copy)
    for private in (Path(own.cert_file), config.directory / config.cluster.secret_file):
        assert not may(server_ids(cluster), "-r", private)

    async def keys(tls, within_s):
        async with store_client(cluster, tls, within_s) as store:
            return (await store.range("cluster/", is_prefix=True)).items

    assert run_blocking(keys(own, 30))
    with pytest.raises(Unavailable):
        run_blocking(keys(servers, 0.5))
    ports = config.ports(node)
    messages = {
        "peer_port": first_message("peer_port", peer),
        "api_port": b"GET /liveness HTTP/1.0\r\n\r\n",
    }
    for key, message in messages.items():
        assert reply_to(ports[key], message, own), key
        assert not reply_to(ports[key], message, servers), key


def check_proofs_user(cluster, sockets, data, monkeypatch):
    """The programs of a proof reach neither the live server's socket nor its data and keys.

    The shared users in turn reach neither their data nor their socket.
    """
    owners, spawn = set(), programs._spawn  # noqa: SLF001 - every program starts here.
    shared = [pwd.getpwnam(name)[2:4] for name in ("nobody", "daemon")]
    exposed = []

    def noting(argv, *, owner, **options):
        process = spawn(argv, owner=owner, **options)
        if "restrict" in options:
            owners.add(owner)
            [fd] = options["pass_fds"]
            places = [Path(f"/proc/self/fd/{fd}").readlink(), f"/proc/{process.pid}/fd/{fd}"]
            places += re.findall(r"--unix-socket-directories=(\S+)", " ".join(argv))
            exposed.extend(path for path in places for ids in shared if passes(ids, "-r", path))
        return process

    monkeypatch.setattr(programs, "_spawn", noting)
    node = cluster.replicas[0]
    cluster.wait_until_archived()
    proof = prove(cluster.config, node, state(cluster).newest_backup)
    assert proof.is_success, proof
    assert exposed == []
    [owner] = owners
    live = cluster.config.state_dir(node)
    for test, path in (("-x", sockets), ("-x", data), ("-r", "tls/server.pem")):
        assert may(server_ids(cluster), test, live / path)
        assert not may(owner, test, live / path), path
    assert not may(owner, "-r", Path(cluster.config.node_tls(node).cert_file))
