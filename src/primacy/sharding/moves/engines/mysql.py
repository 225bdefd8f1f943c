"""Moving rows on MariaDB and MySQL.

The *mover* copies rows from one shard to another while clients go on writing. A *log* table
collects the *identity* of each row that changes meanwhile, which is its primary key, or else its
shard key. `base.py` has the full contracts of the methods.

Two properties of these servers need extra work:

- Triggers cannot be turned off. The mover's session sets `@primacy_move`, and a table can move only
  if its INSERT and DELETE triggers mention that variable.
- Changes are recorded by triggers, but ON DELETE CASCADE and the like fire none. Each table from
  which such an action can reach the moving table therefore gets triggers too.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Any

from primacy.sharding.map.model import Column, Table
from primacy.sharding.moves.engines.base import (
    IDLE_LIMIT_S,
    MOVE_PREFIX,
    Row,
    TriggerRows,
    column,
    identity,
    unmovable,
)
from primacy.sharding.query.catalog import Catalog
from primacy.sharding.query.catalog.model import ForeignKey, is_internal

_OBJECTS = """
SELECT IF(table_type IN ('VIEW', 'SEQUENCE'), table_type, 'TABLE'), table_name, 0
FROM information_schema.tables WHERE table_schema = database() UNION ALL
SELECT routine_type, routine_name, 0 FROM information_schema.routines
WHERE routine_schema = database() UNION ALL
SELECT 'TRIGGER', trigger_name, action_order FROM information_schema.triggers
WHERE trigger_schema = database() ORDER BY 1, 3"""
_FIRED_TRIGGERS = """
SELECT event_object_table, trigger_name FROM information_schema.triggers
WHERE trigger_schema = database() AND event_manipulation <> 'UPDATE'
AND LOCATE('@primacy_move', action_statement) = 0"""
"""The triggers that the mover's inserts and deletes would fire."""
_VERSIONED = """
SELECT table_name FROM information_schema.tables
WHERE table_schema = database() AND table_type = 'SYSTEM VERSIONED'"""
_MAY_CREATE_TRIGGERS = """
SELECT @@log_bin_trust_function_creators OR NOT @@log_bin OR EXISTS (
  SELECT 1 FROM information_schema.user_privileges WHERE privilege_type = 'SUPER'
  AND replace(grantee, char(39), '') = current_user())"""
_CASCADES = """
SELECT table_name, referenced_table_name FROM information_schema.referential_constraints
WHERE constraint_schema = database() AND concat(update_rule, delete_rule) REGEXP 'CASCADE|SET'"""


class MySqlRows(TriggerRows):
    _settings = (
        (
            "SET time_zone = '+00:00', foreign_key_checks = 0, innodb_lock_wait_timeout = 2,"
            f" sql_mode = 'NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES',"
            f" wait_timeout = {IDLE_LIMIT_S}, @primacy_move = 1"
        ),
        "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
    )
    _random = "rand()"
    _size = (
        "SELECT /*+ SET_VAR(information_schema_stats_expiry=0) */ sum(data_length + index_length)"
        " FROM information_schema.tables WHERE table_schema = database()"
    )
    _insert_new = "INSERT IGNORE INTO {} {}"

    def _output(self, name: str, _type: str) -> str:
        """Read a column in a form that PyMySQL does not round or reject."""
        if _type.startswith(("date", "time")):
            return f"CAST({name} AS CHAR)"
        if _type.startswith(("bit", "enum", "set")):  # These sort by their numbers.
            return f"CAST({name} AS UNSIGNED)"
        return f"CAST({name} AS DOUBLE)" if _type.startswith("float") else name

    def _among(self, columns: Sequence[Column], rows: Sequence[Row]) -> tuple[str, list[Any]]:
        """Return a condition that `columns` equal one of `rows`, and its parameters."""
        # A DELETE uses no index for a list of row constructors.
        matches_row = " AND ".join(f"{self.quote(each.name)} = %s" for each in columns)
        return " OR ".join([matches_row] * len(rows)), [value for row in rows for value in row]

    def _after(self, columns: Sequence[Column], last: Row) -> tuple[str, Row]:
        """Return a condition that `columns` sort after `last`, and its parameters."""
        name = self._inputs(columns[:1])
        if len(columns) == 1:
            return f"{name} > %s", last
        rest, values = self._after(columns[1:], last[1:])
        return f"({name} > %s OR {name} = %s AND {rest})", (last[0], last[0], *values)

    def missing_privileges(self, catalog: Catalog, tables: Sequence[Table]) -> list[str]:
        """Return what an administrator has to do before this user can create the triggers."""
        if not tables or self.session.query(_MAY_CREATE_TRIGGERS)[0][0]:
            return []
        return [f"set log_bin_trust_function_creators = 1 under [{catalog.engine}.settings]"]

    def bypass_checks(self, catalog: Catalog, tables: Sequence[Table]) -> None:  # noqa: ARG002 - it lacks the triggers' events.
        """Refuse a table with system versioning, or with a trigger that the mover would fire.

        Foreign keys are already off, through `_settings`.
        """
        for (table,) in self.session.query(_VERSIONED):
            if any(each.name == table for each in tables):
                hint = "Leave the table where it is, or drop its system versioning."
                raise unmovable(table, "their history would stay behind", hint)
        for table, name in self.session.query(_FIRED_TRIGGERS):
            if not is_internal(name) and any(each.name == table for each in tables):
                why = f"that would fire the trigger {name}"
                hint = "Enclose its body in BEGIN IF @primacy_move IS NULL THEN ... END IF; END."
                raise unmovable(table, why, hint)

    def create_key_list(self, name: str, table: Table) -> None:
        """Create a table for the shard keys whose rows this shard holds but does not own."""
        key = column(table, table.key)
        # A TEXT column, or one of 700 characters or more, may be too long for a primary key.
        is_long = re.search(r"text|\(([7-9]\d\d|\d{4,})\)", key.type)
        index = "id serial PRIMARY KEY, KEY (k(60))" if is_long else "PRIMARY KEY (k)"
        sql = f"CREATE TABLE IF NOT EXISTS {name} (k {_definition(key)} NOT NULL, {index})"
        self.session.execute(sql, ())

    def capture(self, log: str, table: Table, catalog: Catalog) -> list[str]:
        """Return the statements that create the table `log`, and the triggers that fill it."""
        columns = identity(table)
        name = self.name(table)
        definitions = ", ".join(f"{self.quote(c.name)} {_definition(c)} NULL" for c in columns)
        insert = f"INSERT INTO {log} ({self._inputs(columns, '')})"
        old = self._inputs(columns, "OLD.")
        new = self._inputs(columns, "NEW.")
        triggers = [
            f"AFTER INSERT ON {name} FOR EACH ROW {insert} VALUES ({new})",
            f"AFTER UPDATE ON {name} FOR EACH ROW {insert} VALUES ({old}), ({new})",
            f"AFTER DELETE ON {name} FOR EACH ROW {insert} VALUES ({old})",
        ]
        cascades = set(self.session.query(_CASCADES))
        for path in _cascade_paths(catalog, cascades, table, ()):
            triggers += self._cascade_triggers(insert, table, path)
        return [
            f"CREATE TABLE IF NOT EXISTS {log}"
            f" ({definitions}, _primacy_n bigint AUTO_INCREMENT PRIMARY KEY) ENGINE=InnoDB",
            *(f"CREATE TRIGGER IF NOT EXISTS {log}_{n} {sql}" for n, sql in enumerate(triggers)),
        ]

    def captures(self, log: str, table: Table) -> bool:  # noqa: ARG002 - the names are enough.
        """Whether the triggers that `capture` puts on the table itself still exist."""
        triggers = {name for kind, name, _ in self.session.query(_OBJECTS) if kind == "TRIGGER"}
        # The first three triggers of `capture` are those on the table itself.
        return {f"{log}_{number}" for number in range(3)} <= triggers

    def _cascade_triggers(self, insert: str, table: Table, path: Sequence[ForeignKey]) -> list[str]:
        """Return triggers by which an ancestor logs the rows that its cascade will change.

        `path` is the chain of foreign keys from `table` to the ancestor, and `insert` is the start
        of the INSERT into the log.
        """
        names = [self.name(table), *(self.quote(key.parent) for key in path)]
        aliases = [*names[:-1], "OLD"]
        where = " AND ".join(
            f"{aliases[n]}.{self.quote(in_child)} = {aliases[n + 1]}.{self.quote(in_parent)}"
            for n, key in enumerate(path)
            for in_child, in_parent in zip(key.columns, key.parent_columns, strict=True)
        )
        log = (
            f"{insert} SELECT {self._inputs(identity(table), f'{names[0]}.')}"
            f" FROM {', '.join(names[:-1])} WHERE {where} LOCK IN SHARE MODE"
        )
        same_key = " AND ".join(
            f"BINARY OLD.{each} <=> BINARY NEW.{each}"
            for each in map(self.quote, path[-1].parent_columns)
        )
        return [
            f"BEFORE DELETE ON {names[-1]} FOR EACH ROW {log}",
            f"BEFORE UPDATE ON {names[-1]} FOR EACH ROW IF NOT ({same_key}) THEN {log}; END IF",
        ]

    def leftovers(self) -> list[str]:
        """Return the statements that drop all objects of moves."""
        return [
            f"DROP {kind} IF EXISTS {self.quote(name)}"
            for kind, name, _ in reversed(self.session.query(_OBJECTS))
            if name.startswith(MOVE_PREFIX)
        ]


def _definition(column: Column) -> str:
    collation = f" COLLATE {column.collation}" if column.collation else ""
    return column.type.replace("%", "%%") + collation


def _cascade_paths(
    catalog: Catalog, cascades: set[Row], table: Table, path: tuple[ForeignKey, ...]
) -> Iterator[tuple[ForeignKey, ...]]:
    """Yield each chain of foreign keys along which a change can reach `table`."""
    visited = [table.name, *(key.parent for key in path)]
    for key in catalog.relations[visited[-1]].foreign_keys:
        if (visited[-1], key.parent) not in cascades:
            continue
        identity_columns = set(table.primary_key) - {table.key}
        changes_identity = key.changes_child and set(key.columns) & identity_columns
        if key.parent in visited or (changes_identity and not path):
            why = "a referential action is circular or can change the primary key"
            raise unmovable(table.name, why, f"Remove it from the foreign key to {key.parent}.")
        yield (*path, key)
        yield from _cascade_paths(catalog, cascades, table, (*path, key))
