"""Reclaims the free space of a database file without changing any rowid.

SQLite's VACUUM may renumber rows, which the log identifies by rowid, but VACUUM INTO keeps them.
So a compact copy is made, checked and written back in one transaction. Readers continue meanwhile.
"""

from contextlib import closing, suppress
from pathlib import Path

import apsw

from primacy.engines.sqlite.storage.connection import StorageSettings, open_copy
from primacy.engines.sqlite.storage.recorder import ChangeRecorder
from primacy.engines.sqlite.storage.schema import SEQUENCE, Schema
from primacy.engines.sqlite.storage.wal_sync import checkpoint_in_steps
from primacy.errors import Rejected
from primacy.runtime.files import free_bytes
from primacy.sqlwire.quoting import quoted


def vacuum(
    connection: apsw.Connection, recording: ChangeRecorder, settings: StorageSettings
) -> None:
    """Call it outside a transaction. The data is unchanged whether or not it succeeds."""
    path = Path(connection.filename)
    pages = connection.pragma("page_count") - connection.pragma("freelist_count")
    needed_bytes = 2 * pages * connection.pragma("page_size") + settings.reserve_bytes
    if free_bytes(path.parent) < needed_bytes:
        raise Rejected(
            f"VACUUM needs {needed_bytes >> 20} MiB of free space in {path.parent}",
            hint="Free some space first. Deleted rows' pages are reused without VACUUM.",
        )
    limit = connection.limit(apsw.SQLITE_LIMIT_ATTACHED, 1)
    recording.capture.stop()
    try:
        _write_copy(connection, scratch_of(path))
        with closing(open_copy(scratch_of(path))) as copy:
            if recording.schema.has_counters and not copy.table_exists("main", SEQUENCE):
                _restore_counters(connection, copy)
            if _identity(copy, recording.schema) != _identity(connection, recording.schema):
                raise Rejected(
                    "VACUUM would change rowids or the text of the schema",
                    hint="Nothing was changed. Start a new cluster from `primacy export` instead.",
                )
            with connection.backup("main", copy, "main") as backup:
                backup.step()
    finally:
        recording.capture.start(recording.schema.tables)
        connection.limit(apsw.SQLITE_LIMIT_ATTACHED, limit)
        scratch_of(path).unlink(missing_ok=True)
    recording.load_schema()
    with suppress(apsw.BusyError):  # A long read defers the shrinking to a later checkpoint.
        checkpoint_in_steps(connection.filename)
        connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)


def _write_copy(connection: apsw.Connection, path: Path) -> None:
    """The copy need not be durable, and syncing it at once would stall the disk."""
    try:
        connection.pragma("synchronous", "off")
        connection.execute("VACUUM INTO ?", (str(path),), can_cache=False)
    finally:
        connection.pragma("synchronous", "normal")


def _restore_counters(connection: apsw.Connection, copy: apsw.Connection) -> None:
    """Copy `sqlite_sequence`, which VACUUM omits once it is unused, but other nodes still have."""
    copy.execute(f"PRAGMA writable_schema = ON; CREATE TABLE {SEQUENCE}(name,seq)")
    rows = connection.execute(f"SELECT rowid, name, seq FROM {SEQUENCE}", can_cache=False)
    copy.executemany(f"INSERT INTO {SEQUENCE} (rowid, name, seq) VALUES (?, ?, ?)", rows)


def scratch_of(path: Path) -> Path:
    return path.with_name(f"{path.name}-vacuum")


def _identity(connection: apsw.Connection, schema: Schema) -> list[object]:
    """What VACUUM must not change: the schema's text, and each table's first and last rowid.

    Renumbering would make the rowids run from 1 without gaps, and so change one of the two.
    """
    rowids = {name: each.rowid_name for name, each in schema.tables.items() if not each.is_keyed}
    if schema.has_counters:
        rowids[SEQUENCE] = "rowid"
    queries = ["SELECT name, tbl_name, sql FROM sqlite_schema ORDER BY type, name"] + [
        f"SELECT {end}({quoted(rowid)}) FROM {quoted(name)}"
        for name, rowid in rowids.items()
        for end in ("min", "max")
    ]
    return [connection.execute(sql, can_cache=False).fetchall() for sql in queries]
