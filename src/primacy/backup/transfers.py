"""Processes the pieces of a base backup in the background, in bounded memory.

Up to `TRANSFERS` pieces are sent at a time, each in a thread. When all threads are busy, `submit`
normally blocks, which pauses the database's backup program. Some programs do not survive a long
pause. Their pieces are *spilled* instead: written to a scratch directory, in the archive's
encoding, and sent when a thread is free.
"""

import shutil
from collections import deque
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from functools import partial
from pathlib import Path

from primacy.backup.envelope import Envelope
from primacy.backup.parallel import TRANSFERS, spawn

POLL_S = 1.0
SPILL_AFTER_S = 1.0
"""How long to wait for a free thread before spilling begins."""
SPILL_FRACTION = 0.5
"""The share of the free disk space that pieces may occupy while the archive does not take them."""

Send = Callable[[bytearray], None]


class Transfers:
    """The pieces of one backup that are being sent. They are spilled only if `scratch` is given.

    `on_wait` is called regularly, and may raise to stop the backup.
    """

    def __init__(
        self, envelope: Envelope, scratch: Path | None, on_wait: Callable[[], None]
    ) -> None:
        self._envelope = envelope
        self._scratch = scratch
        self._on_wait = on_wait
        self._running: set[Future[None]] = set()
        self._spilled: deque[tuple[Send, Path]] = deque()
        self._spill_bytes_left = shutil.disk_usage(scratch).free * SPILL_FRACTION if scratch else 0
        self._count = 0

    def submit(self, send: Send, data: bytearray) -> None:
        """Have `send(data)` called in a thread. Blocks if it can neither start nor be spilled."""
        self._count += 1
        self._collect(0)  # Without waiting.
        if len(self._running) >= TRANSFERS and not self._spilled:
            self._collect(SPILL_AFTER_S)
        while len(self._running) >= TRANSFERS and self._spill_bytes_left < len(data):
            self._collect(POLL_S)
        if len(self._running) < TRANSFERS or self._scratch is None:
            self._running.add(spawn(partial(send, data)))
            return
        path = self._scratch / f"part.{self._count}"
        path.touch(mode=0o600)
        # The piece is not an object of the archive yet, so it is encoded under an empty name.
        self._spill_bytes_left -= path.write_bytes(b"".join(self._envelope.encode("", [data])))
        self._spilled.append((send, path))

    def finish(self) -> None:
        """Wait until every piece has been sent, and raise the first error."""
        while self._running:
            self._collect(POLL_S)

    def abandon(self) -> None:
        """Wait for the running transfers, ignoring their errors. Spilled pieces are not sent."""
        wait(self._running)

    def _collect(self, timeout_s: float) -> None:
        """Wait for a transfer to end, raise any error, and start spilled pieces in free threads."""
        self._on_wait()
        done, self._running = wait(self._running, timeout_s, FIRST_COMPLETED)
        for each in done:
            each.result()
        while self._spilled and len(self._running) < TRANSFERS:
            send, path = self._spilled.popleft()
            self._spill_bytes_left += path.stat().st_size
            self._running.add(spawn(partial(self._send_spilled, send, path)))

    def _send_spilled(self, send: Send, path: Path) -> None:
        data = bytearray()
        with path.open("rb") as file:
            for piece in self._envelope.decode("", file):
                data += piece
        path.unlink()
        send(data)
