"""After a return to snapshots, `restore --in-place` gets the later writes from the archive."""

import subprocess

import pytest
from tests.integration.backup import clusters as in_place
from tests.integration.backup.clusters import command, orders, run, sql, start, status
from tests.polling import until

pytestmark = [pytest.mark.integration, pytest.mark.soak]
engine = in_place.engine


def stop(cluster):
    cluster.wait_until_archived()
    for node in cluster.config.members:
        cluster.kill(node)


def copy(sources, folder):
    folder.mkdir(exist_ok=True)
    for source in sources:
        subprocess.run(["rm", "-rf", folder / source.name], check=True)
        subprocess.run(["cp", "-a", source, folder], check=True)


def advance(cluster, number):
    cluster.start()
    sql(cluster, f"INSERT INTO orders VALUES ({number})")
    stop(cluster)


def roll_forward(cluster):
    until(lambda: "newer than all nodes" in str(status(cluster).get("problems")), within_s=400)
    answer = status(cluster)
    assert "newer than all nodes" in answer["problems"][0]
    assert "Check the speed" not in str(answer)

    def is_accepted():
        argv = command(cluster, "restore", "--in-place", "--dry-run")
        done = subprocess.run(argv, capture_output=True, text=True)
        assert not done.returncode or "may still be writing" in done.stderr, done.stderr
        return not done.returncode

    until(is_accepted, within_s=200)
    assert "nothing was changed" in run(cluster, "restore", "--in-place", code=2)
    done = run(cluster, "restore", "--in-place", "--yes")
    assert done["is_forward"]
    assert done["new_backup"]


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
