"""Detects writes to the database file by other programs.

Each of primacy's commits updates the position row, so a last WAL commit without that page is
foreign. A foreign write that was already checkpointed is found only when a record conflicts with
it. The WAL format is described at https://www.sqlite.org/walformat.html.
"""

import os
import struct
from pathlib import Path

import apsw

from primacy.engines.sqlite.storage import position
from primacy.engines.sqlite.storage.failures import RECLONE, ChangedByOthers
from primacy.replication.log.record import Point

# The WAL's header begins with a magic number, a version, the page size, a count of checkpoints and
# the salts.
_HEAD = struct.Struct(">IIII8s")
_HEAD_BYTES = 32
# A frame's header begins with its page, the file's size in pages if it is a commit or else 0, and
# the salts.
_FRAME = struct.Struct(">II8s")
_FRAME_BYTES = 24


def check(connection: apsw.Connection, expected: Point) -> None:
    """Raise `ChangedByOthers` if the file has changed since the commit at `expected`.

    Call it inside a transaction, before any write.
    """
    stored = position.read(connection)
    path = Path(connection.filename)
    if stored == expected and not _ends_with_foreign_commit(path, position.page(connection)):
        return
    raise ChangedByOthers(
        f"another program wrote to {path}, bypassing the log (at {stored.position})",
        hint=f"Only primacy may write to that file. {RECLONE}",
    )


def _ends_with_foreign_commit(path: Path, position_page: int) -> bool:
    """Whether the WAL's last commit lacks `position_page`, the page with the position row.

    SQLite never locks the WAL file itself, so opening and closing it here does not drop any locks.
    """
    wal = path.with_name(path.name + "-wal")
    if not wal.exists():
        return True  # The WAL must exist while the database is open.
    with wal.open("rb") as file:
        head = file.read(_HEAD_BYTES)
        if len(head) < _HEAD_BYTES:
            return False
        _, _, page_bytes, _, salts = _HEAD.unpack_from(head)
        commit_has_page = is_last_commit_foreign = False
        while len(frame := file.read(_FRAME_BYTES)) == _FRAME_BYTES:
            page, pages_at_commit, frame_salts = _FRAME.unpack_from(frame)
            if frame_salts != salts:
                break  # From an earlier use of the file.
            commit_has_page = commit_has_page or page == position_page
            if pages_at_commit:
                is_last_commit_foreign = not commit_has_page
                commit_has_page = False
            file.seek(page_bytes, os.SEEK_CUR)
    return is_last_commit_foreign
