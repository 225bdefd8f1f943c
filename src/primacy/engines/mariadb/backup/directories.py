"""Removes DATA DIRECTORY from logged statements, so that a replay creates tables in its own data.

The SQL mode NO_DIR_IN_CREATE would do the same, but the applier would add it to every statement.
Triggers, routines and events store the SQL mode of their creation, and so would keep it for ever.

Whether a clause may simply be left out depends on the commas around it. So it is replaced by an
option that has no effect, such as `MIN_ROWS 0`, padded so that the statement keeps its length.

There is a second rewrite. Loading a dump recreates the Aria tables `mysql.event` and `mysql.proc`,
which `enforce_storage_engine` would force into InnoDB. A change of a scheduled event would then
crash the server. On a node, the agent converts these tables back to Aria (`Scheduler.repair`). A
replay has no agent, so their CREATE TABLE is wrapped in a block that lifts the setting.

A `Frame` is one archived transaction, which is read as a stream. A *definition* is a DDL statement.
"""

import re
import struct
import zlib
from typing import IO

from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.binlog.frames import Frame
from primacy.engines.mariadb.binlog.statements import (
    EVENT_BYTES_MAX,
    LoggedStatement,
    logged_statement,
)
from primacy.sqlwire.lexer import tokens

_TABLES = ("TABLE", "SEQUENCE")
_PROGRAMS = ("PROCEDURE", "FUNCTION", "TRIGGER", "EVENT", "PACKAGE", "VIEW")
_NEEDS_ARIA = re.compile(rb"CREATE (OR REPLACE )?TABLE (IF NOT EXISTS )?`?(event|proc)\b")
"""Matches the creation of the table `event` or `proc`, which must stay in Aria."""
_WITH_ANY_ENGINE = (
    b"BEGIN NOT ATOMIC SET enforce_storage_engine = NULL; %s\n;"
    b" SET enforce_storage_engine = DEFAULT; END"
)
"""Runs one statement without `enforce_storage_engine`. An applier ignores SET STATEMENT."""
_KEYWORD = re.compile(rb"\bDIRECTORY\b", re.IGNORECASE)


def copy_transaction(
    start: bytes, frame: Frame, description: bytes, out: IO[bytes]
) -> tuple[bytes, list[LoggedStatement]]:
    """Copy one archived transaction to `out`, with its definitions rewritten.

    `start` is the beginning of its GTID event, which the caller has already read from `frame`. On
    MariaDB, it ends just before the event's flags. `description` is the format description event of
    its log file. Return the whole GTID event, and the statements that may be definitions.
    """
    statements = []
    _, kind, _, size, _, _ = events.HEADER.unpack_from(start)
    out.write(start)
    out.write(rest := frame.read(size - len(start)))
    checksum_bytes = events.checksum_bytes(description)
    if kind == events.MARIADB_GTID:
        # `rest[0]` has the GTID event's flags. ALTER SEQUENCE stands alone, but is not marked DDL.
        while rest[0] & (events.DDL | events.STANDALONE) and frame.remaining:
            statements.append(_copy_event(frame, "mariadb", checksum_bytes, out))
    elif frame.remaining:  # MySQL logs a definition after its GTID, or a copied table after BEGIN.
        statements.append(_copy_event(frame, "mysql", checksum_bytes, out))
        if frame.remaining and statements[0] and statements[0].text == b"BEGIN":
            statements = [_copy_event(frame, "mysql", checksum_bytes, out)]
    frame.copy(out, frame.remaining)
    return start + rest, [each for each in statements if each is not None]


def _copy_event(
    frame: Frame, engine: str, checksum_bytes: int, out: IO[bytes]
) -> LoggedStatement | None:
    """Copy the next event, rewritten if necessary. Return its original statement, if any."""
    header = frame.read(events.HEADER.size)
    time, kind, server, size, end, flags = events.HEADER.unpack(header)
    if kind not in events.QUERIES or size > EVENT_BYTES_MAX:
        out.write(header)
        frame.copy(out, size - len(header))
        return None
    body = frame.read(size - len(header) - checksum_bytes)
    checksum = frame.read(checksum_bytes)
    statement = logged_statement(kind, body, engine)
    text = statement.text
    changed = _without_directories(statement) if _KEYWORD.search(text) else text
    if engine == "mariadb" and statement.schema == "mysql" and _NEEDS_ARIA.match(text):
        changed = _WITH_ANY_ENGINE % changed
    if changed != text:
        # `prefix` is the part of the body before the text. The new text is not compressed, so the
        # event becomes a plain QUERY. Its checksum is cut to nothing if the log has no checksums.
        body = statement.prefix + changed
        size = len(header) + len(body) + checksum_bytes
        header = events.HEADER.pack(time, events.QUERY, server, size, end, flags)
        checksum = struct.pack("<I", zlib.crc32(header + body))[:checksum_bytes]
    out.write(header + body + checksum)
    return statement


def _without_directories(statement: LoggedStatement) -> bytes:
    """Replace the clauses in a table's definition. The body of a stored program stays as it is."""
    # `plain` is the text with ambiguous double-byte characters masked, at the same length. Latin-1
    # gives one character for each byte, so the tokens' positions are byte offsets in `text`.
    text, plain, rules = statement.text, statement.plain.decode("latin-1"), statement.syntax
    # The `=` is optional. Without it, a clause is always three tokens: DATA DIRECTORY '/path'.
    code = [each for each in tokens(plain, rules) if not each.is_blank and each.text != "="]
    words = [each.keyword for each in code]
    # The first of these keywords tells what is defined, since a procedure may contain TABLE too.
    if next((each for each in words if each in _TABLES + _PROGRAMS), "") not in _TABLES:
        return text
    # Use an option that the statement does not set itself.
    option = b"MAX_ROWS 0" if "MIN_ROWS" in words else b"MIN_ROWS 0"
    result = bytearray(text)
    for first, second, path in zip(code, code[1:], code[2:], strict=False):
        is_clause = first.keyword in ("DATA", "INDEX") and second.keyword == "DIRECTORY"
        if is_clause and path.kind == "string":
            result[first.start : path.end] = option.ljust(path.end - first.start)
    return bytes(result)
