"""What a movable session needs to know about the messages of its protocol."""

from typing import Protocol

from primacy.routing.moving.reasons import Alarm


class Tracker(Protocol):
    """Follows the messages of one protocol, for one client and across all of its servers. No I/O.

    `session.py` uses it in this order:

    1. It gives each chunk to `from_client` or `from_server`, and sends on only what they return. A
       chunk may end anywhere, even within a message.
    2. After `from_client`, it keeps the chunk's last `held_bytes`, to offer them again before any
       newer ones. After either call, it stops forwarding if there is an `alarm`.
    3. When it leaves the server, the alarm and the flags decide whether the session moves or ends.
    4. Before a move, it asks `is_goodbye`. After one, it calls `on_new_server` and returns to 1.
    """

    alarm: Alarm | None
    """Set once the tracker has seen something after which nothing more may be passed on."""
    farewell: bytes
    """The message that caused `Alarm.SHUTDOWN`. The client gets it only if the session ends."""
    held_bytes: int
    """How many bytes at the end of the client's last chunk have to be offered again."""
    has_quit: bool
    """The client's goodbye has passed through `from_client`."""
    is_over: bool
    """The client has quit, or has been sent a fatal error."""

    @property
    def is_waiting(self) -> bool:
        """Whether the server has answered everything, and no message is partly sent."""
        ...

    @property
    def is_idle(self) -> bool:
        """Whether it is waiting outside a transaction."""
        ...

    def is_goodbye(self, data: bytes | bytearray) -> bool:
        """Whether unsent `data` begins with the client's goodbye, so that a move is needless."""
        ...

    def from_client(self, data: bytes, *, is_draining: bool = False) -> bytes:
        """Return what to send to the server, and set `held_bytes`.

        It stops at a request for which the router has work to do first. With `is_draining`, which
        precedes a planned stop, it also stops at any new transaction. Raises `Corrupt` if the
        client breaks the protocol.
        """
        ...

    def from_server(self, data: bytes) -> bytes:
        """Return what may be sent to the client."""
        ...

    def on_new_server(self) -> None:
        """Note that the session is restored on another server. It is not called for the first."""
        ...
