"""The I/O that the driver's generators yield, and what a runner sends or throws back.

Connect  nothing, or `OSError` (including a timeout)
Send     nothing, or `OSError`, in which case a part may have been sent
Receive  the bytes received, or b"" at the end of the stream; `TimeoutError`, `OSError`
Exchange as Send and then Receive; `Unsolicited` if something had arrived before
Swap     nothing
Close    nothing
Pause    nothing

The driver's logic does no I/O itself, so that a blocking and an asyncio *runner* can share it.
`Steps[T]` is such a generator with the result T, and `within_s` is an effect's time limit.
"""

from collections.abc import Generator
from typing import NamedTuple

import msgspec

from primacy.model import Address
from primacy.net.tls import Tls


class Connect(NamedTuple):
    host: Address
    within_s: float


class StartTls(NamedTuple):
    tls: Tls
    within_s: float


class Send(NamedTuple):
    data: bytes
    within_s: float


class Receive(NamedTuple):
    within_s: float


class Exchange(msgspec.Struct, frozen=True, gc=False):
    data: bytes
    within_s: float


class Unsolicited(Exception):
    """The idle connection had received data, or had ended (b""). Nothing was sent."""

    def __init__(self, data: bytes) -> None:
        super().__init__()
        self.data = data


class Swap(NamedTuple):
    """Exchange the active socket with the spare one, and close the former if `discard` is set.

    `Connect` replaces only the active socket, and `Close` closes both. Anything that arrives on the
    spare socket counts as the end of the active one.
    """

    discard: bool = False


class Close(NamedTuple):
    resets: bool = False
    """Discard what the kernel has not sent yet, so that an abandoned request goes no further."""


class Pause(NamedTuple):
    seconds: float


type Effect = Connect | StartTls | Send | Receive | Exchange | Swap | Close | Pause
type Steps[T] = Generator[Effect, bytes, T]
