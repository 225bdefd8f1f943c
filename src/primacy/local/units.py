"""Run local nodes from their systemd unit files, without systemd.

The units are generated as for `primacy service install`, and their ExecStart lines are executed.
Stopping an agent also kills its process tree, as systemd would.
"""

import configparser
import os
import shlex
import shutil
import signal
import subprocess
import sys
from functools import cached_property
from pathlib import Path

import primacy
from primacy.daemon.systemd.units import UnitPaths, agent_unit, guard_unit
from primacy.errors import Unavailable
from primacy.local.nodes import GONE_WITHIN_S, LocalCluster
from primacy.model import NodeId
from primacy.runtime.processes import ProcessName, family, process_start_time


class UnitCluster(LocalCluster):
    """A `LocalCluster` whose agents are stopped and upgraded as they would be under systemd."""

    sources = Path(primacy.__file__).resolve().parents[1]
    """The directory from which newly started agents import primacy."""

    @cached_property
    def _launchers(self) -> dict[NodeId, subprocess.Popen[bytes]]:
        return {}

    def placed(self, node: NodeId) -> UnitPaths:
        return UnitPaths(
            cluster="test",
            node=node,
            python=Path(sys.executable),
            sources=self.sources,
            config=self.config_of(node),
            state_dir=self.nodes[node].state_dir,
        )

    def start(self, node: NodeId) -> None:
        """Start the agent's unit, and the launcher's unless it was already started."""
        self.reap(node)
        self.nodes[node].state_dir.mkdir(parents=True, exist_ok=True)
        if node not in self._launchers:
            self._launchers[node] = self._run(node, guard_unit(self.placed(node), ()))
        self._agents[node] = self._run(node, agent_unit(self.placed(node), ()))

    def _run(self, node: NodeId, unit: str) -> subprocess.Popen[bytes]:
        """Run the unit's ExecStart line with only the unit's environment."""
        parsed = configparser.ConfigParser(interpolation=None, strict=False)
        parsed.read_string(unit)
        (setting,) = shlex.split(parsed["Service"]["Environment"])
        name, _, value = setting.partition("=")
        with self.nodes[node].log.open("ab") as log:
            return subprocess.Popen(
                shlex.split(parsed["Service"]["ExecStart"]),
                env={name: value, "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def tree(self, node: NodeId) -> list[ProcessName]:
        """Return the processes of the agent's unit: the agent and its descendants."""
        pid = self._agents[node].pid
        return family(ProcessName(pid, process_start_time(pid) or 0))

    def stop_agent(self, node: NodeId) -> None:
        """Send SIGTERM to the agent, then SIGKILL to its descendants, like KillMode=mixed."""
        tree = self.tree(node)
        self._agents[node].terminate()
        try:
            self._agents[node].wait(GONE_WITHIN_S)
        except subprocess.TimeoutExpired as error:
            raise Unavailable(f"the agent of {node} did not exit", hint="See its log.") from error
        for name in tree:
            if process_start_time(name.pid) == name.started:
                os.kill(name.pid, signal.SIGKILL)

    def upgrade(self) -> None:
        """Copy the package to a new directory, from which later agents start."""
        target = self.root / "upgraded"
        shutil.copytree(self.sources / "primacy", target / "primacy")
        self.sources = target

    async def stop_all(self) -> None:
        for launcher in self._launchers.values():
            launcher.terminate()
        await super().stop_all()
        for launcher in self._launchers.values():
            launcher.wait(GONE_WITHIN_S)
