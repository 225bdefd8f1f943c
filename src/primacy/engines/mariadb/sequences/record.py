"""Writes the primary's reservations to the replicated table `primacy.sequences`.

A sequence *reserves* a cache of values at a time. With each heartbeat, the primary records how far
each one has reserved, and how fast it has moved. Its successor uses that to skip the values that
may have been given out (`advance.py`).

A sequence can be read while the statement that has reserved its values is still running. Commits
reach the replicas in order, so every row that they have was written before the next record.

The record only lets a successor estimate what a cache has given out since. The heartbeat therefore
also turns each sequence's cache off. Every statement then logs its own values.
"""

from collections.abc import Mapping
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

import pymysql

from primacy.engines.mariadb.connection import Connection, rows, value
from primacy.engines.mariadb.gtid import sequence_of
from primacy.engines.mariadb.observe import unless_missing
from primacy.engines.mariadb.sequences.catalog import Catalog, State, read_states
from primacy.engines.mariadb.tables import SEQUENCES_TABLE
from primacy.sqlwire.table_names import TableName

STEPS_MAX = 1_000_000
"""More values than a server gives out between two heartbeats. A longer jump comes from SETVAL."""
CACHES_ENDED_MAX = 5
"""For each heartbeat, because each change waits for a replica."""
WAITS_EVERY = 30
"""One in so many heartbeats waits a second for a sequence in use, which holds its users up."""

_READ = "SELECT db, name, reserved, cycles, steps, final_at FROM primacy.sequences"


class Reservation(NamedTuple):
    """One sequence's row: its first unreserved value, and how often it has wrapped around."""

    reserved: int
    cycles: int
    steps: int
    """The most values that were ever reserved between two records."""
    final_at: int = 0
    """If writes were disabled, the record's own sequence in the log, and otherwise 0.

    Such a record is exact if no transaction follows it.
    """


def read_record(connection: Connection) -> dict[TableName, Reservation]:
    row_values = (row.values() for row in unless_missing(lambda: rows(connection, _READ)) or [])
    return {
        TableName(str(schema), str(name)): Reservation(*(int(str(each)) for each in numbers))
        for schema, name, *numbers in row_values
    }


class Recorder:
    """Keeps the record current. Its methods block, and need a connection that logs rows."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._last_states: Mapping[TableName, State] = {}
        self._had_record = False
        self._count = 0

    def begin_epoch(self) -> None:
        """Forget the last reading, so that the time as a replica is not taken for one interval."""
        self._last_states = {}

    def record(self, connection: Connection, *, is_final: bool = False) -> None:
        """Write the reservations that have changed. A database without sequences gets no table."""
        names = self._catalog.sequences(connection)
        states, stored = read_states(connection, names), read_record(connection)
        is_being_loaded = self._had_record and not stored
        self._had_record = bool(stored)
        if is_being_loaded:  # A dump that replaces the table would fail on a row of ours.
            return
        if not is_final:
            states |= read_states(connection, self._end_caches(connection, states))
        if states and not stored and not _has_table(connection):
            rows(connection, SEQUENCES_TABLE)
        if dropped_names := [tuple(name) for name in stored.keys() - set(names)]:
            rows(connection, "DELETE FROM primacy.sequences WHERE (db, name) IN %s", dropped_names)
        final_at = _log_end(connection) + 1 if is_final else 0
        current = {
            name: Reservation(
                state.reserved, state.cycles, self._steps(name, state, stored.get(name)), final_at
            )
            for name, state in states.items()
        }
        if changed_rows := [(*name, *it) for name, it in current.items() if it != stored.get(name)]:
            placeholders = ", ".join(["%s"] * len(changed_rows))
            rows(connection, f"REPLACE INTO primacy.sequences VALUES {placeholders}", *changed_rows)
        self._last_states = states

    def _end_caches(
        self, connection: Connection, states: Mapping[TableName, State]
    ) -> list[TableName]:
        """Turn some caches off, and return their sequences."""
        self._count += 1
        cached = [name for name, state in states.items() if state.cache > 1]
        turn, rest = divmod(self._count, WAITS_EVERY)
        awaited = cached[turn % len(cached)] if cached and not rest else None
        ended = (it for it in cached if _end_cache(connection, it, wait_s=int(it == awaited)))
        return list(islice(ended, CACHES_ENDED_MAX))

    def _steps(self, name: TableName, state: State, stored: Reservation | None) -> int:
        """Return the new `Reservation.steps`: the stored one, or the latest advance if larger."""
        last = self._last_states.get(name, state)
        steps = last.steps_to(state.reserved) if last.cycles == state.cycles else 0
        if steps < 0 or stored is None:  # It was restarted or created.
            return 0
        return max(stored.steps, steps if steps <= STEPS_MAX else 0)


def _end_cache(connection: Connection, name: TableName, *, wait_s: int) -> bool:
    """Return False if the sequence is in use, exhausted or gone.

    NOCACHE alone would skip the rest of the cache, which can exhaust a short sequence or make it
    cycle. So the sequence restarts at its next value, under a lock that keeps others from using it.
    """
    with suppress(pymysql.MySQLError):  # If the connection is lost, the next statement fails too.
        rows(connection, f"LOCK TABLES {name.quoted} WRITE WAIT {wait_s}")
        try:
            following = value(connection, f"SELECT NEXTVAL({name.quoted})")
            cycles = value(connection, f"SELECT cycle_count FROM {name.quoted}")
            rows(connection, f"ALTER SEQUENCE {name.quoted} NOCACHE RESTART WITH {following}")
            if cycles:  # A restart forgets them.
                rows(connection, f"DO SETVAL({name.quoted}, {following}, 0, {cycles})")
        finally:
            rows(connection, "UNLOCK TABLES")
        return True
    return False


def _has_table(connection: Connection) -> bool:
    return bool(rows(connection, "SHOW TABLES FROM primacy LIKE 'sequences'"))


def _log_end(connection: Connection) -> int:
    return sequence_of(str(value(connection, "SELECT @@global.gtid_binlog_pos")))
