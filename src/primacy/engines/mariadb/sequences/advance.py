"""Moves each sequence past the values that committed rows can hold, on a server without clients.

A new primary does this before it writes its epoch row. The former primary's *record* of its
reservations is up to a heartbeat old, so there are two steps:

1. Pass the recorded reservation and a *margin*. That is four times the most values that the
   sequence has ever reserved between two heartbeats, or four caches if that is more. It takes at
   most a hundredth of the values that the sequence and its columns have left. A sequence without a
   cache gets no margin unless it is behind its record, or at least 100 if a default has it in an
   expression.
2. Search the columns whose default is the sequence, beginning with indexed ones, and pass their
   values. A sequence that has completed a `CYCLE` is not searched.

A primary that disables writes ends its log with a final record. If nothing follows it, the record
is *exact*, and neither the margin nor the search is needed. A restore takes both steps, without a
limit on their time.

The changes are not logged. The next reservation is, and any other successor makes them for itself.

A sequence's `reserved` is the first value that the server has not reserved, `stride` is its
increment, and `cycles` counts its wraparounds. `steps_to` gives the number of values from
`reserved` to a target. In a `Reservation`, `steps` is the most values that were reserved between
two records. A column `is_exact` if its default is the sequence's value itself, which is unrelated
to an exact record.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

import pymysql

from primacy.clock import Clock
from primacy.engines.mariadb.base_tables import held_table
from primacy.engines.mariadb.connection import Connection, rows, value
from primacy.engines.mariadb.sequences.catalog import Catalog, Column, State, read_states
from primacy.engines.mariadb.sequences.record import Reservation, read_record
from primacy.sqlwire.quoting import backquoted
from primacy.sqlwire.table_names import TableName

PROMOTION_S = 0.8
"""How long a promotion searches the columns."""
MARGIN_RECORDS = 4
"""The margin covers the reservations of so many heartbeats, or so many caches."""
MARGIN_SHARE_MAX = 100
"""The margin takes at most one in so many of the values that are left."""
EXPRESSION_STEPS = 25
"""Stands in for the cache of a sequence in an expression, whose values cannot be searched for."""
REACH_STEPS = 100_000_000
"""A row that is further ahead of its sequence did not get its value from there."""
MARKER_SHARE = 10
"""Applications use values such as 9999 as markers, so the last tenth of a range is not searched."""
NEAR_STEPS = 100
"""The next values of a sequence are searched even in that part."""


def advance_sequences(
    connection: Connection,
    catalog: Catalog,
    clock: Clock,
    *,
    log_end: int | None = None,
    within_s: float = math.inf,
) -> list[TableName]:
    """Return the sequences whose columns could not all be searched. It is safe to repeat.

    `log_end` is the last transaction of the previous primary. The session's settings are changed.
    """
    deadline_s = clock.now_s() + within_s
    states = read_states(connection, catalog.sequences(connection))
    if not states:
        return []
    rows(connection, "SET SESSION sql_log_bin = 0")
    # The rows of a prepared transaction count too.
    rows(connection, "SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED")
    record: dict[TableName, Reservation] = {}
    with _unless_refused(connection), suppress(ValueError):  # The user can alter the table.
        record = read_record(connection)
    exact = {name for name, it in record.items() if it.final_at and it.final_at == log_end}
    searched = {name for name, state in states.items() if not state.cycles} - exact
    columns: dict[TableName, list[Column]] = {name: [] for name in states}
    unproven = set(searched)
    with _unless_refused(connection):
        for column in catalog.columns(connection) if searched else ():
            columns.get(column.sequence, []).append(column)
            if clock.now_s() >= deadline_s:
                break
        else:
            unproven.clear()
    for name in states.keys() & record.keys():
        state, recorded = states[name], record[name]
        margin = 0 if name in exact else margin_of(state, recorded, columns[name])
        target = recorded.reserved + margin * state.stride
        # The record is ahead if it is in a later cycle, or further on in the same one.
        if (recorded.cycles, state.steps_to(target)) > (state.cycles, 0):
            states[name] = state._replace(reserved=target, cycles=recorded.cycles)
            with _unless_refused(connection):
                _store(connection, name, states[name])
    # Time may run out, so begin with indexed columns, and with sequences that are in use.
    used = {name for name, recorded in record.items() if recorded.steps}
    due = (column for name in searched for column in columns[name] if column.is_exact)
    for column in sorted(due, key=lambda it: (not it.is_quick_to_search, it.sequence not in used)):
        name, left_s = column.sequence, deadline_s - clock.now_s()
        if left_s <= 0 or not _pass_rows(connection, column, states[name], left_s):
            unproven.add(name)
    return sorted(unproven)


def margin_of(state: State, recorded: Reservation, columns: Sequence[Column]) -> int:
    """Return how many values the previous primary may have reserved after its last record."""
    least = state.cache if state.cache > 1 else 0
    if not all(each.is_exact for each in columns):
        least = max(least, EXPRESSION_STEPS)
    if not least and state.steps_to(recorded.reserved) <= 0:
        return 0  # Without a cache, the log has every value unless the record shows otherwise.
    left = (_last_value(state, columns) - recorded.reserved) // state.stride
    margin = MARGIN_RECORDS * max(recorded.steps, least)
    return max(0, min(margin, left // MARGIN_SHARE_MAX))


def _last_value(state: State, columns: Sequence[Column]) -> int:
    if state.stride > 0:
        return min([state.maximum, *(each.maximum for each in columns)])
    return max([state.minimum, *(each.minimum for each in columns)])


def _pass_rows(connection: Connection, column: Column, state: State, within_s: float) -> bool:
    """Move the sequence past the column's values, and return whether that has succeeded."""
    left = state.steps_to(_last_value(state, [column]))
    steps = min(REACH_STEPS, max(left - left // MARKER_SHARE, NEAR_STEPS), left - 1)
    if steps < 0:
        return True
    low, high = sorted((state.reserved, state.reserved + steps * state.stride))
    number, furthest = backquoted(column.name), "MAX" if state.stride > 0 else "MIN"
    if not column.is_number:
        number = f"IF({number} RLIKE '^-?[0-9]+$', CAST({number} AS DECIMAL(30)), NULL)"
    limit_s = 0 if math.isinf(within_s) else max(within_s, 0.001)
    query = (
        f"SET STATEMENT max_statement_time = {limit_s:.3f} FOR"
        f" SELECT CAST({furthest}({number}) AS DECIMAL(30)) FROM {column.table.quoted}"
        f" WHERE {number} BETWEEN {low} AND {high}"
    )
    with _unless_refused(connection):
        with held_table(connection, column.table.quoted) as is_table:
            found = value(connection, query) if is_table else None
        if found is not None:
            following = state.reserved + (state.steps_to(int(str(found))) + 1) * state.stride
            _store(connection, column.sequence, state._replace(reserved=following))
        return True
    return False


def _store(connection: Connection, name: TableName, state: State) -> None:
    """Move a sequence forward to `state`. SETVAL ignores a value that would move it back."""
    rows(connection, f"DO SETVAL({name.quoted}, {state.reserved}, 0, {state.cycles})")


@contextmanager
def _unless_refused(connection: Connection) -> Iterator[None]:
    """Ignore a server's error in the block, so that one object cannot keep the cluster closed."""
    try:
        yield
    except pymysql.MySQLError:
        if not connection.open:
            raise
