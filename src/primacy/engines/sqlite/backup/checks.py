"""Runs `integrity_check` on a restored file, and on the live one if it has found a fault.

Damage to the file's structure fails the check at once. Other messages are grouped into one `Fault`
for each index or virtual table. A fault that an application can cause in an undamaged file is only
*advice* (see `../check.py`). `look_up` then shows whether the live database has the same fault, or
only the backup.
"""

import re
from collections.abc import Sequence

import apsw

from primacy.engines.archiving import Fault, Presence
from primacy.engines.sqlite.check import STRUCTURE, ordinary_indexes
from primacy.engines.sqlite.storage.connection import check_constraints
from primacy.errors import Corrupt
from primacy.sqlwire.quoting import quoted

_ALL_MESSAGES = (1 << 31) - 1
"""No limit on the messages. One outdated index gives one for each row, and would hide the next."""
# Takes the index's name from a message such as `row 7 missing from index by_email`.
_INDEX = re.compile(
    r"(?:row \d+ (?:missing from|values differ from)|wrong # of entries in|non-unique entry in)"
    r" index (.*)",
    re.DOTALL,
)
_VIRTUAL_TABLES = "SELECT name, sql FROM sqlite_schema WHERE type = 'table' AND NOT rootpage"
_FULL_TEXT = re.compile(r"\bUSING\s+[\"'`\[]?fts\d", re.IGNORECASE)
_EXTERNAL_CONTENT = re.compile(r"\bcontent\s*=", re.IGNORECASE)


def find_faults(database: apsw.Connection) -> list[Fault]:
    """Return one fault for each object. Raises `Corrupt` if the file's structure is damaged."""
    check_constraints(database, are_checked=False)  # A client can bypass them.
    database.execute("BEGIN")
    ordinary = ordinary_indexes(database)
    faults: dict[tuple[str, ...], Fault] = {}
    other_messages: dict[str, None] = {}  # The remaining messages, as an ordered set.
    for (message,) in database.execute(f"PRAGMA integrity_check({_ALL_MESSAGES})"):
        if message.startswith(STRUCTURE):
            first_line = message.removeprefix(STRUCTURE).strip().partition("\n")[0]
            raise Corrupt(
                f"the file fails PRAGMA integrity_check: {first_line}",
                hint="Check the node from which the backup was taken.",
            )
        if match := _INDEX.fullmatch(message):
            name = match[1]
            if (name,) not in faults:
                text = f"the index {name} fails PRAGMA integrity_check: {message}"
                repair = f"Run REINDEX {quoted(name)}."
                faults[name,] = Fault((name,), text, repair, is_advice=name not in ordinary)
        elif message != "ok":
            other_messages[message] = None
    # Check each virtual table alone, to learn which of the remaining messages are about it.
    for name, sql in list(database.execute(_VIRTUAL_TABLES)) if other_messages else ():
        messages = [each for (each,) in database.execute(f"PRAGMA integrity_check({quoted(name)})")]
        if messages != ["ok"]:
            faults[name,] = _virtual_table_fault(name, sql, messages[0])
            other_messages = {each: None for each in other_messages if each not in messages}
    database.execute("COMMIT")
    return [*faults.values(), *map(_row_fault, other_messages)]


def _virtual_table_fault(name: str, sql: str, message: str) -> Fault:
    """Describe a virtual table's fault.

    It is inconclusive with external content, which the application itself must keep in step.
    """
    table = quoted(name)
    repair = "Create it again from its rows."
    if _FULL_TEXT.search(sql):
        repair = (
            "If it is meant to index all of its content, run"
            f" INSERT INTO {table} ({table}) VALUES ('rebuild')."
        )
    text = f"the table {name} fails PRAGMA integrity_check: {message}"
    is_conclusive = not _EXTERNAL_CONTENT.search(sql)
    return Fault((name,), text, repair, is_advice=True, is_conclusive=is_conclusive)


def _row_fault(message: str) -> Fault:
    """Describe a fault such as NULL in a NOT NULL column, which a later write may correct."""
    text = f"PRAGMA integrity_check reports: {message}"
    return Fault(("", message), text, "Correct those rows.", is_advice=True, is_conclusive=False)


def look_up(database: apsw.Connection, faults: Sequence[Fault]) -> list[Presence]:
    """Say for each fault of a backup whether the live database has it too.

    It is PRESENT if so, and ABSENT if the index or table exists without it. Otherwise it is
    REPLACED, which is also the answer for a fault in rows, since that names no object.
    """
    live_subjects = {each.subject for each in find_faults(database)}
    names = {name for (name,) in database.execute("SELECT name FROM sqlite_schema")}

    def presence(fault: Fault) -> Presence:
        if fault.subject in live_subjects:
            return Presence.PRESENT
        return Presence.ABSENT if fault.subject[0] in names else Presence.REPLACED

    return list(map(presence, faults))
