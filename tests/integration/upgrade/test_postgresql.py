"""Major upgrades of real PostgreSQL clusters, from version 15 to 18."""

import shutil
import socket
import subprocess
from pathlib import Path

import msgspec
import pytest
import tomlkit
from tests.integration.mariadb.conftest import folder_for_all
from tests.integration.upgrade.support import (
    WITHIN_S,
    Ledger,
    as_superuser,
    findings,
    newer,
    older,
    run,
    sql,
    started,
    versions,
)
from tests.polling import until

from primacy.clock import SystemClock
from primacy.coordination.jobs import Jobs
from primacy.local.cluster import run_blocking
from primacy.node.store.access import store_of
from primacy.operations.upgrade.request import Proposal, create_upgrade

pytestmark = [pytest.mark.integration, pytest.mark.servers]


def upgrade(cluster, *options, **expected):
    return run(cluster, "upgrade", "--bin-dir", newer("postgresql"), *options, **expected)


def majors(cluster):
    return {node: v and v.partition(".")[0] for node, v in versions(cluster).items()}


def inode(cluster, node, relative):
    return (cluster.config.state_dir(node) / "data/pgdata" / relative).stat().st_ino


def test_upgrade_keeps_writes_sessions_and_backups(tmp_path):
    with started("postgresql", backup=tmp_path / "archive") as cluster:
        primary = cluster.primary
        as_superuser(
            cluster, primary, "CREATE EXTENSION citext", "ALTER SYSTEM SET work_mem = '5MB'"
        )
        [path] = sql(
            cluster,
            "CREATE TABLE big AS SELECT g AS id, md5(g::text) FROM generate_series(1, 20000) g",
            "CREATE INDEX ON big (md5)",
            "CREATE UNLOGGED TABLE scratch AS SELECT 7 AS id",
            "CREATE TABLE parent (id int) PARTITION BY LIST (id)",
            "CREATE TABLE part PARTITION OF parent DEFAULT; INSERT INTO parent VALUES (1)",
            "CREATE VIEW activity AS SELECT pid, E'\\n;' AS text FROM pg_stat_activity",
            "SELECT lo_from_bytea(4242, 'large')",
            "VACUUM big",
            "SELECT pg_relation_filepath('big')",
        )
        cluster.wait_until_archived()
        with Ledger(cluster) as ledger:
            inodes = {node: inode(cluster, node, path) for node in cluster.nodes}
            early = run(cluster, "backup", "find", "big")["matches"][0]["before"]
            done = upgrade(cluster, "--yes")
            ledger.check()
            assert ledger.errors == []
            held = done["held"]
            assert majors(cluster) == {n: None if n == held else "18" for n in cluster.nodes}
            assert any("citext" in each for each in done["warnings"])
            assert sql(cluster, "SELECT id FROM scratch") == [7]
            assert sql(cluster, "SHOW work_mem") == ["5MB"]
            assert {"big", "parent"} <= set(sql(cluster, "SELECT tablename FROM pg_stats"))
            own = "SELECT 'primacy.heartbeat'::regclass::oid >= 16384"
            assert as_superuser(cluster, cluster.primary, own, database="postgres") == [True]
            assert "upgrade --finish" in str(run(cluster, "status")["findings"])
            assert "--finish" in upgrade(cluster, "--check", code=1)["blockers"][0]

            run(cluster, "upgrade", "--finish")
            cluster.wait_until_ready()
            assert set(majors(cluster).values()) == {"18"}
            assert {node: inode(cluster, node, path) for node in cluster.nodes} == inodes
            assert upgrade(cluster, "--yes")["method"] == "none"
            cluster.switchover(held, force=True)  # The unlogged table has a row.
            assert sql(cluster, "SELECT count(*) FROM big WHERE md5 > ''") == [20000]
            assert sql(cluster, "SELECT convert_from(lo_get(4242), 'UTF8')") == ["large"]
            cluster.kill()
            ledger.check()
            cluster.start()
        check_restores(cluster, ledger, early, tmp_path)


def check_restores(cluster, ledger, early, tmp_path):
    cluster.wait_until_archived()
    for name, target, version in (("now", (), "18"), ("early", ("--to-position", early), "15")):
        run(cluster, "restore", "--output", tmp_path / name, *target)
        assert (tmp_path / name / "PG_VERSION").read_text().strip() == version
    sql(cluster, "DROP TABLE ledger")
    cluster.wait_until_archived()
    position = run(cluster, "backup", "find", "drop table ledger")["matches"][-1]["before"]
    run(cluster, "restore", "--in-place", "--to-position", position, "--yes")
    assert set(ledger.acknowledged) <= set(sql(cluster, "SELECT id FROM ledger"))
    run(cluster, "restore", "--in-place", "--to-position", early, "--yes")
    cluster.wait_until_ready()
    assert set(majors(cluster).values()) == {"15"}


def apply_settings(cluster, **settings):
    tree = tomlkit.parse(cluster.config_path.read_text())
    old = tree["postgresql"]["settings"]
    need_a_restart = {name: old[name] for name in ("shared_buffers", "dynamic_shared_memory_type")}
    tree["postgresql"]["settings"] = need_a_restart | settings
    (copy := cluster.config_path.with_name("new.toml")).write_text(tomlkit.dumps(tree))
    return run(cluster, "config", "apply", copy)


@pytest.mark.soak
def test_rollback_that_loses_the_held_replica_returns_to_the_new_version():
    with started("postgresql") as cluster, Ledger(cluster) as ledger:
        held = upgrade(cluster, "--yes")["held"]
        ledger.advance()
        # The old server cannot start, although the replica's data and programs are in order.
        with socket.create_server(("127.0.0.1", cluster.config.node(held).database_address.port)):
            message = run(cluster, "upgrade", "--rollback", "--accept-loss", code=2)
        assert "with all of its writes" in message
        ledger.check()
        cluster.wait_until_ready()
        assert set(majors(cluster).values()) == {"18"}


@pytest.mark.filterwarnings("ignore:.*not taken over")
@pytest.mark.soak
def test_data_whose_first_superuser_has_another_name_and_a_short_timeout():
    with folder_for_all() as root:
        shutil.chown(root, "postgres")
        initdb = [older() / "initdb", "--no-sync", "-U", "shop", "-D", root / "old"]
        subprocess.run(initdb, user="postgres", cwd="/", check=True, capture_output=True)
        with started("postgresql", source=root / "old") as cluster:
            statements = ("CREATE DATABASE brief", "ALTER DATABASE brief SET statement_timeout = 1")
            as_superuser(cluster, cluster.primary, *statements, database="postgres")
            serializable = "ALTER ROLE ALL SET default_transaction_isolation = serializable"
            as_superuser(cluster, cluster.primary, serializable, database="postgres")
            upgrade(cluster, "--yes")
            first = "SELECT rolname FROM pg_roles WHERE oid = 10"
            assert as_superuser(cluster, cluster.primary, first, database="postgres") == ["shop"]


@pytest.mark.soak
@pytest.mark.release
def test_rollback_returns_to_the_old_version_and_saves_the_log():
    with started("postgresql") as cluster:
        sql(cluster, "CREATE TABLE orders AS SELECT 1 AS id")
        held = upgrade(cluster, "--yes")["held"]
        sql(cluster, "INSERT INTO orders VALUES (2)")
        apply_settings(cluster, io_combine_limit="64kB")  # The old version lacks it.
        assert "io_combine_limit" in run(cluster, "upgrade", "--rollback", "--accept-loss", code=2)
        apply_settings(cluster, work_mem="6MB", password_encryption="scram-sha-256")
        assert sql(cluster, "SHOW work_mem") == ["6MB"]
        assert "--finish" in run(cluster, "restart", "--rolling", "--databases", code=1)["detail"]
        cluster.switchover()
        assert run(cluster, "status")["problems"] == []

        cluster.kill(held)
        assert f"needs {held}" in run(cluster, "upgrade", "--rollback", "--accept-loss", code=2)
        sql(cluster, "INSERT INTO orders VALUES (3)")
        cluster.start(held)
        assert "--accept-loss" in run(cluster, "upgrade", "--rollback", code=2)

        assert run(cluster, "upgrade", "--rollback", "--accept-loss")["primary"] == held
        cluster.wait_until_ready()
        assert set(majors(cluster).values()) == {"15"}
        assert sql(cluster, "SELECT id FROM orders") == [1]
        [saved] = run(cluster, "status", code=1)["diverged"]
        assert "app.public.orders" in saved["tables"]
        assert list(Path(saved["path"]).parent.glob("0*"))

        upgrade(cluster, "--yes")
        assert sql(cluster, "SELECT id FROM orders") == [1]


@pytest.mark.soak
def test_check_lists_every_obstacle():
    settings = {"postgresql": {"settings": {"vacuum_defer_cleanup_age": 1}}}
    with started("postgresql", settings=settings, is_older=False) as cluster:
        as_superuser(
            cluster,
            cluster.primary,
            "SELECT pg_create_logical_replication_slot('feed', 'pgoutput')",
            "SELECT pg_create_physical_replication_slot('outside')",
            "CREATE EXTENSION adminpack",
            "CREATE VIEW monitor AS SELECT buffers_backend FROM pg_stat_bgwriter",
            "ALTER DATABASE app SET force_parallel_mode = off",
            'CREATE TABLE names (name text COLLATE "en-x-icu" PRIMARY KEY)',
            "BEGIN; CREATE TABLE pending (); PREPARE TRANSACTION 'forgotten'",
        )
        until(
            lambda: sql(
                cluster, "SELECT 1 FROM pg_prepared_xacts WHERE age(now(), prepared) > '5s'"
            )
        )
        found = upgrade(cluster, "--check", code=1)
        for name in (
            "feed",
            "adminpack",
            "monitor",
            "force_parallel_mode",
            "vacuum_defer",
            "icu",
            "forgotten",
        ):
            assert any(name in each for each in found["blockers"]), (name, found["blockers"])
        assert "outside" in str(found["warnings"])
        assert upgrade(cluster, "--yes", code=1)["is_done"] is False
        assert run(cluster, "jobs") == []


@pytest.mark.soak
def test_failure_of_pg_upgrade_goes_back_with_nothing_lost():
    with started("postgresql") as cluster, Ledger(cluster) as ledger:
        sql(cluster, "CREATE TABLE typed (owner aclitem)")
        assert "aclitem" in str(upgrade(cluster, "--check", code=1)["blockers"])
        # The column has been removed since, which only loading the schema finds.
        view = "CREATE VIEW mixed AS SELECT buffers_backend FROM pg_stat_bgwriter, scratch"
        sql(cluster, "DROP TABLE typed", "CREATE UNLOGGED TABLE scratch AS SELECT 7 AS id", view)
        [blocker] = upgrade(cluster, "--check", code=1)["blockers"]
        assert "VIEW mixed of database app" in blocker
        assert "buffers_backend" in blocker
        sql(cluster, "DROP VIEW mixed")
        proposal = msgspec.convert(upgrade(cluster, "--check"), Proposal)
        sql(cluster, view)  # The schema changes between the check and the upgrade.

        async def create_job():
            async with store_of(cluster.config) as store:
                return await create_upgrade(Jobs(store, SystemClock()), proposal)

        primary = cluster.primary
        as_superuser(cluster, primary, "ALTER SYSTEM SET work_mem = '5MB'")
        message = run(cluster, "jobs", "resume", run_blocking(create_job()).id, code=2)
        assert "buffers_backend" in message
        assert "VIEW mixed" in message
        assert "nothing was lost." in message
        ledger.check()
        assert sql(cluster, "SELECT id || current_setting('work_mem') FROM scratch") == ["75MB"]
        cluster.wait_until_ready()
        assert set(majors(cluster).values()) == {"15"}
        assert findings(cluster, "jobs") == []


@pytest.mark.soak
def test_two_nodes_need_a_verified_backup(tmp_path):
    with started("postgresql", nodes=2, backup=tmp_path / "archive") as cluster:
        sql(cluster, "CREATE TABLE orders AS SELECT 1 AS id")
        assert "backup verify" in upgrade(cluster, "--check", code=1)["blockers"][0]
        run(cluster, "backup", "verify")
        until(lambda: not upgrade(cluster, "--check", code=None)["blockers"], within_s=WITHIN_S)
        assert upgrade(cluster, "--yes")["held"] is None
        assert set(majors(cluster).values()) == {"18"}
        assert sql(cluster, "SELECT id FROM orders") == [1]
        assert run(cluster, "status")["problems"] == []
