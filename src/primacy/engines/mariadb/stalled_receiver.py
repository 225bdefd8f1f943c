"""Disconnects a receiver that is blocked while sending an acknowledgement.

In a network partition, a direct connection's send buffer is full after about twenty
acknowledgements. The receiver then waits for `net_write_timeout`, one minute, while it is still
reported as running. A receiver that waits for its own disk is left alone, because it would not
acknowledge the pending commit on a new connection.

The *receiver* is a replica's IO thread. Its connection is *direct* if it does not pass through the
node's acknowledgement relay.
"""

import asyncio
from typing import Protocol

from primacy.clock import Clock
from primacy.engines.mariadb.observe import Status
from primacy.model import Address, NodeId
from primacy.telemetry import Event, Sink, Value

TIMEOUT_S = 2.0
"""Equal to `slave_net_timeout`, for which the receiver waits for a silent primary."""
HANDLING = "Queueing master event to the relay log"
"""The receiver's state while it writes, syncs or acknowledges an event."""


class Connections(Protocol):
    """The part of `ServerProcess` that closes the server's connections."""

    def cut_outgoing(self, to: Address, *, only_undelivered: bool) -> int: ...


class StalledReceiver:
    """Tracks the receiver's progress between health checks."""

    def __init__(self, node: NodeId, connections: Connections, clock: Clock, events: Sink) -> None:
        self._node = node
        self._connections = connections
        self._clock = clock
        self._events = events
        self._handled_position = ""
        """The place in the primary's log of the event that the receiver has been handling since
        `_since_s`. It is empty unless an acknowledging receiver is in the state `HANDLING`."""
        self._since_s = 0.0

    async def wake(self, status: Status) -> None:
        """Disconnect the receiver if it has stalled. The server then shows it as reconnecting."""
        upstream = status.upstream
        now_s = self._clock.now_s()
        # MySQL says "source" where MariaDB says "master".
        state = upstream.io_state.replace("source", "master") if upstream else ""
        if upstream is None or state != HANDLING or not status.acknowledges:
            self._handled_position = ""
        elif upstream.read_to != self._handled_position:
            self._handled_position = upstream.read_to
            self._since_s = now_s
        elif now_s - self._since_s >= TIMEOUT_S:
            self._since_s = now_s
            await self._cut(upstream.address)

    async def _cut(self, upstream: Address) -> None:
        fields: dict[str, Value] = {"node": self._node, "upstream": str(upstream)}
        try:
            count = await asyncio.to_thread(
                self._connections.cut_outgoing, upstream, only_undelivered=True
            )
        except OSError as error:
            reason = error.strerror or str(error)
            self._events(Event("receiver-not-cut", {**fields, "reason": reason}))
            return
        if count:
            self._events(Event("receiver-cut", fields))
