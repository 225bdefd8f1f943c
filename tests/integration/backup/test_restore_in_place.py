"""`primacy restore --in-place` on real clusters of every engine."""

import json
import os
import signal
import subprocess
import time
from contextlib import closing, contextmanager

import pytest
from tests.integration.backup.clusters import (
    ALL_ENGINES,
    REFUSALS,
    SERVERS,
    command,
    connect,
    orders,
    run,
    sql,
    start,
    status,
)
from tests.integration.backup.clusters import engine as engine
from tests.integration.membership.hosts import wait_for

import primacy
import primacy.driver
from primacy.local.group import local_group
from primacy.operations.restore import job as restore_job

pytestmark = pytest.mark.integration
soak = pytest.mark.soak


def drop_orders(cluster):
    """Make the mistake, and return the position before it. Orders 1, 3 and 4 existed then."""
    sql(
        cluster,
        "CREATE TABLE orders (id int PRIMARY KEY)",
        "INSERT INTO orders VALUES (1), (2), (3)",
        "DELETE FROM orders WHERE id = 2",
        "INSERT INTO orders VALUES (4)",
        "DROP TABLE orders",
        "CREATE TABLE later (id int PRIMARY KEY)",
        "INSERT INTO later VALUES (1)",
    )
    cluster.wait_until_archived()
    return run(cluster, "backup", "find", "drop table orders")["matches"][-1]["before"]


def restore(cluster, position, *options, **expected):
    return run(cluster, "restore", "--in-place", "--to-position", position, *options, **expected)


def wait_for_job(cluster, state):
    def found():
        jobs = [job for job in run(cluster, "jobs") if job["kind"] == "restore"]
        return jobs and jobs[-1]["state"] == state and jobs[-1]

    return wait_for(found)


def test_single_node_goes_back(tmp_path):
    with start(tmp_path, nodes=1) as cluster:
        sql(cluster, "CREATE TABLE orders (id)", "INSERT INTO orders VALUES (1)")
        target = f"@{time.time()}"
        sql(cluster, "DROP TABLE orders")
        done = run(cluster, "restore", "--in-place", "--to-time", target, "--yes")
        assert done["discards"]["statements"] == [{"text": "DROP TABLE orders", "transactions": 1}]
        assert orders(cluster) == [1]


@soak
@ALL_ENGINES
@pytest.mark.release
def test_dropped_table_comes_back_and_survives_a_failover(engine, tmp_path):
    with start(tmp_path, engine) as cluster:
        before = drop_orders(cluster)
        absent = cluster.kill(cluster.replicas[0])
        done = restore(cluster, before, "--yes")
        assert done["discards"]["transactions"] == 3
        assert "drop table" in done["discards"]["statements"][0]["text"].lower()
        assert any("passwords" in each for each in done["warnings"]) == (engine != "sqlite")
        assert done["new_backup"]
        assert orders(cluster) == [1, 3, 4]
        sql(cluster, "INSERT INTO orders VALUES (5)", "CREATE TABLE later (id int PRIMARY KEY)")
        cluster.start(absent)
        assert cluster.switchover(absent) == absent
        cluster.kill()
        cluster.wait_until_ready()
        assert orders(cluster) == [1, 3, 4, 5]
        assert sql(cluster, "SELECT count(*) FROM later") == [0]


@soak
@ALL_ENGINES
@pytest.mark.release_on("sqlite")
def test_both_histories_stay_restorable(engine, tmp_path):
    with start(tmp_path, engine) as cluster:
        sql(cluster, "CREATE TABLE orders (id int PRIMARY KEY)", "INSERT INTO orders VALUES (1)")
        time.sleep(1.1)  # The target is a time, and MariaDB's can be as coarse as a second.
        target = f"@{time.time()}"
        time.sleep(1.1)
        cluster.switchover()
        sql(cluster, "INSERT INTO orders VALUES (2)")
        first = run(cluster, "restore", "--in-place", "--to-time", target, "--yes")
        assert orders(cluster) == [1]
        cluster.wait_until_ready()
        sql(cluster, "INSERT INTO orders VALUES (3)")
        run(cluster, "backup", "prune")
        assert len(run(cluster, "backup", "list")["discarded"]) == 1

        second = restore(cluster, first["discarded_end"]["position"], "--yes")
        assert orders(cluster) == [1, 2]
        cluster.wait_until_ready()
        third = restore(cluster, second["discarded_end"]["position"], "--yes")
        assert orders(cluster) == [1, 3]
        # Each undoing lists the one write that the present data has and its target lacks.
        assert [each["discards"]["transactions"] for each in (first, second, third)] == [1, 1, 1]
        assert first["epoch"] < second["epoch"] < third["epoch"]
        cluster.wait_until_ready()
        run(cluster, "backup", "verify")
        copy = run(cluster, "restore", "--to-time", target, "--output", tmp_path / "copy")
        assert copy["position"] == first["position"]
        wait_for(lambda: not any(cluster.config_path.parent.rglob("old-data")))
        wait_for(lambda: not any(cluster.config_path.parent.rglob("restore")))


@soak
@ALL_ENGINES
def test_server_that_runs_without_its_agent_is_kept_out(engine, tmp_path):
    with start(tmp_path, engine) as cluster:
        before = drop_orders(cluster)
        stray, other = cluster.replicas
        agent = cluster.config.state_dir(stray) / "run/agent.pid"
        with suspended(int(agent.read_text().split()[0])):
            restore(cluster, before, "--yes")
            sql(cluster, "INSERT INTO orders VALUES (5)")
        cluster.wait_until_ready()
        cluster.switchover(stray)
        assert orders(cluster) == [1, 3, 4, 5]
        sql(cluster, "CREATE TABLE later (id int PRIMARY KEY)")
        assert other in cluster.replicas


@contextmanager
def suspended(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@soak
def test_refusals_change_nothing(tmp_path):
    with start(tmp_path, nodes=1) as cluster:
        before = drop_orders(cluster)
        assert "pass --yes" in restore(cluster, before, code=2)
        assert not restore(cluster, before, "--dry-run")["is_done"]
        assert "not in the archived history" in restore(cluster, "7/3", "--yes", code=2)
        assert "after the end" in restore(cluster, "1/999999", "--yes", code=2)
        in_place = ("restore", "--in-place", "--yes")
        assert "before the oldest" in run(cluster, *in_place, "--to-time", "1 day ago", code=2)
        assert "needs --to-time" in run(cluster, *in_place, code=2)
        assert "cannot be combined" in restore(cluster, before, "-o", tmp_path / "x", code=2)
        run(cluster, "pause")
        assert "primacy resume" in restore(cluster, before, "--yes", code=2)
        run(cluster, "resume")
        assert sql(cluster, "INSERT INTO later VALUES (2)", "SELECT count(*) FROM later") == [2]
        assert "--in-place" not in json.dumps(run(cluster, "history"))


@soak
@ALL_ENGINES
@pytest.mark.not_on("mysql", reason="a shard is recognised by the same query as on MariaDB")
def test_every_shard_is_refused(engine, tmp_path):
    options = {"engine": engine, "nodes": 1, "backup": tmp_path / "archive", "timeout_s": 240}
    with local_group("shards", 2, **options) as group:
        for shard in group.members.values():
            refusal = run(shard, "restore", "--in-place", "--to-time", "now", "--yes", code=2)
            assert "sharded database" in refusal


@soak
def test_linked_site_is_refused(tmp_path):
    with local_group("sites", 2, nodes=1, backup=tmp_path / "archive") as group:
        refusal = run(group.first, "restore", "--in-place", "--to-time", "now", "--yes", code=2)
        assert "linked site" in refusal


@soak
@ALL_ENGINES
@pytest.mark.not_on("mysql", reason="the job fails and is cancelled by the same code as on MariaDB")
def test_failed_restore_keeps_writes_stopped_until_it_is_cancelled(engine, tmp_path):
    with start(tmp_path, engine) as cluster:
        before, primary = drop_orders(cluster), cluster.primary
        part = min((tmp_path / "archive").rglob("part.000000"))
        intact = part.read_bytes()
        part.write_bytes(intact[:-20] + bytes(20))
        assert "nothing has been discarded" in restore(cluster, before, "--yes", code=2)
        epoch = status(cluster)["epoch"]
        cluster.start(cluster.kill(primary), wait=False)
        wait_for(lambda: f"stopped writes at {epoch + 1}/" in json.dumps(status(cluster)))
        with pytest.raises(REFUSALS):
            sql(cluster, "INSERT INTO later VALUES (2)")
        job = wait_for_job(cluster, "failed")["id"]
        assert f"`primacy jobs cancel {job}`" in json.dumps(status(cluster)["findings"])
        run(cluster, "jobs", "cancel", job)
        cluster.wait_until_ready()
        assert job not in json.dumps(status(cluster)["findings"])
        assert sql(cluster, "INSERT INTO later VALUES (3)", "SELECT max(id) FROM later") == [3]

        restore(cluster, before, "--yes", code=2)
        part.write_bytes(intact)
        run(cluster, "jobs", "resume", wait_for_job(cluster, "failed")["id"])
        assert orders(cluster) == [1, 3, 4]


@soak
def test_restore_that_cannot_start_is_given_another_target(tmp_path):
    with start(tmp_path) as cluster:
        before = drop_orders(cluster)
        earlier = run(cluster, "backup", "find", "delete from orders")["matches"][-1]["before"]
        obstacles = [cluster.config.state_dir(node) / "incoming" for node in cluster.nodes]
        for path in obstacles:
            path.touch()
        assert "The cluster is down" in restore(cluster, before, "--yes", code=2)
        job = wait_for_job(cluster, "failed")["id"]
        assert "cannot be undone" in run(cluster, "jobs", "cancel", job, code=2)
        for path in obstacles:
            path.unlink()
        assert restore(cluster, earlier, "--yes")["job"] == job
        assert orders(cluster) == [1, 2, 3]


@soak
def test_present_state_that_the_archive_cannot_restore_is_not_discarded(tmp_path):
    with start(tmp_path, nodes=1) as cluster:
        before = drop_orders(cluster)
        done = restore(cluster, before, "--yes")
        end, parts = done["discarded_end"]["position"], tmp_path / "archive/blocks"
        run(cluster, "backup", "create")  # The nodes then have no reason to take another.
        intact = {
            part: part.read_bytes()
            for part in parts.glob("*/part.000000")
            if part.parent.name != done["backup"]
        }
        for part, data in intact.items():
            part.write_bytes(data[:-20] + bytes(20))
        assert "present state" in restore(cluster, end, "--yes", code=2)
        run(cluster, "jobs", "cancel", wait_for_job(cluster, "failed")["id"])
        for part, data in intact.items():
            part.write_bytes(data)
        cluster.wait_until_ready()
        (parts / done["backup"] / "part.000000").unlink()
        assert "is incomplete" in restore(cluster, end, "--dry-run", code=2)
        assert orders(cluster) == [1, 3, 4]


@soak
@pytest.mark.parametrize(
    ("step", "victims"), [(1, "primary"), (3, "all"), (4, "primary"), (4, "all")]
)
def test_cluster_finishes_the_job_after_crashes(step, victims, tmp_path):
    with start(tmp_path) as cluster:
        before, primary = drop_orders(cluster), cluster.primary
        argv = command(cluster, "restore", "--in-place", "--to-position", before, "--yes")
        with subprocess.Popen(argv, stderr=subprocess.PIPE, text=True) as process:
            assert any(f"[{step}/4]" in line for line in process.stderr)
            time.sleep(0.05)  # So that the step's first transaction has probably been sent.
            process.kill()
        for node in cluster.nodes if victims == "all" else [primary]:
            cluster.kill(node)
        if victims == "all":
            cluster.start(wait=False)
        wait_for_job(cluster, "done")
        cluster.start()
        assert orders(cluster) == [1, 3, 4]


@soak
@pytest.mark.parametrize("engine", SERVERS[:1], indirect=True)
def test_preview_counts_from_a_target_before_an_earlier_restore(engine, tmp_path):
    with start(tmp_path, engine, nodes=1) as cluster:
        before = drop_orders(cluster)
        earlier = run(cluster, "backup", "find", "delete from orders")["matches"][-1]["before"]
        restore(cluster, before, "--yes")
        sql(cluster, "CREATE UNLOGGED TABLE cache AS SELECT 1 AS n")
        discards = restore(cluster, earlier, "--dry-run")["discards"]
        texts = [each["text"] for each in discards["statements"]]
        assert texts == ["DELETE FROM orders", "INSERT INTO orders", "CREATE TABLE cache"]
        assert discards["emptied_tables"] == ["app.public.cache"]


@soak
def test_switch_waits_for_replicas_and_for_data_that_has_disappeared(tmp_path):
    with start(tmp_path, more={"durability": {"acks": 2}}) as cluster:
        before, primary = drop_orders(cluster), cluster.primary
        absent, obstacle = cluster.replicas[0], cluster.config.state_dir(primary) / "restore"
        argv = command(cluster, "restore", "--in-place", "--to-position", before, "--yes")
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        with subprocess.Popen(argv, **pipes) as process:
            assert any("[1/4]" in line for line in process.stderr)
            obstacle.touch()  # It holds the job at its third step.
            assert any("[3/4]" in line for line in process.stderr)
            cluster.kill(absent)
            time.sleep(restore_job.ALIVE_S)
            obstacle.unlink()
            assert any(f"waiting for {absent}, since" in line for line in process.stderr)
            [staged] = cluster.config_path.parent.glob("*/restore/*/data")
            staged.unlink()
            wait_for(staged.exists)
            run(cluster, "durability", "set", "--acks", 1)
            assert json.loads(process.communicate(timeout=300)[0])["is_done"]
        assert orders(cluster) == [1, 3, 4]


@soak
def test_remedy_leads_on_when_the_only_copy_of_the_restored_data_is_lost(tmp_path):
    with start(tmp_path, more={"durability": {"acks": 0}}) as cluster:
        before, primary = drop_orders(cluster), cluster.primary
        obstacles = [cluster.config.state_dir(node) / "incoming" for node in cluster.replicas]
        for path in obstacles:  # They keep the replicas from cloning.
            path.touch()
        argv = command(cluster, "restore", "--in-place", "--to-position", before, "--yes")
        with subprocess.Popen(
            argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        ) as process:
            wait_for_job(cluster, "done")
            process.kill()
        cluster.kill(primary)
        for path in obstacles:
            path.unlink()
        wait_for(lambda: "`primacy restore --in-place`" in json.dumps(status(cluster)["findings"]))
        assert restore(cluster, before, "--yes")["primary"] != primary
        assert sql(cluster, "INSERT INTO orders VALUES (5)") == []
        assert orders(cluster) == [1, 3, 4, 5]


@soak
def test_store_and_idempotency_keys_are_kept(tmp_path):
    def count_once(cluster):
        with closing(connect(cluster)) as connection:
            connection.execute("INSERT INTO counted VALUES (1)", idempotency_key=key)

    key = primacy.driver.idempotency_key()
    with start(tmp_path) as cluster:
        sql(cluster, "CREATE TABLE counted (n)")
        count_once(cluster)
        before = drop_orders(cluster)
        run(cluster, "kv", "put", "written-later", "kept")
        with primacy.lock(cluster.store_url, "job", ttl_s=30) as lock:
            earlier = lock.token
        restore(cluster, before, "--yes")
        count_once(cluster)
        assert sql(cluster, "SELECT count(*) FROM counted") == [1]
        assert "kept" in json.dumps(run(cluster, "kv", "get", "written-later"))
        with primacy.lock(cluster.store_url, "job", ttl_s=30) as lock:
            assert lock.token > earlier
