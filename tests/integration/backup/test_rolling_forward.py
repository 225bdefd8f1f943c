"""After a return to snapshots, `restore --in-place` gets the later writes from the archive."""

import pytest
from tests.integration.backup import clusters as in_place
from tests.integration.backup.clusters import orders, run, sql, start, status
from tests.integration.backup.snapshots import copy, roll_forward, stop
from tests.polling import until

pytestmark = [pytest.mark.integration, pytest.mark.soak]
engine = in_place.engine


def advance(cluster, number):
    cluster.start()
    sql(cluster, f"INSERT INTO orders VALUES ({number})")
    stop(cluster)


@in_place.ALL_ENGINES
def test_primary_of_the_snapshots_gives_way_to_the_archive(engine, tmp_path):
    """Its epoch has the same number as the archive's newest one."""
    with start(tmp_path, engine, nodes=1) as cluster:
        sql(cluster, "CREATE TABLE orders (id int PRIMARY KEY)", "INSERT INTO orders VALUES (1)")
        stop(cluster)
        copy([node := cluster.config.state_dir("a")], tmp_path / "snapshot")
        advance(cluster, 2)
        copy([tmp_path / "snapshot" / node.name], node.parent)
        cluster.start()
        sql(cluster, *(f"INSERT INTO orders VALUES ({each})" for each in range(100, 200)))

        roll_forward(cluster)
        assert orders(cluster) == [1, 2]
        sql(cluster, "INSERT INTO orders VALUES (3)")
        cluster.wait_until_archived()
        until(lambda: not status(cluster)["problems"])
        found = run(cluster, "backup", "find", "INSERT INTO orders")
        assert found["total"] == 3
        assert "needs --to-time" in run(cluster, "restore", "--in-place", code=2)


def test_cluster_that_cannot_elect_a_primary_rolls_forward(tmp_path):
    """The snapshots of the data are older than those of the store."""
    with start(tmp_path, more={"cluster": {"lease_ttl_s": 4.0}}) as cluster:
        nodes = [cluster.config.state_dir(each) for each in "abc"]
        sql(cluster, "CREATE TABLE orders (id int PRIMARY KEY)", "INSERT INTO orders VALUES (1)")
        stop(cluster)
        copy(nodes, snapshot := tmp_path / "snapshot")
        advance(cluster, 2)
        for node in nodes:
            copy([node / "store"], snapshot / node.name)
        advance(cluster, 3)
        copy([snapshot / each.name for each in nodes], nodes[0].parent)
        cluster.start(wait=False)
        until(lambda: "older copy" in str(status(cluster).get("problems")))
        assert status(cluster)["primary"] is None

        roll_forward(cluster)
        assert orders(cluster) == [1, 2, 3]
        until(lambda: not status(cluster)["problems"])
