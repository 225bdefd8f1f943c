"""The guards of MariaDB and MySQL.

These servers cannot make a table unreadable while it can still be altered. Triggers therefore
refuse writes, and the shard's routers refuse the rest, for which they read the names in
`GUARDED_NAMES_TABLE`. That does not stop the sharded driver's sessions, so a routine that names an
unsharded table also gets a SIGNAL in front of its body.

The servers also hide triggers from a user without the `TRIGGER` privilege, although the planner
needs them. Each schema change therefore copies their code, and that of the routines and views that
they use, into the table `_primacy_shard_trigger_code`.
"""

import re
from collections.abc import Collection, Mapping

from primacy.errors import Rejected
from primacy.sharding.guards.base import Kind, guard_name
from primacy.sharding.guards.triggers import TriggerGuards, guard_message
from primacy.sharding.query.analysis.code import Uses, named, reach
from primacy.sharding.query.catalog import Catalog
from primacy.sharding.query.catalog.model import Relation
from primacy.sharding.query.catalog.mysql import CODE_QUERY, CODE_TABLE, GUARD_LABEL, without_guard
from primacy.sharding.query.sql.lexer import top_level
from primacy.sharding.sessions import ShardSession
from primacy.sqlwire import shards

_ROUTINES = """
SELECT routine_type, routine_name, routine_definition FROM information_schema.routines
WHERE routine_schema = database() AND routine_type IN ('FUNCTION', 'PROCEDURE')
  AND routine_definition <> ''"""
_KEEPS_GRANTS = "SELECT version() LIKE '%MariaDB%' OR NOT @@automatic_sp_privileges"
"""MySQL can replace a routine only by dropping it, which by default revokes all grants on it."""
_AGE_OF_TABLE = """
SELECT TIMESTAMPDIFF(SECOND, create_time, NOW()) FROM information_schema.tables
WHERE table_schema = database() AND table_name = %s"""
_SIGNAL = "SIGNAL SQLSTATE '0A000' SET MYSQL_ERRNO = 1235, MESSAGE_TEXT = '{}'"
_CHARACTERISTICS = re.compile(r"[^\n]*\n(?:    [^\n]*\n)*")
"""What SHOW CREATE prints between a routine's parameters and its body."""


class MySqlGuards(TriggerGuards):
    _triggers = (
        "SELECT event_object_table, trigger_name FROM information_schema.triggers"
        " WHERE trigger_schema = database()"
    )

    def objects(self, relation: Relation, kind: Kind) -> dict[str, str]:
        name = guard_name(relation, kind)
        signal = _SIGNAL.format(guard_message(relation.name, kind))
        if kind is Kind.ABSENT:
            return {name: self._trigger(name, "INSERT", relation, signal)}
        body = f"BEGIN IF @{shards.ONE_SHARD_VARIABLE} IS NULL THEN {signal}; END IF; END"
        events = {f"{name}_{each.lower()}": each for each in ("INSERT", "UPDATE", "DELETE")}
        return {name: self._trigger(name, event, relation, body) for name, event in events.items()}

    def tell_routers(
        self, catalog: Catalog, kinds: Mapping[str, Kind], *, may_remove: bool
    ) -> float:
        """List the guarded tables, and the views and routines through which they can be read."""
        session, table = self.session, shards.GUARDED_NAMES_TABLE
        wanted = {(n, kind is Kind.COPY, guard_message(n, kind)) for n, kind in kinds.items()}
        views = {name: each.view for name, each in catalog.relations.items() if each.view}
        for name, code in (*views.items(), *catalog.routines.items()):
            uses = reach(catalog, without_guard(code))
            used = kinds.keys() if uses.unknown else kinds.keys() & uses.reads.keys()
            if found := min((each for each in used if kinds[each] is not Kind.COPY), default=""):
                wanted.add((name, False, guard_message(found, kinds[found])))
        has_table = session.query(_AGE_OF_TABLE, (table,))
        listed = set(session.query(f"SELECT * FROM {table}") if has_table else ())
        if not may_remove:
            wanted |= listed
        if wanted == listed:
            return 0.0
        if not has_table:
            session.execute(
                f"CREATE TABLE IF NOT EXISTS {table} (name varchar(255), is_readable bool, message"
                " varchar(128), PRIMARY KEY (name, message)) ENGINE=InnoDB COLLATE=utf8mb4_bin"
            )
        with session.transaction():
            session.execute(f"DELETE FROM {table}")
            if wanted:
                session.executemany(f"INSERT INTO {table} VALUES (%s, %s, %s)", sorted(wanted))
        # A new unsharded table is not worth a pause in every migration.
        if all(kinds.get(name, Kind.ABSENT) is Kind.ABSENT for name, _, _ in wanted - listed):
            return 0.0
        [(age_s,)] = session.query(_AGE_OF_TABLE, (shards.FENCE_TABLE,))
        # The age has whole seconds.
        return max(shards.GUARDED_NAMES_AGE_S, shards.NO_SHARD_AGE_S + 1 - max(age_s or 0, 0))

    def update_routines(
        self, first: ShardSession, catalog: Catalog, tables: Collection[str], *, may_create: bool
    ) -> None:
        """Guard the routines that name one of `tables`, and remove the guard from the others.

        The original text comes from the `first` shard, so an interrupted change can be repeated.

        Without `may_create`, as while a job runs, guards are only removed.
        """
        if not catalog.routines:
            return
        may_create = may_create and bool(self.session.query(_KEEPS_GRANTS)[0][0])
        bodies_here = {(kind, name): code for kind, name, code in self.session.query(_ROUTINES)}
        for kind, name, original in first.query(_ROUTINES):
            # The tables that the routine names and whose rows are not on this shard.
            absent_tables = sorted(named(catalog, original).reads.keys() & tables)
            code = bodies_here.get((kind, name))
            if code is not None and without_guard(code) != original:
                continue  # The shards have drifted, which `primacy shard schema` reports.
            is_guarded = code not in (None, original)
            # Add a missing guard if that is allowed, or remove one that has become needless.
            if bool(absent_tables) != is_guarded and (may_create or is_guarded):
                self._replace(first, f"{kind} {self.session.quote(name)}", absent_tables[:1])

    def copy_hidden_code(self, catalog: Catalog) -> bool:
        """Bring the table of trigger code up to date, and return whether it has changed."""
        if not catalog.sees_triggers:
            return False
        session = self.session
        code_rows = _trigger_code(catalog)
        has_table = session.query(_AGE_OF_TABLE, (CODE_TABLE,))
        if code_rows == (session.query(CODE_QUERY) if has_table else []):
            return False
        session.execute(
            f"CREATE TABLE IF NOT EXISTS {CODE_TABLE} (id int PRIMARY KEY, kind text,"
            " table_name text, name text, code longtext) ENGINE=InnoDB CHARSET=utf8mb4"
        )
        with session.transaction():
            session.execute(f"DELETE FROM {CODE_TABLE}")
            rows = ((number, *row) for number, row in enumerate(code_rows))
            session.executemany(f"INSERT INTO {CODE_TABLE} VALUES (%s, %s, %s, %s, %s)", rows)
        return True

    def _replace(self, first: ShardSession, routine: str, absent_tables: list[str]) -> None:
        """Create a routine from the first shard's text, guarded if there are `absent_tables`."""
        session = self.session
        [(_, mode, original, _, collation, _)] = first.query(f"SHOW CREATE {routine}")
        [(user, version, *previous_settings)] = session.query(
            "SELECT current_user(), version(), @@sql_mode, @@collation_connection"
        )
        definer = "@".join(map(session.quote, user.rsplit("@", 1)))
        if not original.startswith(f"CREATE DEFINER={definer} ") or "ORACLE" in mode:
            return  # It could not be created again as it was.
        definition = self._guarded(original, absent_tables[0]) if absent_tables else original
        settings = "SET sql_mode = %s, collation_connection = %s"
        session.execute(settings, (mode, collation))
        try:
            if "MariaDB" in version:
                session.execute(definition.replace("CREATE", "CREATE OR REPLACE", 1))
                return
            session.execute(f"DROP {routine.replace(' ', ' IF EXISTS ', 1)}")
            try:
                session.execute(definition)
            except Rejected:
                session.execute(original)
        finally:
            session.execute(settings, previous_settings)

    def _guarded(self, sql: str, table: str) -> str:
        """Wrap the routine's body in a block that first raises the error about `table`."""
        parameters = next(each for each in top_level(sql, "mysql") if each.kind == "group")
        characteristics = _CHARACTERISTICS.match(sql, parameters.end)
        body_start = characteristics.end() if characteristics else parameters.end
        signal = _SIGNAL.format(guard_message(table, Kind.ABSENT))
        return f"{sql[:body_start]}{GUARD_LABEL}: BEGIN {signal}; {sql[body_start:]}\n; END"


def _trigger_code(catalog: Catalog) -> list[tuple[str, str, str, str]]:
    """The rows of `CODE_TABLE`."""
    rows = []
    used = Uses()
    for relation in catalog.relations.values():
        for name, code in relation.triggers.items():
            rows.append(("trigger", relation.name, name, code))
            used.add(reach(catalog, code))
    for name in used.calls & (catalog.routines.keys() - catalog.unreadable.keys()):
        rows.append(("routine", "", name, catalog.routines[name]))
    rows += [("view", "", name, each.view) for name, each in used.reads.items() if each.view]
    return sorted(rows)
