"""The positions and messages of the change feed. See `docs/contributors/protocols/sql.md`.

A client asks for a page with the query `READ`, whose parameter is an encoded `Request`. The result
is one value, an encoded `Page`.
"""

import re
from typing import Annotated, NamedTuple

import msgspec

from primacy.errors import Rejected

READ = "SELECT primacy_changes(?)"

OLDEST = "oldest"
NOW = "now"
WAIT_MAX_S = 10.0

BLOCKED_FILE = "blocked-sites"
"""In the state directory of a linked site's nodes: the sites whose links are paused or removed."""

LINEAGE_FILE = "site-lineage"
"""In the same directory. When its text changes, the site continues under a new origin."""

_POSITION = re.compile(r"([^@:\s]{1,100}@\d{1,18}:(\d{1,18}))(?:-([0-9a-f]{8}))?(?:\+(\d{1,9}))?")


class Position(NamedTuple):
    """A place in the feed, written `GTID[-CHECKSUM][+COUNT]`."""

    gtid: str
    """The log record as `node@epoch:index`. `record` is that index."""
    record: int
    checksum: str
    """Part of the log's hash chain, which tells apart clusters that use the same GTIDs."""
    delivered: int
    """How many changes of the record lie before this place; 0 means all of them."""


def parse_position(text: str) -> Position:
    found = _POSITION.fullmatch(text)
    if found is None or not int(found[2]):
        raise Rejected(
            f"{text[:100]!r} is not a position in the change feed",
            hint=f"Use the position of a change, a connection's token, {OLDEST!r} or {NOW!r}.",
        )
    return Position(found[1], int(found[2]), found[3] or "", int(found[4] or 0))


class Request(msgspec.Struct, frozen=True, array_like=True):
    after: str
    wait_s: Annotated[float, msgspec.Meta(ge=0, le=WAIT_MAX_S)] = 0.0
    """How long the server may wait if nothing follows `after` yet."""
    site: str = ""
    """The name of a linked site that asks. It gets a `Batch` or `Blocked` instead of a page."""
    known: Annotated[dict[int, int], msgspec.Meta(max_length=4096)] = {}
    """That site's position for each origin. Messages up to these are left out.

    An *origin* is one site's unbroken history of writes.
    """
    needs_all: bool = False
    """Answer with a `Gap` unless the log goes back to an empty database."""


class Piece(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The changes of one log record: a whole transaction, or a part of a large one."""

    position: str
    transaction: str
    commit_time_us: int
    is_last: bool
    payload: bytes
    """As described in `docs/contributors/formats/changes.md`."""


class Page(msgspec.Struct, frozen=True, array_like=True, tag="page"):
    pieces: list[Piece]
    position: str
    """Where the next page begins. It also advances over records without changes."""
    newest: str
    """The end of the feed when the page was read."""


class Batch(msgspec.Struct, frozen=True, array_like=True, tag="batch"):
    """The part of a page that another site needs."""

    messages: list[tuple[int, bytes]]
    """The changes, each after its *stamp*, which is its logical time."""
    position: str
    is_newest: bool
    is_whole: bool
    """False if it ends inside a large transaction."""
    time_us: int
    """The commit time of the record at `position`."""


class Blocked(msgspec.Struct, frozen=True, array_like=True, tag="blocked"):
    """The link to the site that asked is paused or removed."""


class Gap(msgspec.Struct, frozen=True, array_like=True, tag="gap"):
    """Sent instead of a page if the feed cannot continue from the position."""

    is_purged: bool
    """True if the log no longer goes back that far, and false if it has another history."""
    what: str
