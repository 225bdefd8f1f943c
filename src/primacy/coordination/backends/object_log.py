"""A store's whole state as one value: a snapshot and the most recent commands.

Each client applies the commands to its own copy of the embedded store's state machine. This module
does no I/O. See docs/contributors/formats/object-store.md.
"""

import re
import zlib
from collections.abc import Sequence

import msgspec

from primacy.coordination.api import Put, Quota
from primacy.coordination.embedded.access import CLUSTER_PREFIX
from primacy.coordination.embedded.commands import (
    Body,
    Commit,
    Expire,
    OpenSession,
    Renew,
    SessionId,
    Write,
    encoded,
)
from primacy.coordination.embedded.kv import Kv
from primacy.coordination.embedded.quota import CONSUMER_KEY
from primacy.coordination.embedded.usage import key_quota
from primacy.errors import Corrupt, Rejected
from primacy.model import LogIndex, Term
from primacy.runtime.decoding import from_msgpack

FORMAT = 1
SEGMENT_BYTES = 48 << 10
"""The size of one batch of commands, of the log between snapshots, and of the older log kept."""
APPLICATION_BYTES_MAX = 128 << 10
CLUSTER_BYTES_MAX = 256 << 10
"""Compressed snapshot sizes above which puts are refused. The value stays below 512 KiB."""
EXPANDED_BYTES_MAX = 16 << 20
ENTRY_OVERHEAD_BYTES = 100

ALWAYS_ADMITTED = re.compile(
    r"cluster/(epoch|primary|durability|switchover|handover|failover|pause|policy|stopped"
    r"|forgotten|node-numbers|(agents|configs|features|nodes|reached|seals|drained|tasks|copies"
    r"|suspects|branches|history|outcomes|diverged|audit)/.+)"
)
"""The keys that are needed to start an agent, change the primary, rejoin and remove old records.

They are small, and limited in number by the nodes, by `cluster.retention` or by a fixed count.
"""

Request = Body | Renew | Expire
Entry = tuple[bytes, bytes]
"""A request's random id and its encoded command."""

_TERM = Term(1)
_SESSION = SessionId(1)
"""The state machine expects a term and a session, so all entries use these fixed ones."""


class Document(msgspec.Struct, frozen=True):
    """The stored value. `snapshot` and `log` are compressed, and the log ends at `last_index`."""

    format: int
    identity: bytes
    """Chosen at random by the first writer, so that a replaced object is noticed."""
    snapshot: bytes
    snapshot_index: int
    log: bytes
    last_index: int


class ObjectLog:
    """One client's copy of the state."""

    def __init__(self, identity: bytes) -> None:
        """`identity` is used if this client is the first to write."""
        self.kv = Kv()
        self.kv.apply(LogIndex(1), _TERM, encoded(OpenSession()))
        self._identity = identity
        self._entries: list[Entry] = []
        self._take_snapshot()

    def follow(self, data: bytes | None) -> dict[bytes, object] | None:
        """Apply the stored value. Return the replies by request id, or None if some were missed.

        `data` is None if the object does not exist.
        """
        is_new = self.kv.index == 1  # Only the entry that opens the session has been applied.
        if data is None and is_new:
            return {}
        try:
            document = None if data is None else from_msgpack(data, Document)
            if document is None or not (is_new or self._continues(document)):
                raise Rejected(
                    "the store's object was deleted, replaced or restored while in use",
                    hint="Stop all processes that use it, then start them again.",
                )
            if document.format != FORMAT:
                raise Rejected(f"the store has format {document.format}", hint="Upgrade primacy.")
            return self._apply(document)
        except (msgspec.DecodeError, zlib.error) as error:
            raise Corrupt(
                f"the store's object is damaged or was not written by primacy: {error}",
                hint="Check the path in the URL.",
            ) from error

    def _continues(self, document: Document) -> bool:
        return document.identity == self._identity and document.last_index >= self.kv.index

    def _apply(self, document: Document) -> dict[bytes, object] | None:
        if document.last_index == self.kv.index:
            return {}
        entries = from_msgpack(_expanded(document.log), list[Entry])
        first_index = document.last_index - len(entries) + 1
        # The log no longer reaches back to this copy, so start again from the snapshot.
        has_gap = first_index > self.kv.index + 1
        if has_gap:
            pieces = from_msgpack(_expanded(document.snapshot), list[bytes])
            self.kv = Kv.from_pieces(iter(pieces))
        replies: dict[bytes, object] = {
            request_id: self.kv.apply(LogIndex(index), _TERM, command).reply
            for index, (request_id, command) in enumerate(entries, first_index)
            if index > self.kv.index
        }
        self._identity = document.identity
        self._entries = entries
        self._snapshot = document.snapshot
        self._snapshot_index = document.snapshot_index
        return None if has_gap else replies

    def has_space_for(self, request: Request) -> bool:
        """Whether the store has room for this request.

        Renewals, deletions and the keys in `ALWAYS_ADMITTED` always fit. The cluster's other keys
        and those of a queue's consumer have a higher limit, so that applications cannot crowd them
        out.
        """
        ops = (*request.txn.then, *request.txn.otherwise) if isinstance(request, Commit) else ()
        keys = [
            op.key for op in ops if isinstance(op, Put) and not ALWAYS_ADMITTED.fullmatch(op.key)
        ]
        has_reserve = all(
            key.startswith(CLUSTER_PREFIX) or CONSUMER_KEY.search(key) for key in keys
        )
        limit = CLUSTER_BYTES_MAX if has_reserve else APPLICATION_BYTES_MAX
        if keys and len(self._snapshot) > limit and self._snapshot_index < self.kv.index:
            self._take_snapshot()  # Keys may have been deleted since the last one.
        return not keys or len(self._snapshot) <= limit

    def quota(self) -> Quota:
        """Return the use of the applications' quota.

        The size is that of the last snapshot, which a running cluster renews within a minute.
        """
        return key_quota(self.kv, len(self._snapshot), APPLICATION_BYTES_MAX)

    def extended(self, requests: Sequence[tuple[bytes, Request]]) -> bytes:
        """Return the value to store so that these requests take effect next."""
        # These are the entries since the last snapshot.
        unsaved = self._entries[len(self._entries) - (self.kv.index - self._snapshot_index) :]
        if _size(unsaved) > SEGMENT_BYTES:
            self._take_snapshot()
        entries = list(self._entries)
        for index, (request_id, request) in enumerate(requests, self.kv.index + 1):
            if isinstance(request, Renew | Expire):
                entries.append((request_id, encoded(request)))
            else:
                # The index serves as the sequence number, and also releases all earlier replies.
                entries.append((request_id, encoded(Write(_SESSION, index, index, request))))
        log = zlib.compress(msgspec.msgpack.encode(entries), 1)
        last_index = self.kv.index + len(requests)
        return msgspec.msgpack.encode(
            Document(FORMAT, self._identity, self._snapshot, self._snapshot_index, log, last_index)
        )

    def _take_snapshot(self) -> None:
        pieces = msgspec.msgpack.encode(list(self.kv.freeze()))
        # Padding makes the quotas limit the expanded size too, however well the values compress.
        least_bytes = len(pieces) * 2 * CLUSTER_BYTES_MAX // EXPANDED_BYTES_MAX
        self._snapshot = zlib.compress(pieces).ljust(least_bytes, b"\0")
        self._snapshot_index = int(self.kv.index)
        excess = _size(self._entries) - SEGMENT_BYTES
        while excess > 0:
            excess -= _size([self._entries.pop(0)])


def _size(entries: Sequence[Entry]) -> int:
    return sum(ENTRY_OVERHEAD_BYTES + len(command) for _, command in entries)


def _expanded(data: bytes) -> bytes:
    return zlib.decompressobj().decompress(data, EXPANDED_BYTES_MAX)
