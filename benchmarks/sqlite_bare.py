"""Measure the best that the engine's design could reach in Python, for `sqlite.py`.

    python benchmarks/sqlite_bare.py [--json] [--seconds 2] [--rounds 5] [--sync-us 400] [DIRECTORY]

`bare_batch_N` captures and packs each row, writes the group to a preallocated log, syncs once and
commits at `synchronous=NORMAL`. It has no checksums, positions, crash recovery or validation, so it
is an upper bound for the engine. As for `engine_batch_N`, the baseline is plain SQLite at
`synchronous=FULL` with the same group commit.
"""

import os
from pathlib import Path

import apsw
import msgspec
from sqlite import INSERT, ROW, TABLE, Figure, Floor, against, run

from primacy.engines.sqlite.storage.connection import StorageSettings

LOG_BYTES = 1 << 30


class Bare:
    """Capture, pack, write, sync, commit."""

    def __init__(self, directory: Path) -> None:
        self._connection = apsw.Connection(str(directory / "bare.db"))
        self._connection.pragma("journal_mode", "wal")
        self._connection.pragma("synchronous", "normal")
        self._connection.wal_autocheckpoint(StorageSettings().checkpoint_pages)
        self._connection.execute(TABLE)
        self._rows: list[object] = []
        self._connection.preupdate_hook(lambda update: self._rows.append(update.new))
        self._cursor = self._connection.cursor()
        self._pack = msgspec.msgpack.Encoder().encode
        self._log = os.open(directory / "bare.log", os.O_CREAT | os.O_RDWR)
        os.posix_fallocate(self._log, 0, LOG_BYTES)
        os.fsync(self._log)
        self._end = 0

    def group(self, batch: int) -> None:
        execute, records = self._cursor.execute, []
        execute("BEGIN IMMEDIATE")
        for _ in range(batch):
            execute(INSERT, ROW)
            records.append(self._pack(self._rows))
            self._rows.clear()
        self._end += os.pwrite(self._log, b"".join(records), self._end % (LOG_BYTES // 2))
        os.fdatasync(self._log)
        execute("COMMIT")


def figures(directory: Path, *, seconds: float, rounds: int) -> list[Figure]:
    bare, floor = Bare(directory), Floor(directory)
    return against("bare", bare.group, floor.group, seconds=seconds, rounds=rounds)


if __name__ == "__main__":
    run(__doc__, figures)
