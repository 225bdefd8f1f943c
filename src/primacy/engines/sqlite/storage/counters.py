"""Tracks `sqlite_sequence`, whose changes the preupdate hook does not report.

Even an ignored insert can advance a counter, so its old and new values are logged.
"""

import apsw

from primacy.engines.sqlite.storage.images import Counter, Counters, Value

State = dict[int, tuple[Value, Value]]
"""Maps each rowid to a table name and its counter."""


def read(connection: apsw.Connection) -> State:
    """Read `sqlite_sequence`, which exists only once a table has used AUTOINCREMENT."""
    rows = connection.execute("SELECT rowid, name, seq FROM sqlite_sequence")
    return {rowid: (name, seq) for rowid, name, seq in rows}


def moved(before: State, after: State) -> Counters | None:
    changed = [
        Counter(rowid, before.get(rowid), after.get(rowid))
        for rowid in sorted(before.keys() | after.keys())
        if not _is_same(before.get(rowid), after.get(rowid))
    ]
    return Counters(changed) if changed else None


def _is_same(old: tuple[Value, Value] | None, new: tuple[Value, Value] | None) -> bool:
    """Compare types too, since SQLite stores 1 and 1.0 differently."""
    return old == new and (old is None or new is None or type(old[1]) is type(new[1]))


def apply(connection: apsw.Connection, step: Counters) -> None:
    """Set the counters to the primary's values, overriding the effects of replayed rows."""
    for counter in step.counters:
        connection.execute("DELETE FROM sqlite_sequence WHERE rowid = ?", (counter.rowid,))
        if counter.new is not None:
            connection.execute("DELETE FROM sqlite_sequence WHERE name = ?", counter.new[:1])
    for counter in step.counters:
        if counter.new is not None:
            connection.execute(
                "INSERT INTO sqlite_sequence(rowid, name, seq) VALUES(?, ?, ?)",
                (counter.rowid, *counter.new),
            )
