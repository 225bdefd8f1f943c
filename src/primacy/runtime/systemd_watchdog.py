"""Lets systemd restart a service whose main loop has stopped."""

import os
import socket
from contextlib import closing, suppress

from primacy.clock import Clock

LIMIT_S = 8
"""systemd restarts the service after this long without a report."""
REPORT_EVERY_S = 1.0


async def report_alive(clock: Clock) -> None:
    """Report to systemd until cancelled, if the unit sets NotifyAccess."""
    with closing(Reporter()) as reporter:
        while reporter.address:
            reporter.report()
            await clock.sleep(REPORT_EVERY_S)


class Reporter:
    """Sends sd_notify(3) messages to systemd. `address` is empty if systemd expects none.

    It keeps its socket, so that it can report while the process has no free descriptors.
    """

    def __init__(self) -> None:
        name = os.environ.get("NOTIFY_SOCKET", "")  # noqa: TID251 - set by systemd, not by users.
        self.address = "\0" + name[1:] if name.startswith("@") else name  # @ marks an abstract one.
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)  # noqa: FBT003 - it takes no keywords.

    def report(self) -> None:
        """Tell systemd that the process is alive, and set the watchdog's limit.

        The limit is set here instead of in the unit, so that the time to start does not count.
        """
        if self.address:
            message = f"WATCHDOG_USEC={LIMIT_S * 1_000_000}\nWATCHDOG=1"
            with suppress(OSError):  # systemd is busy or is restarting.
                self._socket.sendto(message.encode(), self.address)

    def close(self) -> None:
        self._socket.close()
