"""Restores the `primacy` database after it was dropped, altered or replaced by a dump.

The primary repairs it through the log within seconds. If the primary fails first, each node repairs
it locally when it begins or follows the next epoch. The database has three kinds of table:

`epochs` has a row for the start of each epoch. The agent keeps its own copy of these rows, the
`history`, which gives the positions meanwhile and from which the table is refilled. An empty
history means that the agent knows none, so any rows are accepted.

The other `TABLES` are counters. Each needs its row `id = 1`, because the agent only updates that
row.

`events`, `sequences` and `checks` are not in `TABLES`, because they are created only when they are
first needed. They may be missing or empty. A damaged one is only dropped, and then created again.
"""

import re
from collections.abc import Collection, Mapping
from typing import Literal

import pymysql

from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.errors import (
    LOCKED,
    NO_SUCH_DATABASE,
    NO_SUCH_TABLE,
    code_of,
    is_about_an_object,
)
from primacy.engines.mariadb.observe import EpochRow, read_epochs, unless_missing
from primacy.engines.mariadb.tables import (
    CHECKS_TABLE,
    CREATE_DATABASE,
    EVENTS_TABLE,
    SEQUENCES_TABLE,
    TABLES,
    first_row,
)

Fault = Literal["missing", "altered", "replaced by a view", "overwritten", "read-only"]
Damage = Mapping[str, Fault]
"""The faults by table name. The key "" stands for the database itself, which can be read-only."""

_LINE = re.compile(r"^ +`?(\w+)`? (\w+)", re.MULTILINE)
"""The name and type of a column, or the first words of a key or a constraint."""
_TRIGGERS = (
    "SELECT EVENT_OBJECT_TABLE AS name FROM information_schema.TRIGGERS"
    " WHERE EVENT_OBJECT_SCHEMA = 'primacy'"
)


def find_damage(connection: Connection, history: Collection[EpochRow]) -> Damage:
    """Compare the database with what it should be. It waits for locks."""
    damage: dict[str, Fault] = {}
    database = unless_missing(lambda: rows(connection, "SHOW CREATE DATABASE primacy"))
    if database is None:
        return dict.fromkeys(TABLES, "missing")
    if "READ ONLY" in str(database[0]["Create Database"]):
        damage[""] = "read-only"
    triggered = _tables_with_triggers(connection)
    for name, definition in {
        **TABLES,
        "events": EVENTS_TABLE,
        "sequences": SEQUENCES_TABLE,
        "checks": CHECKS_TABLE,
    }.items():
        fault = "altered" if name in triggered else _fault(connection, name, definition, history)
        if fault is not None and (name in TABLES or fault != "missing"):
            damage[name] = fault
    return damage


def _tables_with_triggers(connection: Connection) -> set[object]:
    try:
        return {row["name"] for row in rows(connection, _TRIGGERS)}
    except pymysql.MySQLError as error:
        if not connection.open or code_of(error) in LOCKED:
            raise
        return set()  # On MySQL this is a view, whose definer can be dropped.


def _fault(
    connection: Connection, name: str, definition: str, history: Collection[EpochRow]
) -> Fault | None:
    """Return what is wrong with a table's definition or rows, or None if it is sound."""
    try:
        actual = rows(connection, f"SHOW CREATE TABLE primacy.{name}")[0].get("Create Table")
        if actual is None:
            return "replaced by a view"
        if _shape(str(actual)) != _shape(definition):
            return "altered"
        if name == "epochs":
            has_right_rows = not history or set(read_epochs(connection)) == set(history)
        else:
            query = f"SELECT id FROM primacy.{name} WHERE id = 1"
            has_right_rows = name not in TABLES or bool(rows(connection, query))
    except pymysql.MySQLError as error:
        if not is_about_an_object(error) or code_of(error) in LOCKED:
            raise
        return "missing" if code_of(error) in {NO_SUCH_TABLE, NO_SUCH_DATABASE} else "altered"
    return None if has_right_rows else "overwritten"


def _shape(definition: str) -> tuple[object, ...]:
    """Reduce a CREATE TABLE to what is compared: columns, keys, engine and unusual options."""
    has_options = "PARTITION" in definition or "VERSIONING" in definition
    return _LINE.findall(definition.lower()), "ENGINE=InnoDB" in definition, has_options


def describe(damage: Damage) -> str:
    """Put the damage into words, such as `primacy.epochs is missing, primacy is read-only`."""
    return ", ".join(f"{f'primacy.{name}'.rstrip('.')} is {it}" for name, it in damage.items())


def restore_tables(
    connection: Connection, damage: Damage, history: Collection[EpochRow], *, is_logged: bool
) -> None:
    """Repair the damage.

    The repair is logged as statements, because row events would stop the applier of a replica that
    has already repaired its own tables.
    """
    if not damage:
        return
    rows(
        connection,
        f"SET SESSION sql_log_bin = {int(is_logged)}, binlog_format = STATEMENT,"
        " foreign_key_checks = 0",
    )
    try:
        _restore(connection, damage, history)
    finally:
        if connection.open:
            rows(connection, "SET sql_log_bin = 1, binlog_format = ROW, foreign_key_checks = 1")


def _restore(connection: Connection, damage: Damage, history: Collection[EpochRow]) -> None:
    if "" in damage:
        rows(connection, "ALTER DATABASE primacy READ ONLY = 0")
    rows(connection, CREATE_DATABASE)
    for name, fault in damage.items():
        if fault in ("altered", "replaced by a view"):
            kind = "TABLE" if fault == "altered" else "VIEW"
            rows(connection, f"DROP {kind} IF EXISTS primacy.{name}")
        if name in TABLES:
            rows(connection, TABLES[name])
            if name == "epochs":
                _restore_history(connection, history)
            else:
                rows(connection, first_row(name))


def _restore_history(connection: Connection, history: Collection[EpochRow]) -> None:
    """Make the table `epochs` equal to `history`, unless that is empty.

    One statement adds the rows, so that no replica has only some of them.
    """
    if history:
        values = [value for row in history for value in (row.epoch, row.node, row.sequence)]
        placeholders = ", ".join(["(%s, %s, %s)"] * len(history))
        rows(connection, f"REPLACE INTO primacy.epochs VALUES {placeholders}", *values)
        epochs = [row.epoch for row in history]
        rows(connection, "DELETE FROM primacy.epochs WHERE epoch NOT IN %s", epochs)
