"""The demo's relay on real sockets, with one-way and two-way partitions."""

import os
import random
import select
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest
from tests.ports import free_ports

from primacy.errors import Unavailable
from primacy.local.relay import WINDOW_PIECES
from primacy.local.relay_network import RelayNetwork, why_no_relay
from primacy.model import NodeId

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(why_no_relay() != "", reason=f"unavailable: no relay: {why_no_relay()}"),
]

A, B = NodeId("a"), NodeId("b")
WITHIN_S = 30.0
SILENT_FOR_S = 0.3
"""How long to check that nothing crosses a partition. A slow machine cannot cause a failure."""


@dataclass(slots=True)
class Wire:
    """A listener on node b, and the relay through which node a reaches it."""

    network: RelayNetwork
    listener: socket.socket
    port: int
    """The port on which b listens."""
    kept: ExitStack

    def call(self) -> socket.socket:
        """Open a new connection from a to b."""
        where = (self.network.seen(B, A), self.port)
        return self.kept.enter_context(socket.create_connection(where, timeout=WITHIN_S))

    def accept(self) -> tuple[socket.socket, str]:
        """Accept a connection on b, and return it with its apparent source address."""
        assert hears(self.listener), "nobody calls"
        line, (host, _) = self.listener.accept()
        line.settimeout(WITHIN_S)
        return self.kept.enter_context(line), host

    def joined(self) -> tuple[socket.socket, socket.socket]:
        """Return a's and b's ends of a working connection."""
        near = self.call()
        far, _ = self.accept()
        for one, other in ((near, far), (far, near)):
            one.sendall(b"hello")
            assert other.recv(100) == b"hello"
        return near, far


def hears(line: socket.socket, within_s: float = WITHIN_S) -> bool:
    return bool(select.select([line], [], [], within_s)[0])


def is_over(line: socket.socket) -> bool:
    try:
        return line.recv(100) == b""
    except ConnectionResetError:
        return True


def is_silent(line: socket.socket) -> bool:
    return not hears(line, SILENT_FOR_S)


@pytest.fixture
def wire() -> Iterator[Wire]:
    with ExitStack() as kept:
        port, unused = free_ports(2)
        network = RelayNetwork((A, B), random.Random())
        kept.callback(network.close)
        network.open({A: (unused,), B: (port, unused)}, private={port})
        listener = kept.enter_context(socket.create_server((network.host(B), port)))
        yield Wire(network, listener, port, kept)


@pytest.mark.servers
@pytest.mark.skipif(os.geteuid() != 0, reason="unavailable: acting as another user needs root")
def test_another_unix_user_does_not_reach_a_private_port(wire: Wire) -> None:
    with socket.socket() as line:
        os.fchown(line.fileno(), 1, -1)
        line.connect((wire.network.seen(B, A), wire.port))
        assert hears(line)
        assert is_over(line)
    assert is_silent(wire.listener)


def test_source_address_matches_address_at_which_peer_is_reached(wire: Wire) -> None:
    """A router takes connections from hosts of the cluster only."""
    wire.call()
    _, host = wire.accept()
    assert host == wire.network.seen(A, B) != wire.network.seen(B, A)


def test_close_propagates_in_both_directions(wire: Wire) -> None:
    near, far = wire.joined()
    near.shutdown(socket.SHUT_WR)
    assert far.recv(100) == b""
    far.sendall(b"still there")
    assert near.recv(100) == b"still there"
    far.close()
    assert near.recv(100) == b""


def test_connections_that_both_ends_have_closed_keep_no_file_open(wire: Wire) -> None:
    files = Path(f"/proc/{wire.network._process.pid}/fd")  # noqa: SLF001 - not visible otherwise.
    before = len(list(files.iterdir()))
    for _ in range(20):
        near, far = wire.joined()
        near.close()
        assert is_over(far)
        far.close()
    deadline_s = time.monotonic() + WITHIN_S
    while (count := len(list(files.iterdir()))) > before and time.monotonic() < deadline_s:
        time.sleep(0.01)
    assert count == before


def test_data_larger_than_buffers_arrives_intact(wire: Wire) -> None:
    near, far = wire.joined()
    text = random.Random(1).randbytes(16 << 20)
    near.settimeout(0)
    sent, heard = 0, bytearray()
    while len(heard) < len(text):
        readable, writable, _ = select.select([far], [near] if sent < len(text) else [], [], 10)
        assert readable or writable
        if writable:
            sent += near.send(text[sent : sent + (1 << 18)])
        if readable:
            heard += far.recv(1 << 18)
    assert heard == text


def test_one_way_partition_leaves_other_direction_open(wire: Wire) -> None:
    near, far = wire.joined()
    wire.network.cut(A, B)
    near.sendall(b"held")
    far.sendall(b"heard")
    assert near.recv(100) == b"heard"
    assert is_silent(far)
    wire.network.heal()
    assert far.recv(100) == b"held"


def test_only_first_window_flows_against_one_way_partition(wire: Wire) -> None:
    """TCP acknowledgements are dropped. A member that still heard its leader would be stale."""
    near, far = wire.joined()
    wire.network.cut(B, A)
    heard = 0
    while heard < 10 * WINDOW_PIECES:
        near.sendall(b"x")
        if not hears(far, SILENT_FOR_S if heard else WITHIN_S):
            break
        heard += len(far.recv(100))
    assert 0 < heard <= WINDOW_PIECES
    wire.network.heal()
    assert far.recv(100) == b"x"


def test_close_during_partition_arrives_after_healing(wire: Wire) -> None:
    near, far = wire.joined()
    wire.network.cut(A, B)
    near.sendall(b"last words")
    near.close()
    assert is_silent(far)
    wire.network.heal()
    assert far.recv(100) == b"last words"
    assert far.recv(100) == b""


@pytest.mark.parametrize(("sender", "receiver"), [(A, B), (B, A)])
def test_connection_during_partition_arrives_after_healing(
    wire: Wire, sender: NodeId, receiver: NodeId
) -> None:
    wire.network.cut(sender, receiver)
    near = wire.call()
    near.sendall(b"anybody?")
    assert is_silent(wire.listener)
    wire.network.heal()
    far, _ = wire.accept()
    assert far.recv(100) == b"anybody?"


def test_connection_abandoned_during_partition_never_arrives(wire: Wire) -> None:
    wire.network.cut(A, B)
    given_up = wire.call()
    given_up.sendall(b"anybody?")
    given_up.shutdown(socket.SHUT_WR)
    assert is_over(given_up)
    wire.network.heal()
    near = wire.call()
    near.sendall(b"me")
    far, _ = wire.accept()
    assert far.recv(100) == b"me"
    assert is_silent(wire.listener)


def test_partition_of_other_ports_has_no_effect(wire: Wire) -> None:
    near, far = wire.joined()
    wire.network.cut(A, B, ports=(wire.port - 1,))
    near.sendall(b"heard")
    assert far.recv(100) == b"heard"
    wire.network.cut(A, B, ports=(wire.port,))
    near.sendall(b"held")
    assert is_silent(far)


def test_caller_notices_missing_listener(wire: Wire) -> None:
    wire.listener.close()
    assert is_over(wire.call())


def test_relay_exit_is_reported(wire: Wire) -> None:
    wire.network.close()
    with pytest.raises((Unavailable, ValueError)):
        wire.network.heal()
