"""Keeps a connection free for the agent and the replicas when clients use up `max_connections`.

The server admits one administrative connection beyond the limit. Whenever that one is in use, the
limit is raised to the number of open connections: this frees it again, and admits no further
application. The limit falls back as the connections end.
"""

from primacy.engines.mariadb.config_file import connections_max, reserved_connections
from primacy.engines.mariadb.connection import Connection, integer, rows
from primacy.engines.mariadb.settings import MariaDbSettings


class Headroom:
    """The state of one server's connection limit."""

    def __init__(self, settings: MariaDbSettings) -> None:
        self._settings = settings
        self._base_limit = self._adjusted_limit = 0
        """The limit that the operator chose, and the one that was last set here."""
        self.exhausted_limit = 0
        """The operator's limit while clients are refused because of it, and otherwise 0."""

    def keep(self, connection: Connection) -> None:
        """Adjust `max_connections` to the number of open connections."""
        limit = integer(connection, "SELECT @@global.max_connections")
        counter = rows(connection, "SHOW GLOBAL STATUS LIKE 'Threads_connected'")
        open_count = int(str(counter[0]["Value"]))
        # A limit that was not set here comes from the configuration or from an operator.
        if limit != self._adjusted_limit:
            self._base_limit = limit
        settings = self._settings
        # Never exceed the configured limit by more than the connections that primacy needs.
        ceiling = max(self._base_limit, connections_max(settings)) + reserved_connections(settings)
        self._adjusted_limit = max(self._base_limit, min(open_count, ceiling))
        self.exhausted_limit = self._base_limit if open_count >= self._base_limit else 0
        if self._adjusted_limit != limit:
            rows(connection, "SET GLOBAL max_connections = %s", self._adjusted_limit)
