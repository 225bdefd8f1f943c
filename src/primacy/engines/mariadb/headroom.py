"""Keeps a connection free for the agent and the replicas when clients use up `max_connections`.

The server admits one administrative connection beyond the limit. Whenever that one is in use, the
limit is raised to the number of open connections: this frees it again, and admits no further
application. The limit falls back as the connections end.
"""

from collections import Counter

from primacy.engines.mariadb.blockers import is_internal
from primacy.engines.mariadb.config_file import connections_max, reserved_connections
from primacy.engines.mariadb.connection import Connection, integer, rows
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.occupancy import Occupancy

_GROUPS = """
SELECT USER, COMMAND, REGEXP_REPLACE(HOST, ':[0-9]+$', '') AS address, COUNT(*) AS n
FROM information_schema.PROCESSLIST GROUP BY 1, 2, 3
"""


class Headroom:
    """The state of one server's connection limit."""

    def __init__(self, settings: MariaDbSettings) -> None:
        self._settings = settings
        self._base_limit = self._adjusted_limit = 0
        """The limit that the operator chose, and the one that was last set here."""

    def keep(self, connection: Connection) -> None:
        """Adjust `max_connections` to the number of open connections."""
        limit = integer(connection, "SELECT @@global.max_connections")
        open_count = _open_count(connection)
        # A limit that was not set here comes from the configuration or from an operator.
        if limit != self._adjusted_limit:
            self._base_limit = limit
        settings = self._settings
        # Never exceed the configured limit by more than the connections that primacy needs.
        ceiling = max(self._base_limit, connections_max(settings)) + reserved_connections(settings)
        self._adjusted_limit = max(self._base_limit, min(open_count, ceiling))
        if self._adjusted_limit != limit:
            rows(connection, "SET GLOBAL max_connections = %s", self._adjusted_limit)

    def occupancy(self, connection: Connection) -> Occupancy:
        """Count the applications' connections. `max_user_connections` usually runs out first."""
        users, holders, busy = Counter[object](), Counter[str](), 0
        for group in rows(connection, _GROUPS):
            if not is_internal(group):
                count, user = int(str(group["n"])), group["USER"]
                # MySQL sees only the router's address.
                is_mysql = self._settings.dialect.engine == "mysql"
                holders[f"{user}" if is_mysql else f"{user} at {group['address']}"] += count
                users[user] += count
                busy += count if group["COMMAND"] != "Sleep" else 0
        free = self._base_limit - _open_count(connection)
        if (per_user := integer(connection, "SELECT @@global.max_user_connections")) > 0:
            free = min(free, per_user - max(users.values(), default=0))
        holder, held = next(iter(holders.most_common(1)), ("", 0))
        used = users.total()
        return Occupancy(used=used, limit=used + max(0, free), busy=busy, holder=holder, held=held)


def _open_count(connection: Connection) -> int:
    return int(str(rows(connection, "SHOW GLOBAL STATUS LIKE 'Threads_connected'")[0]["Value"]))
