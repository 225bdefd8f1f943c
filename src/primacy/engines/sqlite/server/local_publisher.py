"""Keeps the status file for local readers up to date (see `sqlwire/local_status.py`).

A *local reader* is a driver that opens this node's database file itself. It checks the status's
generation before and after each query, and reopens the database when that changes.

The status has a *token*, the GTID of the last applied record, and the time as of which the file is
known to be current, by which a reader judges whether it is fresh enough.

A replica normally applies records in batches. A reader whose token is ahead of the status therefore
touches `data/read-waiting`, at most five times a second. For the next second, the replica then
receives and applies each record at once.
"""

import asyncio
import math
import os
import secrets
import time
from contextlib import suppress
from pathlib import Path

from primacy.engines.sqlite.server.state import ServerState
from primacy.runtime.processes import boot_id
from primacy.sqlwire.local_status import STATUS_FILE, WAITING_FILE, LocalStatus, encode_status

PUBLISH_AFTER_S = 0.005


class LocalPublisher:
    """Writes the status file, and watches the file with which readers ask for haste.

    Errors are ignored. A status that cannot be written merely grows old, and readers then use the
    network.
    """

    def __init__(self, directory: Path, cluster: str, state: ServerState) -> None:
        self._cluster = cluster
        self._state = state
        self._boot_id = boot_id()
        self._timer: asyncio.TimerHandle | None = None
        self._status_fd = self._waiting_fd = -1  # Not open.
        self._waited_at_ns = 0
        """The modification time of the waiting file when it was last looked at."""
        with suppress(OSError):
            flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW
            self._status_fd = os.open(directory / STATUS_FILE, flags, 0o644)
            self._waiting_fd = os.open(directory / WAITING_FILE, flags, 0o644)
            self._waited_at_ns = os.fstat(self._waiting_fd).st_mtime_ns
        self.withdraw()

    def withdraw(self) -> None:
        """Stop local reads until this node is known to be current again.

        The status gets a new generation and no token.
        """
        self._generation = secrets.randbits(63)
        self._as_of_s = -math.inf  # The data is not known to have been current at any time.
        self._write("")

    def publish_soon(self) -> None:
        """Publish after a short delay, so that a burst of commits costs one write."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(PUBLISH_AFTER_S, self.publish)

    def publish(self) -> None:
        """Write the last applied record, and the time as of which the data is current."""
        self._timer = None
        state = self._state
        if state.refusal:
            self.withdraw()
            return
        now_s = time.monotonic()  # noqa: TID251 - other processes compare it with the system's.
        # Only a primary that accepts writes has a pipeline, and `may_answer` checks its lease. Its
        # data is current now. A replica's is as old as its staleness, if that is known.
        if state.pipeline is not None and state.may_answer():
            self._as_of_s = now_s
        elif state.staleness_s is not None and (age_s := state.staleness_s()) is not None:
            self._as_of_s = now_s - age_s
        if self._as_of_s > -math.inf:
            self._write(state.token())
        if state.pipeline is None:
            self._hurry_for_readers()

    def _hurry_for_readers(self) -> None:
        """Make a replica apply records without delay while a reader is close behind them."""
        with suppress(OSError):
            before_ns = self._waited_at_ns
            self._waited_at_ns = os.fstat(self._waiting_fd).st_mtime_ns
            if self._waited_at_ns != before_ns:
                self._state.apply_promptly()

    def close(self) -> None:
        self.withdraw()
        files = [each for each in (self._status_fd, self._waiting_fd) if each >= 0]
        self._status_fd = self._waiting_fd = -1
        for file in files:
            os.close(file)

    def _write(self, token: str) -> None:
        status = LocalStatus(self._cluster, self._boot_id, self._generation, token, self._as_of_s)
        with suppress(OSError):
            os.pwrite(self._status_fd, encode_status(status), 0)
