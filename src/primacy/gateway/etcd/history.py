"""The versions of the application's keys, for reads and watches at past revisions. No I/O.

The store has only current values, whereas etcd's clients can ask for earlier ones. Each change is
therefore kept twice here: in its key's list of versions for reads, and in one queue for watches.
When the history is too large, the oldest changes are dropped from both.
"""

from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Iterator
from operator import attrgetter
from typing import NamedTuple

from primacy.gateway.etcd.keys import Span

HISTORY_BYTES_MAX = 64 << 20
CHANGE_OVERHEAD_BYTES = 600
"""An estimate of the memory that a change takes besides its key and value."""


class Version(NamedTuple):
    """One version of a key, with etcd's field names. Version 0 records a deletion."""

    key: bytes
    mod_revision: int
    create_revision: int = 0
    version: int = 0
    value: bytes = b""
    lease: int = 0


class Update(NamedTuple):
    before: Version | None
    after: Version


_REVISION = attrgetter("mod_revision")


class History:
    """All current keys, and as many earlier versions as fit in `bytes_max`."""

    def __init__(self, bytes_max: int = HISTORY_BYTES_MAX) -> None:
        self.revision = 0
        self.trimmed = 0
        """The changes up to and including this revision are no longer known."""
        self.compacted = 0
        """Clients have given up the revisions below this one."""
        self.size_bytes = 0
        """The size of the current keys and values."""
        self._bytes_left = bytes_max
        self._versions: dict[bytes, list[Version]] = {}
        self._order: list[bytes] = []
        """All keys in sorted order, for reading ranges."""
        self._updates: deque[Update] = deque()

    def add(self, after: Version) -> None:
        if after.key not in self._versions:
            self._versions[after.key] = []
            insort(self._order, after.key)
        versions = self._versions[after.key]
        before = versions[-1] if versions and versions[-1].version else None
        versions.append(after)
        self.size_bytes += _size(after) - _size(before)
        self._updates.append(Update(before, after))
        # Only the replaced version counts against the limit, since current ones are always kept.
        self._bytes_left -= CHANGE_OVERHEAD_BYTES + _size(before)
        while self._bytes_left < 0:
            self._trim()

    def _trim(self) -> None:
        before, after = self._updates.popleft()
        self._bytes_left += CHANGE_OVERHEAD_BYTES + _size(before)
        self.trimmed = max(self.trimmed, after.mod_revision)
        versions = self._versions[after.key]
        # Keep this version, which may still be the current one, unless it is a deletion.
        del versions[: versions.index(after) + (1 if after.version == 0 else 0)]
        if not versions:
            del self._versions[after.key]
            del self._order[bisect_left(self._order, after.key)]

    def read(self, span: Span, revision: int) -> Iterator[Version]:
        """Yield the keys that existed at `revision`, in order."""
        order = self._order
        for key in order[bisect_left(order, span.start) : bisect_left(order, span.end)]:
            versions = self._versions[key]
            count = bisect_right(versions, revision, key=_REVISION)
            if count and versions[count - 1].version:
                yield versions[count - 1]

    def updates(self, span: Span, from_revision: int) -> list[Update]:
        """Return the changes in `span` at `from_revision` and later, oldest first."""
        newest_first = []
        for update in reversed(self._updates):
            if update.after.mod_revision < from_revision:
                break
            if span.has(update.after.key):
                newest_first.append(update)
        return newest_first[::-1]


def _size(item: Version | None) -> int:
    return len(item.key) + len(item.value) if item and item.version else 0
