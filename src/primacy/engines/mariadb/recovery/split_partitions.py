"""Reunites a partitioned table whose files a crash has left under two names.

Such a table has a definition (`t.frm`), a list of its partitions (`t.par`), and a file for each
(`t#P#p0.ibd`). A *stem* is the path that these share. The server renames them one by one, and its
recovery does not finish that:

- After a copying `ALTER TABLE`, it installs the new definition, logs the statement and removes the
  old table. The list, and some or all of the new partitions, keep the temporary stem.
- After a `RENAME TABLE`, it logs nothing, but leaves some of these files under the new stem.

For each table that lacks a file and that the server cannot read, the agent takes these steps:

1. If the list is missing, it takes the only stray one that was written with the definition.
2. It looks for the only stem without a definition that has exactly the missing partitions.
3. It gives that stem a definition and a list of those partitions, sets the table's own two files
   aside, and lets the server rename the stem. Only the server can rename a file of InnoDB.
4. It puts the two files back. If it is interrupted, the next start does that first.

The server installs a new definition only once all rows have been copied and synced, so those
partitions are complete. No rows are deleted, and InnoDB refuses to replace a partition that it
knows. A table that is still unreadable counts as damage.
"""

import struct
from collections import defaultdict
from contextlib import suppress
from functools import reduce
from operator import xor
from pathlib import Path

import pymysql

from primacy.engines.mariadb.connection import Connection, rows, value
from primacy.runtime.files import replace_file, sync_directory
from primacy.sqlwire.table_names import TableName

WRITTEN_TOGETHER_S = 2.0
"""The server writes a definition immediately after its list."""

_PARTITIONED, _INNODB = b"\x14", b"\x0c"
"""The numbers of the two storage engines. A definition has its own in the fourth byte."""
_UNREADABLE = (1030, 1696, 1932)
"""The error codes for a table whose files are missing or cannot be read."""
_ASIDE = ".primacy-aside"
_NAME = "SELECT CONVERT(CONVERT(BINARY %s USING filename) USING utf8mb4)"
_REMEDY = (
    "Keep the files in its directory, which may still have its rows. If {0}.par is missing or"
    " empty, copy there the .par file of a new table with the same partitions, and restart the"
    " database"
)


def incomplete_tables(data: Path) -> list[Path]:
    """Return the stems of the partitioned tables that lack a file. Blocks."""
    partitions = _partitions_by_stem(data)
    stems = (each.with_suffix("") for each in sorted(data.glob("*/[!#]*.frm")))
    # A complete table has a list that is not empty, and a file for each partition in it. The
    # comparison of sets tests both.
    return [it for it in filter(_is_partitioned, stems) if not set() < listed(it) <= partitions[it]]


def reunite_partitions(stems: list[Path], connection: Connection) -> str:
    """Repair these tables, and describe one that stays unreadable, or return "".

    Call it before any write.
    """
    for stem in stems:
        table = _table_at(connection, stem)
        if not _is_readable(connection, table):
            _reunite(connection, table, stem)
    return unreadable_table(stems, connection)


def unreadable_table(stems: list[Path], connection: Connection) -> str:
    """Describe the first of these tables that cannot be read, or return "".

    A table also lacks files while a statement changes it, but the server then makes readers wait.
    """
    for stem in stems:
        table = _table_at(connection, stem)
        if not _is_readable(connection, table):
            remedy = _REMEDY.format(f"{stem.parent.name}/{stem.name}")
            return f"the partitioned table {table} cannot be read, as it lacks a file. {remedy}"
    return ""


def _partitions_by_stem(data: Path) -> dict[Path, set[str]]:
    partitions = defaultdict[Path, set[str]](set)
    for path in data.glob("*/*#P#*.ibd"):
        name, _, partition = path.stem.partition("#P#")
        partitions[path.with_name(name)].add(partition)
    return partitions


def _reunite(connection: Connection, table: TableName, stem: Path) -> None:
    """Take the steps of the module's introduction, or stop if the stray files are ambiguous."""
    data = stem.parent.parent
    partitions = _partitions_by_stem(data)
    definition, list_file = stem.with_suffix(".frm"), stem.with_suffix(".par")
    written_s = definition.stat().st_mtime
    # Step 1: recover the table's list of partitions.
    stray_lists = [
        each
        for each in data.glob("*/*.par")
        if _is_orphan(each) and abs(each.stat().st_mtime - written_s) < WRITTEN_TOGETHER_S
    ]
    if len(stray_lists) == 1 and not list_file.exists():
        stray_lists[0].rename(list_file)
        sync_directory(stem.parent)
    missing = listed(stem) - partitions[stem]
    # Step 2: find the missing ones. A stem that still has a list is left from another statement.
    orphans = (each for each in partitions if _is_orphan(each) and not listed(each))
    sources = [each for each in orphans if partitions[each] == missing]
    if not missing or len(sources) != 1:
        return
    source = sources[0]
    stray = _table_at(connection, source)
    stand_ins = {".par": list_of(missing), ".frm": definition.read_bytes()}
    rows(connection, f"FLUSH LOCAL TABLES {table.quoted}")  # The server has cached its definition.
    # Steps 3 and 4: have the server rename that stem while the table's own files are set aside.
    try:
        for path in (list_file, definition):
            path.rename(f"{path}{_ASIDE}")
        for suffix, content in stand_ins.items():
            replace_file(source.with_suffix(suffix), [content], mode=0o644)
        with suppress(pymysql.OperationalError, pymysql.InternalError):  # It stays unreadable.
            rows(
                connection,
                f"SET STATEMENT sql_log_bin = 0 FOR RENAME TABLE {stray.quoted} TO {table.quoted}",
            )
    finally:
        for suffix in stand_ins:
            source.with_suffix(suffix).unlink(missing_ok=True)
        put_back(data)


def put_back(data: Path) -> None:
    """Give the files that were set aside their own names again."""
    for aside in data.glob(f"*/*{_ASIDE}"):
        aside.replace(aside.with_suffix(""))
        sync_directory(aside.parent)


def _table_at(connection: Connection, stem: Path) -> TableName:
    """Return the name of the table at `stem`.

    The server encodes the names of files, except for temporary ones, which need a prefix.
    """
    schema, name = (str(value(connection, _NAME, each)) for each in stem.parts[-2:])
    return TableName(schema, f"#mysql50#{stem.name}" if stem.name.startswith("#") else name)


def _is_partitioned(stem: Path) -> bool:
    definition = stem.with_suffix(".frm")
    with suppress(FileNotFoundError), definition.open("rb") as file:
        return not definition.is_symlink() and file.read(4)[3:] == _PARTITIONED
    return False


def _is_orphan(stem: Path) -> bool:
    """Whether a stem has no definition, and is not the backup of the rows before a change."""
    return not stem.with_suffix(".frm").exists() and not stem.name.startswith("#sql-backup")


def _is_readable(connection: Connection, table: TableName) -> bool:
    """Whether the table's files can be read. An error with another cause counts as yes."""
    try:
        rows(connection, f"SELECT 1 FROM {table.quoted} LIMIT 0")
    except pymysql.MySQLError as error:
        return error.args[0] not in _UNREADABLE
    return True


def listed(stem: Path) -> set[str]:
    """Return the partitions in a stem's list, or none if that is missing or cut short."""
    with suppress(FileNotFoundError, struct.error):
        content = stem.with_suffix(".par").read_bytes()
        (count,) = struct.unpack_from("<8xI", content)
        # Skip four words and a byte for each partition's engine, padded to a whole word.
        names = content[16 + count + -count % 4 :].split(b"\0")[:count]
        return {each.decode(errors="replace") for each in names}
    return set()


def list_of(partitions: set[str]) -> bytes:
    """Return the content of a `.par` file that lists these partitions.

    It has its length in words, a checksum, the count, the engines and the names.
    """
    count, names = len(partitions), "".join(f"{each}\0" for each in sorted(partitions)).encode()
    parts = (struct.pack("<I", count) + _INNODB * count, struct.pack("<I", len(names)) + names)
    body = b"".join(each + bytes(-len(each) % 4) for each in parts)
    length = len(body) // 4 + 2
    checksum = reduce(xor, struct.unpack(f"<{length - 2}I", body), length)
    return struct.pack("<II", length, checksum) + body + bytes(4 * count)  # No CONNECTION options.
