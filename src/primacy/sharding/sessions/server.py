"""What the sessions on PostgreSQL, MariaDB and MySQL share: they leave a host that is frozen.

The kernel of such a host still answers keepalives, and a time limit would end long statements too.
A late request is therefore given up only if its address ignores new connections while another
accepts a login.
"""

import math
import os
import socket
import struct
from abc import abstractmethod
from collections.abc import Generator
from contextlib import suppress
from typing import ClassVar

from primacy.model import Address
from primacy.net.keepalive import SILENT_S
from primacy.net.names import create_connection
from primacy.sharding.sessions.base import CONNECT_TIMEOUT_S, ShardSession
from primacy.sharding.sessions.errors import Disconnected
from primacy.sharding.sessions.request_watch import RequestWatch


class ServerSession(ShardSession):
    _probe: ClassVar[bytes] = b""
    """Bytes that make a server answer without a login. An outdated password could lock a user."""
    _frozen_peer: Address | None = None
    """The address from which `_hang_up` has disconnected, for the error message."""

    def close(self) -> None:
        super().close()
        self._frozen_peer = None

    def _handle(self, cause: BaseException) -> BaseException:
        peer = self._frozen_peer
        error = super()._handle(cause)
        if peer is not None and isinstance(error, Disconnected):
            what = f"{peer} has stopped answering, so the connection was closed"
            return Disconnected(what, may_have_run=error.may_have_run)
        return error

    def _watching_host(self) -> RequestWatch:
        """Watch a request. After `SILENT_S`, a thread polls `_silences` and may call `_hang_up`."""
        return RequestWatch(SILENT_S, self._silences, self._hang_up)

    def _silences(self) -> Generator[float]:
        """Yield an endless wait if the host is frozen, which ends the request, and otherwise 0.

        This and all following methods run in the watch's thread.
        """
        while True:
            # The second probe rules out a stall of the whole shard that has ended meanwhile.
            is_frozen = self._is_ignored() and self._can_log_in() and self._is_ignored()
            yield math.inf if is_frozen else 0.0

    def _is_ignored(self) -> bool:
        """Whether a new connection to the same address times out. A refusal is an answer."""
        if not self._is_connected or (peer := self._peer()) is None:
            return False
        try:
            with create_connection(peer.host, peer.port, CONNECT_TIMEOUT_S) as probe:
                probe.sendall(self._probe)
                probe.recv(1024)
        except OSError as error:
            return isinstance(error, TimeoutError)
        return False

    def _hang_up(self) -> None:
        """Shut the connection down, which makes the blocked request fail."""
        self._frozen_peer = self._peer()
        with suppress(OSError), self._duplicate_socket() as duplicate:
            # Otherwise the kernel would send the rest of a large request when the host resumes.
            duplicate.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            duplicate.shutdown(socket.SHUT_RDWR)

    def _duplicate_socket(self) -> socket.socket:
        return socket.socket(fileno=os.dup(self._descriptor()))

    @abstractmethod
    def _descriptor(self) -> int:
        """The file descriptor of the connection, or -1 if it is closed."""

    @abstractmethod
    def _peer(self) -> Address | None:
        """The TCP address to which the session is connected."""

    @abstractmethod
    def _can_log_in(self) -> bool:
        """Whether any address of the shard accepts a login."""
