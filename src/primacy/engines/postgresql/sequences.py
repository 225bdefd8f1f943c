"""Advances the sequences that replay has left behind the values that their primary gave out.

A sequence's page counts the values that the primary may give out without a WAL record, at most 32
(`log_cnt`). An ordinary record skips those values and has a count of 0. `CREATE DATABASE` with its
default strategy, `SET LOGGED` and `ALTER SEQUENCE ... START` log the page with its count instead.
Until the next checkpoint, the primary then gives out values of which no standby learns.

A replayed page with a count therefore says how far its primary can have come. Before a new primary
opens, and at the end of a restore or an import, primacy calls `setval` to skip that many values.
This needs nothing from the former primary, so it also covers a crash right after `CREATE DATABASE`,
and databases of any age.

The agent first reads the files that have one page. It connects only to the databases in which such
a page has a count or has not been written yet, four at a time. Pages that a primary wrote before
its last checkpoint are exact, and are left alone if the agent has started the server on that
primary's data or base backup. `setval` clears the count on all nodes, so the work is not repeated.
It adds to that one promotion's pause, in proportion to the number of such databases and sequences.

Clients must find no sequence behind, so nothing is put off until the primary has opened:

- A prepared transaction's lock lasts until a client ends it, and other clients may then come first.
  A locked sequence is therefore advanced through an *alias*: a new sequence whose row in `pg_class`
  names the same file. The alias is rolled back, which does not undo `setval`.
- A database that allows no connections allows them until the agent has connected. A setting marks
  it meanwhile, so that the next promotion closes it if this one is interrupted.

This module imports no driver.
"""

import os
import re
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from primacy.engines.archiving import abridged
from primacy.engines.postgresql.timelines import PAGE_BYTES, parse_lsn
from primacy.engines.postgresql.wal import primary_redo

SEQUENCES_PER_TRANSACTION = 500
"""Each takes an entry in the server's lock table."""
REMEDY = "Compare them with the values in their tables, and correct them with setval()."

_FIRST_USER_FILE = 16384
"""Lower file numbers belong to the system catalogs."""
_HEADER = struct.Struct("=II8xH6xI")
"""The halves of a page's LSN, the offset of its special space, and the pointer to its first row."""
_SPECIAL = struct.Struct("=Q")
_SEQUENCE_MAGIC = 0x1717
"""A sequence's page has this number in its special space, which is the end of the page."""
_ROW_OFFSET_MASK = 0x7FFF
_COUNT = struct.Struct("=32xq")
"""`log_cnt` follows the row's header and `last_value`."""

# The logged sequences among the files. `format` fills in their numbers, as in '{16390,16395}'.
_CHOSEN = """
FROM pg_class c JOIN pg_sequence ON seqrelid = c.oid
WHERE reltablespace = 0 AND relfilenode = ANY('{{{files}}}') AND relpersistence = 'p'
"""
# The relations on which a prepared transaction, which has no process, holds a conflicting lock.
_LOCKED = """
SELECT relation FROM pg_lock_status() JOIN pg_database d ON d.oid = database
WHERE datname = current_database() AND pid IS NULL AND relation IS NOT NULL
  AND mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
"""
_ADVANCE = f"""
SET lock_timeout = '500ms';
SET session_replication_role = replica;
DO $$ DECLARE s record; target regclass; schema name; BEGIN
  FOR s IN SELECT c.oid, relfilenode, seqincrement, seqmin, seqmax,
    c.oid IN ({_LOCKED}) AS is_locked {_CHOSEN}
  LOOP BEGIN
    target := s.oid;
    IF s.is_locked THEN
      schema := 'primacy_' || translate(gen_random_uuid()::text, '-', '_');
      EXECUTE format('CREATE SCHEMA %I CREATE SEQUENCE alias MINVALUE %s MAXVALUE %s',
        schema, s.seqmin, s.seqmax);
      target := format('%I.alias', schema);
      UPDATE pg_class SET relfilenode = s.relfilenode WHERE oid = target;
    END IF;
    PERFORM pg_sequence_last_value(target);
    EXECUTE format('SELECT setval($1, greatest($3, least($4, last_value + log_cnt * $2))::int8)
      FROM %s WHERE log_cnt > 0 AND is_called', target)
    USING target, s.seqincrement::numeric, s.seqmin, s.seqmax;
    IF s.is_locked THEN RAISE raise_exception; END IF;
  EXCEPTION WHEN raise_exception THEN NULL; END; END LOOP;
END $$;
SELECT true AS result
"""
"""Skips `log_cnt` values of each chosen sequence, within its limits.

`pg_sequence_last_value` is called only to lock the sequence, so that no view can take its name.
The exception rolls the alias back.
"""
DATABASES = "FROM pg_database WHERE datconnlimit <> -2"
"""All databases, except those that an interrupted DROP DATABASE has marked as invalid with -2."""


def exact_until(pgdata: Path) -> int:
    """Return the LSN up to which the pages of stopped data are a primary's own, or 0.

    That is the start of a base backup taken on a primary, or else the redo point of the last
    checkpoint if the data last ran as a primary. The result is 0 for a standby's data. Such a page
    is exact, because a primary logs the first use of a sequence after a checkpoint.
    """
    try:
        label = (pgdata / "backup_label").read_bytes()
    except FileNotFoundError:
        return primary_redo(pgdata)
    start = re.match(rb"START WAL LOCATION: ([0-9A-F]+/[0-9A-F]+)", label)
    return parse_lsn(start[1].decode()) if start and b"\nBACKUP FROM: primary\n" in label else 0


def find(pgdata: Path, exact: int, replayed_again: int = 0) -> dict[int, list[int]]:
    """Return the files that may hold a sequence that is behind, by database.

    Pages up to the LSN `exact` (see `exact_until`) are left out. Later ones are chosen if they have
    a count. `replayed_again` is the end of the WAL that a running server has replayed over a
    primary's own files. A page up to that LSN is chosen even without a count, because the server
    may have an older version of it in its buffers.
    """
    files_by_database: dict[int, list[int]] = {}
    for directory in (pgdata / "base").glob("[0-9]*"):
        for file, page in _single_pages(directory):
            if may_be_behind(page, exact, replayed_again):
                files_by_database.setdefault(int(directory.name), []).append(file)
    return files_by_database


def _single_pages(directory: Path) -> Iterator[tuple[int, bytes]]:
    """Yield the number and the contents of each user's file that has exactly one page."""
    with suppress(FileNotFoundError), os.scandir(directory) as entries:
        for entry in entries:
            if not entry.name.isdecimal() or int(entry.name) < _FIRST_USER_FILE:
                continue
            with suppress(FileNotFoundError):  # A checkpoint removes dropped relations.
                if entry.stat(follow_symlinks=False).st_size == PAGE_BYTES:
                    fd = os.open(entry.path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
                    try:
                        yield int(entry.name), os.read(fd, PAGE_BYTES).ljust(PAGE_BYTES, b"\0")
                    finally:
                        os.close(fd)


def may_be_behind(page: bytes, exact: int, replayed_again: int) -> bool:
    """Whether a page may be that of a sequence to advance. `find` explains the two LSNs.

    A page that is wholly or partly blank counts too, since its contents are in the server's
    buffers.
    """
    high, low, special_offset, row_pointer = _HEADER.unpack_from(page)
    if special_offset != PAGE_BYTES - _SPECIAL.size:
        return not special_offset  # 0 means a blank page. Any other value is not a sequence's.
    (magic,) = _SPECIAL.unpack_from(page, special_offset)
    if magic != _SEQUENCE_MAGIC:
        return not magic  # Likewise, 0 means that the end of the page is blank.
    lsn = high << 32 | low
    row_offset = min(row_pointer & _ROW_OFFSET_MASK, PAGE_BYTES - _COUNT.size)
    (count,) = _COUNT.unpack_from(page, row_offset)
    return bool(lsn > exact and (count > 0 or lsn <= replayed_again))


def statements(files: list[int]) -> Iterator[str]:
    """Yield repeatable lines of SQL that advance the sequences among a database's files."""
    for first in range(0, len(files), SEQUENCES_PER_TRANSACTION):
        numbers = ",".join(map(str, files[first : first + SEQUENCES_PER_TRANSACTION]))
        yield " ".join(_ADVANCE.format(files=numbers).split())


def warning(databases: Iterable[str]) -> str:
    return (
        "some sequences could not be checked, and may repeat up to 32 values if they were copied"
        f" from a template, in these databases: {abridged(sorted(databases))}"
    )
