"""Notices that a statement has failed to create an account on a MariaDB primary.

`CREATE OR REPLACE USER` drops the old account first. If it then fails, for example at a weak
password, it logs nothing, and the replicas keep the account. The server counts each attempt.
"""

import re

from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.server import run_as_maintenance
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.errors import PrimacyError

EVERY_S = 5.0
CREATES_ACCOUNT = re.compile(rb"\s*CREATE\s+(OR\s+REPLACE\s+)?(USER|ROLE)\b", re.IGNORECASE)
_ATTEMPTS = "SHOW GLOBAL STATUS WHERE Variable_name IN ('Com_create_user', 'Com_create_role')"


class FailedCreations:
    def __init__(self, settings: MariaDbSettings) -> None:
        self._settings = settings
        self._unlogged_count: int | None = None
        self._due_s = 0.0

    async def have_grown(self, now_s: float, logged_count: int, *, is_primary: bool) -> bool:
        """A running statement can look like a failed one, which costs only a comparison."""
        if not is_primary or self._settings.dialect.engine != "mariadb":
            self._unlogged_count, self._due_s = None, now_s
            return False
        if now_s < self._due_s:
            return False
        self._due_s = now_s + EVERY_S
        try:
            count = await run_as_maintenance(self._settings, _attempts) - logged_count
        except PrimacyError:  # The server is stopped.
            return False
        earlier, self._unlogged_count = self._unlogged_count, count
        return earlier is not None and count > earlier


def _attempts(connection: Connection) -> int:
    return sum(int(str(row["Value"])) for row in rows(connection, _ATTEMPTS))
