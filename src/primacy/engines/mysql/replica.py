"""A MySQL server as a replica: stopping its receiver, applying its relay log, attaching it.

The relay log survives a crash and a stop of both threads, so the applier can always be started on
it. Pointing the server elsewhere deletes it, so everything received is applied first. The server
accepts a diverged replica without an error, so the GTID sets are compared before attaching.

The two classes override the steps of `mariadb/replica.py` and `mariadb/follower.py`, which explain
the procedure. `GtidNotes.relayed` is what the relay log had before the server's starts
(`relay_log.py`), against which a seal checks that nothing was lost.

The *receiver* is the IO thread, and the *applier* the SQL thread. To *seal* is to stop receiving
and report the final position for an election. To *salvage* is to apply the relay log of a server
whose threads are both stopped. To *settle* is to stop receiving and apply the rest, and to *detach*
is to settle and forget the upstream. In a `Status`, `logged_text` is the GTID set of the binary
log.
"""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

from primacy.engines.mariadb.binlog.files import log_number, relay_logs
from primacy.engines.mariadb.blockers import kill
from primacy.engines.mariadb.connection import Connection, rows
from primacy.engines.mariadb.drift import started_options
from primacy.engines.mariadb.errors import server_code
from primacy.engines.mariadb.follower import Follower, History, unlocking
from primacy.engines.mariadb.observe import EpochRow, Status, Upstream, available_epochs
from primacy.engines.mariadb.replica import Receiver, are_threads_down
from primacy.engines.mariadb.server import run_as_maintenance
from primacy.engines.mysql.gtids import GtidNotes, parse_set, sequence_of, written_by
from primacy.engines.mysql.logs import relayed_epochs
from primacy.engines.mysql.server import read_logged, read_upstream
from primacy.engines.mysql.settings import replica_format
from primacy.errors import Conflict, Unavailable
from primacy.model import Epoch, NodeId
from primacy.runtime.threads import to_its_end

STOP_WAIT_S = 0.1
LOCKED_FOR_BACKUP = 3857
_NO_FILTERS = ", ".join(
    f"REPLICATE_{each} = ()"
    for each in (
        "DO_DB",
        "IGNORE_DB",
        "DO_TABLE",
        "WILD_DO_TABLE",
        "WILD_IGNORE_TABLE",
        "REWRITE_DB",
    )
)
_WORKERS = "SELECT ID FROM information_schema.PROCESSLIST WHERE USER = 'system user'"


class MySqlReceiver(Receiver):
    """The replication threads of the local server."""

    @property
    def is_stuck(self) -> bool:
        """Always true, so that a seal goes on after a failed salvage.

        That is safe, because MySQL reports the end of its relay log even if it cannot apply it.
        """
        return True

    async def stop_receiving(self) -> None:
        """Stop the IO thread, and cut its connection if that takes too long."""
        upstream = await self._server.run(read_upstream)
        if upstream is None or upstream.is_io_stopped:
            return
        stopping = self._server.begin(_stop_receiver)
        if not (await asyncio.wait([stopping], timeout=STOP_WAIT_S))[0]:  # Its host may be dead.
            await self._cut_receiver(stopping, upstream.address)
        await self._server.end(stopping)

    async def has_unapplied_relay_log(self) -> bool:
        """Whether both threads are stopped, and received transactions are due to be applied."""
        status = await self._server.status()
        is_behind = status.received_sequence > status.applied_sequence
        return is_behind and are_threads_down(status.upstream) and not self._settings.delay_s

    async def prepare_salvage(self) -> None:
        """Nothing is needed, because MySQL rolls the creation of a table back with its rows."""

    async def sealed_status(self) -> Status:
        """Raise `Unavailable` if the server has lost transactions of its relay log at a start."""
        status = await super().sealed_status()
        relayed = parse_set(GtidNotes.load(self._settings.layout).relayed)
        received = parse_set(status.upstream.received_text if status.upstream else "")
        missing = relayed - received - parse_set(status.logged_text)
        if missing and not self._settings.delay_s:
            raise Unavailable(
                f"the relay log had {missing} before the server started, and now ends earlier",
                hint="Part of the log is missing and must be fetched from a primary.",
            )
        return status

    async def _unapplied_epochs(self, status: Status) -> tuple[EpochRow, ...]:
        files = relay_logs(self._settings.layout.data)
        return await asyncio.to_thread(relayed_epochs, files, parse_set(status.logged_text))

    async def salvage(self) -> None:
        """Start the applier on the relay log, and wait for a limited time.

        Raises `Conflict` if the receiver runs, and `Unavailable` if the server has errant
        transactions or the applier fails.
        """
        upstream = await self._server.run(read_upstream)
        if upstream is not None and not upstream.is_io_stopped:
            raise Conflict("the receiver is running", hint="Wait for the applier instead.")
        if (status := await self._server.status()).errant:
            raise Unavailable(status.errant_message, hint="The node will be cloned.")
        try:
            await self.drain(within_s=self._settings.timing.drain_s)
        except Unavailable:
            upstream = await self._server.run(read_upstream)
            if upstream is None or upstream.is_sql_stopped:
                raise
            # The applier is at work on a long backlog, which is no reason to give the data up.

    async def settle(self) -> None:
        await self._despite_backup_lock(super().settle)

    async def detach(self) -> None:
        await self._despite_backup_lock(self._detach)

    async def _despite_backup_lock(self, step: Callable[[], Awaitable[None]]) -> None:
        """Run `step`, and if a backup lock makes it fail, wait for the lock and run it again.

        `LOCK INSTANCE FOR BACKUP` makes STOP REPLICA fail instead of wait. Waiting here lets the
        agent see that a client is in the way.
        """
        try:
            await step()
        except Conflict as error:
            if server_code(error) != LOCKED_FOR_BACKUP:
                raise
            await run_as_maintenance(self._settings, _wait_for_backup_lock)
            await step()

    async def _detach(self) -> None:
        if await self._server.run(read_upstream) is None:
            return
        await self.settle()
        # A worker waits a minute for the rest of a transaction that was only partly received.
        stopping = self._server.begin(lambda connection: rows(connection, "STOP REPLICA"))
        if not (await asyncio.wait([stopping], timeout=STOP_WAIT_S))[0]:
            await self._server.run_on_second_session(_kill_workers)
        await self._server.end(stopping)
        await self._server.execute("RESET REPLICA ALL")

    async def _revive_applier(self, upstream: Upstream) -> None:
        """Start a stopped applier again, or raise `Unavailable` if it has failed with an error.

        A failure at a partly received XA transaction (`partial_xa`) does not count as such an
        error.
        """
        if upstream.partial_xa == "reached":
            await self._skip_partial_xa(upstream)
        elif upstream.sql_error_code and not upstream.partial_xa:
            await super()._revive_applier(upstream)
        try:
            await self._server.execute("START REPLICA SQL_THREAD")
        except Conflict as error:
            raise Unavailable(error.what, hint="Clone the node.") from error

    async def _skip_partial_xa(self, upstream: Upstream) -> None:
        """Move the applier past a partly received XA transaction, to the file that has all of it.

        Keeping the relay log needs auto-positioning off, so the receiver stays stopped until the
        node is pointed to an upstream again.
        """
        await self.stop_receiving()
        current = log_number(Path(upstream.relay_file))
        later = [it for it in relay_logs(self._settings.layout.data) if log_number(it) > current]
        # The base class raises the applier's error.
        if not later:
            await super()._revive_applier(upstream)
        await self._server.execute(
            "CHANGE REPLICATION SOURCE TO SOURCE_AUTO_POSITION = 0,"
            f" RELAY_LOG_FILE = '{later[0].name}', RELAY_LOG_POS = 4"
        )

    async def _wait_applied(self, status: Status, *, within_s: float) -> None:
        if status.upstream is not None:
            wait, gtids = "SELECT WAIT_FOR_EXECUTED_GTID_SET(%s, %s)", status.upstream.received_text
            await self._server.run(lambda c: rows(c, wait, gtids, max(within_s, 0.001)))


class MySqlFollower(Follower):
    """Points the local server to its upstream, with GTID auto-positioning."""

    def _read_history(self, connection: Connection) -> History:
        logged = read_logged(connection)
        return History(available_epochs(connection), sequence_of(logged), logged)

    async def _check(self, primary: NodeId, status: Status, epoch: Epoch | None = None) -> History:
        """Compare the histories, and shorten the note of what the relay log had.

        Once the primary has begun its epoch, a later seal needs only those noted transactions that
        are still unapplied here and that the primary has too.
        """
        theirs = await super()._check(primary, status, epoch)
        if epoch is not None and theirs.begins(epoch) is not None:
            layout = self._settings.layout
            unapplied = parse_set(GtidNotes.load(layout).relayed) - parse_set(status.logged_text)
            await to_its_end(GtidNotes.update, layout, relayed=str(unapplied & theirs.gtids))
        return theirs

    def _divergence(self, status: Status, theirs: History) -> str | None:
        """Return why this log is not a prefix of the upstream's history, or None if it is."""
        extra = written_by(parse_set(status.logged_text)) - theirs.gtids
        return f"only this node has {extra}" if extra else None

    def _acknowledging_id(self) -> int:
        """Return the server ID with which the running server was started.

        MySQL counts acknowledgements by server ID, so any other would count this node twice.
        """
        return int(started_options(self._settings)["server_id"])

    def _stored_password(self, upstream: NodeId) -> str:
        """Return the password for CHANGE REPLICATION SOURCE, which is normally empty.

        Users could read it in `mysql.slave_master_info`. Only version 1 is kept there.
        """
        return super()._stored_password(upstream) if self._version_for(upstream) == 1 else ""

    def _start_options(self, upstream: NodeId) -> str:
        """The server keeps these credentials in memory only, and leaves them out of its logs."""
        account = self._login(self._version_for(upstream))
        return f" USER = '{account.user}' PASSWORD = '{account.password}'"

    async def _point(
        self, upstream: NodeId, status: Status, *, acknowledge: bool, until: str = ""
    ) -> None:
        """Point the server to its upstream, and start both threads.

        This node's own transactions are first noted as `shared` with a primary.
        """
        del until  # Only a rewind stops at a position.
        settings = self._settings
        own = written_by(parse_set(status.logged_text), GtidNotes.load(settings.layout).uuid)
        await to_its_end(GtidNotes.update, settings.layout, shared=str(own))
        await self._receiver.detach()
        if status.upstream is None:
            # A crash during an earlier reset can have left a position in a deleted relay log.
            await self._server.execute("RESET REPLICA ALL FOR CHANNEL ''")
        address = await self._route_to(upstream)
        await self._server.execute(
            "SET GLOBAL rpl_semi_sync_source_enabled = 0",  # It would block the applier.
            f"SET GLOBAL binlog_format = {replica_format(settings)}",
            *unlocking(status.excluded.intersection(settings.peers)),
            *self._acknowledging(address, is_on=acknowledge),
            f"CHANGE REPLICATION FILTER {_NO_FILTERS},"
            f" REPLICATE_IGNORE_TABLE = ({', '.join(settings.dialect.local_tables)})",
            f"CHANGE REPLICATION SOURCE TO {self._connection_clauses(upstream, address)},"
            " SOURCE_AUTO_POSITION = 1, SOURCE_RETRY_COUNT = 0, GET_SOURCE_PUBLIC_KEY = 1",
        )
        await self._server.start_receiver(f"START REPLICA{self._start_options(upstream)}")


def _wait_for_backup_lock(connection: Connection) -> None:
    """Run a statement that has no effect, but waits for the backup lock as all DDL does."""
    rows(connection, "SET SESSION sql_log_bin = 0")
    rows(connection, "DROP TABLE IF EXISTS primacy.no_such_table")


def _stop_receiver(connection: Connection) -> None:
    rows(connection, "STOP REPLICA IO_THREAD")


def _kill_workers(connection: Connection) -> None:
    for row in rows(connection, _WORKERS):
        kill(connection, row["ID"])
