"""Tests a disk by creating, writing and syncing a small file at regular intervals.

Free blocks do not show that a disk works: it may lack inodes or quota, be read-only, or hang.
"""

import errno
import os
import tempfile
import threading
from contextlib import ExitStack
from pathlib import Path

from primacy.clock import Clock
from primacy.runtime.files import DISK_ERRORS, write_all
from primacy.runtime.priority import share_priority

PROBE_EVERY_S = 2.0
RETRY_AFTER_S = 0.5
FAILURES_MIN = 2
"""The number of consecutive failures after which the error is reported."""
SLOW_SYNC_S = 0.5
SLOW_SYNCS_MIN = 5
"""A burst of writes delays a few syncs. A disk is slow if this many in a row are."""
RECOVERY_FILES = 32
"""A disk that has failed must have room for this many files, because a server that stops frees a
few inodes, and would use them up again."""


class DiskProbe:
    """Probes one directory in a thread of its own, which a hung disk may block for ever."""

    def __init__(self, directory: Path, clock: Clock, *, may_name_files: bool = True) -> None:
        """Without `may_name_files`, a file system that lacks unnamed files is not probed."""
        self.directory = directory
        self.error: OSError | None = None
        """The latest error, once `FAILURES_MIN` probes in a row have failed."""
        self._clock = clock
        self._may_name_files = may_name_files
        self._began_s: float | None = None
        self._failure_count = 0
        self._slow_count = 0
        self._stopped = threading.Event()

    @property
    def stalled_s(self) -> float:
        """How long the current probe has been waiting for the disk."""
        began_s = self._began_s
        return 0.0 if began_s is None else self._clock.now_s() - began_s

    @property
    def is_slow(self) -> bool:
        return self._slow_count >= SLOW_SYNCS_MIN

    def start(self) -> None:
        threading.Thread(target=self._run, name="disk-probe", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()

    def _run(self) -> None:
        share_priority()
        pause_s = RETRY_AFTER_S
        while not self._stopped.wait(pause_s):
            took_s = self.probe()
            pause_s = RETRY_AFTER_S if self._failure_count else max(0.0, PROBE_EVERY_S - took_s)

    def probe(self) -> float:
        """Test the disk once, with blocking I/O. Return how many seconds that took."""
        self._began_s = self._clock.now_s()
        try:
            self._write()
        except OSError as error:
            # Other errors are not the disk's. For example, a clone may be replacing the directory.
            self._failure_count = self._failure_count + 1 if error.errno in DISK_ERRORS else 0
            self.error = error if self._failure_count >= FAILURES_MIN else None
        else:
            self._failure_count = 0
            self.error = None
        took_s = self.stalled_s
        self._began_s = None
        self._slow_count = self._slow_count + 1 if took_s >= SLOW_SYNC_S else 0
        return took_s

    def _write(self) -> None:
        """Write and sync one page in a new file.

        After a failure, first create `RECOVERY_FILES` empty ones.
        """
        with ExitStack() as stack:
            for _ in range(RECOVERY_FILES if self.error else 0):
                stack.callback(os.close, self._create())
            fd = self._create()
            stack.callback(os.close, fd)
            write_all(fd, os.urandom(4096))
            os.fdatasync(fd)

    def _create(self) -> int:
        """Return the descriptor of a new file that has no name in the directory."""
        try:
            return os.open(self.directory, os.O_TMPFILE | os.O_WRONLY, 0o600)
        except OSError as error:
            if error.errno != errno.EOPNOTSUPP or not self._may_name_files:
                raise
        with tempfile.TemporaryFile(dir=self.directory, prefix=".probe-") as file:
            return os.dup(file.fileno())
