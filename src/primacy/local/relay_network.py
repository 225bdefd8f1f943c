"""A network that can be partitioned without root, by passing traffic through a relay.

Clients connect directly to 127.0.0.1. Each node sees every other node at a separate address in a
random part of 127.0.0.0/8, where the relay listens.
"""

import itertools
import random
import socket
import subprocess
import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import closing

import msgspec

from primacy.config import Config
from primacy.errors import Unavailable
from primacy.local.network import (
    LOOPBACK,
    CuttableNetwork,
    Namespaces,
    why_no_namespaces,
)
from primacy.local.relay import Command, Cut, Delay, Done, Heal, Open, RelayPort
from primacy.model import NodeId
lazy from primacy.security import bundles

NODES_MAX = 9
ENDS_WITHIN_S = 5.0
PROBE = "127.90.90.90"


class RelayNetwork:
    """Controls a relay process. Methods block for some milliseconds. Call `close` when done."""

    clients_host = LOOPBACK

    def __init__(self, names: Sequence[str], rng: random.Random) -> None:
        if len(names) > NODES_MAX:
            raise Unavailable(f"{len(names)} nodes in one relay", hint=f"At most {NODES_MAX}.")
        self._nodes = [NodeId(name) for name in names]
        self._net = f"127.{rng.randrange(64, 256)}.{rng.randrange(1, 256)}"
        self._process = subprocess.Popen(
            [sys.executable, "-m", "primacy.local.relay"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )

    def host(self, node: NodeId) -> str:
        del node
        return LOOPBACK

    def seen(self, node: NodeId, by: NodeId) -> str:
        """Return the relay address of `node` for `by`. A node reaches itself directly."""
        if node == by:
            return LOOPBACK
        # The tens of the last octet number the viewer, and its units the node.
        return f"{self._net}.{(self._nodes.index(by) + 1) * 10 + self._nodes.index(node) + 1}"

    def certify(self, config: Config) -> None:
        """Issue node certificates that also name the relay's addresses, which differ each time."""
        if not (config.directory / bundles.CA_KEY_FILE).exists():
            return
        hosts = [self.seen(*pair) for pair in itertools.permutations(config.members, 2)]
        tls = config.tls.model_copy(update={"extra_hosts": [*config.tls.extra_hosts, *hosts]})
        for node in config.members:
            bundles.issue_node(config.model_copy(update={"tls": tls}), node)

    def inside(self, node: NodeId, argv: Sequence[str]) -> list[str]:
        del node
        return list(argv)

    def open(self, ports: Mapping[NodeId, Collection[int]], private: Collection[int] = ()) -> None:
        relay_ports = [
            RelayPort(
                client=client,
                server=server,
                listen=self.seen(server, client),
                source=self.seen(client, server),
                target=self.host(server),
                port=port,
                is_private=port in private,
            )
            for client, server in itertools.permutations(self._nodes, 2)
            for port in ports[server]
        ]
        self._send(Open(tuple(relay_ports)))

    def cut(self, sender: NodeId, receiver: NodeId, *, ports: Collection[int] = ()) -> None:
        self._send(Cut(sender, receiver, tuple(sorted(ports))))

    def delay(self, sender: NodeId, receiver: NodeId, seconds: float) -> None:
        """Delay the data in one direction."""
        self._send(Delay(sender, receiver, seconds))

    def heal(self) -> None:
        self._send(Heal())

    def close(self) -> None:
        if self._process.stdin is not None:
            self._process.stdin.close()
        try:
            self._process.wait(ENDS_WITHIN_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        if self._process.stdout is not None:
            self._process.stdout.close()

    def _send(self, command: Command) -> None:
        """Send a command to the relay. Raises `Unavailable` if it fails."""
        commands = self._process.stdin
        replies = self._process.stdout
        if commands is None or replies is None:
            raise Unavailable("the relay has no pipes", hint="Run the demo again.")
        try:
            commands.write(msgspec.json.encode(command) + b"\n")
            commands.flush()
            line = replies.readline()
        except BrokenPipeError:
            line = b""
        if not line:
            raise Unavailable("the relay has exited", hint="See its output above.")
        problem = msgspec.json.decode(line, type=Done).problem
        if problem:
            raise Unavailable(f"the relay: {problem}", hint="Run the demo again.")


def why_no_relay() -> str:
    """Return why the relay cannot work on this machine, or an empty string if it can."""
    with closing(socket.socket()) as probe:
        try:
            probe.bind((PROBE, 0))
        except OSError as error:
            return f"{PROBE} is not a local address ({error.strerror})"
    return ""


def why_no_cuts() -> str:
    """Return why neither namespaces nor the relay work, or an empty string if one does."""
    namespaces = why_no_namespaces()
    relay = why_no_relay() if namespaces else ""
    return f"no namespaces: {namespaces}; and no relay: {relay}" if relay else ""


def partitionable_network(
    names: Sequence[str], rng: random.Random, *, is_relayed: bool
) -> tuple[CuttableNetwork, str]:
    """Return a network that can be partitioned, and a notice for the user.

    It uses namespaces, unless they are unavailable or `is_relayed` is set.
    """
    missing = "a relay was asked for" if is_relayed else why_no_namespaces()
    if not missing:
        return Namespaces(names, rng), ""
    notice = f"partitioning with a relay instead of network namespaces ({missing})"
    return RelayNetwork(names, rng), notice
