"""An upgrade stops for the sharded drivers and gateways of release 0.8.0."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from primacy.cluster.diagnostics import SHARD_CLIENT
from primacy.deploy import tasks
from primacy.errors import Rejected
from primacy.health.doctor.results import warning


async def test_upgrade_waits_for_old_clients_to_reconnect_and_names_them(monkeypatch):
    found = warning(f"a: its {SHARD_CLIENT} 10.0.0.7 still runs an earlier release", "Upgrade it.")
    healthy = {"store": SimpleNamespace(members=[]), "diverged": []}
    answers = [SimpleNamespace(findings=each, **healthy) for each in ([], [found])]
    monkeypatch.setattr(tasks, "POLL_S", 0)
    monkeypatch.setattr(tasks, "load", str)
    monkeypatch.setattr(tasks, "store_of", nullcontext)
    monkeypatch.setattr(tasks, "is_sharded_below_10", AsyncMock(return_value=True))
    monkeypatch.setattr(tasks, "_status", AsyncMock(side_effect=answers))
    with pytest.raises(Rejected, match=r"gateway on 10\.0\.0\.7"):
        await tasks.status(config="primacy.toml", timeout_s=60, until_healthy=True)
