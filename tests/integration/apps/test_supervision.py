"""The agent's supervision of side processes, with the gateway as the service."""

import asyncio
import random
import socket
from contextlib import asynccontextmanager

import pytest
from tests.integration.apps.support import fetch
from tests.polling import until

from primacy.clock import SystemClock
from primacy.config import load
from primacy.daemon.agent_tasks.service_supervisor import supervise_services
from primacy.local.processes import processes_under, send
from primacy.node.components import Components
from primacy.runtime.ports import PortBlocks

pytestmark = pytest.mark.integration

CONFIG = """
cluster = {{name = "shop", engine = "sqlite", state_dir = "state"}}
durability.acks = 0
sqlite.http = {enabled}
nodes.a = {{host = "127.0.0.1", base_port = {base}}}
"""


def test_a_service_waits_for_its_port_outlives_the_agent_and_can_be_disabled(tmp_path):
    path, events = tmp_path / "primacy.toml", []
    (tmp_path / "primacy.secret").touch(0o600)
    (tmp_path / "primacy.secret").write_text("ab" * 32)

    @asynccontextmanager
    async def agent(enabled):
        path.write_text(CONFIG.format(enabled=enabled, base=base))
        parts = Components(load(path), path, "a", SystemClock(), lambda e: events.append(e.name))
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(supervise_services(parts))
            yield
            task.cancel()

    def answers():
        try:
            return fetch(f"http://127.0.0.1:{base + 9}/health")[0] == 200
        except OSError:
            return False

    async def main(other_program):
        async with agent("true"):
            await asyncio.to_thread(until, lambda: events)
            other_program.close()
            await asyncio.to_thread(until, answers)
        (process,) = processes_under(path)
        async with agent("true"):
            await asyncio.sleep(0.5)
            assert answers()
        assert (processes_under(path), events) == ([process], ["service-failed"])
        async with agent("false"):
            await asyncio.to_thread(until, lambda: "service-exited" in events)
        assert processes_under(path) == []

    with PortBlocks(random.Random()) as ports:
        base = ports.take_range(16)
        try:
            with socket.create_server(("127.0.0.1", base + 9)) as taken:
                asyncio.run(main(taken))
        finally:
            send(processes_under(path), 9)
