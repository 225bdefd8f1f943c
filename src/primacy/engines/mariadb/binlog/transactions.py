"""Finds the transactions in a series of MariaDB's log files. All functions block.

In a relay log, a transaction can continue in the next file, because the server rotates at a fixed
size and whenever its receiver reconnects. Rows are never decoded here.

A `Transaction` does not hold its events, only the *pieces* of the files in which they lie. A *gap*
is a place where events may be missing, such as the torn end of a file after a crash.
"""

import os
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, takewhile
from pathlib import Path
from typing import IO, NamedTuple

from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.binlog.events import FRAMING, HEADER, MAGIC, QUERIES, events_in
from primacy.engines.mariadb.binlog.files import binary_logs
from primacy.engines.mariadb.binlog.statements import LoggedStatement, logged_statement
from primacy.engines.mariadb.gtid import DOMAIN, Gtid
from primacy.errors import Unavailable

COPY_BYTES = 1 << 20

_ENDINGS = frozenset({events.XID, events.XA_PREPARE})
_EXAMINED = frozenset({events.TABLE_MAP, *QUERIES, *_ENDINGS})
_TRANSACTION_CONTROL = (b"XA END ", b"SAVEPOINT ", b"ROLLBACK TO ")


class Place(NamedTuple):
    """Where an event begins."""

    path: Path
    offset: int


@dataclass(slots=True)
class Piece:
    """Adjacent events in one file."""

    path: Path
    start: int
    end: int

    def chunks(self) -> Iterator[bytes]:
        with self.path.open("rb", buffering=0) as file:
            for offset in range(self.start, self.end, COPY_BYTES):
                size = min(COPY_BYTES, self.end - offset)
                if len(chunk := os.pread(file.fileno(), size, offset)) != size:
                    raise Unavailable(f"{self.path} has become shorter", hint="Try again.")
                yield chunk


@dataclass(slots=True)
class Transaction:
    gtid: Gtid
    # The body of the GTID event that begins it.
    gtid_body: bytes
    description: bytes
    """The format description event that applies to it."""
    pieces: list[Piece] = field(default_factory=list)
    statement: LoggedStatement | None = None
    """Its first statement that does more than control the transaction."""
    tables: set[bytes] = field(default_factory=set)
    """The tables whose rows it changes, each as `schema.table` in lower case."""
    xid: int = 0
    """The ID in its closing XID event, or 0 if it has none."""
    is_complete: bool = False
    is_rolled_back: bool = False

    @property
    def flags(self) -> int:
        return self.gtid_body[events.MARIADB_GTID_FLAGS_OFFSET]

    @property
    def is_standalone(self) -> bool:
        """Whether it is a single statement without a COMMIT, as a schema change is."""
        return bool(self.flags & events.STANDALONE)

    @property
    def group(self) -> int:
        """Transactions that were committed together have the same value."""
        if not self.flags & events.GROUP_COMMIT:
            # It was committed alone. A negative number cannot equal a real group's ID.
            return -self.gtid.sequence
        start = events.MARIADB_GTID_FLAGS_OFFSET + 1
        return int.from_bytes(self.gtid_body[start : start + 8], "little")

    @property
    def place(self) -> Place:
        return Place(self.pieces[0].path, self.pieces[0].start)

    @property
    def size_bytes(self) -> int:
        return sum(each.end - each.start for each in self.pieces)

    def chunks(self) -> Iterator[bytes]:
        for piece in self.pieces:
            yield from piece.chunks()

    def read(self) -> bytes:
        return b"".join(self.chunks())


def transactions(
    files: Sequence[Path], *, after: Mapping[int, int] | None = None, start: Place | None = None
) -> Iterator[Transaction]:
    """Yield the transactions beyond the sequences that `after` gives for each GTID domain.

    Events may be missing after a torn one, and after a file that does not close with a rotation.
    The log then continues only if a later file has the very next transaction. Only the last
    transaction can be incomplete. `start` saves the reading of what precedes it, and must not lie
    within a transaction that is wanted.
    """
    scanner = _Scanner(after or {})
    if start is not None and start.path in files:
        files = files[files.index(start.path) :]
    for path in files:
        try:
            file = path.open("rb")
        except FileNotFoundError:  # A running applier has finished with it.
            scanner.current = None
            continue
        with file:
            yield from scanner.scan(path, file, start.offset if start and start.path == path else 0)
        if not scanner.has_rotated:
            scanner.note_gap()
    if incomplete := scanner.current or scanner.before_gap:
        yield incomplete


def last_logged(data: Path) -> Transaction | None:
    """Return the last complete transaction of the cluster's domain in the binary log."""
    for path in reversed(binary_logs(data)):
        complete = (each for each in transactions([path]) if each.is_complete)
        if last := deque((each for each in complete if each.gtid.domain == DOMAIN), maxlen=1):
            return last[0]
    return None


class _Scanner:
    """Reads files in turn, and carries an unfinished transaction from one to the next."""

    def __init__(self, after: Mapping[int, int]) -> None:
        # For each domain, the sequence up to which transactions are skipped or already yielded.
        self._after = dict(after)
        self._description = b""
        # The transaction that is being read. None between transactions and within a skipped one.
        self.current: Transaction | None = None
        self.has_rotated = False
        self._is_after_gap = False
        self.before_gap: Transaction | None = None
        """A transaction that cannot continue, but may be sent again from its beginning."""

    def note_gap(self) -> None:
        self._is_after_gap = True
        self.before_gap, self.current = self.current or self.before_gap, None

    def scan(self, path: Path, file: IO[bytes], skip_to: int) -> Iterator[Transaction]:
        """Yield the transactions that end in this file.

        It stops early at a torn or damaged event, or at a transaction that does not follow a gap
        directly. `has_rotated` then stays false, so the caller notes a gap.
        """
        self.has_rotated = False
        end, kind = 0, 0
        # The events that describe the file come first, and apply to those after `skip_to` too.
        framing = takewhile(lambda it: it.kind in FRAMING and it.end <= skip_to, events_in(file))
        for event in chain(framing, events_in(file, max(skip_to, len(MAGIC)))):
            start, end, kind, server_id, _ = event
            if kind == events.FORMAT_DESCRIPTION:
                self._description = events.as_closed(event.read(file))
            if kind in FRAMING:
                continue
            body = b""
            if kind == events.MARIADB_GTID or (self.current and kind in _EXAMINED):
                if not events.is_intact(content := event.read(file), self._description):
                    return
                body = content[HEADER.size : end - start - events.checksum_bytes(self._description)]
            if kind == events.MARIADB_GTID and not self._begin(server_id, body):
                return
            if (current := self.current) is not None:
                _add_event(current, Piece(path, start, end), kind, body)
                if current.is_complete:
                    self.current = None
                    self._after[current.gtid.domain] = current.gtid.sequence
                    yield current
        self.has_rotated = kind == events.ROTATE and end == file.seek(0, os.SEEK_END)

    def _begin(self, server_id: int, body: bytes) -> bool:
        """Take a GTID event, which begins a transaction unless that is to be skipped.

        Returns False if a transaction before this one may be missing or incomplete.
        """
        sequence, domain = events.MARIADB_GTID_BODY.unpack_from(body)
        if self.current is not None:
            self.note_gap()
        previous = self._after.get(domain, 0)
        if sequence <= previous:
            return True
        if self._is_after_gap and sequence != previous + 1:
            return False
        self._is_after_gap, self.before_gap = False, None
        self.current = Transaction(Gtid(domain, server_id, sequence), body, self._description)
        return True


def _add_event(transaction: Transaction, piece: Piece, kind: int, body: bytes) -> None:
    """Add an event to the transaction, and note its tables, its statement and its end."""
    pieces = transaction.pieces
    if pieces and pieces[-1].path is piece.path and pieces[-1].end == piece.start:
        pieces[-1].end = piece.end
    else:
        pieces.append(piece)
    if kind in _ENDINGS:
        transaction.is_complete = True
        transaction.xid = int.from_bytes(body[:8], "little") if kind == events.XID else 0
    elif kind == events.TABLE_MAP:
        transaction.tables.add(b".".join(events.mapped_table(body)).lower())
    elif kind in QUERIES:
        statement = logged_statement(kind, body, "mariadb")
        transaction.is_rolled_back = statement.text == b"ROLLBACK"
        is_ending = transaction.is_rolled_back or statement.text == b"COMMIT"
        transaction.is_complete = is_ending or transaction.is_standalone
        if not is_ending and not statement.text.startswith(_TRANSACTION_CONTROL):
            transaction.statement = transaction.statement or statement
