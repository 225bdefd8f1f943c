"""The I/O that the driver's generators yield, and what a runner sends or throws back.

Connect  nothing, or `OSError` (including a timeout)
Send     nothing, or `OSError`, in which case a part may have been sent
Receive  the bytes received, or b"" at the end of the stream; `TimeoutError`, `OSError`
Close    nothing
Pause    nothing
"""

from collections.abc import Generator
from typing import NamedTuple, TypeAlias, TypeVar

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


class Close(NamedTuple):
    pass


class Pause(NamedTuple):
    seconds: float


Effect: TypeAlias = Connect | StartTls | Send | Receive | Close | Pause
T = TypeVar("T")
Steps: TypeAlias = Generator[Effect, bytes, T]
