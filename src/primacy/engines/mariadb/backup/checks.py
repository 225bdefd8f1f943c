"""Runs CHECK TABLE on restored data, and on the live tables that have failed it there.

`check_tables` reports each failing table or index as a `Fault`. `look_up` then says whether the
live database has the same fault, from which `backup/faults.py` decides whether the backup is to
blame.

A fault's `subject` is the quoted name of its table, and that of its index if it has one. In the
live database it is `PRESENT` or `ABSENT`, or the object has been `REPLACED`, which includes
dropped.
"""

import re
from collections.abc import Sequence
from contextlib import nullcontext

import pymysql

from primacy.engines.archiving import Checked, Fault, Presence
from primacy.engines.mariadb.base_tables import frozen_name, held_table
from primacy.engines.mariadb.connection import Connection, integer, is_mariadb, rows
from primacy.engines.programs import is_lack_of_host
from primacy.engines.seed import Report
from primacy.errors import Corrupt, Unavailable
from primacy.sqlwire.quoting import backquoted

NEEDS_PLUGIN = re.compile(
    r"plugin|shared library|Unknown storage engine|is not loaded|is not defined|keyring", re.I
)
_TABLES = (
    "SELECT TABLE_SCHEMA AS db, TABLE_NAME AS name FROM information_schema.TABLES"
    " WHERE TABLE_TYPE IN ('BASE TABLE', 'SYSTEM VERSIONED')"
    " AND TABLE_SCHEMA NOT IN ('mysql', 'sys', 'performance_schema', 'primacy')"
)
_DAMAGED_PAGES = re.compile(r"[BR]-tree of")
"""Matches a complaint about index pages. A backup of another node may not have the damage."""
_WRONG_INDEX = re.compile(
    r"Index ['`]?(.*?)['`]? (?:contains \d+ entries, should be|is marked as corrupt)"
)
_INDEX_CORRUPT, _NO_INDEX = 1712, 1176
_LOCKED = "Lock wait timeout"
_MISSING = re.compile(r"doesn't exist$|Unknown database")


def check_tables(sql: Connection, report: Report) -> Checked:
    """Check every application table. A table that fails has one of these outcomes:

    - The host lacks space or memory: raise `Unavailable`.
    - Its pages are damaged: raise `Corrupt`.
    - One index is wrong: a fault of that index.
    - It needs a missing plugin, or is locked: the summary counts it as not checked.
    - Otherwise, a fault of the table.
    """
    names = _table_names(sql)
    skipped, faults = [], []
    for name in names:
        report(f"checking {name}")
        if not (complaints := _complaints(sql, name)):
            continue
        message = f"the table {name} fails CHECK TABLE: {'; '.join(complaints)}"
        # Leave out the table's name, which could itself match the patterns.
        reasons = "\n".join(complaints).replace(name.replace("`", ""), "").replace(name, "")
        if is_lack_of_host(reasons):
            raise Unavailable(message, hint="Check the free disk space and memory of this host.")
        if _DAMAGED_PAGES.search(reasons):
            raise Corrupt(message, hint="Check the node from which the backup was taken.")
        repair = f"Rebuild it with ALTER TABLE {name} FORCE, load it again, or drop it."
        if index_match := _WRONG_INDEX.search("\n".join(complaints)):
            faults.append(Fault((name, backquoted(index_match[1])), message, repair))
        elif NEEDS_PLUGIN.search(reasons) or _LOCKED in reasons:
            skipped.append(f"{name}: {complaints[0]}")
        else:
            faults.append(Fault((name,), message, repair))
    summary = f"{len(names)} table{'s' if len(names) != 1 else ''}"
    if skipped:
        summary += f", {len(skipped)} could not be checked ({skipped[0]})"
    return Checked(summary, tuple(faults))


def _table_names(sql: Connection) -> list[str]:
    return [backquoted(table["db"], table["name"]) for table in rows(sql, _TABLES)]


def look_up(sql: Connection, faults: Sequence[Fault]) -> list[Presence]:
    """Say for each fault whether the live database has it, lacks it, or has replaced the object."""
    return [_presence(sql, *each.subject) for each in faults]


def _presence(sql: Connection, table: str, index: str = "") -> Presence:
    """Check the live table or index of one fault. Raises `Unavailable` if the table is locked."""
    if index:
        return _count_entries(sql, table, index)
    with frozen_name(sql, table) if is_mariadb(sql) else nullcontext():
        if table not in _table_names(sql):  # MariaDB would call the functions of a view.
            return Presence.REPLACED
        complaints = _complaints(sql, table)
    if any(_LOCKED in each for each in complaints):
        raise Unavailable("that table is locked", hint="Try again.")
    if any(map(_MISSING.search, complaints)):
        return Presence.REPLACED
    return Presence.PRESENT if complaints else Presence.ABSENT


def _count_entries(sql: Connection, table: str, index: str) -> Presence:
    """Compare the number of rows found through an index with that found without any.

    CHECK TABLE would disable a wrong index, and the application's queries would then fail.
    """
    count = f"SELECT COALESCE(SUM(1), 0) FROM {table}"  # MySQL ignores hints for COUNT(*).
    try:
        with held_table(sql, table) as is_table:
            if not is_table:
                return Presence.REPLACED
            query = f"SELECT ({count} FORCE INDEX ({index})) <> ({count} USE INDEX ())"
            differs = integer(sql, query)
    except pymysql.Error as error:
        if error.args[0] == _NO_INDEX:
            return Presence.REPLACED
        if error.args[0] == _INDEX_CORRUPT:
            return Presence.PRESENT
        raise
    return Presence.PRESENT if differs else Presence.ABSENT


def _complaints(sql: Connection, name: str) -> list[str]:
    """All messages about a table that has failed. InnoDB gives its reasons as warnings."""
    messages = [
        (str(row["Msg_type"]).lower(), str(row["Msg_text"]))
        for row in rows(sql, f"CHECK TABLE {name}")
    ]
    has_failed = any(kind == "error" for kind, _ in messages)
    return [text for _, text in messages] if has_failed else []
