"""An HTTP server that stops without breaking a request.

uvicorn closes every idle connection when it stops, including those whose request is already on
its way. This server first stops accepting, and asks each client to close after its next response.
"""

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress

import uvicorn

from primacy.web.connection_limits import LimitedProtocol

POLL_S = 0.02
HANDSHAKE_S = 2.0
"""The longest wait for connections that were accepted, but have not finished their TLS setup."""

_CLOSE = (b"connection", b"close")


class DrainingServer(uvicorn.Server):
    """Serves until `stop`. It leaves signals to its caller, and does not poll while idle."""

    def __init__(self, config: uvicorn.Config, has_work: Callable[[], bool] = bool) -> None:
        """`has_work` tells whether clients depend on this process between their requests.

        The default, `bool`, always returns False.
        """
        super().__init__(config)
        self._loop = asyncio.get_running_loop()
        self._has_work = has_work
        self._stopping = asyncio.Event()
        self._deadline_s = self._idle_s = 0.0

    def capture_signals(self) -> AbstractContextManager[None]:  # type: ignore[override]  # Wider.
        return nullcontext()

    def stop(self, *, within_s: float, idle_s: float) -> None:
        """Stop once no connection has been used for `idle_s`, and at the latest after `within_s`.

        It may be called from any thread, and again with other limits.
        """

        def begin() -> None:
            self._deadline_s, self._idle_s = self._loop.time() + within_s, idle_s
            self._stopping.set()

        with suppress(RuntimeError):  # The loop has already ended.
            self._loop.call_soon_threadsafe(begin)

    async def main_loop(self) -> None:
        """Replace uvicorn's loop: wait for `stop`, close the listeners, and let clients finish."""
        # `on_tick(0)` refreshes the Date header, and returns whether uvicorn wants to exit.
        while not await self.on_tick(0) and not self._stopping.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(1.0):
                    await self._stopping.wait()
        for server in self.servers:
            server.close()
        self.config.encoded_headers.append(_CLOSE)
        began_s = self._loop.time()
        while self._loop.time() < self._deadline_s and self._is_needed(began_s):
            await self.on_tick(0)
            await asyncio.sleep(POLL_S)  # noqa: TID251 - the connections use the loop's time.

    def _is_needed(self, began_s: float) -> bool:
        """Whether a client may still use this server, which began to drain at `began_s`."""
        now_s = self._loop.time()
        if now_s - began_s < min(self._idle_s, HANDSHAKE_S) or self._has_work():
            return True
        return any(
            not each.is_quiet or now_s - each.quiet_since_s < self._idle_s
            for each in self.server_state.connections
            if isinstance(each, LimitedProtocol)
        )
