"""The snapshot of a transaction that has only read so far, and may still write.

The server has one *writer* connection and many read-only *readers*. Such a transaction moves
between the writer and a reader without seeing different data. Whether it may write after others
have committed is decided by the driver, which knows what it has read.
"""

from primacy.engines.sqlite.server.cursors import Cursor
from primacy.engines.sqlite.server.readers import Reader, Readers
from primacy.engines.sqlite.server.state import ServerState


class DeferredSnapshot:
    """Belongs to one session. Call it from the event loop."""

    def __init__(self, cursor: Cursor, readers: Readers, state: ServerState) -> None:
        self.commit_count = 0
        """The transaction sees at least this many of the server's commits."""
        self.token = ""
        """It sees at least this transaction."""
        self._cursor = cursor
        self._readers = readers
        self._state = state
        self._kept: tuple[Reader, int, str] | None = None
        """The reader whose snapshot was set aside, with its `commit_count` and `token`."""

    def count_commits(self) -> None:
        """Set `commit_count` and `token` to the server's present values.

        Call this before a snapshot is opened, or while the transaction holds the writer.
        """
        self.commit_count, self.token = self._state.data_commits, self._state.token()

    def open(self) -> None:
        """Open a snapshot at once. No commit may be in progress."""
        self.discard_kept()
        self.count_commits()
        self._cursor.take_reader().open_snapshot()

    def keep(self) -> None:
        """Set the snapshot aside while the driver checks its reads on the writer."""
        if self._cursor.reader is not None:
            self._kept = self._cursor.reader, self.commit_count, self.token
            self._cursor.reader = None

    def restore(self) -> bool:
        """Return to the snapshot that was set aside. Returns False if there is none."""
        if self._kept is None:
            return False
        self._cursor.reader, self.commit_count, self.token = self._kept
        self._kept = None
        return True

    def discard_kept(self) -> None:
        if self._kept is not None:
            self._readers.release(self._kept[0])
            self._kept = None

    @property
    def is_current(self) -> bool:
        """Whether a snapshot that was opened now would certainly have the same data."""
        pipeline = self._state.pipeline
        # There is no pipeline unless writes are enabled. A commit in progress is not yet counted.
        if pipeline is None or pipeline.is_committing:
            return False
        return self.commit_count == self._state.data_commits
