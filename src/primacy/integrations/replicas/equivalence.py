"""Asks the servers whether a replica would give the primary's answer, apart from its lag."""

import re
from collections.abc import Collection
from dataclasses import dataclass
from enum import IntEnum

from primacy.integrations.replicas.policy import Query, unscoped

FUNCTIONS_MAX = 10_000
"""How many names of functions are remembered."""

_PLAIN_NAME = re.compile(r"\w{1,64}", re.ASCII)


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


_POSTGRESQL = SessionQueries(
    settings="SELECT concat_ws('|', current_database(), pg_my_temp_schema() <> 0,"
    " current_setting('role'), current_setting('search_path'), current_setting('row_security'),"
    " current_setting('TimeZone'), current_setting('DateStyle'), current_setting('IntervalStyle'),"
    " current_setting('default_text_search_config'))",
    protects_reads="SELECT (current_setting('transaction_isolation')"
    " IN ('repeatable read', 'serializable'))::int",
    reach="SELECT coalesce(max(CASE WHEN pronamespace <> 'pg_catalog'::regnamespace THEN 2"
    " WHEN proname IN ('random', 'clock_timestamp', 'gen_random_uuid', 'system', 'bernoulli')"
    " THEN 0 ELSE 1 END), 0) FROM pg_catalog.pg_proc WHERE lower(proname) = '{name}' AND"
    " (provolatile = 'v' OR proname ~ '^(txid_current|pg_current_xact_id|pg_backend_pid)')",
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


class Functions:
    """What one cluster has said about its functions. Threads and tasks may share it."""

    def __init__(self) -> None:
        self._known: dict[str, Reach] = {}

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
                if len(self._known) >= FUNCTIONS_MAX:
                    self._known = {}
                reach = self._known[name] = Reach(int(answer))
            widest = max(widest, reach)
        return widest
