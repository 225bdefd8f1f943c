"""The loss of a region, and the three ways to promote a disaster-recovery site."""

import json
import shutil
import subprocess
import sys
from types import SimpleNamespace

import pytest
from tests.integration.regions.support import as_json, command, query, start
from tests.polling import until

from primacy.config import load

pytestmark = pytest.mark.integration

PROMOTE = ("promote", "--site", "far")
WITNESS = {"database": False}


def with_dr_node(name, **nodes):
    return {
        "cluster": {"dr_site": "far"},
        "nodes": {name: {"site": "far", "voter": False}, **nodes},
        "durability": {"rpo_s": 600},
    }


def write_and_replicate(cluster, node):
    query(cluster.url, "CREATE TABLE t AS SELECT 1 AS id")
    url = f"primacy://{cluster.config.node(node).database_address}/db?target=replica"
    until(lambda: "t" in query(url, "SELECT name FROM sqlite_schema"))


def assert_writable_on(cluster, node):
    assert cluster.primary == node
    query(cluster.url, "INSERT INTO t VALUES (2)")
    assert query(cluster.url, "SELECT id FROM t") == [1, 2]


@pytest.mark.soak
def test_a_planned_promotion_loses_nothing():
    with start(settings=with_dr_node("c")) as cluster:
        write_and_replicate(cluster, "c")
        assert "primacy promote" in command(cluster, "switchover", "--to", "c").stderr
        copy = shutil.copy(cluster.config_path, cluster.config_path.with_name("admin.toml"))
        admin = SimpleNamespace(config_path=copy)
        assert as_json(admin, *PROMOTE, "--yes")["method"] == "switchover"
        assert load(copy).cluster.preferred_site == "far"
        assert_writable_on(cluster, "c")


@pytest.mark.soak
def test_promotion_without_a_majority_recovers_the_node():
    settings = with_dr_node("c", d={"site": "far", "voter": False})
    with start(nodes=4, settings=settings) as cluster:
        write_and_replicate(cluster, "c")
        cluster.kill("a")
        cluster.kill("b")
        refused = command(cluster, *PROMOTE, "--yes")
        assert (refused.returncode, "What is lost" in refused.stdout) == (2, True)
        done = as_json(cluster, *PROMOTE, "--accept-loss")
        assert (done["method"], done["lost_nodes"]) == ("recover", ["a", "b"])
        cluster.kill("d" if done["node"] == "c" else "c")
        cluster.processes.reload()
        cluster.start()
        assert_writable_on(cluster, done["node"])


@pytest.mark.soak
@pytest.mark.release
def test_promotion_with_a_majority_shows_the_loss_and_the_old_site_rejoins():
    settings = with_dr_node("c", d=WITNESS, e=WITNESS, f=WITNESS)
    with start(nodes=6, settings=settings) as cluster:
        write_and_replicate(cluster, "c")
        cluster.kill("c")
        for row in range(100, 120):
            query(cluster.url, f"INSERT INTO t VALUES ({row})")
        cluster.start("a")  # This waits for new reports.
        cluster.kill("b")
        cluster.kill("a")
        cluster.start("c", wait=False)
        plan = as_json(cluster, *PROMOTE, "--dry-run")
        assert (plan["method"], plan["is_done"]) == ("failover", False)
        assert 20 <= plan["behind"] < 100
        assert as_json(cluster, "status")["primary"] is None
        assert as_json(cluster, *PROMOTE, "--accept-loss")["is_done"]
        assert_writable_on(cluster, "c")
        cluster.start()
        assert {each["count"] for each in as_json(cluster, "status")["diverged"]} == {20}
        until(lambda: as_json(cluster, "status")["durability"]["acks"] == 1, "synchronous commits")


@pytest.mark.soak
def test_the_demo_loses_a_region_and_no_write():
    demo = [sys.executable, "-m", "primacy.cli.main", "demo", "--fault", "region", "--json"]
    done = subprocess.run(demo, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    (result,) = json.loads(done.stdout)["results"]
    assert result["acknowledged"] > result["lost"] == 0


@pytest.mark.soak
def test_the_sync_set_stays_outside_the_primary_site_through_switchovers():
    nodes = {name: {"site": "east" if name in "ab" else "west"} for name in "abcd"}
    settings = {"nodes": nodes, "durability": {"ack_from": "other-site"}}
    with start(nodes=4, settings=settings) as cluster:
        for primary, members in (("c", ["a", "b"]), ("a", ["c", "d"])):
            cluster.switchover(primary)
            assert as_json(cluster, "status")["durability"]["members"] == members
        assert cluster.switchover() == "b"
        assert command(cluster, "durability", "set", "--acks", "3").returncode == 2
