"""One cluster that requires TLS, used with and without credentials."""

import asyncio
import os
import shutil
import socket
import time
from contextlib import closing, suppress
from pathlib import Path

import pytest
from tests.integration.apps.support import pipeline
from tests.integration.security.support import LONG_LEASE, cli, query, writing
from tests.integration.security.tls_clients import (
    ca_of,
    first_message,
    http,
    reply_to,
    store_client,
)
from tests.polling import until

import primacy
from primacy.coordination.api import Delete, Put, Txn, absent
from primacy.engines.sqlite.privileges import account_for
from primacy.errors import PrimacyError, Rejected, Unavailable
from primacy.net.tls import TRUST_CHECK_S, Identity, Kind, Tls
from primacy.node.store.access import store_of
from primacy.runtime.outgoing import parsed
from primacy.security.authority import Authority
from primacy.web.health import PATHS
from primacy.web.openapi import document

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def cluster():
    with primacy.local_cluster(tls=True, partitions=False, settings=LONG_LEASE) as running:
        query(running.url, "CREATE TABLE t (v)")
        query(running.url, "INSERT INTO t VALUES ('private')")
        yield running


def url_of(cluster, user, password):
    hosts = ",".join(str(node.rw) for node in cluster.config.nodes.values())
    return f"primacy://{user}:{password}@{hosts}?tls_ca={ca_of(cluster)}"


def user_tls(cluster, name):
    return Tls(ca_of(cluster), cli(cluster, "certs", "issue", "--user", name)["path"])


def listening_ports(cluster, node):
    """The TCP ports on which the node's own processes listen, according to the kernel."""
    links = set()
    for pid in [each.pid for each in cluster.processes.all_of(node)]:
        with suppress(FileNotFoundError):
            links |= {Path(os.path.realpath(fd)).name for fd in Path(f"/proc/{pid}/fd").iterdir()}
    tables = Path("/proc/net").glob("tcp*")
    sockets = [parsed(line) for each in tables for line in each.read_text().splitlines()[1:]]
    return {s.local_port for s in sockets if s.state == 0x0A and f"socket:[{s.inode}]" in links}


def check_sql_port(cluster, port, outsiders):
    url = f"primacy://127.0.0.1:{port}/db?target=any"
    assert query(
        url, "SELECT 1", tls_ca=ca_of(cluster), tls_cert=cluster.config.admin_tls().cert_file
    )
    with pytest.raises(PrimacyError, match="requires TLS"):
        query(url, "DELETE FROM t")
    for tls in outsiders[1:3]:
        with pytest.raises(PrimacyError, match="requires a user name"):
            query(url, "DELETE FROM t", tls_ca=tls.ca_file, tls_cert=tls.cert_file)
    with pytest.raises(PrimacyError, match="wrong user or password"):
        query(url, "SELECT * FROM t", tls_ca=ca_of(cluster), user="admin", password="guess")


async def check_store_port(cluster, outsiders):
    for tls, error in zip(outsiders, (Unavailable, Rejected, Rejected, Unavailable), strict=True):
        async with store_client(cluster, tls, 30 if error is Rejected else 0.1) as store:
            with pytest.raises(error):
                await store.range("", is_prefix=True)
            with pytest.raises(error):
                await store.txn(Txn(then=(Put("outsider", b"x"),)))
    async with store_of(cluster.config) as store:
        assert not (await store.range("outsider")).items


def check_gateway_port(cluster, port):
    assert reply_to(port, b"GET /health HTTP/1.0\r\n\r\n", None) == b""
    for token in ("", "app:wrong"):
        url = f"https://127.0.0.1:{port}"
        assert pipeline(url, "SELECT 1", token=token, ca=ca_of(cluster))[0] == 401


def check_api_port(cluster, port):
    assert reply_to(port, b"GET /status HTTP/1.0\r\n\r\n", None) == b""
    assert http(cluster, port, "/primary")[0] == 200
    assert http(cluster, port, "/status", token=cluster.config.api_token())[0] == 200
    for path in ("overview", "timeline", "preview"):
        assert http(cluster, port, f"/dashboard/api/{path}")[0] == 401
    assert http(cluster, port, "/dashboard/api/actions", method="POST")[0] == 401
    assert http(cluster, port, "/lab/run", method="POST")[0] == 401
    for path, methods in document()["paths"].items():
        for method in () if path in PATHS else methods:
            assert http(cluster, port, path, method=method.upper())[0] == 401, path


def test_no_listening_port_serves_a_client_without_credentials(cluster, tmp_path):
    node, peer, ca = cluster.primary, cluster.replicas[0], ca_of(cluster)
    other_ca = tmp_path / "other.pem"
    other_ca.write_bytes(Authority.create("local").issue(Identity(Kind.NODE, peer)))
    outsiders = (None, Tls(ca), user_tls(cluster, "no-grants"), Tls(ca, str(other_ca)))
    ports = cluster.config.ports(node) | {"http_port": cluster.config.node(node).http_port}
    until(lambda: listening_ports(cluster, node) >= set(ports.values()))
    assert listening_ports(cluster, node) == set(ports.values())
    for key, port in ports.items():
        if key in ("database_port", "rw_port", "ro_port"):
            check_sql_port(cluster, port, outsiders)
        elif key == "store_port":
            asyncio.run(check_store_port(cluster, outsiders))
        elif key == "http_port":
            check_gateway_port(cluster, port)
        elif key == "api_port":
            check_api_port(cluster, port)
        else:
            message = first_message(key, peer)
            assert reply_to(port, message, cluster.config.node_tls(peer)), key
            assert [reply_to(port, message, tls) for tls in outsiders] == [b""] * 4, key
    assert query(cluster.url, "SELECT * FROM t") == [("private",)]


def test_large_values_pass_through_two_routers_with_both_drivers(cluster):
    address = cluster.config.node(cluster.replicas[0]).rw
    url, value = f"primacy://{address}/db?{cluster.url.partition('?')[2]}", os.urandom(3 << 20)

    async def echo():
        db = await primacy.connect_async(url)
        row = await (await db.execute("SELECT ?", (value,))).fetchone()
        await db.close()
        return row[0]

    with closing(primacy.connect(url)) as db:
        assert db.execute("SELECT ?", (value,)).fetchone()[0] == asyncio.run(echo()) == value


def test_the_change_feed_is_a_right_of_its_own(cluster):
    url = url_of(cluster, "bob", cli(cluster, "user", "add", "bob")["password"])

    def values():
        with primacy.changes(url, tables=["t"]) as feed:
            return [each.new for each in feed if each.op == "insert"]

    with pytest.raises(PrimacyError, match="may not read the change feed"):
        values()
    cli(cluster, "user", "set", "bob", "--feed")
    assert "private" in values()[0].values()
    cli(cluster, "user", "set", "bob", "--read-only")
    with pytest.raises(PrimacyError, match="may not read the change feed"):
        values()
    cli(cluster, "user", "remove", "bob")


def test_sql_users_change_while_the_cluster_runs(cluster, tmp_path):
    url = url_of(cluster, "ann", cli(cluster, "user", "add", "ann", "--read-only")["password"])
    cli(cluster, "user", "add", "ann", code=2)
    for repeated in ("add ann --read-only", "set ann --read-only", "remove nobody", "revoke x"):
        assert cli(cluster, "user", *repeated.split())["is_changed"] is False
    assert query(url, "SELECT * FROM t") == [("private",)]
    assert query(url, "SELECT 1", target="replica") == [(1,)]
    for sql in (
        "DELETE FROM t",
        "DROP TABLE t",
        "WITH x AS (SELECT 1) DELETE FROM t",
        "PRAGMA user_version = 3",
    ):
        with pytest.raises(PrimacyError, match="read-only"):
            query(url, sql)
    with closing(primacy.connect(url)) as db:
        db.execute("BEGIN")
        assert db.execute("SELECT count(*) FROM t").fetchone()[0] == 1
        for _ in range(30):  # In the transaction, outside it, and on a direct connection.
            with pytest.raises(PrimacyError, match="read-only"):
                db.execute("DELETE FROM t")
            db.commit()
    (file := tmp_path / "password").write_text("caf\u00e9\n", encoding="utf-16")
    cli(cluster, "user", "set", "ann", "--read-write", "--password-file", file)
    with pytest.raises(PrimacyError, match="wrong user or password"):
        query(url, "SELECT 1")
    assert cli(cluster, "user", "list")["sql"] == [
        {"name": "ann", "is_read_only": False, "feed": "none", "has_old_password": False}
    ]
    url = url_of(cluster, "ann", "cafe\u0301")
    with closing(primacy.connect(url, isolation_level=None)) as db:
        db.execute("CREATE TABLE by_ann (v)")
        cli(cluster, "user", "remove", "ann")
        with pytest.raises(PrimacyError, match="wrong user or password"):
            query(url, "SELECT 1")
        with pytest.raises(PrimacyError):
            db.execute("SELECT 1")


def test_a_store_user_is_limited_to_its_prefixes_and_its_own_leases(cluster):
    cli(cluster, "user", "grant", "job", "--write", "cluster/", code=2)
    cli(cluster, "user", "grant", "job", "--write", "c", "--read", "shared/")
    tls = user_tls(cluster, "job")

    async def use():
        async with store_client(cluster, tls) as store, store_of(cluster.config) as admin:
            own, other = (await store.grant(60)).lease, (await admin.grant(60)).lease
            written = await store.txn(Txn(then=(Put("counter", b"1", own),)))
            await store.renew(own)
            assert (await store.range("shared/", is_prefix=True)).items == ()
            for call in (
                store.range("", is_prefix=True),
                store.txn(Txn(then=(Put("shared/x", b""),))),
                store.txn(Txn(otherwise=(Put("cluster/x", b""),))),
                store.txn(Txn(then=(Delete("c", is_prefix=True),))),
                store.txn(Txn((absent("private"),))),
                store.txn(Txn(then=(Put("counter", b"", other),))),
                store.renew(other),
                store.revoke(other),
            ):
                with pytest.raises(Rejected, match="permission denied"):
                    await call
            async with store.watch("counter", from_revision=written.revision) as batches:
                await anext(batches)
                await asyncio.to_thread(cli, cluster, "user", "revoke", "job")
                with pytest.raises(Rejected, match="permission denied"):
                    _ = [batch async for batch in batches]

    asyncio.run(asyncio.wait_for(use(), 120))


def test_history_names_who_changed_the_cluster(cluster):
    api, token = f"https://{cluster.config.api_address('a')}", cluster.directory / "primacy.token"
    cli(cluster, "pause")
    cli(cluster, "resume", "--api", api, "--token-file", token)
    pause, resume = cli(cluster, "history", "--changes")[-2:]
    assert (pause["action"], pause["who"].partition("@")[2]) == ("pause", socket.gethostname())
    assert (resume["action"], resume["who"]) == ("POST /resume", "HTTP client 127.0.0.1")


def test_the_server_runs_neither_as_root_nor_as_a_shared_user(cluster):
    state_dir = cluster.config.state_dir("a")
    if os.geteuid() == 0 and account_for("auto", state_dir) is None:
        pytest.skip("unavailable: this environment does not let root change users")
    status = Path(f"/proc/{int((state_dir / 'run/db.pid').read_text())}/status").read_text()
    ids = {each for kind in ("Uid:", "Gid:") for each in status.partition(kind)[2].split()[:4]}
    assert "0" not in ids
    if os.geteuid() == 0:
        assert "65534" not in ids
        assert (state_dir / "data/db.sqlite").stat().st_uid not in (0, 65534)


@pytest.mark.soak
def test_the_ca_rotates_under_a_writer_and_a_switchover_still_works(cluster, tmp_path):
    old_ca = str(shutil.copy(ca_of(cluster), tmp_path))
    old_admin = str(shutil.copy(cluster.config.admin_tls().cert_file, tmp_path))
    before = {each["serial"] for each in cli(cluster, "certs")["certificates"]}
    with writing(cluster.url, "ledger"):
        cli(cluster, "certs", "rotate", "--ca", "--days", 10)
        assert query(cluster.url, "SELECT 1", tls_ca=old_ca, tls_cert=old_admin)
        opened = primacy.connect(cluster.url, tls_cert=old_admin, connect_timeout_s=5)
        with closing(opened):
            assert opened.execute("SELECT 1").fetchall()
            cli(cluster, "certs", "retire")
            time.sleep(TRUST_CHECK_S)
            with pytest.raises(PrimacyError):
                opened.execute("SELECT 1")
        with pytest.raises(PrimacyError, match="not trusted"):
            query(cluster.url, "SELECT 1", tls_ca=old_ca, connect_timeout_s=5)
        with pytest.raises(PrimacyError):
            query(cluster.url, "SELECT 1", tls_cert=old_admin, connect_timeout_s=5)
        cluster.switchover()
    after = {each["serial"] for each in cli(cluster, "certs")["certificates"]}
    assert len(after - before) == len(after) == 5
    port = cluster.config.node("a").api_port
    lines = http(cluster, port, "/metrics", token=cluster.config.api_token())[1].splitlines()
    expires_s = next(float(line.split()[-1]) for line in lines if 'certificate="node"' in line)
    assert expires_s - time.time() == pytest.approx(10 * 86400, abs=3600)


def test_password_is_rotated_without_a_client_error(cluster, tmp_path):
    def login(password):
        (tmp_path / password).write_text(password)
        return {"user": "rota", "password": password, "tls_ca": ca, "isolation_level": None}

    ca = str(cluster.directory / "tls/ca.crt")
    url = f"primacy://{cluster.config.node(cluster.primary).rw}/db"
    old, new, _ = map(login, ("first", "second", "third"))
    cli(cluster, "user", "add", "rota", "--password-file", tmp_path / "first")
    keeping = ("user", "set", "rota", "--keep-old", "--password-file")
    with closing(primacy.connect(url, **old)) as early:
        early.execute("BEGIN IMMEDIATE")
        for _ in range(2):
            cli(cluster, *keeping, tmp_path / "second")
        assert query(url, "SELECT 1", **old) == query(url, "SELECT 1", **new) == [(1,)]
        early.execute("COMMIT")
    cli(cluster, *keeping, tmp_path / "third", code=2)
    with closing(primacy.connect(url, **new)) as late:
        late.execute("BEGIN IMMEDIATE")
        cli(cluster, "user", "set", "rota", "--drop-old")
        with pytest.raises(primacy.driver.Error, match="wrong user or password"):
            query(url, "SELECT 1", **old)
        late.execute("COMMIT")
    cli(cluster, "user", "remove", "rota")
