"""Asks the servers whether a replica would give the primary's answer, apart from its lag.

It would not if the connections' settings differ, if a function locks, writes or depends on its
connection, or if a relation is local to each node, like an unlogged table. `SESSION_QUERIES` has
each engine's questions, and `Catalog` caches the answers about functions and relations.
"""

import re
from collections.abc import Collection
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

from primacy.integrations.replicas.policy import Query, unscoped
from primacy.integrations.replicas.statements import Effects

NAMES_MAX = 10_000
"""How many names of functions, and how many of relations, are remembered."""

_PLAIN_NAME = re.compile(r"\w{1,64}", re.ASCII)
_OPTION = re.compile(r"(?:-c|--)?((?:\\.|[^\s=])+)=((?:\\.|\S)*)")
"""One setting in libpq's `options`, such as `-c app.tenant=7`."""


class Reach(IntEnum):
    """What a call of a function can affect."""

    RESULT = 0
    PRIMARY = 1
    """It locks or writes, or reports on its own connection."""
    SESSION = 2
    """It is the user's code, which may also change the connection's settings."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionQueries:
    """The queries of one engine. Each returns a single value."""

    settings: str
    """The connection's settings that decide the results of queries."""
    protects_reads: str
    """1 if a transaction fails or waits rather than overwrite a change to what it has read."""
    reach: str
    """The `Reach` of the functions that are called `{name}`."""
    local_relations: str = ""
    """Returns the `{names}` whose rows a replica lacks. They are given in hex, one on each line."""


_POSTGRESQL = SessionQueries(
    settings="SELECT concat_ws('|', current_database(), pg_my_temp_schema() <> 0,"
    " current_setting('role'), current_setting('search_path'), current_setting('row_security'),"
    " current_setting('TimeZone'), current_setting('DateStyle'), current_setting('IntervalStyle'),"
    " current_setting('default_text_search_config'),"
    " (SELECT current_user FROM pg_catalog.pg_policy LIMIT 1))",
    protects_reads="SELECT (current_setting('transaction_isolation')"
    " IN ('repeatable read', 'serializable'))::int",
    # Only volatile functions and those that identify the transaction or the backend count. Random
    # values and the clock are harmless, other built-ins need the primary, and the rest is unknown.
    reach="SELECT coalesce(max(CASE WHEN lanname IN ('internal', 'c') AND proname ~"
    " '^(random|clock_timestamp|gen_random_.*|gen_salt|uuid_generate_.*|system|bernoulli)$' THEN 0"
    " WHEN pronamespace = 'pg_catalog'::regnamespace THEN 1 ELSE 2 END), 0)"
    " FROM pg_catalog.pg_proc JOIN pg_catalog.pg_language l ON l.oid = prolang"
    " WHERE lower(proname) = '{name}' AND"
    " (provolatile = 'v' OR proname ~ '^(txid_current|pg_current_xact_id|pg_backend_pid)')",
    # Follows inheritance and the definitions of views, and returns the names that lead to an
    # unlogged table, a sequence or a system view.
    local_relations="WITH RECURSIVE used (name, oid) AS (SELECT relname, oid"
    " FROM pg_catalog.pg_class WHERE relname = ANY (string_to_array("
    "convert_from(decode('{names}', 'hex'), 'utf8'), chr(10))::name[])"
    " UNION SELECT name, part FROM used, LATERAL ("
    "SELECT inhrelid FROM pg_catalog.pg_inherits WHERE inhparent = used.oid UNION ALL"
    " SELECT refobjid FROM pg_catalog.pg_rewrite r JOIN pg_catalog.pg_depend ON objid = r.oid"
    " WHERE ev_class = used.oid AND classid = r.tableoid AND refclassid = 'pg_class'::regclass"
    ") parts (part)) SELECT coalesce(string_agg(DISTINCT name::text, chr(10)), '')"
    " FROM used JOIN pg_catalog.pg_class USING (oid) WHERE relpersistence = 'u' OR relkind = 'S'"
    " OR (relkind = 'v' AND relnamespace = 'pg_catalog'::regnamespace)",
)
_MYSQL_SETTINGS = (
    "SELECT CONCAT_WS('|', DATABASE(), @@time_zone, @@sql_mode, @@collation_connection,"
    " @@lc_time_names, @@div_precision_increment, @@group_concat_max_len, @@sql_select_limit)"
)
_MYSQL_REACH = (
    "SELECT IF(EXISTS (SELECT 1 FROM information_schema.routines WHERE routine_type = 'FUNCTION'"
    " AND LOWER(routine_name) = '{name}'), 2, '{name}' IN ('get_lock', 'release_lock',"
    " 'release_all_locks', 'is_free_lock', 'is_used_lock', 'last_insert_id', 'row_count',"
    " 'found_rows', 'connection_id', 'nextval', 'lastval', 'setval', 'uuid_short'))"
)

SESSION_QUERIES = {
    "postgresql": _POSTGRESQL,
    "mariadb": SessionQueries(
        settings=_MYSQL_SETTINGS,
        protects_reads="SELECT @@tx_isolation = 'SERIALIZABLE' OR (@@tx_isolation ="
        " 'REPEATABLE-READ' AND EXISTS (SELECT 1 FROM information_schema.session_variables"
        " WHERE variable_name = 'INNODB_SNAPSHOT_ISOLATION' AND variable_value = 'ON'))",
        reach=_MYSQL_REACH,
    ),
    "mysql": SessionQueries(
        settings=_MYSQL_SETTINGS,
        protects_reads="SELECT @@transaction_isolation = 'SERIALIZABLE'",
        reach=_MYSQL_REACH,
    ),
    "sqlite": SessionQueries(
        settings="SELECT ('a' LIKE 'A') || '|' || count(*) FROM sqlite_temp_schema",
        # Reads are protected if this query begins a transaction, which only the driver knows.
        protects_reads="SELECT 0 FROM (SELECT 1)",
        reach="SELECT '{name}' IN ('last_insert_rowid', 'changes', 'total_changes')",
    ),
}


def custom_settings(driver: Any) -> str:
    """Describe the settings with a dot, such as `app.tenant`, that a connection began with.

    They are taken from the PostgreSQL driver's options, because the server cannot list them.
    """
    given = getattr(getattr(driver, "_params", None), "server_settings", None) or {}  # asyncpg
    options = given.get("options") or getattr(getattr(driver, "info", None), "options", "")
    settings = {
        name.lower(): value for name, value in (*_OPTION.findall(str(options)), *given.items())
    }
    return repr(sorted((name, value) for name, value in settings.items() if "." in name))


class Catalog:
    """What a cluster has said about its functions and relations. Threads and tasks may share it."""

    def __init__(self) -> None:
        self._known: dict[str, Reach] = {}
        self._is_shared: dict[str, bool] = {}
        """For each name, False if it is a relation whose rows a replica lacks."""

    def suits_replica(self, effects: Effects, engine: str, primary: Query) -> bool:
        """Whether a statement only reads, and only what every node has."""
        return (
            effects.only_reads
            and self.reach(effects.functions, engine, primary) is Reach.RESULT
            and self._are_shared(effects.names, engine, primary)
        )

    def _are_shared(self, names: Collection[str], engine: str, primary: Query) -> bool:
        if not (query := SESSION_QUERIES[engine].local_relations):
            return True
        if len(self._is_shared) >= NAMES_MAX:
            self._is_shared = {}
        is_shared = self._is_shared
        if unknown_names := [name for name in names if name not in is_shared]:
            answer = unscoped(primary, query.format(names="\n".join(unknown_names).encode().hex()))
            if answer is None:
                return False
            is_shared.update({name: name not in answer.split("\n") for name in unknown_names})
        return all(is_shared[name] for name in names)

    def are_known_to_read(self, names: Collection[str]) -> bool:
        return all(self._known.get(name) is Reach.RESULT for name in names)

    def reach(self, names: Collection[str], engine: str, primary: Query) -> Reach | None:
        """The widest reach of these functions, or None if the primary cannot be asked."""
        widest = Reach.RESULT
        for name in names:
            reach = self._known.get(name) if _PLAIN_NAME.fullmatch(name) else Reach.SESSION
            if reach is None:
                answer = unscoped(primary, SESSION_QUERIES[engine].reach.format(name=name))
                if answer is None:
                    return None
                if len(self._known) >= NAMES_MAX:
                    self._known = {}
                reach = self._known[name] = Reach(int(answer))
            widest = max(widest, reach)
        return widest
