"""A TCP relay that simulates partitions: `python -m primacy.local.relay`.

The relay listens on a separate loopback address for each ordered pair of nodes. It reads `Open`,
`Cut`, `Heal` and `Delay` commands as JSON lines and exits when its standard input closes.

Data sent across a cut is held and delivered in order after healing, like retransmitted packets. The
opposite direction stalls after one TCP window. A connection opened during a cut reaches the server
only after healing, if the client is still there. A closed port appears to accept and then
disconnect.
"""

import asyncio
import contextlib
import os
import sys
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from primacy.net.unix_users import UnixUsers
from primacy.runtime.descriptors import allow_open_files

HELD_BYTES_MAX = 1 << 20
"""The buffer limit per direction and connection. Reading then stops, as with a full window."""
WINDOW_PIECES = 10
"""Linux's initial congestion window, in segments. A small message counts as one."""
BACKLOG = 1024
OPEN_FILES = 65_536
CONNECT_WITHIN_S = 5.0


class RelayPort(msgspec.Struct, frozen=True):
    """The address at which `client` reaches one port of `server`."""

    client: str
    server: str
    listen: str
    """The server's host, as the client sees it."""
    source: str
    """The client's host, as the server sees it."""
    target: str
    port: int
    is_private: bool = False
    """Whether only this user and root may connect. The server sees the relay's user, not theirs."""


class Open(msgspec.Struct, frozen=True, tag=True):
    relay_ports: tuple[RelayPort, ...]


class Cut(msgspec.Struct, frozen=True, tag=True):
    """Block data from `sender` to `receiver`, or only on connections to `ports` of either."""

    sender: str
    receiver: str
    ports: tuple[int, ...] = ()


class Heal(msgspec.Struct, frozen=True, tag=True):
    """Remove all cuts."""


class Delay(msgspec.Struct, frozen=True, tag=True):
    """Data from `sender` takes this long to reach `receiver`. Healing does not change it."""

    sender: str
    receiver: str
    seconds: float


Command = Open | Cut | Heal | Delay


class Done(msgspec.Struct, frozen=True):
    """The response to a command. `problem` is empty on success."""

    problem: str = ""


@dataclass(slots=True)
class Cuts:
    """Which directions are cut now."""

    active: list[Cut] = field(default_factory=list)

    def blocks(self, sender: str, receiver: str, port: int) -> bool:
        return any(
            (each.sender, each.receiver) == (sender, receiver)
            and (not each.ports or port in each.ports)
            for each in self.active
        )


class Side(asyncio.Protocol):
    """One end of a relayed connection, with its buffered data and its state."""

    def __init__(self, pair: Pair, name: str) -> None:
        self._pair = pair
        self.name = name
        self.transport: asyncio.Transport | None = None
        self.held = bytearray()
        """Data received from this end and not yet forwarded."""
        self._in_transit: deque[Callable[[], None]] = deque()
        """What has come from this end and is still being delayed, oldest first."""
        self.has_ended = False
        """Whether this end has finished sending."""
        self.is_end_forwarded = False
        self.is_lost = False
        """Whether this end's connection has closed or failed in both directions."""
        self.unacknowledged = 0
        """The number of segments forwarded while the reverse direction was cut."""
        self.is_full = False
        """Whether reading is paused because the other end's write buffer is full."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self._pair.on_connection(self)

    def data_received(self, data: bytes) -> None:
        self._after_delay(lambda: self.held.extend(data))

    def eof_received(self) -> bool:
        self._after_delay(lambda: self._end(is_lost=self.is_lost))
        return True  # Keep the other direction open.

    def connection_lost(self, _error: Exception | None) -> None:
        self._after_delay(lambda: self._end(is_lost=True))

    def _end(self, *, is_lost: bool) -> None:
        self.has_ended = True
        self.is_lost = is_lost

    def _after_delay(self, arrive: Callable[[], None]) -> None:
        self._in_transit.append(arrive)
        if delay_s := self._pair.delay_s(self):
            asyncio.get_running_loop().call_later(delay_s, self._arrive)
        else:
            self._arrive()

    def _arrive(self) -> None:
        self._in_transit.popleft()()
        self._pair.forward()

    def pause_writing(self) -> None:
        self._pair.other(self).update_reading(is_full=True)

    def resume_writing(self) -> None:
        self._pair.other(self).update_reading(is_full=False)

    def update_reading(self, *, is_full: bool | None = None) -> None:
        """Pause or resume reading, depending on whether there is buffer space."""
        self.is_full = self.is_full if is_full is None else is_full
        if self.transport is None or self.transport.is_closing() or self.has_ended:
            return
        if self.is_full or len(self.held) > HELD_BYTES_MAX:
            self.transport.pause_reading()
        else:
            self.transport.resume_reading()


class Pair:
    """One connection through the relay."""

    def __init__(self, relay_port: RelayPort, relay: Relay) -> None:
        self._relay_port = relay_port
        self._relay = relay
        self.client = Side(self, relay_port.client)
        self.server = Side(self, relay_port.server)
        self._connecting: asyncio.Task[None] | None = None
        relay.pairs.add(self)

    def other(self, side: Side) -> Side:
        return self.server if side is self.client else self.client

    def delay_s(self, sender: Side) -> float:
        return self._relay.delays_s.get((sender.name, self.other(sender).name), 0.0)

    def on_connection(self, side: Side) -> None:
        assert side.transport is not None
        is_checked = side is self.client and self._relay_port.is_private
        if is_checked and UnixUsers((), (os.geteuid(),)).refusal(side.transport):
            self._forget()
        else:
            self.forward()

    def forward(self) -> None:
        """Forward all data that no cut blocks. Called when an end changes, and after healing."""
        if self.server.transport is None and not self.server.is_lost:
            self._connect()
            return
        for side in (self.client, self.server):
            self._forward(side, self.other(side))
        if self.client.is_end_forwarded and self.server.is_end_forwarded:
            for side in (self.client, self.server):  # asyncio keeps a half-closed socket open.
                if side.transport is not None:
                    side.transport.close()
        if self.client.is_lost and self.server.is_lost:
            self._relay.pairs.discard(self)

    def _connect(self) -> None:
        """Start to connect to the server once no cut is in the way, unless the client has left."""
        one = self._relay_port.client
        other = self._relay_port.server
        port = self._relay_port.port
        blocks = self._relay.cuts.blocks
        is_cut = blocks(one, other, port) or blocks(other, one, port)
        if self.client.is_lost or (is_cut and self.client.has_ended):
            self._forget()  # The server never saw this connection.
        elif self._connecting is None and not is_cut:
            self._connecting = asyncio.get_running_loop().create_task(self._reach())
        self.client.update_reading()  # Keep reading, to buffer its data and notice a disconnect.

    async def _reach(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(CONNECT_WITHIN_S):
                await loop.create_connection(
                    lambda: self.server,
                    self._relay_port.target,
                    self._relay_port.port,
                    local_addr=(self._relay_port.source, 0),
                )
        except OSError, TimeoutError:
            self._forget()

    def _forget(self) -> None:
        """Drop a connection that never reached the server, and reset the client's end."""
        self.server.has_ended = self.server.is_lost = True
        if self.client.transport is not None:
            self.client.transport.abort()
        self._relay.pairs.discard(self)

    def _forward(self, side: Side, other: Side) -> None:
        """Pass what `side` has sent, and then its end of input, on to `other`.

        Nothing passes while that direction is cut. If only the reverse one is, TCP would get no
        acknowledgements, so data stops after `WINDOW_PIECES`.
        """
        blocks = self._relay.cuts.blocks
        port = self._relay_port.port
        if not blocks(other.name, side.name, port):
            side.unacknowledged = 0
        elif side.held:
            side.unacknowledged += 1
        if blocks(side.name, other.name, port) or side.unacknowledged > WINDOW_PIECES:
            side.update_reading()
            return
        if other.transport is None or other.is_lost:
            side.held.clear()
            if side.transport is not None and not side.transport.is_closing():
                side.transport.close()
            return
        if side.held and not other.transport.is_closing():
            other.transport.write(bytes(side.held))
        side.held.clear()
        if side.is_lost:
            other.transport.close()
        elif side.has_ended:
            side.is_end_forwarded = True
            try:
                other.transport.write_eof()
            except OSError:  # It was reset, and asyncio does not know yet.
                other.transport.abort()
        side.update_reading()


class Relay:
    """The relay's listeners, connections and current cuts."""

    def __init__(self) -> None:
        self.cuts = Cuts()
        self.delays_s: dict[tuple[str, str], float] = {}
        self.pairs: set[Pair] = set()

    async def execute(self, command: Command) -> Done:
        match command:
            case Open():
                return await self._open(command.relay_ports)
            case Cut():
                self.cuts.active.append(command)
            case Delay():
                self.delays_s[command.sender, command.receiver] = command.seconds
            case Heal():
                self.cuts.active.clear()
                for pair in list(self.pairs):
                    pair.forward()
        return Done()

    async def _open(self, relay_ports: tuple[RelayPort, ...]) -> Done:
        loop = asyncio.get_running_loop()
        for relay_port in relay_ports:
            try:
                await loop.create_server(
                    lambda relay_port=relay_port: Pair(relay_port, self).client,  # type: ignore[misc]  # mypy and a lambda's default.
                    relay_port.listen,
                    relay_port.port,
                    backlog=BACKLOG,
                )
            except OSError as error:
                return Done(f"{relay_port.listen}:{relay_port.port}: {error.strerror or error}")
        return Done()


async def run() -> None:
    loop = asyncio.get_running_loop()
    lines = asyncio.StreamReader(limit=1 << 20)
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    relay = Relay()
    decoder = msgspec.json.Decoder(Command)
    while line := await lines.readline():
        done = await relay.execute(decoder.decode(line))
        sys.stdout.buffer.write(msgspec.json.encode(done) + b"\n")
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    allow_open_files(OPEN_FILES)
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(run())
