"""Formats a binary log for people: each transaction with its statements and changed rows.

A statement is shown as its client sent it, without the session's database, variables and clock. The
output is therefore not safe to execute; `transactions.sql` is the file to replay.
"""

import re
from collections.abc import Iterable

from primacy.engines.mariadb.gtid import Gtid, parse

_GTID = re.compile(
    rb"^#(\d{2})(\d{2})(\d{2}) +(\d+:\d+:\d+) server id (\d+) .*\tGTID (\d+-\d+-\d+)"
)
"""Matches a line such as `#260301 12:00:00 server id 7 ... GTID 0-7-42`."""
_QUERY = re.compile(rb"^#\d{6} .*\tQuery(?:_compressed)?\t")
_STATEMENT = b"#Q> "
_DAYS_OF_TIME_ZERO = (b"691231", b"700101")
"""Crash recovery logs a schema change with Unix time 0, which is printed in the local time zone."""

HEAD = (
    b"-- Transactions that are not part of the cluster's history.\n"
    b"-- `as sent`: the statement of the client. Below it the rows that it changed; @1 is their\n"
    b"-- first column. docs/manual/damage.md explains how to reapply them.\n"
)


class BinlogText:
    """Converts the output of `mariadb-binlog --verbose` to readable text, line by line."""

    def __init__(self) -> None:
        self._has_begun = False
        self._is_query = False

    def feed(self, line: bytes) -> list[bytes]:
        """Return the text for one line. `#Q>` marks a client's statement, and `###` a row."""
        if (match := _GTID.match(line)) is not None:
            year, month, day, time, server, gtid = match.groups()
            self._is_query = False
            head = [] if self._has_begun else [HEAD]
            self._has_begun = True
            when = b"20%b-%b-%b %b" % (year, month, day, time)
            if year + month + day in _DAYS_OF_TIME_ZERO:
                when = b"time unknown"
            return [*head, b"\n-- transaction %b, %b, server %b\n" % (gtid, when, server)]
        if not self._has_begun:
            return []
        if _QUERY.match(line):
            self._is_query = True
            return []
        if line.startswith(_STATEMENT):
            return [b"--   as sent: %b\n" % line[len(_STATEMENT) :]]
        if line.startswith(b"### "):
            return [b"%b\n" % line[4:]]
        if line.startswith(b"# at "):
            self._is_query = False
        elif self._is_query and _is_statement_text(line):
            return [b"%b\n" % line]
        return []


def gtids_in(lines: Iterable[bytes]) -> set[Gtid]:
    """Return the transactions that begin in the output of `mariadb-binlog`."""
    return {parse(match[6].decode()) for match in map(_GTID.match, lines) if match}


def _is_statement_text(line: bytes) -> bool:
    """Return whether a line is statement text, as opposed to session setup or a delimiter."""
    return not line.startswith((b"SET @@", b"SET TIMESTAMP", b"/*!", b"#", b"START TRANSACTION"))
