"""What a movable session needs to know about the messages of its protocol."""

from typing import Protocol

from primacy.routing.moving.reasons import Alarm


class Tracker(Protocol):
    """Follows the messages of one protocol."""

    alarm: Alarm | None
    """Set once the tracker has seen something after which nothing more may be passed on."""
    farewell: bytes
    """The message that caused `Alarm.SHUTDOWN`."""
    held_bytes: int
    """How many bytes at the end of the client's last chunk have to be offered again."""
    has_quit: bool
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

    def is_goodbye(self, data: bytes | bytearray) -> bool: ...

    def from_client(self, data: bytes, *, is_draining: bool = False) -> bytes:
        """Return what to send to the server. A drain holds back any new transaction."""
        ...

    def from_server(self, data: bytes) -> bytes:
        """Return what may be sent to the client."""
        ...

    def on_new_server(self) -> None: ...
