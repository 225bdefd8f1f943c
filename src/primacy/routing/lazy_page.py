"""The deadline page for a router that may start before the database's guard has made it."""

from pathlib import Path

from primacy.errors import Unavailable
from primacy.runtime.page import PageReader


class LazyPage:
    """Opens the page on demand, and permits nothing until it exists.

    `path` is None on a host without a database.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._reader: PageReader | None = None

    def permits(self, epoch: int) -> bool:
        """Whether this host's database may still answer as the primary of `epoch`."""
        if self._reader is None:
            if self._path is None:
                return False
            try:
                self._reader = PageReader(self._path)
            except Unavailable:
                return False
        return self._reader.permits(epoch)
