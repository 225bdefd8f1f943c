"""The listening socket of a side process, and its way to the process that replaces it.

The process lends the socket to the agent, which starts the successor with it. Once the successor
serves, the agent sends `REPLACED`. The process then stops accepting, and exits when its clients
have finished. The port is open throughout, so no connection is refused.
"""

import asyncio
import os
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from primacy.runtime import unixsockets

REPLACED = signal.SIGUSR1
REPLACED_WITHIN_S = 600.0
"""How long a replaced process goes on serving the transactions and streams that it has."""
LEND_WITHIN_S = 5.0


def _offer_path(run_dir: Path, pid: int) -> Path:
    return run_dir / f"port-{pid}.sock"


class ServicePort:
    """What `serve` of a service with a port receives."""

    def __init__(self, listener: socket.socket, run_dir: Path) -> None:
        self.listener = listener
        self.run_dir = run_dir
        self.replaced = asyncio.Event()

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        """Enter this when clients can be served. The block must stop accepting on `replaced`."""
        loop = asyncio.get_running_loop()
        path = _offer_path(self.run_dir, os.getpid())
        try:
            offer = unixsockets.listener(path)
        except OSError:  # On a full disk, the process serves but cannot be replaced smoothly.
            yield
            return
        # The agent connects to `offer` to borrow the socket, which is sent along with a dummy byte.
        listener_copy = self.listener.dup()

        def lend() -> None:
            with suppress(OSError), offer.accept()[0] as borrower:
                socket.send_fds(borrower, [b"."], [listener_copy.fileno()])

        def withdraw() -> None:
            if not self.replaced.is_set():
                self.replaced.set()
                loop.remove_reader(offer.fileno())
                offer.close()
                listener_copy.close()
                path.unlink(missing_ok=True)

        loop.add_signal_handler(REPLACED, withdraw)
        offer.listen()
        loop.add_reader(offer.fileno(), lend)
        try:
            yield
        finally:
            withdraw()


def borrow_listener(run_dir: Path, pid: int) -> socket.socket | None:
    """Return a copy of a process's listening socket, or None unless it is serving. Blocks."""
    with suppress(OSError), socket.socket(socket.AF_UNIX) as lender:
        lender.settimeout(LEND_WITHIN_S)
        unixsockets.connect(lender, _offer_path(run_dir, pid))
        for number in socket.recv_fds(lender, 1, 1)[1]:
            os.set_inheritable(number, False)  # noqa: FBT003 - positional only.
            return socket.socket(fileno=number)
    return None


def remove_sockets(run_dir: Path, pid: int) -> None:
    """Remove the Unix sockets that a killed process has left. Their names end with its ID."""
    for path in run_dir.glob(f"*-{pid}.sock"):
        with suppress(OSError):
            path.unlink()
