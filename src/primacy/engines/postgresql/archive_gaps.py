"""Keeps and reports what the archive of `archive_command` may lack after a change of primary.

The agent cannot look into that archive, so an operator has to. `archive_queue.py` has two cases:

- The command has refused an inherited file until it was given up. It may be refusing to overwrite,
  or its archive may be failing. A copy of the file is kept, which the operator can still archive.
- The new primary lacks WAL that its predecessor may not have archived. An empty file names that
  range.

Both are files in one directory, so they are reported across restarts and in any role, until the
operator deletes them. Once the copies take `KEPT_BYTES_MAX`, no further file is given up: it stays
in the server's queue and is tried again. All methods but `report` block.
"""

import asyncio
import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from primacy.engines.postgresql.server import Server
from primacy.model import Finding
from primacy.replication.records import UNARCHIVED_WAL, LocalObject
from primacy.runtime.files import replace_file

KEPT_BYTES_MAX = 1 << 30
REPORT_EVERY_S = 5.0
COPY_BYTES = 1 << 20
_RANGE_SUFFIX = ".missing"


class ArchiveGaps:
    def __init__(self, server: Server) -> None:
        self._server = server
        self._directory = server.layout.root / "unarchived"
        self._copies_bytes = 0

    @property
    def local_objects(self) -> tuple[LocalObject, ...]:
        return (LocalObject(UNARCHIVED_WAL, str(self._directory)),) if self._copies_bytes else ()

    def keep(self, refused: Path) -> None:
        """Keep a copy of the file, or raise `OSError` if there is no room for it."""
        self.read()
        if self._copies_bytes >= KEPT_BYTES_MAX:
            raise OSError(errno.EDQUOT, "the limit for unarchived WAL is reached")
        self._directory.mkdir(exist_ok=True)
        with reading_wal_file(refused) as pieces:
            replace_file(self._directory / refused.name, pieces, owner=self._server.settings.owner)

    def note_missing(self, start_lsn: str, end_lsn: str) -> None:
        self._directory.mkdir(exist_ok=True)
        name = f"{start_lsn} to {end_lsn}".replace("/", "-") + _RANGE_SUFFIX
        replace_file(self._directory / name, [])

    async def report(self) -> list[Finding]:
        """Renew a notice for each case. Unlike a returned finding, a notice is also logged."""
        for path in await asyncio.to_thread(self.read):
            if path.suffix == _RANGE_SUFFIX:
                message = (
                    f"the WAL from {path.stem.replace('-', '/')} may be missing from the archive of"
                    " archive_command, because this node did not have it when it became primary"
                )
                remedy = (
                    "Archive it from the former primary's pg_wal if it is still there, or take a"
                    f" new base backup with your archiving tool. Then delete '{path}'."
                )
            else:
                message = (
                    "archive_command has refused WAL files of a former primary, so its archive may"
                    f" lack them; copies are in {self._directory}"
                )
                remedy = "Archive those that are missing, and then delete the copies."
            self._server.notices.add(message, remedy, for_s=3 * REPORT_EVERY_S)
        return []

    def read(self) -> list[Path]:
        """Return the files, and bring `local_objects` up to date."""
        sizes = {}
        for path in self._directory.glob("*"):
            with suppress(FileNotFoundError):
                if path.suffix == ".new":  # That is a copy that has failed.
                    path.unlink()
                else:
                    sizes[path] = path.stat().st_size
        self._copies_bytes = sum(sizes.values())
        return list(sizes)


@contextmanager
def reading_wal_file(path: Path) -> Iterator[Iterator[bytes]]:
    """Give a file in pieces. The server's account can replace it, so no link is followed."""
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW), "rb") as file:
        yield iter(partial(file.read, COPY_BYTES), b"")
