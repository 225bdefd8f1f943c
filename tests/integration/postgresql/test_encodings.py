"""A cluster works although names, statements and errors in its server are not UTF-8."""

import os
import signal
from contextlib import contextmanager

import pytest
from psycopg import pq
from tests.integration.backup.server_clusters import cli, find
from tests.integration.postgresql.conftest import (
    admin,
    eventually,
    findings,
    start_cluster,
    superuser_url,
)

from primacy.engines.postgresql.text import decoded

pytestmark = [
    pytest.mark.integration,
    pytest.mark.servers,
    pytest.mark.soak,
    pytest.mark.filterwarnings("ignore:.*not taken over"),
    pytest.mark.filterwarnings("ignore:a change of primary empties"),
]

DATABASES = {
    b"caf\xe9": ("LATIN1", b"gr\xf6\xdfe"),
    b"raw": ("SQL_ASCII", b"gr\xf6\xdfe"),
    "日本語".encode(): ("EUC_JP", "表".encode("euc_jp")),
}
"""The encoding of each, and the name of its table."""
MODEL = b"model\xe9"
UNLOGGED = "unlogged tables are not replicated"


def unquoted(name):
    return name.replace('"', "")


@contextmanager
def session(cluster, database, user=b"postgres"):
    """A client that sends and gets bytes as they are."""
    url = superuser_url(cluster, cluster.primary).encode()
    server = pq.PGconn.connect(b"%b dbname=%b client_encoding=SQL_ASCII" % (url, database))
    assert server.status == pq.ConnStatus.OK, server.error_message
    try:
        run_in(server, b'SET SESSION AUTHORIZATION "%b"' % user)
        yield server
    finally:
        server.finish()


def run_in(server, statement):
    result = server.exec_(statement)
    assert result.status != pq.ExecStatus.FATAL_ERROR, result.error_message
    return result.get_value(0, 0) if result.ntuples else None


def run(cluster, database, *statements):
    with session(cluster, database) as server:
        return [run_in(server, each) for each in statements][-1]


def fill(cluster):
    """Each database gets its objects from a template, so that its sequence needs a repair."""
    create = b"CREATE DATABASE \"%b\" TEMPLATE \"%b\" ENCODING '%b' LOCALE 'C'"
    run(cluster, b"postgres", create % (b"entry", b"template0", b"SQL_ASCII"))
    run(
        cluster,
        b"entry",
        b'CREATE ROLE "jos\xe9" LOGIN',
        b'ALTER ROLE "jos\xe9" SET synchronous_commit = off',
    )
    for name, (encoding, table) in DATABASES.items():
        run(cluster, b"entry", create % (MODEL, b"template0", encoding.encode()))
        insert = b'INSERT INTO "%b" SELECT FROM generate_series(1, 3)' % table
        run(cluster, MODEL, b'CREATE TABLE "%b" (id serial PRIMARY KEY)' % table, insert)
        run(cluster, b"entry", create % (name, MODEL, encoding.encode()))
        run(cluster, name, insert, b'CREATE UNLOGGED TABLE "%b_u" AS SELECT 1' % table)
        run(cluster, b"entry", b'DROP DATABASE "%b" WITH (FORCE)' % MODEL)
    run(cluster, b"raw", b'ALTER TABLE "gr\xf6\xdfe" OWNER TO "jos\xe9"')
    run(cluster, b"raw", b"BEGIN; CREATE TABLE held (); PREPARE TRANSACTION 'pr\xeat'")


def next_keys(cluster):
    insert = b'INSERT INTO "%b" DEFAULT VALUES RETURNING id'
    return {int(run(cluster, name, insert % table)) for name, (_, table) in DATABASES.items()}


@pytest.mark.parametrize("encoding", ["UTF8", "LATIN1"])
def test_names_in_any_encoding_are_reported_compared_failed_over_and_restored(encoding, tmp_path):
    archive, output = tmp_path / "archive", tmp_path / "restored"
    section = {"initdb_options": [f"--encoding={encoding}", "--locale=C"]}
    with start_cluster(
        {"cluster": {"lease_ttl_s": 8.0}, "postgresql": section}, backup=archive
    ) as cluster:
        config = ("--config", cluster.config_path)
        fill(cluster)
        cafe, raw = decoded(b"caf\xe9"), decoded(b"gr\xf6\xdfe")
        with session(cluster, b"raw", b"jos\xe9") as busy:
            busy.exec_(b'SELECT * FROM "absent\xe9"')  # This puts the byte in the server's log.
            run_in(busy, b"BEGIN; SELECT 1 AS \xe9; -- \xf0")
            names = (
                f'"{cafe}".public."größe_u"',
                f'raw.public."{raw}_u"',
                '"日本語".public."表_u"',
            )
            names += (decoded(b'role "jos\xe9"'),)
            eventually(lambda: all(map(findings(cluster).__contains__, names)))
            compared = cli("verify", *config)
        assert (compared["ok"], compared["table_count"]) == (True, len(DATABASES))
        assert {each["reason"] for each in compared["unchecked"]} == {UNLOGGED}
        cli("backup", "create", *config)

        former = cluster.primary
        for pid in admin(cluster, former, "SELECT array_agg(pid) FROM pg_stat_replication"):
            os.kill(pid, signal.SIGSTOP)
        for name, (_, table) in DATABASES.items():
            run(cluster, name, b'SET synchronous_commit = local; DELETE FROM "%b"' % table)
        cluster.kill(former)
        cluster.start(former)
        cluster.wait_until_ready()
        [saved] = cli("diverged", "list", *config)["diverged"]
        assert {f"{each}_u" for each in map(unquoted, saved["tables"])} == set(
            map(unquoted, names[:3])
        )
        assert min(next_keys(cluster)) > 6
        run(cluster, b"caf\xe9", b'DROP TABLE "gr\xf6\xdfe_u"')
        before = find(archive, "drop table größe_u")["before"]
        for node in cluster.nodes:
            log = (cluster.config.state_dir(node) / "agent.log").read_text()
            assert "Unicode" not in log
            assert "invalid byte sequence" not in log
    assert cli("backup", "verify", archive)["check"].startswith("5 tables")
    restored = cli("restore", archive, "--to-position", before, "--output", output)
    assert all(name in "".join(restored["warnings"]) for name in names[:3])
    with start_cluster(nodes=1, source=output) as cluster:
        assert min(next_keys(cluster)) > 34
