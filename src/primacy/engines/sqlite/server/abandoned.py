"""Ends the sessions that a client has given up, and waits until their last writes are decided.

A client that has lost its connection cannot tell whether its last write will still commit. On a new
connection it asks the server to *settle* the old session, and can then look for the write.

A session is known from its login until it has ended and the writer has answered its last request.
One that is not known can therefore commit nothing any more. Call it from the event loop.
"""

import asyncio
from collections.abc import Callable, Iterable

from primacy.errors import Unavailable


class OpenSessions:
    """The known sessions.

    Each is named by the nonce of its greeting, which only its client has seen.
    """

    def __init__(self) -> None:
        self._open: dict[bytes, tuple[Callable[[], None], asyncio.Event]] = {}
        """For each session, the function that ends it and an event that is set on its removal."""

    def add(self, nonce: bytes, end: Callable[[], None]) -> None:
        """Register a session. Calling `end` must lead to `remove`, once the writer has answered."""
        self._open[nonce] = end, asyncio.Event()

    def remove(self, nonce: bytes) -> None:
        if (session := self._open.pop(nonce, None)) is not None:
            session[1].set()  # This wakes `settle`.

    async def settle(self, nonces: Iterable[bytes], *, within_s: float) -> None:
        """End these sessions, and wait until they are removed. Unknown ones are ignored.

        Raises `Unavailable` if a write is still undecided after `within_s`.
        """
        sessions = [self._open[each] for each in set(nonces) if each in self._open]
        for end, _ in sessions:
            end()
        try:
            async with asyncio.timeout(within_s):
                for _, removed in sessions:
                    await removed.wait()
        except TimeoutError as error:
            raise Unavailable(
                "the request was not started, because an earlier write of this client, whose"
                " outcome is unknown, is still being committed",
                hint="Try again. Look for missing replicas in `primacy status`.",
            ) from error
