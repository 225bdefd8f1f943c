"""`primacy verify` on real clusters of every engine."""

import os
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing

import pytest
from tests.integration.verification.databases import (
    PLANTED,
    cli,
    connect,
    engine_of,
    plant_differences,
    remove_table_file,
    sql,
    started,
    write_unlogged,
    writing,
)
from tests.polling import until

from primacy.errors import Unavailable
from primacy.operations.verify.mysql import reader_for
from primacy.verification.model import Range, TableName

pytestmark = pytest.mark.integration

_SOAK = [pytest.mark.servers, pytest.mark.soak]
SERVERS = [
    "sqlite",
    pytest.param("postgresql", marks=pytest.mark.servers),
    pytest.param("mariadb", marks=pytest.mark.servers),
    pytest.param("mysql", marks=_SOAK),
]
NEWEST = [
    pytest.param(each, marks=_SOAK) for each in ("postgresql-18", "mariadb-newest", "mysql-newest")
]
VERSIONED = (
    "CREATE TABLE versioned (id INT PRIMARY KEY, s BIGINT UNSIGNED AS ROW START,"
    " e BIGINT UNSIGNED AS ROW END, PERIOD FOR SYSTEM_TIME (s, e)) WITH SYSTEM VERSIONING"
)
"""Each node stores its own transaction IDs. Few tests can have it, because `status` fails."""


def verify(cluster):
    return cli(cluster, "verify", "--json")


def results(report, of="nodes"):
    return {node: each["result"] for node, each in report[of].items()}


def table_of(difference):
    return difference["table"].rpartition(".")[2]


def compared_at(cluster):
    comparison = cli(cluster, "status", "--json")[1]["comparison"]
    return {
        node: each["compared_at_s"] for node, each in (comparison or {"nodes": {}})["nodes"].items()
    }


def wait_until_replaced(cluster, node, report):
    def is_replaced():
        status = cli(cluster, "status", "--json")[1]
        is_new = (
            status["comparison"]["nodes"][node]["incarnation"]
            != report["nodes"][node]["incarnation"]
        )
        return is_new and all(each["is_healthy"] for each in status["nodes"])

    until(is_replaced, within_s=240)


@pytest.mark.soak_on("postgresql", "mariadb")
@pytest.mark.parametrize("server", [*SERVERS, *NEWEST])
def test_verify_finds_only_planted_rows_while_writes_continue(server):
    with started(server) as cluster:
        node = cluster.replicas[0]
        assert "last compared: never" in cli(cluster, "status")[1]
        if engine_of(cluster) == "mariadb":
            sql(cluster, VERSIONED, "INSERT INTO versioned (id) VALUES (1), (2)")
        plant_differences(cluster, node)
        with writing(cluster):
            code, report = verify(cluster)
        assert code == 1
        assert results(report) == dict.fromkeys(cluster.nodes, "equal") | {node: "wrong"}
        assert set(results(report, "members").values()) == {"equal"}
        assert {table_of(each) for each in report["differences"]} == set(PLANTED)
        assert all(each["wrong"] == [node] for each in report["differences"])
        details = dict.fromkeys(PLANTED, "")
        for each in report["differences"]:
            details[table_of(each)] += " ".join(each["details"])
        row = "" if engine_of(cluster) == "postgresql" else "row 700"
        changed = "is missing" if engine_of(cluster) == "postgresql" else "has other values"
        assert f"{row} {changed} on {node}" in details["changed"]
        assert f"{row} is missing on {node}" in details["missing"]
        assert f"{row} exists only on {node}" in details["extra"]
        assert compared_at(cluster)[cluster.primary] == report["finished_at_s"]
        if engine_of(cluster) == "sqlite":
            wait_until_replaced(cluster, node, report)
            assert verify(cluster)[0] == 0


@pytest.mark.soak
@pytest.mark.release
def test_background_comparison_outvotes_the_primary():
    with started("sqlite", {"verify": {"every_s": 20}}) as cluster:
        until(lambda: compared_at(cluster))
        node = cluster.replicas[0]
        write_unlogged(cluster, node, "UPDATE orders SET amount = 9000 WHERE id = 700")
        cluster.switchover(node)
        amount = "SELECT amount FROM orders WHERE id = 700"
        until(lambda: cluster.primary != node and sql(cluster, amount) == [(700,)], within_s=240)


@pytest.mark.soak
@pytest.mark.servers
@pytest.mark.parametrize("server", ["postgresql", "mariadb", "mysql"])
def test_a_node_that_has_lost_the_file_of_a_table_is_replaced(server):
    with started(server) as cluster:
        node = cluster.replicas[0]
        remove_table_file(cluster, node, "copied")
        code, report = verify(cluster)
        assert code == 1
        assert [each["reason"] for each in report["unchecked"] if not each["is_lasting"]] == []
        assert results(report) == dict.fromkeys(cluster.nodes, "equal") | {node: "wrong"}
        until(lambda: list(cluster.config.state_dir(node).glob("kept/*")), within_s=240)


@pytest.mark.soak
@pytest.mark.servers
@pytest.mark.parametrize("server", ["mariadb", "mysql"])
def test_former_primary_is_outvoted_only_after_a_later_equal_comparison(server):
    change = "UPDATE orders SET amount = -amount WHERE id = 700"
    with started(server) as cluster:
        former = cluster.primary
        assert verify(cluster)[0] == 0
        cluster.switchover()
        write_unlogged(cluster, former, change)
        assert set(results(verify(cluster)[1]).values()) == {"disputed"}
        assert f"primacy switchover --to {former}" in str(cli(cluster, "status", "--json"))

        write_unlogged(cluster, former, change)
        assert verify(cluster)[0] == 0
        write_unlogged(cluster, former, change)
        assert results(verify(cluster)[1])[former] == "wrong"


@pytest.mark.soak
@pytest.mark.servers
@pytest.mark.parametrize("server", ["mariadb", "mariadb-newest"])
def test_table_that_no_node_can_open_is_damage(server):
    with started(server, nodes=2) as cluster:
        sql(cluster, "CREATE TABLE parted (id INT PRIMARY KEY) PARTITION BY HASH (id) PARTITIONS 2")
        assert verify(cluster)[0] == 0
        for node in cluster.nodes:
            (cluster.config.state_dir(node) / "data/app/parted.par").write_bytes(b"x")
            write_unlogged(cluster, node, "FLUSH LOCAL TABLES parted")
        code, report = verify(cluster)
        assert code == 1
        damaged = {table_of(each): sorted(each["damaged"]) for each in report["differences"]}
        assert damaged == {"parted": cluster.nodes}


@pytest.mark.soak
def test_no_false_alarm_with_logged_statements_and_commits_that_wait_for_the_applier():
    settings = {"sqlite": {"logging": "statement"}, "durability": {"ack_on": "applied"}}
    with started("sqlite", settings) as cluster, writing(cluster, with_ddl=True):
        for _ in range(5):
            code, report = verify(cluster)
            assert (code, report["differences"], report["unchecked"]) == (0, [], [])


@pytest.mark.soak
def test_two_nodes_that_differ_are_both_reported_and_both_kept():
    with started("sqlite", nodes=2) as cluster:
        write_unlogged(cluster, cluster.replicas[0], "CREATE INDEX stray ON orders (amount)")
        code, text = cli(cluster, "verify")
        assert code == 1
        assert "the definitions" in text
        assert "with no majority" in text
        assert set(results(verify(cluster)[1]).values()) == {"disputed"}


@pytest.mark.servers
@pytest.mark.soak
@pytest.mark.parametrize("server", ["mariadb", "mysql", "mysql-newest"])
def test_a_range_is_not_pinned_while_a_writer_holds_one_of_its_rows(server):
    whole = Range(TableName("", "app", "queue"))
    with (
        started(server, nodes=1) as cluster,
        closing(reader_for(cluster.config, cluster.primary)) as reader,
        closing(connect(cluster)) as writer,
    ):
        writer.begin()
        writer.query("INSERT INTO queue VALUES (3)")
        with pytest.raises(Unavailable, match="Lock wait timeout"), reader.pin(whole, ()):
            pass
        writer.commit()
        with reader.pin(whole, ()):
            assert reader.digest(whole).rows == 1


@pytest.mark.soak
def test_a_node_that_is_down_is_reported_as_not_compared():
    with started("sqlite") as cluster:
        node = cluster.kill(cluster.replicas[0])
        code, report = verify(cluster)
        assert code == 1
        expected = dict.fromkeys(cluster.nodes, "equal") | {node: "incomplete"}
        assert results(report) == results(report, "members") == expected
        assert compared_at(cluster)[node] is None


@pytest.mark.soak
@pytest.mark.parametrize("server", SERVERS)
def test_no_false_alarm_in_three_minutes_of_writes_ddl_and_switchovers(server):
    """Every other comparison is slow enough for a switchover to interrupt it."""
    with started(server) as cluster, writing(cluster, with_ddl=True) as statements:
        deadline_s = time.monotonic() + float(os.environ.get("SOAK_SECONDS", "180"))
        reports = []
        while time.monotonic() < deadline_s:
            is_interrupted = len(reports) % 2
            with ThreadPoolExecutor(1) as threads:
                rate = ("--mb-s", "0.5") * is_interrupted
                verifying = threads.submit(cli, cluster, "verify", "--json", *rate)
                if is_interrupted:
                    wait([verifying], timeout=4)
                    cluster.switchover()
                reports.append(verifying.result()[1])
            assert reports[-1]["differences"] == []
            assert set(results(reports[-1], "members").values()) == {"equal"}
        incomplete = [(each["nodes"], each["unchecked"]) for each in reports if not each["ok"]]
        print(f"{len(reports)} comparisons, {statements} statements, incomplete: {incomplete}")  # noqa: T201 - for the soak's log.
        assert len(incomplete) <= len(reports) // 2
