"""Writes the primary's heartbeats, and repairs the `primacy` database through the log.

A heartbeat updates one replicated row, which shows on each replica that the log is arriving. The
same call renews what a successor will need: the records of scheduled events and of sequences.

If the update fails, or the tables do not have the expected rows, the database is inspected
(`table_repair.py`). No heartbeat is written while it is damaged. `history` is the list of epoch
rows as the agent knows them.

A *site* is a cluster that is linked to others (`sites/identity.py`). Its links upset the server's
counter for the GTIDs of the agent's writes. `begin_own_writes` therefore turns logging off there,
and only the heartbeat is logged, under a number that `write_numbered` gives it. A site has one data
node, so no replica misses an unlogged repair, and no successor needs a record of the sequences.
"""

from contextlib import suppress

import pymysql

from primacy.engines.mariadb.connection import Connection, changed_count, is_mariadb
from primacy.engines.mariadb.errors import LOCKED, code_of, is_about_an_object
from primacy.engines.mariadb.event_states import record_events
from primacy.engines.mariadb.notices import Notices
from primacy.engines.mariadb.observe import EpochRow, read_epochs
from primacy.engines.mariadb.sequences.catalog import catalog_of
from primacy.engines.mariadb.sequences.record import Recorder
from primacy.engines.mariadb.server import LocalServer
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mariadb.sites.identity import begin_own_writes, write_numbered
from primacy.engines.mariadb.table_repair import Damage, describe, find_damage, restore_tables
from primacy.engines.mariadb.tables import BEAT
from primacy.errors import Conflict, Rejected

RESTORED_AFTER_S = 2.0
"""How long damage must stay the same before it is repaired. A dump that is being loaded drops,
creates and fills each table, and would fail on a table or row that appeared in between."""
INSPECTED_EVERY = 5
"""Every fifth heartbeat inspects anyway, since damage such as a trigger does not make one fail."""

_LEAVE_ALONE = (
    "Nothing is lost. To avoid this, leave the database primacy out of scripts and dumps."
)


class Heartbeat:
    """One heartbeat runs at a time, in its session's thread. It may outlast its caller."""

    def __init__(self, settings: MariaDbSettings, server: LocalServer, notices: Notices) -> None:
        self._within_s = settings.timing.health_s
        self._server = server
        self._notices = notices
        self._beat_count = 0
        self._damage: Damage = {}
        self._damaged_since_s = 0.0
        self._unreported_repair: Damage = {}
        self._has_event_record = False
        self.sequences = Recorder(catalog_of(settings.layout.data))

    async def write(self) -> None:
        """Raises `Conflict` while the database is damaged."""
        history = self._server.history.rows
        await self._server.heartbeat_session.run(
            lambda c: self._beat(c, history), within_s=self._within_s
        )
        if repaired := self._unreported_repair:
            self._unreported_repair = {}
            text = f"the agent repaired its own database, in which {describe(repaired)}"
            self._notices.add_event("own-tables-repaired", text, remedy=_LEAVE_ALONE)
        if self._damage:
            raise Conflict(
                describe(self._damage), hint=f"It is repaired after {RESTORED_AFTER_S:.0f} s."
            )

    async def write_final_record(self) -> None:
        """Once writes are disabled, record the sequences, so that the successor skips no value."""

        def query(connection: Connection) -> None:
            if not is_mariadb(connection) or self._damage:
                return
            is_site = begin_own_writes(connection)
            if not is_site:
                self.sequences.record(connection, is_final=True)

        with suppress(Conflict, Rejected, ValueError):  # The table is damaged.
            await self._server.heartbeat_session.run(query, within_s=self._within_s)

    def _beat(self, connection: Connection, history: tuple[EpochRow, ...]) -> None:
        """Write one heartbeat, unless the database is damaged. This runs in the session's thread.

        A failed update leads to an inspection. A server error is raised again if it cannot come
        from damage, or if the inspection finds none.
        """
        self._beat_count += 1
        if self._damage or self._beat_count % INSPECTED_EVERY == 0:
            self._inspect(connection, history)
        if self._damage:
            return
        try:
            if not self._update(connection, history):
                self._inspect(connection, history)
        except (pymysql.MySQLError, ValueError) as error:
            if isinstance(error, pymysql.MySQLError) and not _may_be_damage(error):
                raise
            self._inspect(connection, history)
            if not self._damage and isinstance(error, pymysql.MySQLError):
                raise

    def _update(self, connection: Connection, history: tuple[EpochRow, ...]) -> bool:
        """Write the heartbeat. Return whether the tables had the expected rows."""
        # This selects the row format, in which a diverged heartbeat can be recognised in the log.
        is_site = begin_own_writes(connection)
        if history and read_epochs(connection) != history:
            return False
        if is_site:
            write_numbered(connection, BEAT)
        elif not changed_count(connection, BEAT):
            return False
        # If the last heartbeat saw a record of events and it is gone now, a dump is probably
        # loading it. Creating it is then left to the next heartbeat.
        self._has_event_record = record_events(connection, may_create=not self._has_event_record)
        if is_mariadb(connection) and not is_site:
            self.sequences.record(connection)
        return True

    def _inspect(self, connection: Connection, history: tuple[EpochRow, ...]) -> None:
        """Look for damage, and repair it once it has been the same for `RESTORED_AFTER_S`."""
        damage = find_damage(connection, history)
        now_s = self._server.clock.now_s()
        if damage != self._damage:
            self._damage = damage
            self._damaged_since_s = now_s
        elif damage and now_s - self._damaged_since_s >= RESTORED_AFTER_S:
            is_site = begin_own_writes(connection)
            restore_tables(connection, damage, history, is_logged=not is_site)
            self._damage = {}
            self._unreported_repair = damage


def _may_be_damage(error: pymysql.MySQLError) -> bool:
    return is_about_an_object(error) and code_of(error) not in LOCKED
