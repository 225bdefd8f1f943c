"""The versions of the application's keys, for reads and watches at past revisions. No I/O.

The store has only current values, whereas etcd's clients can ask for earlier ones. Each change is
therefore kept twice here: in its key's list of versions for reads, and in one queue for watches.
When the history is too large, the oldest changes are dropped from both.
"""

from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import NamedTuple

from primacy.gateway.etcd.keys import Span

HISTORY_BYTES_MAX = 64 << 20
CHANGE_OVERHEAD_BYTES = 600
"""An estimate of the memory that a change takes besides its key and value."""
PAGE_BYTES = 1 << 20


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


class Page(NamedTuple):
    """All changes after revision `trimmed` and up to `until`, newest first."""

    trimmed: int
    until: int
    updates: list[Update]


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
        self.aging = 0
        """The revisions below this one are older than the newest quarter of a full history."""
        self._quarter_began = 0
        self._quarter_bytes = 0
        self._bytes_max = self._bytes_left = bytes_max
        self._versions: dict[bytes, list[Version]] = {}
        self._order: list[bytes] = []
        """All keys in sorted order, for reading ranges."""
        self._updates: deque[Update] = deque()

    def load(self, items: Iterable[Version], revision: int) -> None:
        """Start an empty history from the keys at `revision`, whose changes are not known."""
        for item in items:
            self._versions[item.key] = [item]
            self.size_bytes += _size(item)
        self._order = sorted(self._versions)
        self.revision = self.trimmed = self._quarter_began = revision

    def _versions_of(self, key: bytes) -> list[Version]:
        if key not in self._versions:
            self._versions[key] = []
            insort(self._order, key)
        return self._versions[key]

    def add(self, after: Version) -> None:
        versions = self._versions_of(after.key)
        before = versions[-1] if versions and versions[-1].version else None
        versions.append(after)
        self.size_bytes += _size(after) - _size(before)
        self._updates.append(Update(before, after))
        self._bytes_left -= _cost(before)
        self._quarter_bytes += _cost(before)
        if 4 * self._quarter_bytes > self._bytes_max:
            self.aging, self._quarter_began = self._quarter_began, after.mod_revision
            self._quarter_bytes = 0
        # The newest revision stays whatever it has deleted, or it would end every watch.
        while self._bytes_left < 0 and self._updates[0].after.mod_revision < after.mod_revision:
            self._trim()

    def page(self, until: int) -> Page:
        """Return the newest changes up to revision `until`, without splitting a revision."""
        updates: list[Update] = []
        size = 0
        for update in reversed(self._updates):
            revision = update.after.mod_revision
            if revision <= self.trimmed:
                break
            if size > PAGE_BYTES and revision < updates[-1].after.mod_revision:
                return Page(revision, until, updates)
            if revision <= until:
                updates.append(update)
                size += _cost(update.before) + _size(update.after)
        return Page(min(self.trimmed, until), until, updates)

    def prepend(self, page: Page) -> bool:
        """Extend the history into the past. Return False if the page does not adjoin or fit."""
        size = sum(_cost(each.before) for each in page.updates)
        if not page.trimmed < page.until == self.trimmed or size > self._bytes_left:
            return False
        if self._updates and self._updates[0].after.mod_revision == page.until:
            return False  # Only a part of that revision has been dropped.
        for before, after in page.updates:
            versions = self._versions_of(after.key)
            if not after.version:  # Any other change has left the oldest version that is here.
                versions.insert(0, after)
            self._updates.appendleft(Update(before, versions[0]))
            if before:
                versions.insert(0, before)
        self._bytes_left -= size
        self.trimmed = page.trimmed
        return True

    def _trim(self) -> None:
        before, after = self._updates.popleft()
        self._bytes_left += _cost(before)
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

    def is_unchanged(self, span: Span, from_revision: int) -> bool:
        """Whether `span` certainly had no change from `from_revision` up to `trimmed`.

        A single key shows that by its own revision. A range may have had keys that are now gone.
        """
        items = self.read(span, self.trimmed) if span.is_one_key else ()
        return any(item.mod_revision < from_revision for item in items)

    def updates(self, span: Span, from_revision: int) -> list[Update]:
        """Return the changes in `span` at `from_revision` and later, oldest first."""
        newest_first = []
        for update in reversed(self._updates):
            if update.after.mod_revision < from_revision:
                break
            if span.has(update.after.key):
                newest_first.append(update)
        return newest_first[::-1]


def _cost(before: Version | None) -> int:
    """Only the replaced version counts against the limit, since current ones are always kept."""
    return CHANGE_OVERHEAD_BYTES + _size(before)


def _size(item: Version | None) -> int:
    return len(item.key) + len(item.value) if item and item.version else 0
