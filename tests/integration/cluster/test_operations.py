"""Operator commands under load: reinit, a configuration change with restarts, and a report."""

import asyncio
import json
import tarfile
from collections.abc import Mapping
from pathlib import Path

import pytest
from tests.integration.cluster.conftest import Live, live_cluster, settings

from primacy.config import load
from primacy.health.diagnostics.report import known_secrets
from primacy.model import NodeId
from primacy.replication.records import NodeStatus
from primacy.security.redaction import SECRET_MIN

pytestmark = pytest.mark.soak

PATIENT = settings(lease_ttl_s=6.0)
"""A long lease, because these tests restart agents under load and do not test their speed."""


async def test_reinit_config_apply_and_report_under_load(tmp_path: Path) -> None:
    async with live_cluster(PATIENT) as live:
        await reinit(live)
        await apply(live)
        await restart_one(live)
        await report(live, tmp_path)


async def reinit(live: Live) -> None:
    node, before = live.replicas[0], live.observer.view().nodes
    refused = await asyncio.to_thread(live.command, "reinit", live.primary, "--yes")
    assert (refused.returncode, "is the primary" in refused.stderr) == (2, True), refused.stderr
    unsaid = await asyncio.to_thread(live.command, "reinit", node)
    assert (unsaid.returncode, "--yes" in unsaid.stderr) == (2, True), unsaid.stderr
    done = await asyncio.to_thread(live.command, "reinit", node, "--yes", "--timeout", "110")
    assert done.returncode == 0, done.stdout + done.stderr
    await live.until(
        lambda: live.observer.view().nodes[node].incarnation != before[node].incarnation,
        "it has a new life",
    )
    await live.healed()
    await live.nothing_lost()


async def apply(live: Live) -> None:
    """Distribute a changed configuration file and apply it node by node."""
    primary, before = live.primary, live.observer.view().nodes
    new = live.cluster.root / "new.toml"
    old = live.cluster.config_path.read_text()
    new.write_text(f"{old}\n[mariadb.settings]\nmax_connections = 333\n")
    done = await asyncio.to_thread(
        live.command, "config", "apply", str(new), "--json", within_s=150
    )
    assert done.returncode == 0, done.stdout + done.stderr
    told = json.loads(done.stdout)
    assert told["changed"] == ["mariadb.settings.max_connections: (absent) -> 333"]
    assert [each["node"] for each in told["restarted"]][-1] == primary
    assert live.cluster.config_path.read_text() == new.read_text()
    await live.until(lambda: _have_restarted(live, before), "every agent and server is another")
    await live.healed()
    assert live.primary == told["switched_to"] != primary
    for node in live.observer.nodes:
        assert "333" in await asyncio.to_thread(live.sql, node, "SELECT @@max_connections")
    await live.nothing_lost()


def _have_restarted(live: Live, before: Mapping[NodeId, NodeStatus]) -> bool:
    """Check the nodes' status reports, which may arrive after the command has finished."""
    after = live.observer.view().nodes
    return all(
        after[node].agent != before[node].agent
        and after[node].server_start != before[node].server_start
        for node in live.observer.nodes
    )


async def restart_one(live: Live) -> None:
    node, before = live.replicas[0], live.observer.view().nodes
    refused = await asyncio.to_thread(
        live.command, "restart", "--node", live.primary, "--databases"
    )
    assert (refused.returncode, "is the primary" in refused.stderr) == (1, True), refused.stderr
    done = await asyncio.to_thread(live.command, "restart", "--node", node, "--agents")
    assert done.returncode == 0, done.stdout + done.stderr
    await live.until(
        lambda: live.observer.view().nodes[node].agent != before[node].agent, "another agent"
    )
    await live.healed()


async def report(live: Live, tmp_path: Path) -> None:
    target = tmp_path / "bundle.tar.gz"
    done = await asyncio.to_thread(live.command, "report", "--output", str(target), "--json")
    assert done.returncode == 0, done.stderr
    with tarfile.open(target) as archive:
        files = {
            member.name.partition("/")[2]: file.read().decode()
            for member in archive.getmembers()
            if (file := archive.extractfile(member)) is not None
        }
    assert json.loads(files["status.json"])["primary"] == live.primary
    assert len(json.loads(files["history.json"])["epochs"]) >= 2
    assert "decided" in files[f"{live.primary}/agent.log"]
    assert "OPEN" in files[f"{live.primary}/page.txt"]
    everything = "\n".join(files.values())
    config = load(live.cluster.config_path)
    for secret in known_secrets(config):
        assert len(secret) < SECRET_MIN or secret not in everything
