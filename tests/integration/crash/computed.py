"""Schema changes of MariaDB and MySQL that give the replicas other values than the primary.

Each gives a table of its own the column `made`. No client can predict the values, so whatever a
client has read there must remain. The statement's own client reads them once it has its answer,
which is after the repair. A *neighbour* writes to the table as soon as it has the column, and then
reads them too, which is usually before the check.
"""

import random
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Literal

import pymysql
from pymysql.constants import ER
from tests.integration.crash.dialects import column, query

PREFIX = "computed_"
NUMBERING = "MODIFY k INT NOT NULL, DROP PRIMARY KEY, ADD made BIGINT AUTO_INCREMENT PRIMARY KEY"
"""It starts from the table's counter, which ignored duplicates advance on the primary alone."""
UUIDS = "ADD made CHAR(36) DEFAULT UUID()"
ROW_COUNTS = (5, 300, 5000)  # The last takes more than one range to check.
GIVEN = 1_000_000
"""The neighbour's values of `made` begin here, where no copy has numbered a row."""
POLL_S = 0.005
HOLD_S = 1.0

Step = Literal["update", "early-read"]
"""The neighbour is about to update a row, or has read the values before the statement's answer."""


@dataclass
class Known:
    """What the clients know of one table."""

    keys: set[int] = field(default_factory=set)
    updated: set[int] = field(default_factory=set)
    values: set[tuple] = field(default_factory=set)
    """Each pair of `k` and `made` that a client has read."""
    settled: list[tuple] | None = None
    """The whole table, once its round has been checked."""


@dataclass(frozen=True, kw_only=True)
class Change:
    table: str
    clauses: str
    row_count: int
    is_in_procedure: bool
    has_neighbour: bool
    is_updated: bool
    """Whether the neighbour also updates a row. A replica with other numbers cannot apply that."""
    hold_s: float
    """For this long, a transaction of the neighbour delays the check or the repair."""

    @property
    def needs_clone(self) -> bool:
        return self.is_updated and self.clauses == NUMBERING

    def __str__(self) -> str:
        words = ["numbering" if self.clauses == NUMBERING else "UUID()"]
        words += ["in a procedure"] * self.is_in_procedure
        return " ".join(words + ["beside a writer"] * self.has_neighbour)


def draw_change(
    table: str, rng: random.Random, *, has_uuids: bool, is_held: bool, may_need_clone: bool
) -> Change:
    clauses = rng.choice([NUMBERING, UUIDS] if has_uuids else [NUMBERING])
    has_neighbour = rng.random() < 0.5 or is_held
    return Change(
        table=table,
        clauses=clauses,
        row_count=rng.choice(ROW_COUNTS),
        is_in_procedure=rng.random() < 0.5,
        has_neighbour=has_neighbour,
        is_updated=has_neighbour and (clauses == UUIDS or may_need_clone),
        hold_s=HOLD_S * has_neighbour * (rng.random() < 0.2 or is_held),
    )


def run(
    change: Change,
    known: Known,
    connect: Callable[[], AbstractContextManager],
    on_step: Callable[[Step], None],
) -> None:
    table, is_over = change.table, threading.Event()
    statement = f"ALTER TABLE {table} {change.clauses}"
    with connect() as own, connect() as other, ThreadPoolExecutor(1) as thread:
        _fill(own, change, known)
        if change.is_in_procedure:
            query(own, f"CREATE PROCEDURE {table}() {statement}")
            statement = f"CALL {table}()"
        neighbour = thread.submit(_write_beside, other, change, known, is_over, on_step)
        try:
            query(own, statement)
        finally:
            is_over.set()
        known.values.update(query(own, f"SELECT k, made FROM {table}"))
        neighbour.result()


def _fill(connection, change: Change, known: Known) -> None:
    keys = range(1, change.row_count + 1)
    columns = "k INT AUTO_INCREMENT PRIMARY KEY, u INT UNIQUE, n INT DEFAULT 0"
    rows = ", ".join(f"({key}, {key})" for key in keys)
    query(connection, f"CREATE TABLE {change.table} ({columns})")
    query(connection, f"INSERT INTO {change.table} (k, u) VALUES {rows}")
    known.keys.update(keys)
    query(connection, *[f"INSERT IGNORE INTO {change.table} (u) VALUES (1)"] * 2)


def _write_beside(
    connection,
    change: Change,
    known: Known,
    is_over: threading.Event,
    on_step: Callable[[Step], None],
) -> None:
    table = change.table

    def insert(key: int) -> None:
        query(connection, f"INSERT INTO {table} (k, made) VALUES ({key}, {key})")

    while True:
        if not change.has_neighbour or is_over.wait(POLL_S):
            return
        try:
            insert(GIVEN)
            break
        except pymysql.OperationalError as error:
            if error.args[0] != ER.BAD_FIELD_ERROR:
                raise
    known.keys.add(GIVEN)
    if change.is_updated:
        on_step("update")
        query(connection, f"UPDATE {table} SET n = 1 WHERE u = {change.row_count}")
        known.updated.add(change.row_count)
    query(connection, "BEGIN")
    insert(GIVEN + 1)
    known.values.update(query(connection, f"SELECT k, made FROM {table} WHERE k <= {GIVEN}"))
    if not is_over.is_set():
        on_step("early-read")
    is_over.wait(change.hold_s)
    query(connection, "COMMIT")
    known.keys.add(GIVEN + 1)


def read(connection) -> dict[str, list[tuple]]:
    """Return each table's rows as `k`, `u`, `n`, and `made` if it has that column."""
    names = [each for each in column(connection, "SHOW TABLES") if each.startswith(PREFIX)]
    return {name: query(connection, f"SELECT * FROM {name} ORDER BY k") for name in names}


def check(copy: Mapping[str, list[tuple]], tables: Mapping[str, Known], where: str) -> None:
    """The first copy that is checked after a round settles what the clients do not know."""
    assert copy.keys() <= tables.keys(), f"{where}, {copy.keys() - tables.keys()} should not exist"
    for name, known in tables.items():
        rows = copy.get(name, [])
        missing = sorted(known.keys - {row[0] for row in rows})
        assert not missing, f"{where}, {name} has missing rows: {missing[:10]}"
        lost = sorted(known.values - {(row[0], row[-1]) for row in rows})
        assert not lost, f"{where}, {name} lacks values that a client has read: {lost[:10]}"
        undone = known.updated - {row[0] for row in rows if row[2]}
        assert not undone, f"{where}, {name} lacks the update of {undone}"
        known.settled = rows if known.settled is None else known.settled
        assert rows == known.settled, f"{where}, {name} differs from the copy that was read first"
