"""The SQLite engine's messages in the clone protocol. See `docs/contributors/formats/clone.md`.

A receiver requests a copy, resumes one by ticket and offset, or asks for table checksums. The
*donor* is the node that answers, and a *ticket* is its name for one copy.
"""

import msgspec

from primacy.engines import clone_wire
from primacy.replication.log.record import Point

OFFER_BYTES_MAX = 8 << 20
"""The size limit of an offer, which is large because it lists all of the cluster's epochs."""

SUMS_BYTES_MAX = 1 << 20

DIGEST_BYTES = 32
"""The size of the file's BLAKE2b digest."""


class Request(clone_wire.Hello, frozen=True, kw_only=True):
    """Requests a copy of the database, or the remainder of one."""

    ticket: str = ""
    """Identifies the copy to resume. Empty for a new one."""
    offset: int = 0
    """The number of bytes that the receiver already has."""
    compare: tuple[str, ...] = ()
    """If set, requests checksums of these tables at one position instead of a copy."""


class Offer(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a finished copy on the donor's disk."""

    point: Point
    """The position recorded in the copy, at which the receiver's log will begin."""
    gtids: str
    """The GTIDs up to `point`."""
    size_bytes: int
    offset: int
    """The offset at which the transfer starts. It is 0 if the ticket has expired."""


class Status(msgspec.Struct, frozen=True, kw_only=True):
    """The donor's progress in making the copy."""

    ticket: str = ""
    done_bytes: int = 0
    total_bytes: int = 0
    offer: Offer | None = None
    error_message: str = msgspec.field(default="", name="words")
    """An error message. If it is set, nothing follows."""


class Trailer(clone_wire.Trailer, frozen=True, kw_only=True):
    digest: str = ""
    """The digest of the whole file, in hexadecimal."""


class Received(msgspec.Struct, frozen=True, kw_only=True):
    """Confirms that the complete copy is on the receiver's disk."""

    ticket: str
