"""Checks a database file with SQLite's own `integrity_check`, while a server may be using it.

That check also reports what a user can bring about in an undamaged file: rows that break a CHECK
constraint, an outdated full-text index, an index on a function that has changed. Only the structure
of the file and its ordinary indexes count here.
"""

import asyncio
import re
import threading
from contextlib import closing
from pathlib import Path

import apsw

from primacy.engines.sqlite.storage.connection import (
    StorageSettings,
    check_constraints,
    open_own_reader,
)
from primacy.engines.sqlite.storage.failures import is_damage
from primacy.errors import Unavailable

MESSAGES_MAX = 1000
# SQLite's virtual machine takes this many steps between looks at whether to cancel the check.
STEPS_BETWEEN_LOOKS = 10_000

# `integrity_check` begins its report on damage to the file's structure with this line.
STRUCTURE = "*** in database main ***"
# Takes the index's name from a message such as `row 7 missing from index by_email`.
_INDEX = re.compile(r"(?:row \d+ missing from|wrong # of entries in) index (.*)", re.DOTALL)
# Leaves out partial indexes, and those with an expression (cid -2), a generated column or a
# collation that is not built in.
_ORDINARY_INDEXES = """
SELECT list.name FROM sqlite_schema AS t, pragma_index_list(t.name) AS list
WHERE t.type = 'table' AND t.rootpage > 0 AND NOT list.partial AND NOT EXISTS (
  SELECT 1 FROM pragma_index_xinfo(list.name) AS key
  LEFT JOIN pragma_table_xinfo(t.name) AS col ON col.cid = key.cid
  WHERE key.cid = -2 OR col.hidden OR upper(key.coll) NOT IN ('BINARY', 'NOCASE', 'RTRIM'))
"""


async def find_damage(path: Path, settings: StorageSettings) -> str:
    """Read the whole file in a thread, and describe its first damage or return an empty string."""
    stop = threading.Event()
    try:
        return await asyncio.to_thread(_find_damage, path, settings, stop)
    finally:
        stop.set()


def lacks_database(path: Path) -> str:
    """Describe a missing or empty file, which SQLite would take for a new one, or return ""."""
    is_there = path.exists() and path.stat().st_size > 0
    return "" if is_there else f"the database file {path} is missing or empty"


def ordinary_indexes(connection: apsw.Connection) -> set[str]:
    """The indexes whose entries depend on no function or collation that could change."""
    return {name for (name,) in connection.execute(_ORDINARY_INDEXES)}


def _find_damage(path: Path, settings: StorageSettings, stop: threading.Event) -> str:
    if missing := lacks_database(path):
        return missing
    try:
        with closing(open_own_reader(path, settings)) as connection:
            connection.set_progress_handler(stop.is_set, STEPS_BETWEEN_LOOKS)
            return _first_damage(connection)
    except apsw.Error as error:
        if is_damage(error):
            return f"{path.name}: {error}"
        raise Unavailable(f"{path} cannot be checked: {error}", hint="Check the disk.") from error


def _first_damage(connection: apsw.Connection) -> str:
    """Return the first message about the file's structure or an ordinary index, or ""."""
    check_constraints(connection, are_checked=False)
    connection.execute("BEGIN")
    indexes = ordinary_indexes(connection)
    for (message,) in connection.execute(f"PRAGMA integrity_check({MESSAGES_MAX})"):
        if message.startswith(STRUCTURE):
            return str(message.removeprefix(STRUCTURE).strip().partition("\n")[0])
        if (match := _INDEX.fullmatch(message)) and match[1] in indexes:
            return str(message)
    return ""
