"""Checks the store's responses against its own log.

This is the cheap linearizability check. Every response names a revision. The order of revisions
must agree with the real-time order of the requests and with the values read. Requests that got no
response are ignored.
"""

from bisect import bisect_right

from primacy.coordination.api import Change, KeyValue, RangeResult
from primacy.errors import InvariantBroken
from primacy.model import Revision

NAME = "linearizable-store"


class StoreHistory:
    """The value of every key at every revision, and the newest revision that a client has seen."""

    def __init__(self) -> None:
        self.revision = Revision(0)
        self._latest_seen = Revision(0)
        self._revisions: dict[str, list[int]] = {}
        self._values: dict[str, list[KeyValue | None]] = {}
        self.checked_count = 0

    def applied(self, revision: Revision, changes: tuple[Change, ...]) -> None:
        """Record the next revision, from the first member that applies it."""
        self.revision = revision
        for change in changes:
            self._revisions.setdefault(change.key, []).append(revision)
            self._values.setdefault(change.key, []).append(change.after)

    def begin(self) -> Revision:
        """Start a request, and return the oldest revision that its response may have."""
        return self._latest_seen

    def read(self, asked: Revision, key: str, result: RangeResult) -> None:
        """Check the response to a linearizable read. `asked` is what `begin` returned for it."""
        self._check_revision(asked, result.revision)
        for item in result.items:
            stored = self._value_at(item.key, result.revision)
            if stored != item:
                raise InvariantBroken(
                    NAME, f"read {item} at revision {result.revision}, but the store held {stored}"
                )
        if not result.items and self._value_at(key, result.revision) is not None:
            raise InvariantBroken(
                NAME, f"a read of {key!r} at revision {result.revision} wrongly found nothing"
            )

    def wrote(self, asked: Revision, revision: Revision) -> None:
        """Check the response to a transaction."""
        self._check_revision(asked, revision)

    def _check_revision(self, asked: Revision, revision: Revision) -> None:
        """Check that a revision exists and is no older than any seen before the request."""
        self.checked_count += 1
        if revision < asked:
            raise InvariantBroken(
                NAME,
                f"the response has revision {revision}, but {asked} was known before the request",
            )
        if revision > self.revision:
            raise InvariantBroken(NAME, f"revision {revision} was never applied")
        self._latest_seen = max(self._latest_seen, revision)

    def _value_at(self, key: str, revision: Revision) -> KeyValue | None:
        revisions = self._revisions.get(key)
        if revisions is None:
            return None
        changes_count = bisect_right(revisions, revision)
        return self._values[key][changes_count - 1] if changes_count else None
