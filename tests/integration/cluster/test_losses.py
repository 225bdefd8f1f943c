"""Losing both replicas, the store's majority, or unreplicated writes."""

import asyncio
import json
import signal
from pathlib import Path

import pytest
from tests.freezing import freeze
from tests.integration.cluster.conftest import SETTINGS, Live, Shared
from tests.integration.cluster.http_client import asked

from primacy.demo.mariadb_client import TABLE
from primacy.model import Incarnation, NodeId

HISTORY = "SELECT * FROM primacy.epochs ORDER BY epoch"


def test_nothing_is_acknowledged_while_both_replicas_are_frozen(shared: Shared) -> None:
    async def scenario(live: Live) -> None:
        primary, replicas = live.primary, live.replicas
        for replica in replicas:
            live.cluster.signal_part(replica, "database", signal.SIGSTOP)
        await live.until(
            lambda: bool(live.observer.view().nodes[primary].blocked_on),
            "the primary says for whom its commits wait",
        )
        frozen_at_s = live.clock.wall_s()
        assert set(live.observer.view().nodes[primary].blocked_on) <= set(replicas)
        await live.until(lambda: live.clock.wall_s() > frozen_at_s + 2.0, "two seconds have passed")
        late = [line for line in live.acknowledged() if line.sent_s > frozen_at_s]
        assert late == []
        for replica in replicas:
            if "database" in live.cluster.pids(replica):
                live.cluster.signal_part(replica, "database", signal.SIGCONT)
        await live.healed()
        await live.nothing_lost()

    shared.run(scenario)


def test_primary_stops_without_store_majority_and_recovers(shared: Shared) -> None:
    async def scenario(live: Live) -> None:
        primary, replicas = live.primary, live.replicas
        for replica in replicas:
            live.cluster.signal_part(replica, "agent", signal.SIGKILL)
        await live.until(
            lambda: "database" not in live.cluster.pids(primary),
            "the guard ended the primary at its deadline",
        )
        ended_at_s = live.clock.wall_s()
        shown = live.command("status", "--json")
        assert shown.returncode != 0
        assert "majority" in shown.stdout + shown.stderr
        assert [line for line in live.acknowledged() if line.sent_s > ended_at_s] == []
        await live.until(lambda: _is_said_over_http(live, primary), "its agent says so too")
        for replica in replicas:
            live.cluster.start(replica)
        await live.healed()
        await live.nothing_lost()

    shared.run(scenario)


def _is_said_over_http(live: Live, node: NodeId) -> bool:
    """Return whether the surviving agent serves health checks and its member's stale status."""
    is_primary, said = asked(live, node, "/primary")
    is_running, _ = asked(live, node, "/health")
    is_alive, _ = asked(live, node, "/liveness")
    _, status = asked(live, node, "/status")
    told = (is_primary, is_running, is_alive, status["source"])
    return told == (503, 503, 200, node) and not said["is_store_current"]


@pytest.mark.soak
def test_primary_without_data_directory_steps_down_and_is_cloned(
    shared: Shared,
) -> None:
    async def scenario(live: Live) -> None:
        old, epoch = live.primary, live.epoch
        data = live.database.data_directory(old)
        data.rename(data.with_name("gone"))  # Its agent could still renew the lease.
        await live.until(lambda: live.epoch > epoch, "another primary is elected")
        await live.until(lambda: live.observer.primary is not None, "it accepts writes")
        await live.healed()
        assert live.primary != old
        await live.nothing_lost()

    shared.run(scenario)


@pytest.mark.soak
@pytest.mark.release
def test_errant_write_is_saved_reported_and_undone(shared: Shared) -> None:
    async def scenario(live: Live) -> None:
        epoch, replica = live.epoch, live.replicas[0]
        before = live.observer.view().nodes[replica].diverged_count
        said = live.sql(replica, f"INSERT INTO {TABLE} VALUES (-7, 'errant', 0)")
        assert "ERROR" not in said
        await live.until(
            lambda: live.observer.view().nodes[replica].diverged_count == before + 1,
            "it is counted",
        )
        await live.healed()
        told = json.loads(live.command("diverged", "list", "--json").stdout)["diverged"]
        listed = [each for each in told if each["is_errant"]]
        assert [(each["node"], each["count"]) for each in listed] == [(replica, 1)]
        # The node is rewound, or cloned if the primary admitted it too late for a rewind.
        assert listed[0]["ended"] in ("rewound", "cloned")
        assert "errant" in (Path(listed[0]["path"]).parent / "readable.sql").read_text()
        shown = live.command("status")
        assert "while it was a replica" in shown.stdout
        assert live.epoch == epoch, "the primary has lost nothing by it"
        assert all(-7 not in live.database.rows(node) for node in live.observer.nodes)
        await live.nothing_lost()

    shared.run(scenario)


@pytest.mark.soak
def test_dropping_internal_tables_causes_no_failover(shared: Shared) -> None:
    """The DROP replicates to all nodes."""

    async def scenario(live: Live) -> None:
        epoch, lives = live.epoch, _incarnations(live)
        history = live.sql(live.primary, HISTORY)
        told = await asyncio.to_thread(live.sql, live.primary, "DROP DATABASE primacy")
        assert "ERROR" not in told, told
        await live.until(
            lambda: all(live.sql(node, HISTORY) == history for node in live.observer.nodes),
            "every node has the history of the cluster again",
        )
        await live.healed()
        await live.nothing_lost()
        assert (live.epoch, _incarnations(live)) == (epoch, lives)

    shared.run(scenario)


def _incarnations(live: Live) -> dict[NodeId, Incarnation | None]:
    return {node: status.incarnation for node, status in live.observer.view().nodes.items()}


@pytest.mark.soak
def test_both_replicas_are_cloned_while_commits_wait_for_them(shared: Shared) -> None:
    """A backup of the primary cannot finish while a commit is in progress."""

    async def scenario(live: Live) -> None:
        epoch, replicas = live.epoch, live.replicas
        # Break both at once. Otherwise the first to be cloned would unblock the primary.
        making = [
            asyncio.to_thread(live.sql, replica, f"CREATE DATABASE mistake_of_{replica}")
            for replica in replicas
        ]
        assert await asyncio.gather(*making) == ["", ""]
        await live.until(lambda: live.epoch > epoch, "the primary begins anew")
        await live.healed()
        await live.nothing_lost()
        # If one of them becomes the next primary, its errant write becomes part of the history.
        left = {live.sql(node, "SHOW DATABASES LIKE 'mistake%'") for node in live.observer.nodes}
        assert len(left) == 1

    shared.run(scenario)


def test_lost_transactions_without_acknowledgements_are_counted_saved_and_shown(
    shared: Shared,
) -> None:
    async def scenario(live: Live) -> None:
        old, replicas, epoch = live.primary, live.replicas, live.epoch
        for replica in replicas:
            await freeze(live.cluster.pids(replica)["database"])
        _hang_up(live, old)  # A stopped replica would still find the data in its socket.
        # DDL cannot be undone, so this node will be cloned instead of rewound.
        assert "ERROR" not in live.sql(old, f"ALTER TABLE {TABLE} ADD COLUMN lost INT")
        await live.written_after(live.clock.wall_s() + 0.5)
        live.cluster.kill_host(old)
        for replica in replicas:
            if "database" in live.cluster.pids(replica):
                live.cluster.signal_part(replica, "database", signal.SIGCONT)
        await live.until(lambda: live.epoch > epoch, "the most advanced replica is promoted")
        await live.until(lambda: live.observer.primary is not None, "it accepts writes")
        live.cluster.start(old)
        await live.until(
            lambda: live.observer.view().nodes[old].diverged_count > 0, "the loss is counted"
        )
        await live.healed()
        listed = json.loads(live.command("diverged", "list", "--json").stdout)["diverged"]
        # A frozen replica that was killed may have missed the election, and have a loss of its own.
        listed = [each for each in listed if each["node"] == old]
        assert [each["ended"] for each in listed] == ["cloned"], json.dumps(listed)
        assert "DDL" in listed[0]["obstacle"]
        path = Path(live.observer.view().nodes[old].diverged_path)
        assert "INSERT INTO" in path.read_text()
        history = json.loads(live.command("history", "--json").stdout)
        assert any(entry["lost_count"] > 0 for entry in _entries(history))
        assert '"diverged_count"' in live.command("status", "--json").stdout

    shared.run(scenario, SETTINGS + "[durability]\nacks = 0\nwait_s = 1.0\n")


def _hang_up(live: Live, node: NodeId) -> None:
    """Close the connections of the node's replicas."""
    reading = "SELECT ID FROM information_schema.PROCESSLIST WHERE COMMAND LIKE 'Binlog Dump%'"
    for thread in live.sql(node, reading).split()[1:]:
        live.sql(node, f"KILL {thread}")


def _entries(told: object) -> list[dict[str, int]]:
    """`history --json` is a list, or an object that holds one."""
    if isinstance(told, dict):
        return next(value for value in told.values() if isinstance(value, list))
    assert isinstance(told, list)
    return told
