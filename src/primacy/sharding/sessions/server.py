"""What the sessions on PostgreSQL, MariaDB and MySQL share: they leave a host that is frozen.

The kernel of such a host still answers keepalives, and a time limit would end long statements too.
A late request is therefore given up only if its address ignores logins while another accepts one.
"""

import math
import os
import socket
from abc import abstractmethod
from collections.abc import Generator
from contextlib import suppress

from primacy.driver.connection import monotonic_s
from primacy.net.keepalive import SILENT_S
from primacy.sharding.sessions.base import CONNECT_TIMEOUT_S, ShardSession
from primacy.sharding.sessions.request_watch import RequestWatch


class ServerSession(ShardSession):
    def _watching_host(self) -> RequestWatch:
        return RequestWatch(SILENT_S, self._silences, self._hang_up)

    def _silences(self) -> Generator[float, None, None]:
        """Runs in another thread, as do all of the following methods."""
        while True:
            # The second question rules out a stall of the whole shard that has ended meanwhile.
            is_frozen = self._is_ignored() and self._can_log_in_anywhere() and self._is_ignored()
            yield math.inf if is_frozen else 0.0

    def _is_ignored(self) -> bool:
        """A refusal, as at the limit of connections, is an answer."""
        began_s = monotonic_s()
        has_failed = self._is_connected and not self._can_log_in_here()
        return has_failed and monotonic_s() - began_s > CONNECT_TIMEOUT_S - 1

    def _hang_up(self) -> None:
        with suppress(OSError), self._duplicate_socket() as duplicate:
            duplicate.shutdown(socket.SHUT_RDWR)

    def _duplicate_socket(self) -> socket.socket:
        return socket.socket(fileno=os.dup(self._descriptor()))

    @abstractmethod
    def _descriptor(self) -> int:
        """The file descriptor of the connection, or -1 if it is closed."""

    @abstractmethod
    def _can_log_in_here(self) -> bool:
        """Try the address of the connection, for at most `CONNECT_TIMEOUT_S`."""

    @abstractmethod
    def _can_log_in_anywhere(self) -> bool:
        """Try each address of the shard."""
