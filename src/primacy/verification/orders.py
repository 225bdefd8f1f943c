"""What the primary asks of each copy during a comparison, and how a copy carries that out.

The kinds of order are:

- `version` returns the server's release series.
- `hash` returns a digest of each range, and `list` the hashes of its rows.
- `split` divides a range into smaller ones.
- `pause` stops a replica's applier and returns its position.
- `join` opens a snapshot that matches the primary's, and `release` closes it.
"""

from collections.abc import Callable
from functools import cache
from typing import Literal, assert_never

import msgspec

from primacy.errors import Corrupt, PrimacyError, Unavailable
from primacy.verification.model import Certainty, Digest, Range, Reader, RowHashes, TableGone
from primacy.verification.ranges import empty_tables, split

CATCH_UP_S = 30.0
"""How long a replica waits for the position of an order."""

WHOLE_RANGE = ""
"""The key of the only entry of a range that cannot be listed row by row."""


class Order(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One request to a copy. Except for `version`, `pause` and `release`, it is about `ranges`."""

    kind: Literal["version", "hash", "list", "split", "pause", "join", "release"]
    ranges: tuple[Range, ...] = ()
    position: str = ""
    """The position that the copy must reach first, or that it joins."""
    row_count: int = 0
    """For `split`, the number of rows in the range."""
    snapshot: str = ""
    """Names the snapshot that `join` opens and that other orders then read."""


class Outcome(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a copy found in one range."""

    digest: Digest | None = None
    rows: RowHashes = frozenset()
    shapes: frozenset[str] = frozenset()
    """With `Certainty.VERSIONS`, the table's shape before and after its rows were listed."""
    parts: tuple[Range, ...] = ()
    error: str = ""
    # Whether the `error` is due to damaged data, or to a table that has been dropped.
    is_damaged: bool = False
    is_gone: bool = False


class Answer(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of an order: an outcome for each range, a text, or why it failed as a whole."""

    outcomes: tuple[Outcome, ...] = ()
    text: str = ""
    error: str = ""
    opens_views: bool = True
    knows_objects: bool = False
    """For `version`. A primary of release 0.8.0 needs the opposite of these two defaults."""


class Copy:
    """Carries out orders on one reader. It blocks, and only one call may run at a time."""

    def __init__(self, reader: Reader) -> None:
        self.reader = reader
        self.snapshot = ""
        """The name of the open snapshot. Without one, no connection is kept between orders."""

    def carry_out(self, order: Order) -> Answer:
        try:
            if order.kind != "join" and not order.snapshot:
                self.release()
            return self._answer(order)
        except PrimacyError as error:
            self.release()
            return Answer(error=error.what)
        finally:
            if order.kind != "pause" and not self.snapshot:
                self.release()

    def release(self) -> None:
        self.snapshot = ""
        self.reader.close()

    def _answer(self, order: Order) -> Answer:
        reader = self.reader
        match order.kind:
            case "version":
                return Answer(text=reader.version(), opens_views=False, knows_objects=True)
            case "pause":
                return Answer(text=reader.pause())
            case "join":
                reader.join(order.ranges[0], order.position)
                self.snapshot = order.snapshot
                return Answer()
            case "release":
                return Answer()
            case "hash":
                return self._hashed(order)
            case "list":
                return self._each(order, self._listed)
            case "split":
                count = order.row_count
                return self._each(order, lambda part: Outcome(parts=(*split(reader, part, count),)))
            case _:
                assert_never(order.kind)

    def _hashed(self, order: Order) -> Answer:
        """Return the digests. Outside a snapshot, empty tables are first found all at once."""
        reader = self.reader
        empty = cache(lambda: {} if order.snapshot else empty_tables(reader, order.ranges))
        return self._each(
            order, lambda part: Outcome(digest=empty().get(part) or reader.digest(part))
        )

    def _each(self, order: Order, read: Callable[[Range], Outcome]) -> Answer:
        if order.snapshot != self.snapshot:
            raise Unavailable("its snapshot has been closed", hint="Try again.")
        if order.position:
            self.reader.reach(order.position, CATCH_UP_S)
        outcomes = []
        for part in order.ranges:
            try:
                outcomes.append(read(part))
            except PrimacyError as error:
                outcomes.append(failed(error))
        return Answer(outcomes=tuple(outcomes))

    def _listed(self, part: Range) -> Outcome:
        if self.reader.certainty is Certainty.VERSIONS:
            before, rows = self.reader.shape(part), self.reader.rows(part) or frozenset()
            return Outcome(rows=rows, shapes=frozenset({before, self.reader.shape(part)}))
        listed = self.reader.rows(part)
        if listed is None:
            digest = self.reader.digest(part)
            listed = frozenset({(WHOLE_RANGE, f"{digest.rows} rows, {digest.hash}")})
        return Outcome(rows=listed)


def failed(error: PrimacyError) -> Outcome:
    return Outcome(
        error=error.what[:300],
        is_damaged=isinstance(error, Corrupt),
        is_gone=isinstance(error, TableGone),
    )
