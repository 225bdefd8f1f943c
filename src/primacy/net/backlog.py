"""Limits the time that one connection's input takes in each turn of the event loop.

uvloop reads up to 8 MB from a socket before it looks at another. If that input consists of small
messages, handling it takes seconds, in which no other client is served and no timer fires.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable

from primacy.clock import SystemClock

TURN_S = 0.001
PIECE_BYTES = 32 * 1024
"""A read of at most this size has emptied the socket, so no other follows it in the same turn."""

_now_s = SystemClock().now_s  # uvloop's own clock stands still during a turn.


class Backlog:
    """The pieces of one read, which are handled in order over as many turns as they need.

    The owner pauses reading before `work`, and resumes it in `on_done`, which a later turn calls.
    """

    def __init__(
        self,
        transport: asyncio.Transport,
        pieces: Iterable[bytes],
        handle: Callable[[bytes], None],
        on_done: Callable[[], None],
    ) -> None:
        self._transport = transport
        self._pieces = deque(pieces)
        self._handle = handle
        self._on_done = on_done

    def work(self) -> None:
        """Handle pieces for one turn, and schedule the rest."""
        self._handle_until(_now_s() + TURN_S)
        asyncio.get_running_loop().call_soon(self.work if self._pieces else self._on_done)

    def flush(self) -> None:
        """Handle the rest at once. With TLS, the same read can also contain the input's end."""
        self._handle_until(float("inf"))

    def _handle_until(self, until_s: float) -> None:
        while self._pieces:
            if self._transport.is_closing():
                self._pieces.clear()
                return
            try:
                self._handle(self._pieces.popleft())
            except BaseException:
                self._transport.abort()  # As the event loop does if `data_received` fails.
                raise
            if _now_s() >= until_s:
                return
