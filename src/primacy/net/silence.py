"""Notice a peer that has gone silent, without mistaking one that is slow to read or to answer.

Keepalive covers only a connection with nothing to send. `TCP_USER_TIMEOUT` covers the rest, but
also ends a healthy connection whose peer does not read, such as a `COPY` that waits for a lock.
This module asks the kernel instead whether its retransmissions go unanswered. That needs Linux;
on other systems only keepalive applies.
"""

import asyncio
import socket
import struct
from collections.abc import Callable
from contextlib import suppress

from primacy.net.keepalive import PROBES, keepalive_within, set_keepalive

CHECK_EVERY_S = 2.0

_TCP_INFO = struct.Struct("=2xBB20xI92xQ16xI")
"""The fields retransmits, probes, unacked, bytes_acked and notsent_bytes of `struct tcp_info`."""
_TCP_RTO_MAX_MS = 44
"""Since Linux 6.15. Without it, probes of a full receive window become up to two minutes apart."""


class SilenceWatch:
    """Calls `on_silence` if sent data stays unacknowledged for `silent_s`.

    If an idle connection goes silent, the transport fails with a `TimeoutError` instead.
    """

    def __init__(
        self, sock: socket.socket, silent_s: float, on_silence: Callable[[], None]
    ) -> None:
        self._socket = sock
        self._is_checking = False
        self._acked_bytes = 0
        self._stuck_s = 0.0
        self.on_silence = on_silence
        self.set_limit(silent_s)

    def set_limit(self, silent_s: float) -> None:
        self._silent_s = silent_s
        set_keepalive(self._socket, keepalive_within(silent_s))

    def note_write(self) -> None:
        """Call this with each write. The checks end once everything has been acknowledged."""
        if not self._is_checking:
            self._is_checking = True
            asyncio.get_running_loop().call_later(CHECK_EVERY_S, self._check)

    def _check(self) -> None:
        if not hasattr(socket, "TCP_USER_TIMEOUT") or self._socket.fileno() < 0:
            return
        try:
            info = self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            retransmits, probes, unacked, acked_bytes, unsent_bytes = _TCP_INFO.unpack(info)
        except OSError, struct.error:  # An emulated kernel may lack these fields.
            return
        self._is_checking = False
        # A peer that only does not read still answers each probe, which resets their count.
        is_stuck = retransmits > 0 or probes > 1
        if not is_stuck or acked_bytes != self._acked_bytes:
            self._stuck_s = 0.0
        self._acked_bytes = acked_bytes
        if is_stuck:
            self._stuck_s += CHECK_EVERY_S
        if self._stuck_s >= self._silent_s:
            self.on_silence()
        elif unacked or unsent_bytes:
            with suppress(OSError):
                pause_ms = int(1000 * self._silent_s / PROBES)
                self._socket.setsockopt(socket.IPPROTO_TCP, _TCP_RTO_MAX_MS, pause_ms)
            self.note_write()
