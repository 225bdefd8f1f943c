"""Tracks `sqlite_sequence`, whose changes the preupdate hook does not report.

Even an ignored insert can advance a counter, so its old and new values are logged.
"""

import apsw

from primacy.engines.sqlite.storage.images import Counter, Counters, Value

State = dict[int, tuple[Value, Value]]
"""Maps each rowid to a table name and its counter."""


def read(connection: apsw.Connection) -> State:
    """Read `sqlite_sequence`, which exists only once a table has used AUTOINCREMENT."""
    rows = connection.execute("SELECT rowid, name, seq FROM main.sqlite_sequence")
    return {rowid: (name, seq) for rowid, name, seq in rows}


def moved(before: State, after: State) -> Counters | None:
    """Return the step that turns `before` into `after`, or None if they are equal.

    Types are compared too, since SQLite stores 1 and 1.0 differently.
    """
    # `old` and `new` are each a table's name and its counter.
    rowids = [
        rowid
        for rowid, new in after.items()
        if (old := before.get(rowid)) is None or old != new or type(old[1]) is not type(new[1])
    ]
    rowids += before.keys() - after.keys()
    changed = [Counter(rowid, before.get(rowid), after.get(rowid)) for rowid in sorted(rowids)]
    return Counters(changed) if changed else None


def apply(connection: apsw.Connection, step: Counters) -> None:
    """Set the counters to the primary's values, overriding the effects of replayed rows."""
    # First remove the old rows, and any row that replaying has added under another rowid.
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
