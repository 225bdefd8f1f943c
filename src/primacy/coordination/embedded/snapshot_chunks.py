"""Encodes and decodes the store's state in pieces small enough for the event loop.

A missing, unknown or extra piece raises `Corrupt`. The snapshot file adds the checksums. See
docs/contributors/formats/snapshot.md.
"""

from collections.abc import Iterator

import msgspec

from primacy.consensus.membership import Membership
from primacy.coordination.api import NO_LEASE, KeyValue
from primacy.coordination.embedded.keyspace import KeySpace
from primacy.coordination.embedded.leases import LeaseRecord, LeaseTable
from primacy.coordination.embedded.sessions import SessionRecord, Sessions
from primacy.errors import Corrupt
from primacy.model import LogIndex, Revision
from primacy.runtime.features import check_version

FORMAT = 1
FORMAT_WITH_MEMBERSHIP = 2
"""Written once the members have changed, so that a release that would ignore them refuses it."""

PIECE_ITEMS_MAX = 1000
PIECE_BYTES_MAX = 256 << 10
"""The limits of one piece, which then takes a millisecond or two to encode."""


class Head(msgspec.Struct, frozen=True, tag=True, omit_defaults=True):
    format: int
    index: LogIndex
    revision: Revision
    membership: Membership | None = None


class Keys(msgspec.Struct, frozen=True, tag=True):
    items: tuple[KeyValue, ...]


class Leases(msgspec.Struct, frozen=True, tag=True):
    records: tuple[LeaseRecord, ...]


class SessionPiece(msgspec.Struct, frozen=True, tag="Sessions"):
    records: tuple[SessionRecord, ...]


class Tail(msgspec.Struct, frozen=True, tag=True):
    """The last piece. A snapshot without it is truncated."""

    keys_count: int
    leases_count: int
    sessions_count: int


Piece = Head | Keys | Leases | SessionPiece | Tail

_ENCODER = msgspec.msgpack.Encoder()
_DECODER: msgspec.msgpack.Decoder[Piece] = msgspec.msgpack.Decoder(Piece)


def pieces_of(
    *,
    index: LogIndex,
    revision: Revision,
    keys: Iterator[KeyValue],
    leases: tuple[LeaseRecord, ...],
    sessions: Iterator[SessionRecord],
    membership: Membership | None = None,
) -> Iterator[bytes]:
    """Encode a state lazily. The arguments must not change during the iteration."""
    keys_count = sessions_count = 0
    version = FORMAT if membership is None else FORMAT_WITH_MEMBERSHIP
    yield _ENCODER.encode(Head(version, index, revision, membership))
    for items in _grouped(keys):
        keys_count += len(items)
        yield _ENCODER.encode(Keys(items))
    for first in range(0, len(leases), PIECE_ITEMS_MAX):
        yield _ENCODER.encode(Leases(leases[first : first + PIECE_ITEMS_MAX]))
    for record in sessions:
        sessions_count += record.is_first
        yield _ENCODER.encode(SessionPiece((record,)))
    yield _ENCODER.encode(Tail(keys_count, len(leases), sessions_count))


def membership_of(first_piece: bytes) -> Membership | None:
    """The Raft configuration that a snapshot stores, if any."""
    try:
        return msgspec.msgpack.decode(first_piece, type=Head).membership
    except msgspec.DecodeError as error:
        raise _corrupt(f"its first piece cannot be read: {error}") from error


def _grouped(keys: Iterator[KeyValue]) -> Iterator[tuple[KeyValue, ...]]:
    group: list[KeyValue] = []
    group_bytes = 0
    for item in keys:
        group.append(item)
        group_bytes += len(item.key) + len(item.value)
        if len(group) == PIECE_ITEMS_MAX or group_bytes >= PIECE_BYTES_MAX:
            yield tuple(group)
            group = []
            group_bytes = 0
    if group:
        yield tuple(group)


class Whole(msgspec.Struct, frozen=True):
    """The complete state decoded from a snapshot."""

    index: LogIndex
    revision: Revision
    keys: KeySpace
    leases: LeaseTable
    sessions: Sessions
    membership: Membership | None


class Restorer:
    """Rebuilds the state from a snapshot. Call `add` for each piece in order, then `finished`."""

    def __init__(self) -> None:
        self._head: Head | None = None
        self._tail: Tail | None = None
        self._keys = KeySpace()
        self._leased_items: list[KeyValue] = []
        """The keys that have a lease. They are attached at the end, since the leases follow them.
        """
        self._leases = LeaseTable()
        self._sessions = Sessions()

    def add(self, data: bytes) -> None:
        piece = self._decode_next(data)
        match piece:
            case Head():
                check_version("the store's snapshot", piece.format, FORMAT_WITH_MEMBERSHIP)
                self._head = piece
            case Keys(items):
                self._keys.load(items)
                self._leased_items += [item for item in items if item.lease != NO_LEASE]
            case Leases(records):
                for record in records:
                    self._leases.add(record)
            case SessionPiece(sessions):
                for session in sessions:
                    self._sessions.restore(session)
            case Tail():
                self._tail = piece

    def _decode_next(self, data: bytes) -> Piece:
        """Decode a piece, and check that `Head` is the first and that none follows `Tail`."""
        try:
            piece = _DECODER.decode(data)
        except msgspec.DecodeError as error:
            raise _corrupt(f"a piece cannot be read: {error}") from error
        if (self._head is None) != isinstance(piece, Head) or self._tail is not None:
            raise _corrupt("its pieces are not in order")
        return piece

    def finished(self) -> Whole:
        if self._head is None or self._tail is None:
            raise _corrupt("its end is missing")
        counts = Tail(len(self._keys), len(self._leases), len(self._sessions))
        if counts != self._tail:
            raise _corrupt(f"it holds {counts} where it says {self._tail}")
        for item in self._leased_items:
            if self._leases.get(item.lease) is None:
                raise _corrupt(f"key {item.key!r} refers to the missing lease {item.lease}")
            self._leases.attach(item.lease, item.key)
        return Whole(
            self._head.index,
            self._head.revision,
            self._keys,
            self._leases,
            self._sessions,
            self._head.membership,
        )


def _corrupt(what: str) -> Corrupt:
    return Corrupt(
        f"the snapshot of the store is damaged: {what}",
        hint="Remove the store's directory and run `primacy node replace`.",
    )
