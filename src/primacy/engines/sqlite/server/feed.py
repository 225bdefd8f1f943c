"""Serves the change feed from the primary's log.

The primary applies a transaction only after it is acknowledged, so the feed ends at the applied
position. The server keeps no state for a reader.

A request names a position, such as `b@3:101-9f2c41d7`: a record's GTID and a part of its chain
hash, which tells histories apart. The answer is one of these:

- a `Page` of row changes, for an application (see `driver/feed.py`);
- a `Batch` of the messages that it has not seen, for a linked site, or `Blocked`;
- a `Gap`, if the position was purged or is not in this history.

The *chain hash* of a record also covers all records before it. A large transaction is logged as
several `PART` records. A *marker* is a record without data, for a change of the sync set. A *linked
site* is another cluster that merges this one's changes, each of which is a *message* with a
*stamp*, its logical time. `Blocked` means that the site is listed in `BLOCKED_FILE`.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from primacy.clock import Clock
from primacy.engines.sqlite.server.state import ServerState
from primacy.engines.sqlite.storage import images
from primacy.engines.sqlite.storage.merge.stamps import Positions, has_seen
from primacy.engines.sqlite.storage.schema import OWN, Schema
from primacy.engines.sqlite.users import FeedRight
from primacy.errors import Rejected, Unavailable
from primacy.replication.log.reader import LogReader, Purged
from primacy.replication.log.record import DATA, PART_PREFIX, Header, Kind
from primacy.replication.log.transactions import record_at, records, transactions
from primacy.sqlwire.feed import (
    BLOCKED_FILE,
    NOW,
    OLDEST,
    READ,
    Batch,
    Blocked,
    Gap,
    Page,
    Piece,
    Request,
    parse_position,
)
from primacy.sqlwire.protocol import Run
from primacy.sqlwire.tokens import token_prefix

PAGE_BYTES = 256 << 10
"""A page ends with the record that takes it past this size."""

BATCH_BYTES = 512 << 10

_EMPTY = Schema().hash
_OWN_BYTES = OWN.encode()
_PUBLISHED_TAG = images.Published.__struct_config__.tag
"""Identifies a step with messages for linked sites.

It is the second byte of the encoded step, so other steps need not be decoded.
"""
_raw_steps = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_published = msgspec.msgpack.Decoder(images.Published).decode


def is_feed_request(run: Run) -> bool:
    return len(run.statements) == 1 and run.statements[0].sql == READ and not run.describe


class FeedServer:
    """Answers requests for pages. Call it from the event loop, on a primary that accepts writes."""

    def __init__(
        self, log: LogReader, state: ServerState, clock: Clock, state_dir: Path | None
    ) -> None:
        self._log = log
        self._state = state
        self._clock = clock
        self._state_dir = state_dir

    async def answer(self, run: Run, right: FeedRight) -> bytes:
        request = _request_in(run)
        if right == "none" or (right == "links" and not request.site and request.after != NOW):
            raise Rejected(
                "this user may not read the change feed",
                hint="Links and shard moves need it too. Allow it: `primacy user set NAME --feed`.",
            )
        state = self._state
        epoch, until = state.epoch, state.applied.index
        # A reader that has everything waits for the next record.
        if request.wait_s and _is_at(request.after, _before_markers(self._log, until)):
            with suppress(Unavailable):
                next_token = f"{token_prefix(state.node, epoch)}{until + 1}"
                await state.wait_for(next_token, deadline_s=self._clock.now_s() + request.wait_s)
            if state.epoch == epoch:
                until = state.applied.index
        return await asyncio.to_thread(self._read, request, until)

    def _read(self, request: Request, until: int) -> bytes:
        if request.site and self._state_dir is not None:
            with suppress(FileNotFoundError):
                if request.site in (self._state_dir / BLOCKED_FILE).read_text().split():
                    return images.encode(Blocked())
        return images.encode(read_page(self._log, request, until))


def read_page(log: LogReader, request: Request, until: int) -> Page | Batch | Gap:
    """The changes after the request's position, up to the record with index `until`."""
    try:
        if request.needs_all and (log.first.index or record_at(log, 1)[0].schema_hash != _EMPTY):
            what = "the log lacks the first changes, which were purged, imported or restored"
            return Gap(is_purged=True, what=what)
        after = _start(log, request.after, until)
        if after is None:
            what = f"position {request.after} is not in the history of this cluster"
            return Gap(is_purged=False, what=what)
        end = _before_markers(log, until)
        after = min(after, end)
        return _batch(log, request.known, after, end) if request.site else _page(log, after, end)
    except Purged:
        what = f"the changes after position {request.after} have been purged from the log"
        return Gap(is_purged=True, what=what)


def _request_in(run: Run) -> Request:
    match run.statements[0].rows:
        case [[bytes(encoded)]]:
            with suppress(msgspec.DecodeError, UnicodeDecodeError):
                return msgspec.msgpack.decode(encoded, type=Request)
        case _:
            pass
    raise Rejected("invalid request for the change feed", hint="Use primacy.changes().")


def _is_at(text: str, index: int) -> bool:
    """Whether the position in `text` is exactly the end of the record at `index`."""
    if text in (OLDEST, NOW):
        return False
    position = parse_position(text)
    return position.record == index and not position.delivered


def _start(log: LogReader, text: str, until: int) -> int | None:
    """The index after which to read, or None for a position from another history."""
    if text == NOW:
        return until
    if text == OLDEST:
        first = log.first.index
        # If the beginning of the oldest transaction has been purged, start after its end.
        oldest = next(transactions(log, after=first, until=until), None)
        return oldest.header.index if oldest and oldest.first_index <= first else first
    position = parse_position(text)
    if position.record > until or str(log.gtid_of(position.record)) != position.gtid:
        return None
    if position.checksum and not _position_at(log, position.record).endswith(position.checksum):
        return None
    # A partly delivered record is sent again, and the client skips what it has.
    return position.record - 1 if position.delivered else position.record


def _before_markers(log: LogReader, index: int) -> int:
    """Step back over trailing markers. They are applied unacknowledged, so they may be lost."""
    while index > log.first.index and record_at(log, index)[0].kind is Kind.MARKER:
        index -= 1
    return index


def _position_at(log: LogReader, index: int) -> str:
    """Format the position of a record: its GTID, and the high 32 bits of its chain hash."""
    point = log.point(index)
    if point is None:
        raise Purged(after=index, first=log.first)
    return f"{log.gtid_of(index)}-{point.chain >> 32:08x}"


def _page(log: LogReader, after: int, until: int) -> Page:
    """Collect about `PAGE_BYTES` of row changes for an application."""
    pieces: list[Piece] = []
    size_bytes = 0
    epoch = 0
    gtid_prefix = ""
    for header, last_of_transaction, payload in _records(log, after, until):
        if payload:
            if header.epoch != epoch:
                epoch = header.epoch
                gtid_prefix = str(log.gtid_of(header.index)).rpartition(":")[0]
            pieces.append(
                Piece(
                    f"{gtid_prefix}:{header.index}-{header.chain >> 32:08x}",
                    f"{gtid_prefix}:{last_of_transaction.index}",
                    last_of_transaction.commit_time_us,
                    header.index == last_of_transaction.index,
                    _without_internal(payload),
                )
            )
        after = header.index
        size_bytes = size_bytes + header.length
        if size_bytes > PAGE_BYTES:
            break
    return Page(pieces, _position_at(log, after), _position_at(log, until))


def _batch(log: LogReader, known: Positions, after: int, until: int) -> Batch:
    """Collect the messages for a linked site, leaving out those that `known` covers."""
    messages: list[tuple[int, bytes]] = []
    size_bytes = 0
    time_us = 0
    is_whole = True
    for header, last_of_transaction, payload in _records(log, after, until):
        for step in _raw_steps(payload) if payload else ():
            if memoryview(step)[1] == _PUBLISHED_TAG:
                published = _published(step)
                for offset, stamp in enumerate(published.stamps):
                    if not has_seen(known, stamp):
                        messages.append((stamp, published.messages[offset]))
        after = header.index
        time_us = header.commit_time_us
        is_whole = header.index == last_of_transaction.index
        size_bytes += header.length
        # Each part of a large transaction is a batch of its own.
        if size_bytes > BATCH_BYTES or header is not last_of_transaction:
            break
    return Batch(messages, _position_at(log, after), after == until, is_whole, time_us)


def _records(log: LogReader, after: int, until: int) -> Iterator[tuple[Header, Header, bytes]]:
    """Each record, the last record of its transaction, and its changes if it has any."""
    for header, payload in records(log, after, until):  # Most transactions are a single record.
        if header.kind is Kind.PART:
            break
        yield header, header, payload if header.kind in DATA else b""
        after = header.index
    for transaction in transactions(log, after=after, until=until):
        last = transaction.header
        if last.kind is Kind.PART and transaction.has_changes:
            for header, data in records(log, max(after, transaction.first_index - 1), last.index):
                yield header, last, data[PART_PREFIX.size :]
        else:
            yield last, last, b"".join(transaction.payloads())


def _without_internal(payload: bytes) -> bytes:
    """Remove the changes to primacy's own tables from a record's payload."""
    if _OWN_BYTES not in payload:
        return payload
    steps = images.decode(payload)
    for step in steps:
        if isinstance(step, images.Rows):
            hidden = {number for number, table in step.maps.items() if table.name.startswith(OWN)}
            step.rows[:] = [row for row in step.rows if row.table not in hidden]
    return images.encode(steps)
