"""Makes `DROP DATABASE mysql` fail on the primary.

A dump made with `--all-databases --add-drop-database` contains that statement. It would stop
every replica and leave servers that cannot start. MariaDB cannot forbid it to root, so the agent
holds a shared lock on one table of that database and cancels the statement while it waits. Dumps
never drop this table by itself. The lock is released for any other statement that needs it.
"""

import re
from contextlib import suppress

from primacy.engines.mariadb.blockers import kill
from primacy.engines.mariadb.connection import Connection, rows, value
from primacy.engines.mariadb.notices import Notices
from primacy.engines.mariadb.server import BLOCKED_COMMIT_S, maintenance_session
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.errors import PrimacyError

TABLE = "general_log"
_DROP = re.compile(
    r"\b(DROP|REPLACE)\s+(DATABASE|SCHEMA)\b.*(?<![\w$-])mysql(?![\w$-])", re.IGNORECASE | re.DOTALL
)
"""Matches `DROP DATABASE mysql` and `CREATE OR REPLACE DATABASE mysql`, with any words in
between."""
_WAITING = (
    "SELECT ID, USER, INFO FROM information_schema.PROCESSLIST"
    " WHERE STATE = 'Waiting for table metadata lock'"
)


class SchemaLock:
    """Holds the lock on a connection of its own."""

    def __init__(self, settings: MariaDbSettings, notices: Notices) -> None:
        self._within_s = settings.timing.health_s / 4
        self._notices = notices
        self._session = maintenance_session(
            settings, "schema lock", read_s=BLOCKED_COMMIT_S, keeps_waiting=True
        )
        self._may_be_held = False

    async def check(self, *, is_primary: bool) -> None:
        """Take or release the lock, and cancel a waiting DROP. The next call retries."""
        self._may_be_held |= is_primary
        if not self._may_be_held:
            return
        with suppress(PrimacyError):
            users = await self._session.run(
                lambda c: _protect(c, is_primary=is_primary), within_s=self._within_s
            )
            self._may_be_held = is_primary
            for user in users:
                self._notices.add_event(
                    "statement-cancelled",
                    f"DROP DATABASE mysql by {user} was cancelled because it would break every"
                    " node",
                    remedy="Dump without --add-drop-database, or leave out the mysql database.",
                )


def _protect(connection: Connection, *, is_primary: bool) -> list[str]:
    """Hold the lock on a primary. Return the users whose statement was cancelled."""
    # A user variable records the lock, because both end with the connection.
    is_held = bool(value(connection, "SELECT @holds_schema_lock"))
    waiting_sessions = rows(connection, _WAITING) if is_held else []
    dropping_sessions = [each for each in waiting_sessions if _DROP.search(str(each["INFO"]))]
    for each in dropping_sessions:
        kill(connection, each["ID"], only_query=True)
    should_hold = is_primary and not any(TABLE in str(each["INFO"]) for each in waiting_sessions)
    # The lock stays for this round after a cancellation, in case that DROP is still waiting.
    if should_hold != is_held and not dropping_sessions:
        rows(connection, f"BACKUP LOCK mysql.{TABLE}" if should_hold else "BACKUP UNLOCK")
        rows(connection, "SET @holds_schema_lock = %s", should_hold)
    return [str(each["USER"]) for each in dropping_sessions]
