"""`on_timeout = "degrade"` on real servers: degrading, recovering and failing over."""

import asyncio
import json
import signal
from pathlib import Path

import pytest
from tests.integration.cluster.conftest import SETTINGS, Live, Shared, live_cluster

from primacy.model import NodeId
from primacy.replication.records import DURABILITY_KEY, DurabilityRecord, decoded

DEGRADING = SETTINGS + '[durability]\non_timeout = "degrade"\ntimeout_s = 1.0\n'


def stop_databases(live: Live, *nodes: NodeId) -> None:
    for node in nodes:
        live.cluster.signal_part(node, "database", signal.SIGSTOP)


def go_on(live: Live, *nodes: NodeId) -> None:
    """Resume the servers. One that was killed as hung has been replaced and is not stopped."""
    for node in nodes:
        if "database" in live.cluster.pids(node):
            live.cluster.signal_part(node, "database", signal.SIGCONT)


def durability(live: Live) -> DurabilityRecord:
    found = live.observer.view().durability
    assert found is not None
    return found


async def degraded(live: Live) -> None:
    await live.until(lambda: durability(live).is_degraded, "the degradation is recorded")
    await live.written_after(live.clock.wall_s())


async def nothing_acknowledged_before_the_record(live: Live, stopped_at_s: float) -> None:
    """Assert that no write is acknowledged before the degraded state is recorded.

    The ledger is read first, so its entries precede the linearizable read of the record.
    """
    async with asyncio.timeout(30):
        while True:
            late = [each for each in live.acknowledged() if each.sent_s > stopped_at_s]
            item = (await live.observer.store.range(DURABILITY_KEY)).items[0]
            if decoded(DurabilityRecord, item.value).is_degraded:
                return
            assert late == []
            await asyncio.sleep(0.02)


def test_degradation_is_recorded_first_ends_automatically_and_restricts_failover(
    shared: Shared,
) -> None:
    async def scenario(live: Live) -> None:
        primary, replicas, epoch = live.primary, live.replicas, live.epoch
        stop_databases(live, *replicas)
        await live.until(  # Commits block for only a second, so accept the record too.
            lambda: (
                bool(live.observer.view().nodes[primary].blocked_on) or durability(live).is_degraded
            ),
            "its commits wait",
        )
        await nothing_acknowledged_before_the_record(live, live.clock.wall_s())
        await degraded(live)
        said = live.command("status").stdout
        assert "degraded: no replica acknowledges" in said

        go_on(live, *replicas)
        await live.until(lambda: durability(live).acks == 1, "the policy's k again")
        await live.healed()
        assert live.epoch == epoch, "nothing was disturbed on the way there and back"
        await live.nothing_lost()

        stop_databases(live, *replicas)
        await degraded(live)
        live.cluster.kill_host(primary)
        go_on(live, *replicas)
        await live.until(
            lambda: all(
                f"only {primary} is certain to have" in live.observer.view().nodes[node].doing
                for node in replicas
            ),
            "both replicas say why they do not take over",
        )
        said = live.command("status").stdout
        assert f"{primary} was running without synchronous replicas" in said
        assert f"only {primary} is certain to have every write" in live.command("why").stdout
        live.cluster.start(primary)
        await live.healed()
        assert live.primary == primary
        await live.nothing_lost()

    shared.run(scenario, DEGRADING)


@pytest.mark.soak
@pytest.mark.release
def test_lossy_runtime_policy_reports_lost_writes(
    shared: Shared,
) -> None:
    async def scenario(live: Live) -> None:
        old, replicas, epoch = live.primary, live.replicas, live.epoch
        told = live.command("durability", "set", "--degrade-failover", "lossy", "--json")
        assert told.returncode == 0, told.stderr
        answer = json.loads(told.stdout)
        assert (answer["degrade_failover"], answer["source"]) == ("lossy", "operator")
        assert answer["is_in_force"]

        stop_databases(live, *replicas)
        await degraded(live)
        await live.written_after(live.clock.wall_s() + 0.5)
        live.cluster.kill_host(old)
        go_on(live, *replicas)
        await live.until(lambda: live.epoch > epoch, "a replica is promoted")
        await live.until(lambda: live.observer.primary is not None, "it accepts writes")
        history = json.loads(live.command("history", "--json").stdout)
        newest = max(history, key=lambda each: each["epoch"])
        assert "degrade_failover = lossy" in newest["may_have_lost"]
        assert "may lack acknowledged writes" in live.command("status").stdout

        live.cluster.start(old)
        await live.until(lambda: _ended(live) != "", "what it had alone is saved")
        await live.healed()
        listed = json.loads(live.command("diverged", "list", "--json").stdout)["diverged"]
        assert [each["ended"] for each in listed] == ["rewound"], listed
        assert listed[0]["count"] > 0
        assert listed[0]["node"] == old
        assert "INSERT INTO" in Path(listed[0]["path"]).read_text()
        shown = live.command("diverged", "show", listed[0]["id"])
        assert "as sent: INSERT INTO" in shown.stdout, shown.stderr
        assert listed[0]["id"] in live.command("status").stdout
        assert live.command("diverged", "dismiss").returncode == 0
        assert listed[0]["id"] not in live.command("status").stdout
        await same_rows(live)

    shared.run(scenario, DEGRADING)


def _ended(live: Live) -> str:
    """Return the outcome of the first divergence, or an empty string if there is none."""
    told = live.command("diverged", "list", "--json")
    found = json.loads(told.stdout)["diverged"] if told.returncode == 0 else []
    return str(found[0]["ended"]) if found else ""


async def same_rows(live: Live) -> None:
    """Wait until every node has the rows that the primary has now."""
    primary = set(await asyncio.to_thread(live.database.rows, live.primary))
    await live.until(
        lambda: all(primary <= set(live.database.rows(node)) for node in live.observer.nodes),
        "no node lacks what the primary had a moment ago",
    )


@pytest.mark.soak
async def test_two_data_nodes_and_witness_survive_loss_of_either_data_node() -> None:
    async with live_cluster(DEGRADING, witnesses=("c",)) as live:
        primary, (replica,) = live.primary, live.replicas
        said = live.command("status").stdout
        assert "two data nodes" in said
        epoch = live.epoch
        live.cluster.kill_host(replica)
        await degraded(live)
        live.cluster.start(replica)
        await live.until(lambda: durability(live).acks == 1, "the policy's k again")
        await live.healed()
        assert live.epoch == epoch
        await live.nothing_lost()

        live.cluster.kill_host(primary)
        await live.until(
            lambda: live.observer.primary == replica and durability(live).is_degraded,
            "the other leads, alone",
        )
        await live.nothing_lost()
        live.cluster.start(primary)
        await live.until(lambda: durability(live).acks == 1, "the policy's k again")
        await live.healed()
        await live.nothing_lost()
