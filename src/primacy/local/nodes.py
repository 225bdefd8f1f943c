"""The files and processes of a cluster whose nodes all run on this machine.

Agents, guards, routers and database servers are real, separate processes. They are found through
the files in the cluster's directory, so one program can start them and another can stop them.

A *part* is one of a node's four main processes. The `Network` decides how the nodes reach each
other: directly over loopback, or through relays or namespaces, in which links can be cut.
"""

import asyncio
import os
import random
import re
import secrets
import signal
import subprocess
import sys
import tomllib
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType

import tomlkit

from primacy.clock import Clock
from primacy.config import CONFIG_NAME, DEFAULT_ENGINE, SECRET_BYTES, Node, load, port_keys
from primacy.config.sections import PORTS_PER_NODE
from primacy.errors import Unavailable
from primacy.local.external_store import StoreRelayNetwork
from primacy.local.network import Loopback, Network
from primacy.local.options import Settings, merged
from primacy.local.processes import (
    kill_all,
    node_parts,
    node_processes,
    processes_under,
    send,
    stop_node,
)
from primacy.model import Address, NodeId
from primacy.runtime.files import make_open_folder, replace_file
from primacy.runtime.ports import PortBlocks
from primacy.runtime.processes import ProcessName, process_start_time
from primacy.textfile import read_text

STORE_PORTS = ("peer_port", "store_port")
"""The ports of the store's peer and client traffic."""
LOG_PORTS = ("pull_port", "database_port")
"""Replicas receive the log from the first of these ports that the engine has."""
PARTS = ("agent", "guard", "router", "database")
GONE_WITHIN_S = 30.0
LOG_TAIL_BYTES = 4000


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalNode:
    name: NodeId
    host: str
    ports: dict[str, int]
    state_dir: Path
    is_witness: bool = False
    upstream: str = ""
    """For a cascading replica, the node from which it replicates."""

    def address(self, port: str) -> Address:
        return Address(self.host, self.ports[port])

    @property
    def log(self) -> Path:
        return self.state_dir / "agent.log"


class LocalCluster:
    """Controls the processes of a cluster on this machine. Call `stop_all` when done."""

    def __init__(  # noqa: PLR0913 - one parameter per option.
        self,
        root: Path,
        *,
        clock: Clock,
        names: Sequence[str] = (),
        settings: Settings | str = "",
        witnesses: Collection[str] = (),
        upstreams: Mapping[str, str] = MappingProxyType({}),
        network: Network | None = None,
    ) -> None:
        """Write a new cluster with the nodes `names`, or without them open the one in `root`.

        `settings` are tables or TOML text. The caller closes `network` after `stop_all`.
        """
        self.root = root
        self.network: Network = Loopback() if network is None else network
        self._clock = clock
        self._agents: dict[NodeId, subprocess.Popen[bytes]] = {}
        self.config_path = root / CONFIG_NAME
        self._ports = PortBlocks(random.Random(), claimant=self.config_path)
        self.nodes: dict[NodeId, LocalNode] = {}
        if names:
            tables = {name: self.new_node_table(name) for name in names}
            for name in witnesses:
                tables[name]["database"] = False
            for name, upstream in upstreams.items():
                tables[name]["upstream"] = upstream
            given = tomllib.loads(settings) if isinstance(settings, str) else settings
            # `given` comes first for the order of the tables, and last so that its values win.
            self._create(merged(given, {"nodes": tables}, given))
        else:
            self.reload()
        self._open_network()
        self._write_node_configs()

    def _open_network(self) -> None:
        # Database servers connect to these as users of their own, and with a credential.
        is_builtin = "pull_port" in next(iter(self.nodes.values())).ports
        shared = ("clone_port", "pull_port" if is_builtin else "database_port")
        ports = {name: node.ports for name, node in self.nodes.items()}
        private = {each[key] for each in ports.values() for key in each if key not in shared}
        self.network.open({name: tuple(each.values()) for name, each in ports.items()}, private)

    def new_node_table(self, name: str) -> dict[str, object]:
        """Reserve ports for a new node and return its table for the configuration file."""
        host = self.network.host(NodeId(name))
        return {"host": host, "base_port": self._ports.take_range(PORTS_PER_NODE)}

    def reload(self) -> None:
        """Read the nodes from the configuration file again."""
        config = load(self.config_path)
        self.nodes = {}
        for name, node in config.nodes.items():
            self._add(name, node, config.cluster.engine, config.state_dir(name))

    def _create(self, tree: Settings) -> None:
        cluster = tree.get("cluster", {})
        for name, table in tree["nodes"].items():
            if "state_dir" not in cluster:
                table.setdefault("state_dir", str(self.root / name))
            node = Node.model_validate(table)
            state_dir = self.root / (node.state_dir or Path(cluster["state_dir"], name))
            self._add(name, node, cluster.get("engine", DEFAULT_ENGINE), state_dir)
        secret = self.root / "primacy.secret"
        if not secret.exists():
            replace_file(secret, [secrets.token_hex(SECRET_BYTES).encode()])
        replace_file(self.config_path, [tomlkit.dumps(tree).encode()], mode=None)

    def _add(self, name: str, node: Node, engine: str, state_dir: Path) -> None:
        self.nodes[NodeId(name)] = LocalNode(
            name=NodeId(name),
            host=node.host,
            ports={key: getattr(node, key) for key in port_keys(engine, has_database=True)},
            state_dir=state_dir,
            is_witness=not node.database,
            upstream=node.upstream,
        )

    def config_of(self, node: NodeId) -> Path:
        """Return a node's configuration file. Behind a relay, each node has its own."""
        is_same = all(
            self.network.seen(each, node) == self.network.host(each) for each in self.nodes
        )
        return self.config_path if is_same else self.root / f"primacy-{node}.toml"

    def _write_node_configs(self) -> None:
        """Write a file for each node that reaches the others at addresses of its own."""
        for name in self.nodes:
            if self.config_of(name) != self.config_path:
                hosts = {each: {"host": self.network.seen(each, name)} for each in self.nodes}
                for each in hosts.keys() - {name}:  # Clients are told of this address.
                    hosts[each]["listen"] = self.network.host(each)
                tree = merged(tomllib.loads(read_text(self.config_path)), {"nodes": hosts})
                if isinstance(self.network, StoreRelayNetwork):
                    tree["store"]["url"] = self.network.store_url(name)
                self.config_of(name).write_text(tomlkit.dumps(tree))

    def start(self, node: NodeId) -> None:
        """Start the node's agent as a service manager would, unless it is already running."""
        if self.is_agent_alive(node):
            return
        self.reap(node)
        state_dir = self.nodes[node].state_dir
        make_open_folder(state_dir)
        run = [sys.executable, "-P", "-m", "primacy.cli.main", "run"]
        with self.nodes[node].log.open("ab") as log:
            self._agents[node] = subprocess.Popen(
                self.network.inside(
                    node, [*run, "--config", str(self.config_of(node)), "--node", node]
                ),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def start_all(self) -> None:
        for node in self.nodes:
            self.start(node)

    def pids(self, node: NodeId) -> dict[str, int]:
        """Return the ids of the node's running agent, router, guard and database."""
        parts = node_parts(self.nodes[node].state_dir, node)
        pids = {part: process.pid for part, process in parts.items()}
        agent = self._agents.get(node)
        if agent is not None and agent.poll() is None:
            pids["agent"] = agent.pid
        return pids

    def all_of(self, node: NodeId) -> list[ProcessName]:
        """Return every process of a node, including helpers and children."""
        processes = node_processes(self.nodes[node].state_dir, node, self.config_of(node))
        agent = self.pids(node).get("agent")  # A process has no arguments just after its start.
        started = None if agent is None else process_start_time(agent)
        if agent and started:
            return list(dict.fromkeys([ProcessName(agent, started), *processes]))
        return processes

    def signal_part(self, node: NodeId, part: str, number: signal.Signals) -> None:
        """Signal one process of a node. Raises `Unavailable` if it is not running."""
        pid = self.pids(node).get(part)
        if pid is None:
            raise Unavailable(f"{node} runs no {part}", hint="Wait until the node is healthy.")
        os.kill(pid, number)
        if part == "agent" and number is signal.SIGKILL:
            self.reap(node)  # Until it is reaped, it appears to be running.

    def kill_host(self, node: NodeId) -> None:
        """Kill all of a node's processes at once, as a power failure would."""
        processes = self.all_of(node)
        pids = self.pids(node)
        send(processes, signal.SIGSTOP)  # None of them may notice the death of another.
        self.signal_parts(pids, signal.SIGKILL)
        send(processes, signal.SIGKILL)
        self.reap(node)

    def signal_parts(self, pids: Mapping[str, int], number: signal.Signals) -> None:
        """Signal these processes, the agent first, skipping any that have exited."""
        for part in PARTS:
            if part in pids:
                with suppress(ProcessLookupError):
                    os.kill(pids[part], number)

    def reap(self, node: NodeId) -> None:
        """Collect the exit status of an agent that was stopped on purpose."""
        agent = self._agents.pop(node, None)
        if agent is not None:
            agent.wait(GONE_WITHIN_S)

    def is_agent_alive(self, node: NodeId) -> bool:
        agent = self._agents.get(node)
        if agent is not None and agent.poll() is None:
            return True
        return "agent" in node_parts(self.nodes[node].state_dir, node)

    def check_agents(self) -> None:
        """Raise `Unavailable`, with the reason, if an agent has exited with an error."""
        for node, agent in self._agents.items():
            if (agent.poll() or 0) > 0:
                log = self.nodes[node].log
                raise Unavailable(
                    f"{node}'s agent exited with code {agent.returncode}: {_final_error(log)}",
                    hint=f"Its log is {log}.",
                )

    async def shut_down(self, nodes: Collection[NodeId]) -> None:
        """Stop the nodes cleanly and at the same time, and kill any process that is left."""
        async with asyncio.TaskGroup() as tasks:
            for node in nodes:
                state_dir = self.nodes[node].state_dir
                tasks.create_task(stop_node(state_dir, node, self.config_of(node), self._clock))
        for node in nodes:
            self.kill_host(node)

    async def stop_all(self) -> None:
        """Kill every process of the cluster and release its ports."""

        def remaining() -> list[ProcessName]:
            of_nodes = [each for node in self.nodes for each in self.all_of(node)]
            return [*of_nodes, *processes_under(self.root)]

        await kill_all(remaining, self._clock)
        for node in list(self._agents):
            self.reap(node)
        self._ports.close()


def log_tail(log: Path) -> list[str]:
    """Return the last lines of an agent's log."""
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - LOG_TAIL_BYTES))
        return file.read().decode(errors="replace").splitlines()


def _final_error(log: Path) -> str:
    """Return an agent's last error message without the events around it, or else its last line."""
    lines = log_tail(log)
    # The line of an event begins with a timestamp.
    messages = "".join(f"\n{line}" for line in lines if not re.match(r"\d[\d.:TZ-]+ ", line))
    _, has_error, error = messages.rpartition("\nprimacy: ")
    return (error if has_error else "".join(lines[-1:])).rstrip(".") or "it logged nothing"


@contextmanager
def required_file(file: Path) -> Iterator[None]:
    """Raise `Unavailable` if a node's file is missing, as after a fault that wiped its disk."""
    try:
        yield
    except FileNotFoundError as error:
        raise Unavailable(f"there is no {file}", hint="Wait until it is healthy.") from error
