"""The events of the database (`CREATE EVENT`): they run on the open primary, and nowhere else.

The server writes an event into the log when it is made, and a replica keeps it disabled. It knows
nothing of a change of primary: the old one would go on running its events, past `read_only` where
their definer may, and on the new one they would stand still.

Promises  Before the doors open, what was enabled on the last primary is enabled here; as a part of
          the log, so that the others disable it. A closed primary runs none.
Assumes   The operator asks for events by `event_scheduler` in the configuration.
"""

import pymysql

from primacy.engines.mariadb.connection import Ask, Connection, T, rows, value
from primacy.engines.mariadb.server import maintenance_session
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.errors import OutcomeUnknown, Rejected, Unavailable

_ASLEEP = (
    "SELECT EVENT_SCHEMA AS place, EVENT_NAME AS name, DEFINER AS definer"
    " FROM information_schema.EVENTS WHERE STATUS = 'SLAVESIDE_DISABLED'"
)


class Scheduler:
    """Of the local server."""

    def __init__(self, settings: MariaDbSettings) -> None:
        self._settings = settings

    async def start(self) -> None:
        """Nothing happens where the operator wants no events."""
        if not self._settings.runs_events:
            return

        await self.mend()

        def ask(connection: Connection) -> None:
            _wake(connection)
            _switch_on(connection)

        await self._run(ask)

    async def mend(self) -> None:
        """A dump of all databases makes the table of events anew, as all tables are: in InnoDB. A
        server that then notes something there, on a replica too, ends with signal 11."""
        if not (self._settings.layout.data / "mysql" / "event.ibd").exists():
            return
        try:
            await self._run(_mend_table)
        except (Unavailable, OutcomeUnknown, Rejected):
            return  # Locked by whoever loads the dump, or the accounts are gone: the next look.

    async def stop(self) -> bool:
        """Whether it ran: somebody may have switched it on by hand."""

        def ask(connection: Connection) -> bool:
            if value(connection, "SELECT @@global.event_scheduler") != "ON":
                return False
            rows(connection, "SET GLOBAL event_scheduler = OFF")
            return True

        return await self._run(ask)

    async def go_on(self) -> None:
        """As it was before `stop`."""
        await self._run(_switch_on)

    async def _run(self, ask: Ask[T]) -> T:
        """Switching it needs SUPER, which the agent's own account has not."""
        within_s = self._settings.timing.command_s
        session = maintenance_session(self._settings, "events", read_s=within_s)
        try:
            return await session.run(ask, within_s=within_s)
        finally:
            session.reset()


def _mend_table(connection: Connection) -> None:
    rows(
        connection,
        "SET SESSION sql_log_bin = 0, enforce_storage_engine = NULL, lock_wait_timeout = 0",
    )
    rows(connection, "ALTER TABLE mysql.event ENGINE = Aria")


def _wake(connection: Connection) -> None:
    for row in rows(connection, _ASLEEP):
        user, _, host = str(row["definer"]).rpartition("@")
        event = ".".join(_quoted(str(row[key])) for key in ("place", "name"))
        try:
            rows(connection, f"ALTER DEFINER = %s@%s EVENT {event} ENABLE", user, host)
        except pymysql.MySQLError:
            if not connection.open:
                raise
            # An event that the server does not take as it is: no reason to keep the doors shut.


def _switch_on(connection: Connection) -> None:
    rows(connection, "SET GLOBAL event_scheduler = ON")


def _quoted(name: str) -> str:
    """For a statement that has arguments."""
    return "`" + name.replace("`", "``").replace("%", "%%") + "`"
