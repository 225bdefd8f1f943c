"""Summarises what the transactions in a log have changed, from their events. Everything blocks.

A summary shows what a diverged node would lose, whether that can be *rewound* by reversing its row
changes, and whether a replica's own write is harmless. An *epoch row* is a primary's first write,
with the columns epoch, node and sequence. An *image* is a row's values in a row event.
"""

import re
import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

from primacy.engines.mariadb.binlog import events, row_events
from primacy.engines.mariadb.binlog.files import is_whole
from primacy.engines.mariadb.binlog.frames import Frame
from primacy.engines.mariadb.binlog.row_events import RowEvent, Table, length_prefixes
from primacy.engines.mariadb.binlog.spans import BinlogFile, Span
from primacy.engines.mariadb.gtid import DOMAIN, Gtid
from primacy.engines.mariadb.observe import EpochRow
from primacy.errors import Conflict, Corrupt
from primacy.model import Epoch, NodeId
from primacy.sqlwire.table_names import TableName

_IDLE = re.compile(rb"(FLUSH|ANALYZE|OPTIMIZE)\s", re.IGNORECASE)
"""Statements that are logged, even on a replica, but change neither rows nor definitions."""
_PLAIN_ROWS = (row_events.WRITE, row_events.UPDATE, row_events.DELETE)
_UNDOABLE = {*_PLAIN_ROWS, events.TABLE_MAP, events.MARIADB_ROWS_QUERY, events.XID}
"""Row events and the events that frame them. Statements, XA and compressed rows cannot be
reversed."""
_MYSQL_WRITE = 30


@dataclass(slots=True)
class Change[G]:
    """A summary of one transaction, whose GTID has the form `G` of its engine."""

    gtid: G
    tables: frozenset[str] = frozenset()
    """Each is quoted, as in `shop`.`t`."""
    rows: int = 0
    """Only rows that MariaDB can reverse are counted."""
    obstacle: str = ""
    """Why MariaDB cannot reverse it, or empty if it can."""
    is_idle: bool = False
    """Whether the transaction changed nothing, so that there is nothing to reverse."""
    size_bytes: int = 0

    @property
    def is_own(self) -> bool:
        """Whether it changed at most primacy's own rows: heartbeats, markers and epoch rows."""
        if self.is_idle:
            return True
        return bool(self.tables) and all(each.startswith("`primacy`.") for each in self.tables)


@dataclass(slots=True)
class Reading[G]:
    """The complete transactions of a part of a log, in its order."""

    changes: list[Change[G]] = field(default_factory=list)
    epochs: list[EpochRow] = field(default_factory=list)
    is_whole: bool = True
    """False if a file could not be read to its end."""
    columns: dict[str, int] = field(default_factory=dict)
    """The number of columns in each table's row images, or 0 if they are partial or differ."""
    _interned: dict[frozenset[str], frozenset[str]] = field(default_factory=dict)
    """Equal sets of tables share one object, since a log can have millions of transactions."""

    @property
    def gtids(self) -> list[G]:
        return [each.gtid for each in self.changes]

    def add(self, gtid: G, file: IO[bytes], start: int, end: int, description: bytes) -> None:
        """Summarise a byte range's transaction. Raises `Corrupt` for an unreadable epoch row."""
        self.changes.append(change := Change(gtid, size_bytes=end - start))
        # Damaged bytes are not decoded.
        if not any(it.end == end for it, _ in events.intact_events(file, start, description)):
            self.is_whole = False
            return
        file.seek(start)
        maps: dict[bytes, Table] = {}
        names = set[str]()
        for kind, body in Frame(0, 0, end - start, file).events(events.checksum_bytes(description)):
            # A statement is idle only on its own, and an event would follow it in a group.
            change.is_idle = kind in events.QUERIES and bool(
                _IDLE.match(events.statement_text(kind, body, events.QUERY_BYTES_MAX))
            )
            if kind not in _UNDOABLE:
                change.obstacle = change.obstacle or _obstacle(kind, body)
            if kind == events.TABLE_MAP:
                maps[body[:6]] = Table.parse(body)
            elif kind in events.ROW_VERBS and (table := maps.get(body[:6])):
                names.add(name := TableName(table.database, table.name).quoted)
                if kind in _PLAIN_ROWS:
                    self._count_rows(change, name, RowEvent.parse(table, kind, body))
                if name == "`primacy`.`epochs`" and events.ROW_VERBS[kind] == "INSERT INTO":
                    self.epochs += _epoch_rows(table, kind, body)
        change.tables = self._interned.setdefault(frozenset(names), frozenset(names))
        change.obstacle = "" if change.is_idle else change.obstacle

    def _count_rows(self, change: Change[G], name: str, event: RowEvent | None) -> None:
        width = event.table.width if event else 0
        if self.columns.setdefault(name, width) != width:
            self.columns[name] = 0
        try:
            change.rows += sum(1 for _ in event.changes()) if event else 0
        except Conflict:
            change.obstacle = change.obstacle or f"a change of {name}, which has an unknown type"


def read_changes(
    files: Iterable[Path], first_sequence: int, is_examined: Callable[[Gtid], bool]
) -> Reading[Gtid]:
    """Read MariaDB's transactions of `DOMAIN` in binary log files, from `first_sequence` on.

    Those that are not examined are listed with nothing but their GTID, which is much faster.
    """
    reading = Reading[Gtid]()
    for path in files:
        with ExitStack() as stack:
            try:
                log = BinlogFile(file := stack.enter_context(path.open("rb")))
            except FileNotFoundError, EOFError, Corrupt:
                reading.is_whole = False
                continue
            for gtid, span in _until_damaged(log):
                is_earlier = not reading.changes and gtid.sequence < first_sequence
                if gtid.domain != DOMAIN or is_earlier:
                    continue
                if is_examined(gtid):
                    reading.add(gtid, file, span.start, span.end, log.description)
                else:
                    reading.changes.append(Change(gtid))
            reading.is_whole &= is_whole(file)
    return reading


def files_from(files: list[Path], first_sequence: int) -> list[Path]:
    """Return the shortest suffix of MariaDB's `files` that covers `first_sequence` onwards."""
    for index in range(len(files) - 1, 0, -1):
        listed = None
        with suppress(FileNotFoundError, EOFError, Corrupt), files[index].open("rb") as file:
            listed = events.listed_sequence(BinlogFile(file).previous, DOMAIN)
        if (listed or 0) < first_sequence:
            return files[index:]
    return files


def _until_damaged(log: BinlogFile) -> Iterator[tuple[Gtid, Span]]:
    with suppress(Corrupt, EOFError, IndexError, struct.error):
        for span in log.spans():
            sequence, domain = events.MARIADB_GTID_BODY.unpack_from(span.gtid)
            yield Gtid(domain, span.server_id, sequence), span


def _obstacle(kind: int, body: bytes) -> str:
    """Describe an event that is not `_UNDOABLE`. A GTID event is harmless unless its flags tell."""
    if kind == events.MARIADB_GTID:
        flags = body[events.MARIADB_GTID_FLAGS_OFFSET]
        if flags & events.DDL:
            return "a change of definitions (DDL)"
        return "" if flags & events.TRANSACTIONAL else "a change outside of transactions"
    if kind in row_events.COMPRESSED:
        return "a change of compressed rows"
    return f"an event of kind {'Query' if kind in events.QUERIES else kind}"


def _epoch_rows(table: Table, kind: int, body: bytes) -> Iterator[EpochRow]:
    """Decode an insert into `primacy.epochs`. One that lacks columns is not an agent's."""
    if kind == _MYSQL_WRITE:  # It has a further field, which begins with its own size.
        kind, body = row_events.WRITE, body[:8] + body[8 + int.from_bytes(body[8:10], "little") :]
    if table.width < 3 or (event := RowEvent.parse(table, kind, body)) is None:
        return
    epoch_prefix, node_prefix, sequence_prefix, *_ = length_prefixes(table)
    for _, image in event.changes():
        epoch, node, sequence, *_ = image or (None, None, None)
        if epoch_prefix or sequence_prefix or not (node_prefix and epoch and node and sequence):
            raise Corrupt(
                f"an epoch row in the log cannot be read: {image}",
                hint="The table primacy.epochs was changed. Clone the node.",
            )
        yield EpochRow(
            Epoch(int.from_bytes(epoch, "little")),
            NodeId(node[node_prefix:].decode(errors="replace")),
            int.from_bytes(sequence, "little"),
        )
