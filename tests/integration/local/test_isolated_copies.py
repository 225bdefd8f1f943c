"""A cluster that starts from a copy lists what would act outside it, and can turn that off."""

import os
import pty
import shutil
import subprocess
import time
import warnings
from contextlib import ExitStack, closing, contextmanager
from types import SimpleNamespace

import msgspec
import psycopg
import pymysql
import pytest
from tests import servers
from tests.integration.adoption.sources import PASSWORD, MariaDb, MySql, Postgres, eventually
from tests.integration.backup.clusters import run, sql
from tests.integration.mariadb.conftest import folder_for_all
from tests.integration.membership.hosts import PRIMACY
from tests.integration.postgresql.conftest import admin
from tests.ports import free_ports

import primacy
from primacy.backup.keys import StoreCopy, companion
from primacy.engines.lending import change_owner
from primacy.engines.postgresql.config_file import conninfo
from primacy.engines.programs import server_owner
from primacy.errors import Rejected
from primacy.local.cluster import Cluster
from primacy.local.options import merged
from primacy.local.setup import existing, is_local
from primacy.node.adapter import adapter_for

pytestmark = [pytest.mark.integration, pytest.mark.servers]

SLOT = "SELECT (active, confirmed_flush_lsn)::text FROM pg_replication_slots"
LISTED = "the archive_command of ALTER SYSTEM; the subscription feed in database app"
QUIET_S = 4
"""Several times as long as a subscription, the archiver or a job needs to act."""


@pytest.fixture
def root():
    with folder_for_all() as folder:
        yield folder


@contextmanager
def plain(kind, root):
    server = kind(root, *free_ports(1))
    try:
        server.create()
        yield server
    finally:
        server.stop()


@pytest.fixture
def publisher(root):
    with plain(Postgres, root / "publisher") as server:
        server.stop()
        server.start("--wal-level=logical")
        server.admin(
            "CREATE TABLE feed (id int PRIMARY KEY)", "CREATE PUBLICATION feed FOR TABLE feed"
        )
        yield server


@pytest.fixture
def original(root, publisher):
    """A stopped server that subscribes to `publisher`, and archives its WAL in `wal`."""
    with plain(Postgres, root / "original") as server:
        server.wal = server.root / "wal"
        login = {"host": "127.0.0.1", "port": str(publisher.port), "dbname": "postgres"}
        login |= {"user": "admin", "password": PASSWORD}
        server.admin("CREATE DATABASE app")
        server.query(
            "CREATE TABLE feed (id int PRIMARY KEY)",
            "GRANT SELECT ON feed TO PUBLIC",
            f"CREATE SUBSCRIPTION feed CONNECTION $${conninfo(login)}$$ PUBLICATION feed",
            "CREATE FOREIGN DATA WRAPPER wrapper",
            'CREATE SERVER "far\x1b[2J" FOREIGN DATA WRAPPER wrapper',
            "ALTER SYSTEM SET archive_mode = on",
            f"ALTER SYSTEM SET archive_command = 'mkdir -p {server.wal} && cp %p {server.wal}'",
            "ALTER SYSTEM SET work_mem = '7MB'",
            user="admin",
            database="app",
        )
        synchronised = "SELECT 1 FROM pg_subscription_rel WHERE srsubstate = 'r'"
        publisher.admin("INSERT INTO feed VALUES (1)")
        eventually(lambda: server.query(synchronised, user="admin", database="app"))
        eventually(lambda: server.query("SELECT id FROM feed", database="app"))
    eventually(lambda: publisher.admin(f"{SLOT} WHERE NOT active"))
    yield server
    server.stop()


def init(server, name, *options, answer=None, code=0):
    """Run `init --from`, on a terminal if there is an answer. Return its messages."""
    folder = server.root.with_name(name)
    folder.mkdir()
    argv = [*PRIMACY, "init", "--name=copy", "--node=a=127.0.0.1", f"--engine={server.engine}"]
    argv += [f"--state-dir={folder}/state", f"--config={folder}/primacy.toml"]
    with ExitStack() as stack:
        stdin = subprocess.DEVNULL
        if answer is not None:
            keyboard, stdin = pty.openpty()
            stack.callback(os.close, keyboard)
            stack.callback(os.close, stdin)
            os.write(keyboard, answer)
        argv += [f"--from={server.data}", *options]
        done = subprocess.run(argv, stdin=stdin, capture_output=True, text=True, timeout=400)
    assert done.returncode == code, done.stderr
    return done.stderr


def start_on_seed(server, name, *options):
    server.data = server.root.with_name(name) / "primacy.seed"
    change_owner(server.data, server_owner("nobody"))
    server.start(*options)


def mark_as_restored(server):
    restored = StoreCopy(engine=server.engine, epoch=1, revision=1, keys=[])
    companion(server.data).write_bytes(msgspec.json.encode(restored))


def test_a_terminal_can_turn_off_what_restored_postgresql_data_would_do(original, publisher):
    slot = publisher.admin(SLOT)
    mark_as_restored(original)
    refusal = init(original, "script", code=2)
    assert all(each in refusal for each in (LISTED, "--isolate", "--no-isolate"))
    assert not list(original.root.with_name("script").iterdir())
    messages = init(original, "asked", answer=b"y\n")
    assert f"these are turned off: {LISTED}\n" in messages
    assert "stay in effect: work_mem\n" in messages
    assert r"""through these: 'the foreign server "far\x1b[2J" in database app'""" in messages

    publisher.admin("INSERT INTO feed VALUES (2)")
    start_on_seed(original, "asked", "--max-worker-processes=8")
    settings = "SELECT current_setting(unnest('{archive_mode,work_mem}'::text[]))"
    assert original.admin(settings) == ["off", "7MB"]
    assert original.admin("SELECT subenabled FROM pg_subscription") == [False]
    original.query("DROP SUBSCRIPTION feed", user="admin", database="app")
    original.stop()
    assert publisher.admin(SLOT) == slot
    assert not original.wal.exists()


@pytest.mark.soak
def test_postgresql_data_stays_as_it_is_only_if_that_is_chosen(original, publisher):
    assert "turned off" not in init(original, "declined", answer=b"n\n")
    assert "turned off" not in init(original, "kept", "--no-isolate", answer=b"y\n")
    publisher.admin("INSERT INTO feed VALUES (2)")
    start_on_seed(original, "kept")
    eventually(lambda: original.query("SELECT id FROM feed WHERE id = 2", database="app"))
    original.admin("SELECT pg_switch_wal()")
    eventually(original.wal.exists)


@pytest.mark.soak
def test_an_ordinary_role_with_the_name_of_the_superuser_is_reported(root):
    with plain(Postgres, root / "original") as server:
        server.admin("CREATE ROLE postgres LOGIN")
    assert "Set postgresql.superuser to one of its superusers: admin" in init(server, "ordinary")


@pytest.mark.soak
def test_data_that_cannot_be_examined_needs_a_choice_and_is_not_called_isolated(root):
    with plain(Postgres, root / "original") as server:
        pass
    (server.data / "global/pg_control").unlink()
    assert "which cannot be listed" in init(server, "unchosen", code=2)
    assert "turned off" not in init(server, "refused", "--isolate", code=1)
    assert not list((root / "refused").iterdir())


@pytest.mark.parametrize("kind", [MariaDb, pytest.param(MySql, marks=pytest.mark.soak)])
def test_events_and_channels_are_listed_and_turned_off(kind, root, monkeypatch):
    monkeypatch.setenv("PATH", str(servers.directory(kind.engine) / "bin"), os.pathsep)
    with plain(kind, root / "original") as server:
        event = "ON SCHEDULE EVERY 1 DAY {} DO SELECT 1"
        server.query(
            f"CREATE EVENT `100%` {event.format('')}",
            f"CREATE EVENT replicated {event.format('DISABLE ON SLAVE')}",
            f"CREATE EVENT off {event.format('DISABLE')}",
        )
        server.admin(server.change_source.format(port=server.port, password="unused"))
    listed = "the event shop.100%"
    assert f"through: {listed}" in init(server, "unchosen", code=2)
    messages = init(server, "isolated", "--isolate")
    assert f"these are turned off: {listed}\n" in messages
    replicated = "the event shop.replicated, which stays off as on the replica"
    channel = f"the replication from 127.0.0.1:{server.port}"
    assert f"not taken over: {replicated}; {channel}\n" in messages
    with ExitStack() as stack:
        stack.callback(server.stop)
        start_on_seed(server, "isolated", "--skip-slave-start")
        assert server.query("SELECT status FROM information_schema.events") == ["DISABLED"] * 3
    if kind is MariaDb:
        (server.data / "mysql_upgrade_info").write_text("10.5.8-MariaDB")
        assert "server of MariaDB 10.5" in init(server, "older", "--isolate", code=2)


@pytest.mark.soak
@pytest.mark.parametrize("kind", [MariaDb, MySql])
def test_events_of_an_imported_replica_stay_off(kind, root, monkeypatch):
    monkeypatch.setenv("PATH", str(servers.directory(kind.engine) / "bin"), os.pathsep)
    with plain(kind, root / "original") as server:
        event = "ON SCHEDULE EVERY 1 DAY {} DO SELECT 1"
        server.query(
            f"CREATE EVENT own {event.format('')}",
            f"CREATE EVENT replicated {event.format('DISABLE ON SLAVE')}",
        )
    options = {"engine": kind.engine, "nodes": 1, "source": server.data, "timeout_s": 240}
    with pytest.raises(Rejected, match=r"the event shop\.own"):
        primacy.local_cluster(directory=root / "unchosen", **options).__enter__()
    with (
        warnings.catch_warnings(action="ignore"),  # They list the events.
        primacy.local_cluster(directory=root / "imported", isolate=False, **options) as cluster,
    ):
        socket = cluster.config.state_dir(cluster.nodes[0]) / "run/db.sock"
        with pymysql.connect(unix_socket=str(socket), user="root") as connection:
            (cursor := connection.cursor()).execute(
                "SELECT event_name, status FROM information_schema.events ORDER BY 1"
            )
            assert cursor.fetchall() == (("own", "ENABLED"), ("replicated", "DISABLED"))


def production_of(root, engine, settings, **options):
    common = {"cluster": {"lease_ttl_s": 8.0}, "backup": {"log_every_s": 0.2}}
    return primacy.local_cluster(
        directory=root / "production",
        engine=engine,
        nodes=2,
        backup=root / "archive",
        settings=merged(common, settings),
        partitions=False,
        timeout_s=240,
        **options,
    )


def restore_in_place(cluster):
    position = run(cluster, "backup", "create")["position"]
    run(cluster, "restore", "--in-place", "--to-position", position, "--yes")
    cluster.wait_until_ready()


@contextmanager
def staging_of(root, engine, settings):
    """Follow the manual's recipe, and give the copy production's server settings."""
    sets = [f"--set={engine}.{key}={value}" for key, value in settings.items()]
    up = ["up", "--from=restored", "--isolate", "--dir=staging", "--set=cluster.lease_ttl_s=8"]
    try:
        for words in (["restore", "archive", "--output=restored"], [*up, *sets, "--timeout=240"]):
            done = subprocess.run([*PRIMACY, *words], cwd=root, capture_output=True, text=True)
            assert done.returncode == 0, done.stderr
        with closing(Cluster(existing(root / "staging"), timeout_s=240)) as cluster:
            yield cluster, done.stderr
    finally:
        if is_local(root / "staging"):
            Cluster(existing(root / "staging")).close()


@contextmanager
def server_of_a_proof(cluster, output):
    """Connect to the server with which a proof compares restored PostgreSQL data."""
    run(cluster, "restore", "--output", output)
    base = SimpleNamespace(details={"superuser": "admin"})
    with (
        adapter_for(cluster.config).restorer(cluster.config).opened(base, output) as access,
        access.login() as login,
        psycopg.connect(**login) as connection,
    ):
        yield connection


def primaries(cluster):
    """Yield the primary after the start, a switchover, a failover and a restart of all nodes."""

    def fail_over():
        cluster.start(cluster.kill(cluster.primary))

    def restart():
        cluster.close()
        cluster.start()

    for change in (cluster.wait_until_ready, cluster.switchover, fail_over, restart):
        change()
        primary = cluster.wait_until_ready()
        time.sleep(QUIET_S)
        yield primary


@pytest.mark.soak
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_postgresql_staging_copy_changes_nothing_outside_itself(root, original, publisher):
    bin_dir = servers.directory("pg-cron") / "usr/lib/postgresql/15/bin"
    section = {"bin_dir": str(bin_dir), "user": "nobody", "superuser": "admin"}
    cron = {"cron.database_name": "app", "cron.use_background_workers": "on"}
    with (original.data / "postgresql.auto.conf").open("a") as file:
        file.write("shared_preload_libraries = 'pg_cron'\n")
        file.writelines(f"{name} = '{value}'\n" for name, value in cron.items())
    mail = original.root / "mail"
    job = f"COPY (SELECT 1) TO ''{mail}''"
    settings = {"postgresql": section}
    with production_of(
        root, "postgresql", settings, source=original.data, isolate=False
    ) as production:
        admin(production, production.primary, "CREATE EXTENSION pg_cron")
        admin(production, production.primary, f"SELECT cron.schedule('mail', '* * * * *', '{job}')")
        restore_in_place(production)
        shutil.rmtree(original.wal)
        mail.unlink(missing_ok=True)
        publisher.admin("INSERT INTO feed VALUES (2)")
        eventually(lambda: 2 in sql(production, "SELECT id FROM feed"))
        eventually(mail.exists)
        admin(production, production.primary, "SELECT pg_switch_wal()")
        eventually(original.wal.exists)
        run(production, "backup", "create")

    slot = eventually(lambda: publisher.admin(f"{SLOT} WHERE NOT active"))
    publisher.admin("INSERT INTO feed VALUES (3)")
    shutil.rmtree(original.wal)
    mail.unlink()
    assert run(production, "backup", "verify")["check"]
    with server_of_a_proof(production, root / "proof") as connection:
        workers = (
            "SELECT backend_type FROM pg_stat_activity WHERE backend_type ~ 'logical|cron|arch'"
        )
        time.sleep(QUIET_S)
        assert connection.execute(workers).fetchall() == []
    with staging_of(root, "postgresql", section) as (staging, messages):
        assert "subscription feed in database app; the pg_cron job mail in database app" in messages
        for primary in primaries(staging):
            admin(staging, primary, "SELECT pg_switch_wal()")
            assert sql(staging, "SELECT id FROM feed ORDER BY id") == [1, 2]
            assert admin(staging, primary, "SELECT bool_or(active) FROM cron.job") is False
            for node in staging.nodes:
                assert admin(staging, node, "SHOW max_worker_processes") == "0"
                assert admin(staging, node, "SHOW archive_mode") == "off"
        assert not run(staging, "status")["problems"]
        admin(staging, staging.primary, "DROP SUBSCRIPTION feed")
    assert publisher.admin(SLOT) == slot
    assert not original.wal.exists()
    assert not mail.exists()


@pytest.mark.soak
@pytest.mark.parametrize("engine", ["mariadb", "mysql"])
def test_events_of_a_staging_copy_stay_off_under_a_running_scheduler(engine, root, monkeypatch):
    monkeypatch.setenv("PATH", str(servers.directory(engine) / "bin"), os.pathsep)
    settings = {engine: {"user": "nobody", "settings": {"event_scheduler": "ON"}}}
    count = "SELECT count(*) FROM runs"
    with production_of(root, engine, settings) as production:
        sql(
            production,
            "CREATE TABLE runs (id serial PRIMARY KEY)",
            "CREATE EVENT tick ON SCHEDULE EVERY 1 SECOND DO INSERT INTO runs VALUES ()",
        )
        restore_in_place(production)
        restored = sql(production, count)
        eventually(lambda: sql(production, count) > restored)
    section = {"user": "nobody", "settings.event_scheduler": "ON"}
    with staging_of(root, engine, section) as (staging, messages):
        assert "these are turned off: the event app.tick\n" in messages
        at_start = sql(staging, count)
        for _ in primaries(staging):
            assert sql(staging, "SELECT @@event_scheduler") == ["ON"]
            assert sql(staging, "SELECT status FROM information_schema.events") == ["DISABLED"]
            assert sql(staging, count) == at_start
