"""Programs that are replaced under running servers, in private copies of the installations.

tests/integration/deployment/test_package_updates.py does the same with real packages.
"""

import re
import shutil
import subprocess
import time
from pathlib import Path

import pytest
from tests import servers
from tests.integration.membership.conftest import root  # noqa: F401 - a fixture.
from tests.integration.upgrade.support import (
    WITHIN_S,
    Ledger,
    as_superuser,
    last_job,
    newer,
    run,
    sql,
    started,
)
from tests.polling import until

from primacy.engines.postgresql.programs import find_bin_dir

pytestmark = [pytest.mark.integration, pytest.mark.servers]

SYMBOL, RENAMED_SYMBOL = b"WalReceiverFunctions", b"WalReceiverFunctiooR"
"""The new name has the same ELF hash, so only the old server fails to load the new library."""


def install(path, content=None):
    """Put a new file in place, as a package manager does."""
    new = path.with_suffix(".new")
    new.write_bytes(path.read_bytes() if content is None else content)
    new.chmod(0o755)
    new.replace(path)


@pytest.fixture
def programs(root):  # noqa: F811 - a fixture.
    system = find_bin_dir().parent
    own = root / system.relative_to("/")
    shutil.copytree(system, own, ignore=shutil.ignore_patterns("bitcode"))
    (root / "usr/share").symlink_to("/usr/share")
    return own / "bin"


def postgresql(programs):
    return started(
        "postgresql", settings={"postgresql": {"bin_dir": str(programs)}}, is_older=False
    )


def update_postgresql(programs):
    for path in (programs / "postgres", programs.parent / "lib/libpqwalreceiver.so"):
        assert SYMBOL in path.read_bytes()
        install(path, path.read_bytes().replace(SYMBOL, RENAMED_SYMBOL))


def status(cluster):
    time.sleep(1)  # Each call is a process, which would otherwise occupy a processor.
    return run(cluster, "status", code=None)


def finding(cluster, text):
    def look():
        findings = status(cluster)["findings"]
        return next((each for each in findings if text in each["message"]), None)

    return until(look, text, within_s=WITHIN_S)


def wait_until_well(cluster):
    def is_well():
        return not status(cluster)["problems"]

    until(is_well, "no problem", within_s=WITHIN_S)


def server_pids(cluster):
    return {node: cluster.processes.pids(node)["database"] for node in cluster.nodes}


def test_failover_after_an_update_ends_with_writes_also_to_unlogged_tables(programs):
    with postgresql(programs) as cluster, Ledger(cluster) as ledger:
        sql(cluster, "CREATE UNLOGGED TABLE cache (id serial PRIMARY KEY)")
        update_postgresql(programs)
        cluster.kill()
        ledger.check()
        assert sql(cluster, "INSERT INTO cache DEFAULT VALUES RETURNING id") == [1]
        assert finding(cluster, "replaced by another build")["is_problem"]


@pytest.mark.soak
def test_update_waits_for_a_pause_slots_and_unlogged_rows(programs):
    with postgresql(programs) as cluster, Ledger(cluster) as ledger:
        primary, before = cluster.primary, server_pids(cluster)
        for name in ("cache", "locks"):
            sql(cluster, f"CREATE UNLOGGED TABLE {name} AS SELECT 1 AS n")
        sql(cluster, "DELETE FROM locks")
        as_superuser(cluster, primary, "SELECT pg_create_physical_replication_slot('outside')")
        run(cluster, "pause")
        update_postgresql(programs)
        finding(cluster, "the update waits because the cluster is paused")
        run(cluster, "resume")

        waiting = finding(cluster, "a switchover would leave behind")["message"]
        assert waiting.endswith("physical slot outside, the contents of unlogged app.public.cache")
        assert [n for n, pid in server_pids(cluster).items() if pid == before[n]] == [primary]
        sql(cluster, "COMMENT ON TABLE cache IS 'primacy:disposable'")
        as_superuser(cluster, primary, "SELECT pg_drop_replication_slot('outside')")
        wait_until_well(cluster)
        assert set(server_pids(cluster).values()).isdisjoint(before.values())
        ledger.check()
        assert ledger.errors == []


@pytest.mark.soak
def test_update_stops_at_the_first_server_that_does_not_start(programs):
    with postgresql(programs) as cluster, Ledger(cluster) as ledger:
        before = server_pids(cluster)
        real = shutil.copy(programs / "postgres", programs / "real")
        refusal = '[ "$1" != -D ] || { echo "FATAL:  a faulty build" >&2; exit 1; }'
        install(programs / "postgres", f'#!/bin/sh\n{refusal}\nexec {real} "$@"\n'.encode())
        finding(cluster, ") has failed")
        job = last_job(cluster)
        assert "a faulty build" in job["error"]
        ledger.check()
        del before[job["params"]["node"]]
        assert {node: cluster.processes.pids(node)["database"] for node in before} == before

        install(programs / "postgres", real.read_bytes())
        run(cluster, "jobs", "resume", job["id"])
        wait_until_well(cluster)
        ledger.check()


@pytest.mark.soak
def test_missing_programs_and_another_major_version_are_named(programs):
    with postgresql(programs) as cluster:
        sql(cluster, "CREATE TABLE t AS SELECT 1 AS n")
        kept = programs.rename(programs.with_name("kept"))
        assert "were not found" in finding(cluster, "would not start again")["message"]
        programs.symlink_to(newer("postgresql"))
        finding(cluster, "and it could not start again")
        stopped, emptied = cluster.replicas
        refusal = run(cluster, "restart", "--node", stopped, "--databases", code=1)
        assert "would not start again" in str(refusal)
        for node in (stopped, emptied):
            cluster.kill(node)
            if node == emptied:
                shutil.rmtree(cluster.config.state_dir(node) / "data")
            cluster.start(node, wait=False)
            assert finding(cluster, f"{node}: it needs PostgreSQL")["is_problem"]
        assert not (cluster.config.state_dir(emptied) / "data").exists()
        programs.unlink()
        kept.rename(programs)
        wait_until_well(cluster)
        assert sql(cluster, "TABLE t") == [1]


@pytest.mark.soak
def test_changed_collation_is_reported_until_repaired():
    with started("postgresql", is_older=False, nodes=1) as cluster:
        sql(cluster, 'CREATE TABLE t (name text COLLATE "de-x-icu" PRIMARY KEY)')
        older = "UPDATE pg_collation SET collversion = '1.0' WHERE collname = 'de-x-icu'"
        as_superuser(cluster, "a", older)
        remedy = finding(cluster, "de-x-icu of database app has changed from version 1.0")["remedy"]
        as_superuser(cluster, "a", *re.search(r"run (.*), and then (.*)\.", remedy).groups())
        until(lambda: "de-x-icu" not in str(run(cluster, "doctor", code=None)))


def copy_server(engine, prefix):
    system = servers.directory("mysql") if engine == "mysql" else Path("/usr")
    server = "bin/mysqld" if engine == "mysql" else "sbin/mariadbd"
    (prefix / server).parent.mkdir()
    for name in ("lib", "share", "bin/mysqlbinlog" if engine == "mysql" else "bin"):
        (prefix / name).symlink_to(system / name)
    return shutil.copy(system / server, prefix / server)


@pytest.mark.soak
@pytest.mark.parametrize("engine", ["mariadb", "mysql"])
def test_replicas_are_restarted_and_then_the_former_primary(engine, root):  # noqa: F811 - a fixture.
    server = copy_server(engine, root)
    settings = {engine: {"user": "nobody", "server": str(server)}}
    with started(engine, settings=settings) as cluster, Ledger(cluster) as ledger:
        primary, before = cluster.primary, server_pids(cluster)
        install(server)
        finding(cluster, "replaced by another build")
        wait_until_well(cluster)
        assert set(server_pids(cluster).values()).isdisjoint(before.values())
        assert last_job(cluster)["title"].startswith(f"Restart {primary} ")
        ledger.check()
        assert ledger.errors == []


@pytest.mark.soak
def test_mariadb_starts_a_new_major_version_only_with_consent(root):  # noqa: F811 - a fixture.
    (prefix := root / "usr").symlink_to("/usr")
    server = root / "mariadbd"
    server.write_text(f'#!/bin/sh\nexec {prefix}/sbin/mariadbd "$@" --basedir={prefix}\n')
    server.chmod(0o755)
    settings = {"mariadb": {"server": str(server), "client": str(prefix / "bin/mariadb")}}
    with started("mariadb", settings=settings, nodes=1) as cluster:
        sql(cluster, "CREATE TABLE t (n int PRIMARY KEY)", "INSERT INTO t VALUES (1)")
        run(cluster, "stop", "--node", "a", "--force")
        prefix.unlink()
        prefix.symlink_to(newer("mariadb").parent)
        cluster.start("a", wait=False)
        remedy = finding(cluster, "its data is of version")["remedy"]
        subprocess.run(remedy.split("`")[1], shell=True, check=True)
        wait_until_well(cluster)
        assert sql(cluster, "SELECT @@version FROM t")[0].startswith("11.8.")
