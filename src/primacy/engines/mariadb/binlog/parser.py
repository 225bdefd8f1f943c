"""Parses the output of `mariadb-binlog --verbose` into transactions, line by line.

For each complete transaction it records the GTID, the tables and rows changed, and the first event
that prevents a rewind. A transaction whose end is missing is not reported.

The lines that matter look like this, in abridged form:

    #260301 12:00:00 server id 7  end_log_pos 385  GTID 0-7-42 trans
    START TRANSACTION
    ### INSERT INTO `shop`.`t`
    ### SET
    ###   @1=5
    #260301 12:00:00 server id 7  end_log_pos 560  Xid = 19

A *group* is such a transaction with a beginning and an end, as opposed to a standalone statement
such as DDL. An *image* is the list of a row's columns after `### SET` or `### WHERE`.

To *rewind* is to undo transactions by reversing their row changes. An *epoch row* is a primary's
first write, with the columns epoch, node and sequence. Only transactions of `DOMAIN`, the cluster's
own GTID domain, are reported.
"""

import re
from dataclasses import dataclass, field, replace

from primacy.engines.mariadb.gtid import DOMAIN, Gtid, parse
from primacy.engines.mariadb.observe import EpochRow
from primacy.errors import Corrupt
from primacy.model import Epoch, NodeId

_GTID = re.compile(rb"^#\d+ .*\tGTID (\d+-\d+-\d+)\b(.*)$")
"""The header line of a GTID event. The groups are the GTID and its flags, such as `trans` or
`ddl`."""
ROWS_OF = re.compile(rb"^### (INSERT INTO|UPDATE|DELETE FROM) (`.*`\.`.*`)$")
_COLUMN = re.compile(rb"^###   @(\d+)=")
_COMMENT = re.compile(rb" /\*.*$")
_IMAGES = (b"### SET", b"### WHERE")
IDLE = re.compile(rb"(FLUSH|ANALYZE|OPTIMIZE)\s", re.IGNORECASE)
"""Statements that are logged, even on a replica, but change neither rows nor definitions."""
_BEFORE_STATEMENT = (b"SET ", b"/*", b"use ")
_EPOCH_TABLE = b"`primacy`.`epochs`"

UNDOABLE = frozenset(
    """
    Annotate_rows Binlog Delete_rows Delete_rows_v GTID Gtid Rotate Start Stop Table_map
    Update_rows Update_rows_v Write_rows Write_rows_v Xid
    """.split()  # noqa: SIM905 - a list of words is easier to read than twenty quoted lines.
)
"""Row events and the events that frame them. DDL, statements, XA and compressed rows cannot be
reversed."""

EVENT_LINE = re.compile(rb"^#\d{6} .*\bend_log_pos \d+.*\t([A-Z][A-Za-z_]+)")
"""The header line of any event. The group is its type, such as `Query` or `Xid`."""
DELIMITER = b"/*!*/;"
GROUP_BEGINS = (b"START TRANSACTION", b"XA START")
STATEMENTS = frozenset({b"Query", b"Query_compressed"})
"""The event types of statements. With `log_bin_compress`, long ones are compressed."""
_GROUP_ENDS = (b"COMMIT", b"ROLLBACK", b"XA PREPARE")
_ROLLBACK_TO_SAVEPOINT = b"ROLLBACK TO "
"""A rollback to a savepoint, which does not end the transaction."""
_ADDED = b"/* added by"
"""Marks the rollback that `mariadb-binlog` adds if the last file ends within a transaction."""


def ends_group(line: bytes, line_before: bytes) -> bool:
    """Return whether the line ends a transaction and comes from the log itself.

    It must begin a statement: a line within a string literal can start with the same words.
    """
    if (
        not line.startswith(_GROUP_ENDS)
        or line.startswith(_ROLLBACK_TO_SAVEPOINT)
        or _ADDED in line
    ):
        return False
    is_first = line_before.endswith(DELIMITER) or EVENT_LINE.match(line_before) is not None
    return is_first or line.endswith(DELIMITER) or line.startswith(b"XA PREPARE X'")


@dataclass(frozen=True, slots=True)
class Change:
    """A summary of the changes that one transaction made."""

    gtid: Gtid
    tables: frozenset[str] = frozenset()
    """Quoted as in the log: `shop`.`t`."""
    rows: int = 0
    obstacle: str = ""
    """The first event that cannot be reversed, or empty if all can."""
    is_idle: bool = False
    """Whether the transaction changed nothing, so that there is nothing to reverse."""

    @property
    def is_own(self) -> bool:
        """Whether it changed at most primacy's own rows: heartbeats, markers and epoch rows."""
        if self.is_idle:
            return True
        return bool(self.tables) and all(each.startswith("`primacy`.") for each in self.tables)


@dataclass(slots=True)
class _Open:
    """A transaction whose end has not been read yet."""

    gtid: Gtid
    is_group: bool = False
    tables: set[str] = field(default_factory=set)
    rows: int = 0
    obstacle: str = ""


class Scan:
    """Collects transactions and epoch rows from the lines passed to `feed`."""

    def __init__(self) -> None:
        self.changes: list[Change] = []
        self.epochs: list[EpochRow] = []
        self.columns: dict[str, int] = {}
        """The number of columns in each table's row images, or 0 if they are partial or differ."""
        self._open: _Open | None = None
        self._is_statement_next = False
        """Whether the last change is a standalone statement whose text is still to come."""
        self._line_before = b""
        self._table = ""
        self._image: list[int] = []
        self._is_new_row = False
        self._epoch: dict[int, str] | None = None
        """The columns read so far of a row that is inserted into `primacy.epochs`, by their
        numbers."""
        self._interned: dict[frozenset[str], frozenset[str]] = {}
        """Equal sets of tables share one object, since a log can have millions of transactions."""

    def feed(self, line: bytes) -> None:
        if line.startswith(b"###"):
            self._feed_row(line)
            return
        self._end_image()
        if (found := _GTID.match(line)) is not None:
            self._begin(parse(found.group(1).decode()), found.group(2))
            return
        transaction = self._open
        if transaction is None:
            if self._is_statement_next and not line.startswith(_BEFORE_STATEMENT):
                self._note_statement(line)
            return
        if line.startswith(GROUP_BEGINS):
            transaction.is_group = True
        elif self._is_end(transaction, line):
            self._note_event(transaction, line)
            self._end(transaction)
        else:
            self._note_event(transaction, line)
        self._line_before = line

    def _begin(self, gtid: Gtid, flags: bytes) -> None:
        self._open = _Open(gtid)
        self._is_statement_next = False
        if b" ddl" in flags:
            self._open.obstacle = "a change of definitions (DDL)"
        elif b" trans" not in flags:
            self._open.obstacle = "a change outside of transactions"

    def _is_end(self, transaction: _Open, line: bytes) -> bool:
        """A standalone statement, such as DDL, is one event; a group has a closing event."""
        if not transaction.is_group:
            found = EVENT_LINE.match(line)
            return found is not None and found.group(1) in STATEMENTS
        return ends_group(line, self._line_before) or b"\tXid = " in line

    def _note_event(self, transaction: _Open, line: bytes) -> None:
        found = EVENT_LINE.match(line)
        if found is None or transaction.obstacle:
            return
        name = found.group(1).decode()
        if name not in UNDOABLE:
            transaction.obstacle = f"an event of kind {name}"

    def _note_statement(self, line: bytes) -> None:
        """Take the text of a standalone statement, which follows the line that has ended it."""
        self._is_statement_next = False
        if IDLE.match(line):
            self.changes[-1] = replace(self.changes[-1], obstacle="", is_idle=True)

    def _end(self, transaction: _Open) -> None:
        if transaction.gtid.domain == DOMAIN:
            self._is_statement_next = not transaction.is_group
            tables = frozenset(transaction.tables)
            self.changes.append(
                Change(
                    transaction.gtid,
                    self._interned.setdefault(tables, tables),
                    transaction.rows,
                    transaction.obstacle,
                )
            )
        self._open = None

    # ---- rows

    def _feed_row(self, line: bytes) -> None:
        if (column := _COLUMN.match(line)) is not None:
            self._feed_column(int(column.group(1)), line, column.end())
            return
        self._end_image()
        if line.startswith(_IMAGES):
            return
        found = ROWS_OF.match(line)
        if found is None:
            return
        self._table = found.group(2).decode(errors="replace")
        is_epoch = found.group(1) == b"INSERT INTO" and found.group(2) == _EPOCH_TABLE
        self._epoch = {} if is_epoch else None
        if self._open is not None:
            self._open.tables.add(self._table)
            self._open.rows += 1

    def _feed_column(self, number: int, line: bytes, begin: int) -> None:
        """Record a column. Its value, at `begin`, can be long and is parsed only in epoch rows."""
        self._image.append(number)
        if self._epoch is not None:
            self._epoch[number] = _COMMENT.sub(b"", line[begin:]).decode(errors="replace")
            if len(self._epoch) == 3:
                self.epochs.append(_epoch_row(self._epoch))
                self._epoch = None

    def _end_image(self) -> None:
        if not self._image:
            return
        count = len(self._image)
        is_full = self._image == list(range(1, count + 1))
        if self.columns.setdefault(self._table, count) != count or not is_full:
            self.columns[self._table] = 0
        self._image = []


def _epoch_row(columns: dict[int, str]) -> EpochRow:
    try:
        node = NodeId(columns[2].strip("'"))
        return EpochRow(Epoch(int(columns[1])), node, int(columns[3]))
    except (KeyError, ValueError) as error:
        raise Corrupt(
            f"an epoch row in the log cannot be read: {columns}",
            hint="The table primacy.epochs was changed. Clone the node.",
        ) from error
