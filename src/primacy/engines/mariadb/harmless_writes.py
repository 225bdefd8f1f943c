"""Removes statements that change no data, such as FLUSH PRIVILEGES, from a replica's log.

The server logs them even on a read-only replica. They take a sequence number that the primary
uses for something else, which stops the applier. If the replica wrote nothing else, its binary
log is restarted at the last replicated transaction. The receiver keeps running and acknowledging
throughout, so clients notice nothing. In any other case the node is reported as errant.

`status.errant` lists the transactions that a replica has written itself. A logged change `is_idle`
if it is such a statement.
"""

import asyncio
from dataclasses import replace

from primacy.engines.api import Observation
from primacy.engines.mariadb.blockers import kill
from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.directory import Directory
from primacy.engines.mariadb.diverged import read_from
from primacy.engines.mariadb.gtid import DOMAIN, Gtid, sequence_of
from primacy.engines.mariadb.notices import Notices
from primacy.engines.mariadb.observe import Status, read_status
from primacy.engines.mariadb.server import LocalServer, run_as_maintenance
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.errors import PrimacyError
from primacy.runtime.tasks import start_task
from primacy.runtime.threads import to_its_end

_READERS = "SELECT ID FROM information_schema.PROCESSLIST WHERE COMMAND LIKE 'Binlog Dump%'"


class HarmlessWrites:
    """Examines a replica's own transactions in the background, and removes harmless ones."""

    def __init__(
        self, settings: MariaDbSettings, server: LocalServer, directory: Directory, notices: Notices
    ) -> None:
        self._settings = settings
        self._server = server
        self._directory = directory
        self._notices = notices
        self._task: asyncio.Task[None] | None = None
        self._clean_sequence = 0
        """The end of the log when it last had no transaction of this replica."""
        self._is_errant = False
        """The verdict that the replica's own writes cannot be removed."""
        self._last: Status | None = None
        """The last status that was read while no examination was running."""

    async def status(self) -> tuple[Status, bool]:
        """Run a health check. Also return whether a verdict on the replica is still pending.

        If the replica has writes of its own and no verdict yet, this starts their examination and
        waits briefly for it. While that runs, the status with the higher position is returned: this
        one, or the last one before the examination.
        """
        was_running = self._is_running()
        status = await self._server.health()
        if was_running or self._is_running():
            # While its log is being restarted, the server briefly reports no position at all.
            return max(status, self._last or status, key=lambda each: each.applied_sequence), True
        self._last = status
        if not status.errant:
            self._clean_sequence = status.log_end
            self._is_errant = False
        if not status.errant or self._is_errant or not _is_attached(status):
            return status, False
        self._task = start_task(self._notices.events, self._repair())
        await asyncio.wait([self._task], timeout=self._settings.timing.health_s / 2)
        return status, not self._is_errant

    def _is_running(self) -> bool:
        return self._task is not None and not self._task.done()

    async def _repair(self) -> None:
        async with self._server.changing:
            await self._remove_if_harmless()

    async def _remove_if_harmless(self) -> None:
        """Restart the log if all own writes are harmless. Otherwise set `_is_errant`."""
        try:
            status = await self._server.status_for_clone()
            if not status.errant or self._is_errant:
                return
            if not _is_attached(status) or not await self._are_harmless(status):
                self._is_errant = True
                return
            end = await run_as_maintenance(self._settings, lambda c: self._restart_log(c, status))
            if end:
                await to_its_end(self._directory.note_base, status.position_of(end))
                self._notices.add_event(
                    "harmless-writes-removed",
                    "a FLUSH, ANALYZE or OPTIMIZE statement was run on this replica, so its binary"
                    " log was restarted",
                    remedy="Use FLUSH LOCAL on replicas.",
                )
        except PrimacyError, OSError:
            self._is_errant = True

    async def _are_harmless(self, status: Status) -> bool:
        """Whether the log shows all of the replica's own writes, and none of them changed data."""
        if status.newest_row is None or any(each.domain != DOMAIN for each in status.written):
            return False
        first_sequence = max(self._clean_sequence, status.newest_row.sequence) + 1
        reading = await read_from(self._settings, first_sequence, status.author.wrote)
        is_idle_by_gtid: dict[Gtid, bool] = {
            each.gtid: each.is_idle
            for each in reading.changes
            if each.gtid.sequence >= first_sequence and status.author.wrote(each.gtid)
        }
        return (
            reading.is_whole
            and is_idle_by_gtid.keys() >= set(status.errant)
            and all(is_idle_by_gtid.values())
        )

    def _restart_log(self, connection: Connection, examined: Status) -> int:
        """Replace the binary log with an empty one that begins after the last replicated GTID.

        Return that sequence, or 0 if more has been written since `examined`. The backup stage keeps
        commits out meanwhile.
        """
        rows(connection, "STOP SLAVE SQL_THREAD")
        rows(connection, "BACKUP STAGE START")
        rows(connection, "BACKUP STAGE BLOCK_COMMIT")
        status = read_status(connection, self._settings.node)
        gtid = status.replicated_text if status.errant == examined.errant else ""
        if gtid:
            end_log_readers(connection)
            rows(connection, "RESET MASTER")
            rows(connection, "SET GLOBAL gtid_binlog_state = %s", gtid)
        rows(connection, "BACKUP STAGE END")
        if _is_attached(read_status(connection, self._settings.node)):
            rows(connection, "START SLAVE SQL_THREAD")
        return sequence_of(gtid)


def without_verdict(seen: Observation) -> Observation:
    """Hide the errors that would make the planner stop a replica that is still being examined."""
    replication = replace(seen.replication, error=None, is_diverged=False)
    return replace(seen, is_errant=False, replication=replication)


def _is_attached(status: Status) -> bool:
    """Whether the server is a replica whose receiver runs.

    The relay log survives a restart of the applier only while the receiver runs.
    """
    return status.is_read_only and status.upstream is not None and not status.upstream.is_io_stopped


def end_log_readers(connection: Connection) -> None:
    """Disconnect the replicas of this server, whose log is about to be deleted."""
    for reader in rows(connection, _READERS):
        kill(connection, reader["ID"])
