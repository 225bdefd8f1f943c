"""Reserve ports for servers that will start shortly on this machine.

A port obtained by binding to port 0 could be taken by an outgoing connection before the server
starts. These ports therefore lie below the kernel's ephemeral range. Each block is reserved by an
abstract Unix socket, which the kernel releases when its owner exits. The reservation binds only
other users of this module in the same network namespace.

A cluster that runs in the background, or is stopped, has no process to hold its blocks. Each block
therefore also gets a *claim*, which is a symbolic link to the cluster's configuration file. While
that file exists, the same user takes the block only when no other is left, oldest claim first.
"""

import os
import random
import socket
import tempfile
from contextlib import suppress
from pathlib import Path
from types import TracebackType

from primacy.errors import Unavailable
from primacy.model import Address

FIRST_PORT = 10_000
"""Lower ports are left to well-known servers and to primacy's own defaults."""

BLOCK_PORTS = 64
"""Enough for four nodes."""

EPHEMERAL_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")


class PortBlocks:
    """Hands out free ports, from blocks that it holds until it is closed."""

    def __init__(self, rng: random.Random, claimant: Path | None = None) -> None:
        """The blocks stay claimed for as long as the file `claimant` exists."""
        self._rng = rng
        self._claimant = claimant
        self._claims = Path(tempfile.gettempdir(), f"primacy-ports-{os.geteuid()}")
        self._reservations: list[socket.socket] = []
        self._unused_ports: list[int] = []

    def take(self, count: int) -> list[int]:
        """Return `count` distinct free ports. Raises `Unavailable` if all blocks are reserved."""
        ports: list[int] = []
        while len(ports) < count:
            if not self._unused_ports:
                self._unused_ports = self._reserve_block()
            port = self._unused_ports.pop(0)
            if is_free(port):
                ports.append(port)
        return ports

    def take_range(self, count: int) -> int:
        """Return the first of `count` consecutive ports, at most `BLOCK_PORTS` of them."""
        # A partly used block may belong to a background cluster with a node that is down.
        while len(self._unused_ports) < count or not all(map(is_free, self._unused_ports)):
            self._unused_ports = self._reserve_block()
        first = self._unused_ports[0]
        self._unused_ports = self._unused_ports[count:]
        return first

    def close(self) -> None:
        """Release all blocks."""
        for each in self._reservations:
            each.close()
        self._reservations.clear()
        self._unused_ports.clear()

    def __enter__(self) -> PortBlocks:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def _reserve_block(self) -> list[int]:
        last = int(EPHEMERAL_RANGE.read_text().split()[0]) - BLOCK_PORTS
        starts = list(range(FIRST_PORT, last + 1, BLOCK_PORTS))
        self._rng.shuffle(starts)
        for start in sorted(starts, key=self._claimed_at_ns):
            reservation = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            try:
                reservation.bind(f"\0primacy-ports-{start}")
            except OSError:
                reservation.close()  # The block is already reserved.
                continue
            self._reservations.append(reservation)
            self._claim(start)
            return list(range(start, start + BLOCK_PORTS))
        raise Unavailable(
            f"all {len(starts)} blocks of ports from {FIRST_PORT} to {last} are held",
            hint="Stop other local clusters, or raise the start of net.ipv4.ip_local_port_range.",
        )

    def _claimed_at_ns(self, start: int) -> int:
        """Return when the block was claimed, or 0 if it has no claimant that still exists."""
        claim = self._claims / str(start)
        try:
            return claim.lstat().st_mtime_ns if claim.exists() else 0
        except OSError:
            return 0

    def _claim(self, start: int) -> None:
        """Link the block to its claimant. Errors are ignored: a cluster works without that."""
        if self._claimant is None:
            return
        with suppress(OSError):
            self._claims.mkdir(mode=0o700, exist_ok=True)
            if self._claims.lstat().st_uid == os.geteuid():
                (claim := self._claims / str(start)).unlink(missing_ok=True)
                claim.symlink_to(self._claimant.absolute())


def is_listening(address: Address) -> bool:
    """Whether a server accepts connections at the address."""
    try:
        socket.create_connection((address.host, address.port), timeout=1).close()
    except OSError:
        return False
    return True


def is_free(port: int) -> bool:
    """Whether a server could bind the port on all IPv4 addresses now."""
    with socket.socket() as listener:
        try:
            listener.bind(("0.0.0.0", port))
        except OSError:
            return False
        return True
