"""An administrator's work on one node that requires TLS: tokens, figures and a new CA."""

import re
import shutil
import sqlite3
import time
from contextlib import closing
from unittest.mock import Mock

import pytest
from tests.integration.security.support import LONG_LEASE, cli, query
from tests.integration.security.tls_clients import ca_of, http, store_client
from tests.polling import until

import primacy
from primacy.errors import PrimacyError, Untrusted
from primacy.net.tls import Identity, Kind, Tls
from primacy.security.authority import Authority

pytestmark = [pytest.mark.integration, pytest.mark.servers]


@pytest.fixture(scope="module")
def cluster():
    options = {"nodes": 1, "tls": True, "partitions": False, "settings": LONG_LEASE}
    with primacy.local_cluster(**options) as running:
        query(running.url, "CREATE TABLE t AS SELECT 1 AS v")
        yield running


def status_of(cluster, path, token, method="GET"):
    return http(cluster, cluster.config.node("a").api_port, path, token=token, method=method)[0]


async def test_tls_mistakes_are_named_without_waiting(cluster, tmp_path):
    foreign = tmp_path / "foreign.pem"
    foreign.write_bytes(Authority.create("local").issue(Identity(Kind.ADMIN, "admin")))
    for tls, cause in (
        (None, "requires TLS"),
        (Tls(ca_of(cluster), str(foreign)), "refused this client's TLS certificate"),
        (Tls(str(foreign)), "is not trusted"),
    ):
        began_s = time.monotonic()
        async with store_client(cluster, tls, within_s=60) as store:
            with pytest.raises(Untrusted, match=cause):
                await store.range("x")
        assert time.monotonic() - began_s < 30


def test_other_clients_name_tls_mistakes(cluster, tmp_path, capsys):
    cli(cluster, "status", "--api", f"http://{cluster.config.api_address('a')}", code=1)
    assert "https://" in capsys.readouterr().err
    foreign = tmp_path / "foreign.pem"
    foreign.write_bytes(Authority.create("local").issue(Identity(Kind.ADMIN, "admin")))
    with pytest.raises(PrimacyError, match="certificate"):
        query(cluster.url, "SELECT 1", tls_cert=str(foreign), connect_timeout_s=2)


def test_node_page_and_metrics_count_connections(cluster):
    def text(path):
        port = cluster.config.node("a").api_port
        return http(cluster, port, path, token=cluster.config.api_token())[1]

    with closing(primacy.connect(cluster.url)) as db:
        db.execute("SELECT 1").fetchall()
        until(lambda: re.search(r"primacy_database_connections\S+ [1-9]", text("/metrics")))
        until(lambda: re.search(r'"Connections",[1-9]', text("/dashboard/api/node/a")))
    assert str(cluster.config.node("a").rw) in text("/dashboard/api/node/a")
    assert text("/dashboard/api/used") == '["locks"]'


def test_a_read_only_token_reads_and_tokens_rotate_without_a_restart(cluster):
    old = cluster.config.api_token()
    reader = cli(cluster, "token", "add", "prometheus", "--read-only")["token"]
    new = cli(cluster, "token", "add", "ops")["token"]
    assert cli(cluster, "token", "add", "ops")["is_changed"] is False
    assert cli(cluster, "token", "remove", "unknown")["is_changed"] is False
    for name in ("prometheus", "default", "two words"):
        cli(cluster, "token", "add", name, code=2)
    for path in ("/metrics", "/status", "/dashboard/api/overview", "/dashboard/api/changes"):
        assert status_of(cluster, path, reader) == 200
    for path in ("/pause", "/failover", "/dashboard/api/actions"):
        assert status_of(cluster, path, reader, "POST") == 403
    assert [status_of(cluster, "/resume", each, "POST") for each in (old, new)] == [200, 200]
    cli(cluster, "token", "remove", "default")
    cli(cluster, "token", "remove", "prometheus")
    assert [status_of(cluster, "/status", each) for each in (old, reader, new)] == [401, 401, 200]
    assert [each["name"] for each in cli(cluster, "token", "list")] == ["ops"]


@pytest.mark.soak
def test_export_works_with_outdated_node_certificates(cluster, tmp_path):
    files = shutil.ignore_patterns("a")
    admin = Mock(
        config_path=shutil.copytree(cluster.directory, tmp_path / "admin", ignore=files)
        / "primacy.toml"
    )
    cli(admin, "certs", "rotate", "--ca")
    cli(admin, "certs", "retire")
    cli(admin, "export", tmp_path / "copy.db")
    with closing(sqlite3.connect(tmp_path / "copy.db")) as copy:
        assert copy.execute("SELECT v FROM t").fetchall() == [(1,)]


def test_lost_ca_is_replaced_without_locking_clients_out(cluster, tmp_path):
    old_ca = shutil.copy(ca_of(cluster), tmp_path)
    shutil.rmtree(cluster.directory / "ca")
    assert cli(cluster, "certs", "rotate", "--ca") == {"rotated": [], "is_new_ca": True}
    assert query(cluster.url, "SELECT v FROM t", tls_ca=old_ca) == [(1,)]
    cli(cluster, "certs", "rotate")
    cli(cluster, "certs", "retire")
    assert query(cluster.url, "SELECT v FROM t") == [(1,)]
    with pytest.raises(PrimacyError, match="certificate"):
        query(cluster.url, "SELECT 1", tls_ca=old_ca, connect_timeout_s=2)
