"""A cluster that is started from copies of the nodes' disks leaves the archive alone."""

import pytest
from tests.integration.backup import clusters as in_place
from tests.integration.backup.clusters import orders, run, sql, start, status
from tests.integration.backup.snapshots import copy, roll_forward, stop
from tests.polling import until

pytestmark = [pytest.mark.integration, pytest.mark.soak]
engine = in_place.engine


def contents(archive):
    return {each: each.stat().st_mtime_ns for each in archive.rglob("*")}


def problems(cluster):
    return str(status(cluster).get("problems"))


@pytest.mark.release
def test_nodes_move_one_at_a_time_but_not_all_at_once(tmp_path, monkeypatch):
    monkeypatch.setenv("PRIMACY_MACHINE_ID", "original")
    with start(tmp_path) as cluster:
        sql(cluster, "CREATE TABLE orders (id int PRIMARY KEY)")
        monkeypatch.setenv("PRIMACY_MACHINE_ID", "replacement")
        cluster.start(moved := cluster.stop(cluster.replicas[0]))
        cluster.switchover(moved)
        run(cluster, "backup", "create")
        stop(cluster)

        before = contents(tmp_path / "archive")
        monkeypatch.setenv("PRIMACY_MACHINE_ID", "clone")
        cluster.start()
        sql(cluster, "INSERT INTO orders VALUES (1)")
        until(
            lambda: (
                "other machines" in problems(cluster) or contents(tmp_path / "archive") != before
            )
        )
        assert contents(tmp_path / "archive") == before
        assert "backup resume" in run(cluster, "backup", "prune", "--retention-days", 0, code=1)

        assert run(cluster, "backup", "resume")["confirmed"] == cluster.nodes
        until(lambda: problems(cluster) == "[]")
        assert run(cluster, "backup", "find", "INSERT INTO orders")["total"] == 1


@in_place.ALL_ENGINES
def test_copy_that_is_seconds_old_does_not_displace_the_original(engine, tmp_path):
    """The machine is the same, as it seems to be in containers, and there was no election."""
    with start(tmp_path, engine, nodes=1) as cluster:
        sql(cluster, "CREATE TABLE orders (id int PRIMARY KEY)", "INSERT INTO orders VALUES (1)")
        run(cluster, "backup", "create")
        node = cluster.config.state_dir("a")
        cluster.freeze("a")
        copy([node], tmp_path / "snapshot")
        cluster.heal()
        for number in (2, 3, 4):
            sql(cluster, f"INSERT INTO orders VALUES ({number})")
            cluster.wait_until_archived()
        stop(cluster)
        copy([tmp_path / "snapshot" / node.name], node.parent)
        heads = contents(tmp_path / "archive/head")
        cluster.start()

        def is_displaced():
            return contents(tmp_path / "archive/head") != heads

        until(lambda: "newer than all" in problems(cluster) or is_displaced())
        assert not is_displaced()
        roll_forward(cluster)
        assert orders(cluster) == [1, 2, 3, 4]
