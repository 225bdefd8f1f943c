"""Reads MySQL's binary and relay logs with `mysqlbinlog`. Incomplete transactions are left out.

This tells what a stopped server has, and which epoch rows a relay log holds. In the program's
output, a file begins with the GTIDs that precede it, and a transaction with `SET
@@SESSION.GTID_NEXT`. After a *preamble* of comments and settings comes either a single statement,
or a *group* from `BEGIN` to its commit. Lines that begin with `###` show rows.

A transaction that is overlooked lowers the node's position, so that a node with less can be
elected. Only the last one in a file has to show its ending, because the server writes each
transaction whole before the next.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO

from primacy.engines.mariadb.binlog.files import binary_logs
from primacy.engines.mariadb.binlog.parser import DELIMITER, IDLE, ROWS_OF, Scan, ends_group
from primacy.engines.mariadb.binlog.reader import lines_of
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mysql.gtids import GtidNotes, parse_set
from primacy.engines.programs import running
from primacy.replication.gtid import Gtid, GtidSet, Interval

_NEXT = re.compile(rb"SET @@SESSION.GTID_NEXT= '(\S+):(\d+)'")
_ONE_PHASE = re.compile(rb"XA COMMIT X'[0-9a-f]*',X'[0-9a-f]*',-?\d+ ONE PHASE")
_OFFSET = re.compile(rb"# at \d+")
_PREAMBLE = (b"#", b"SET @@", b"SET TIMESTAMP", b"/*!", b"use ", b"DELIMITER", b"ROLLBACK /* added")


@dataclass(slots=True)
class Transaction:
    """One transaction. Its tables are known only if the log was read with `--verbose`."""

    gtid: Gtid
    tables: set[str] = field(default_factory=set)
    is_group: bool = False
    is_idle: bool = False
    """It is a statement that changes no data, such as FLUSH."""
    follows_start: bool = False
    """It is the first since the server was started. Only `read_tail` sets this."""

    @property
    def is_own(self) -> bool:
        """It changed nothing, or only primacy's tables."""
        return self.is_idle or {each.split(".")[0] for each in self.tables} == {"`primacy`"}


class LogText:
    """Collects transactions and epoch rows from the lines passed to `feed`."""

    def __init__(self) -> None:
        self._rows = Scan()
        self.epochs = self._rows.epochs
        self.transactions: list[Transaction] = []
        self.previous = GtidSet()
        """The transactions that precede the file."""
        self.is_whole = True
        self.begins_at_start = False
        """Whether the file was begun by a start of the server, and not by a rotation."""
        self._is_in_previous = False
        self._line_before = b""
        self._open_transaction: Transaction | None = None

    def feed(self, line: bytes) -> None:
        """Take one line of output. The cases, in order:

        - A row change adds its table to the open transaction.
        - A line of the Previous-GTIDs event adds to `previous`.
        - `GTID_NEXT` opens a transaction, and completes one that is still open.
        - A preamble, or a line outside a transaction, may announce the Previous-GTIDs event.
        - `BEGIN` or `XA START` makes the transaction a group.
        - A single statement, or the end of a group, completes the transaction.
        """
        if line.startswith(b"###"):
            self._rows.feed(line)
            if self._open_transaction is not None and (table := ROWS_OF.match(line)):
                self._open_transaction.tables.add(table[2].decode(errors="replace"))
        elif self._is_in_previous and re.match(rb"# [0-9a-f]{8}-", line):
            self.previous |= parse_set(line[2:].decode())
        elif gtid_match := _NEXT.match(line):
            if self._open_transaction is not None:
                self.transactions.append(self._open_transaction)
            self._open_transaction = Transaction(Gtid(gtid_match[1].decode(), int(gtid_match[2])))
        elif self._open_transaction is None or _is_preamble(line):
            self._is_in_previous = line.endswith(b"\tPrevious-GTIDs")
            self.begins_at_start |= line.startswith(b"#") and line.endswith(b" at startup")
        elif line.startswith((b"BEGIN", b"XA START")):
            self._open_transaction.is_group = True
        elif not self._open_transaction.is_group or _ends_group(line, self._line_before):
            self._open_transaction.is_idle = IDLE.match(line) is not None
            self.transactions.append(self._open_transaction)
            self._open_transaction = None
        self._line_before = line


def _ends_group(line: bytes, line_before: bytes) -> bool:
    """Unlike MariaDB, MySQL logs a one-phase XA commit with a statement of its own."""
    return ends_group(line, line_before) or _ONE_PHASE.fullmatch(line) is not None


def _is_preamble(line: bytes) -> bool:
    """Whether a line is a comment or a setting that precedes a statement.

    A statement such as `/*!40000 ALTER TABLE ... */` looks the same, but only a statement is
    followed by the delimiter on a line of its own. That line therefore does not count.
    """
    return line.startswith(_PREAMBLE) and line != DELIMITER


def set_of(transactions: list[Transaction]) -> GtidSet:
    intervals: dict[str, list[Interval]] = {}
    for each in transactions:
        intervals.setdefault(each.gtid.source, []).append((each.gtid.number, each.gtid.number))
    return GtidSet.of(intervals)


async def read_log(
    settings: MariaDbSettings,
    files: list[Path],
    *options: str,
    copy: BinaryIO | None = None,
    check: bool = False,
) -> LogText:
    """Parse log files, and write the program's output to `copy`.

    With `check`, a failure of the program raises `Unavailable` instead of clearing `is_whole`.
    """
    text = LogText()
    argv = [settings.installed.binlog, "--no-defaults", "--base64-output=decode-rows", *options]
    argv += map(str, files)
    async with running(argv, has_output=True, owner=settings.owner) as program:
        async for line in lines_of(program):
            text.feed(line)
            if copy is not None and not _OFFSET.fullmatch(line):  # Printed for skipped events too.
                copy.write(line + b"\n")
        if check:
            await program.succeeded()
        text.is_whole = await program.exit_code() == 0
    return text


async def read_tail(
    settings: MariaDbSettings, is_enough: Callable[[GtidSet], bool], *options: str
) -> tuple[LogText, list[Path]]:
    """Read binary logs from the newest back, until `is_enough` accepts what precedes them."""
    tail = LogText()
    files = list[Path]()
    # `base` is what the data contained when its log began, as after a clone.
    tail.previous = base = parse_set(GtidNotes.load(settings.layout).base)
    for path in reversed(binary_logs(settings.layout.data)):
        text = await read_log(settings, [path], *options)
        files.insert(0, path)
        tail.transactions[:0] = text.transactions
        if text.begins_at_start and tail.transactions:
            tail.transactions[0].follows_start = True
        tail.epochs += text.epochs
        tail.is_whole &= text.is_whole
        tail.previous = base | text.previous
        if text.previous and is_enough(tail.previous):
            break
    return tail, files


async def logged_set(settings: MariaDbSettings) -> GtidSet:
    """Return the transactions that a stopped server will have after its next start."""
    tail, _ = await read_tail(settings, lambda _: True)
    return tail.previous | set_of(tail.transactions)
