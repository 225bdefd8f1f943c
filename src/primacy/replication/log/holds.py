"""Named retention holds that prevent log records from being purged.

`holds.json` is rewritten when a hold is added, removed or moved backwards, and before a purge.
After a restart a hold may be at an older index, which only retains more. A failed write is repeated
by the next call.
"""

from pathlib import Path

import msgspec

from primacy.errors import Rejected
from primacy.replication.log.segments import corrupt
from primacy.runtime.files import replace_file

VERSION = 1

ARCHIVE_HOLD = "archive.hold"
"""Written by the backup process, which does not own the log, and read before each purge."""

HOLDS_MAX = 256
"""The limit on named holds, far more than a node's replicas and backups need."""


class _Stored(msgspec.Struct, frozen=True):
    version: int
    holds: dict[str, int]


class Holds:
    """The holds on one log. Methods that change them may block on disk I/O."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "holds.json"
        self._indexes = _read(self._path)
        self._written = dict(self._indexes)

    @property
    def indexes(self) -> dict[str, int]:
        """For each holder, the last index that it already has."""
        return dict(self._indexes)

    def hold(self, name: str, index: int) -> None:
        if name not in self._indexes and len(self._indexes) >= HOLDS_MAX:
            raise Rejected(
                f"the log already has the maximum of {HOLDS_MAX} holds, so {name} cannot be added",
                hint="Release a hold that is no longer needed.",
            )
        self._indexes[name] = index
        written_index = self._written.get(name)
        if written_index is None or index < written_index:
            self.write()

    def release(self, name: str) -> None:
        """Remove a hold, if it exists."""
        self._indexes.pop(name, None)
        if name in self._written:
            self.write()

    def lower(self, index: int) -> None:
        """Move later holds back to `index`, the log's new end, to retain what is appended next."""
        later_names = [name for name, held_index in self._indexes.items() if held_index > index]
        for name in later_names:
            self._indexes[name] = index
        if later_names:
            self.write()

    def write(self) -> None:
        """Persist the holds if they have changed."""
        if self._indexes != self._written:
            replace_file(self._path, [msgspec.json.encode(_Stored(VERSION, self._indexes))])
            self._written = dict(self._indexes)


def _read(path: Path) -> dict[str, int]:
    try:
        stored = msgspec.json.decode(path.read_bytes(), type=_Stored)
    except FileNotFoundError:
        return {}
    except (msgspec.DecodeError, UnicodeError) as error:
        raise corrupt(path, 0, str(error)) from error
    if stored.version != VERSION:
        raise Rejected(
            f"{path} has version {stored.version}, this primacy reads {VERSION}",
            hint="Nothing was changed. Run the release that wrote it, or a newer one.",
        )
    return stored.holds


def hold_for_archive(directory: Path, index: int | None) -> None:
    """Keep the records after `index` from being purged. None releases them."""
    if index is None:
        (directory / ARCHIVE_HOLD).unlink(missing_ok=True)
    elif archive_holds(directory) != [index]:
        replace_file(directory / ARCHIVE_HOLD, [b"%d\n" % index], mode=0o644)


def archive_holds(directory: Path) -> list[int]:
    """Return the archive's hold as a list of one index, or an empty list if it has none.

    An unreadable hold counts as index 0, which retains everything.
    """
    try:
        return [int((directory / ARCHIVE_HOLD).read_bytes())]
    except FileNotFoundError:
        return []
    except OSError, ValueError:
        return [0]
