"""PgBouncer, pg_cron and Synapse through a switchover, with the settings that the manual gives."""

import json
import shutil
import subprocess
import tempfile
import urllib.request
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
import pytest
from tests import servers
from tests.integration.postgresql.conftest import admin, eventually, query, start_cluster
from tests.integration.sessions.support import Ledger, succeed
from tests.polling import until
from tests.ports import free_ports

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


@pytest.fixture
def folder():
    """A directory in which a program can run as `nobody`."""
    with tempfile.TemporaryDirectory() as name:
        shutil.chown(name, "nobody")
        yield Path(name)


@contextmanager
def running(folder, *argv):
    with (
        (folder / "log").open("wb") as log,
        subprocess.Popen(argv, user="nobody", cwd=folder, stdout=log, stderr=log) as process,
    ):
        try:
            yield
        except BaseException as error:
            error.add_note((folder / "log").read_text()[-4000:])
            raise
        finally:
            process.kill()


def test_pgbouncer_in_front_of_a_router_keeps_its_clients(folder):
    program = servers.program("pgbouncer", "pgbouncer")
    with start_cluster() as cluster:
        url, (port,) = urlsplit(cluster.url), free_ports(1)
        target = f"host={url.hostname} port={url.port} dbname=app"
        (folder / "users").write_text(f'"{url.username}" "{url.password}"\n')
        (folder / "pgbouncer.ini").write_text(
            f"[databases]\nsession = {target}\ntransaction = {target} pool_mode=transaction\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
            "auth_type = scram-sha-256\nauth_file = users\n"
        )
        login = f"postgresql://{url.username}:{url.password}@127.0.0.1:{port}"

        def client(name, numbers):
            pooled = f"{login}/{name.rstrip('12')}"
            with psycopg.connect(pooled, prepare_threshold=None) as connection:
                for number in numbers:
                    connection.execute("INSERT INTO ledger VALUES (%s, %s)", (name, number))
                    connection.commit()
                    yield

        query(cluster.url, "CREATE TABLE ledger (client text, n int)")
        ledger = Ledger()
        with running(folder, program, "pgbouncer.ini"):
            eventually(lambda: query(f"{login}/session", "SELECT 1"))
            with ledger.writing(dict.fromkeys(("session", "transaction1", "transaction2"), client)):
                cluster.switchover()
        with psycopg.connect(cluster.url) as connection:
            assert set(connection.execute(Ledger.SUMMARY)) == ledger.expected


def test_pg_cron_runs_its_jobs_on_whichever_node_is_primary():
    section = {
        "bin_dir": str(servers.directory("pg-cron") / "usr/lib/postgresql/15/bin"),
        "settings": {
            "shared_preload_libraries": "pg_cron",
            "cron.database_name": "app",
            "cron.use_background_workers": "on",
        },
    }
    with start_cluster({"postgresql": section}) as cluster:
        first = cluster.primary
        query(cluster.url, "CREATE TABLE runs (node text, minute timestamptz)")
        job = (
            "INSERT INTO runs VALUES (current_setting('primacy.node'), date_trunc('minute', now()))"
        )
        admin(cluster, first, "CREATE EXTENSION pg_cron")
        admin(cluster, first, f"SELECT cron.schedule('* * * * *', $${job}$$)")

        def nodes():
            return query(cluster.url, "SELECT array_agg(DISTINCT node) FROM runs") or []

        assert eventually(nodes) == [first]
        second = cluster.switchover()
        eventually(lambda: second in nodes())
        assert set(nodes()) == {first, second}
        assert query(cluster.url, "SELECT count(*) = count(DISTINCT minute) FROM runs")


def synapse_settings(cluster, port):
    """It has no federation listener, no key server and no statistics, so it contacts nobody."""
    url = urlsplit(cluster.url)
    login = {"host": url.hostname, "port": url.port, "user": url.username, "password": url.password}
    listener = {"port": port, "bind_addresses": ["127.0.0.1"], "type": "http"}
    return {
        "server_name": "localhost",
        "report_stats": False,
        "send_federation": False,
        "federation_domain_whitelist": [],
        "trusted_key_servers": [],
        "listeners": [listener | {"resources": [{"names": ["client"]}]}],
        "database": {"name": "psycopg2", "args": login | {"dbname": "synapse"}},
        "signing_key": f"ed25519 a {'A' * 43}",
        "macaroon_secret_key": "test",
        "enable_registration": True,
        "enable_registration_without_verification": True,
        "rc_message": {"per_second": 1000, "burst_count": 1000},
    }


class Matrix:
    """A client that repeats no request."""

    def __init__(self, port):
        self._base = f"http://127.0.0.1:{port}/_matrix/client"
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        self.token = ""

    def call(self, method, path, body=None):
        data = None if body is None else json.dumps(body).encode()
        headers = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        request = urllib.request.Request(self._base + path, data, headers, method=method)
        with self._opener.open(request, timeout=120) as answer:
            return json.load(answer)

    def is_up(self):
        with suppress(OSError):
            return self.call("GET", "/versions")


def test_synapse_sends_messages_through_switchovers(folder):
    program = servers.program("synapse", "synapse_homeserver")
    with start_cluster({"router": {"hold_s": 60.0, "drain_s": 20.0}}) as cluster:
        (port,) = free_ports(1)
        query(cluster.url, "CREATE DATABASE synapse TEMPLATE template0 ENCODING UTF8 LOCALE 'C'")
        (folder / "homeserver.yaml").write_text(json.dumps(synapse_settings(cluster, port)))
        matrix = Matrix(port)
        with running(folder, program, "--config-path", "homeserver.yaml"):
            until(matrix.is_up, "Synapse has started", within_s=300)
            account = {"username": "writer", "password": "test", "auth": {"type": "m.login.dummy"}}
            matrix.token = matrix.call("POST", "/v3/register", account)["access_token"]
            room = f"/v3/rooms/{matrix.call('POST', '/v3/createRoom', {})['room_id']}"
            sent = []

            def client(name, numbers):
                for number in numbers:
                    message = {"msgtype": "m.text", "body": f"{name} {number}"}
                    matrix.call("PUT", f"{room}/send/m.room.message/{name}{number}", message)
                    sent.append(message["body"])
                    yield

            # Between two messages its unlogged tables have no rows, so this needs no setting.
            list(client("before", range(3)))
            cluster.switchover()
            list(client("after", range(3)))

            for table in ("worker_read_write_locks", "worker_read_write_locks_mode"):
                statement = f"COMMENT ON TABLE {table} IS 'primacy:disposable'"
                query(cluster.url, statement, dbname="synapse")
            ledger = Ledger()
            with ledger.writing({"during": client}):
                for _ in range(2):
                    assert " 0 would end" in succeed(cluster, "switchover", "--check")
                    cluster.switchover()
                    ledger.wait_for_progress()
        stored = "SELECT array_agg(json::json -> 'content' ->> 'body' ORDER BY stream_ordering)"
        stored += " FROM events JOIN event_json USING (event_id) WHERE type = 'm.room.message'"
        assert query(cluster.url, stored, dbname="synapse") == sent
