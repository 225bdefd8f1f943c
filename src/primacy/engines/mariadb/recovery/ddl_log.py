"""Keeps a crashed primary from dropping a table whose `CREATE TABLE ... SELECT` it has logged.

MariaDB's recovery undoes each statement that is still open in `ddl_recovery.log`, unless it finds
the statement's ID in the binary log. It looks only at query events, but this statement has its ID
in the commit event. The entry stays open for as long as the commit waits for a replica, so the
server would keep the GTID and lose the table. All functions block.

The agent therefore closes the statement's entries itself, before it starts the server.
"""

import os
import struct
from collections.abc import Iterable
from pathlib import Path

from primacy.engines.mariadb.binlog.events import HEADER, MAGIC
from primacy.engines.mariadb.binlog.files import binary_logs
from primacy.engines.mariadb.binlog.transactions import transactions
from primacy.engines.mariadb.gtid import Gtid
from primacy.engines.mariadb.recovery.unfinished_table import creation_in

FILES_MAX = 4
"""How many binary log files are searched. Only a few can follow a commit that has not finished."""

_NAME = "ddl_recovery.log"
_MAGIC = b"\xfe\xfe\x0b\x02"
_BLOCK_BYTES = 4096
_ENTRY = struct.Struct("<B9xQ")
"""The state and the statement ID at the start of each block after the first."""
_OPEN, _CLOSED = 1, 3


def logged_entries(data: Path) -> dict[int, Gtid]:
    """Return the offsets of the open entries whose transaction is in the binary log."""
    ids = {xid: offsets for xid, offsets in _open_entries(data / _NAME).items() if xid}
    logged: dict[int, Gtid] = {}
    if not ids:
        return logged
    last_run = 0
    for path in reversed(binary_logs(data)[-FILES_MAX:]):
        last_run = last_run or _server_id(path)  # Each run of the server numbers its IDs anew.
        for each in transactions([path]):
            if each.xid in ids and each.gtid.server_id == last_run and creation_in(each):
                logged |= dict.fromkeys(ids[each.xid], each.gtid)
    return logged


def has_open_entries(data: Path) -> bool:
    """Whether the next start will finish or undo a schema change."""
    return bool(_open_entries(data / _NAME))


def close_entries(data: Path, offsets: Iterable[int]) -> None:
    """Do what recovery does for other logged statements. The server must be stopped."""
    with os.fdopen(os.open(data / _NAME, os.O_WRONLY | os.O_NOFOLLOW), "wb") as file:
        for offset in offsets:
            os.pwrite(file.fileno(), bytes([_CLOSED]), offset)
        os.fsync(file.fileno())


def _open_entries(path: Path) -> dict[int, list[int]]:
    """Return the offsets of the entries by statement ID, which is 0 before the commit begins."""
    content = path.read_bytes() if path.exists() else b""
    ids: dict[int, list[int]] = {}
    if content.startswith(_MAGIC):
        for offset in range(_BLOCK_BYTES, len(content) - _ENTRY.size, _BLOCK_BYTES):
            state, xid = _ENTRY.unpack_from(content, offset)
            if state == _OPEN:
                ids.setdefault(xid, []).append(offset)
    return ids


def _server_id(log: Path) -> int:
    """Return the server ID in a log file's first event. Each run of the server has another."""
    with log.open("rb") as file:
        header = file.read(len(MAGIC) + HEADER.size)[len(MAGIC) :]
    return HEADER.unpack(header)[2] if len(header) == HEADER.size else 0
