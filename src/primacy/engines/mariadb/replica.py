"""Stops a replica's receiver and applies what it has received.

The *receiver* is the server's IO thread, which writes the relay log and acknowledges commits. The
*applier* is its SQL thread. An acknowledged write may exist only in the relay log, yet the server
discards that log at `CHANGE MASTER`, at `RESET SLAVE`, and when a thread starts while both are
stopped. `settle` therefore comes before any of these:

1. Stop the receiver while the applier runs. With a frozen primary it would wait for
   `slave_net_timeout`, so its thread is killed. If it has been acknowledging, it then opens a
   second connection and waits there for at least a second, even if semi-sync is off by now. The
   agent shuts that socket down through `pidfd_getfd`.
2. Wait until the server confirms that the thread has ended. Only then does the position cover every
   acknowledgement that was sent, as a seal requires.
3. Let the applier finish. If both threads are down, as after a restart, `salvage` has a second
   applier work on a copy of the log.

A thread that finds the disk full sleeps for a minute, even if space is freed sooner.

To *seal* is to stop receiving and to report the final position for an election. A replica's own
writes are *errant*. A `creation` is a `CREATE TABLE ... SELECT`, whose table a rollback does not
remove. A *dump* is an SQL backup that is loaded on the primary, and not the thread that sends the
binary log. It can replace system tables such as `gtid_slave_pos`, which stops the applier.

The *backlog* is the relay log's unapplied transactions. Its `last` has the GTID of the last
complete one in each domain, and is empty if none is complete. A *false entry* is one that a crash
or a rollback has left in the server's own binary log, and a restart corrects it. A `_text` is a
GTID position: `logged_text` is the end of the binary log, and `replicated_text` what the applier
has recorded as applied.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

from primacy.engines.mariadb.accounts import MAINTENANCE, client_file, login
from primacy.engines.mariadb.binlog.transactions import Transaction
from primacy.engines.mariadb.connection import Connection, integer, rows
from primacy.engines.mariadb.gtid import DOMAIN, Gtid, sequence_of
from primacy.engines.mariadb.observe import EpochRow, Status, Upstream, read_upstream
from primacy.engines.mariadb.recovery.backlog import Backlog, BacklogReader
from primacy.engines.mariadb.recovery.log_correction import find_correction, log_as_applied
from primacy.engines.mariadb.recovery.position_table import ensuring_table
from primacy.engines.mariadb.recovery.salvage import AlreadyChanged, Salvage
from primacy.engines.mariadb.recovery.unfinished_table import Creation, UnfinishedTable, creation_in
from primacy.engines.mariadb.relay_control import RelayControl
from primacy.engines.mariadb.server import LocalServer, maintenance_session
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.process import ServerProcess
from primacy.errors import Conflict, OutcomeUnknown, Unavailable
from primacy.model import Address
from primacy.runtime.files import replace_file
from primacy.runtime.threads import to_its_end
from primacy.telemetry import Event, Sink, Value

STOP_TIMEOUT_S = 0.01
"""How long to wait for the receiver to stop before killing its thread.

It stops at once if it has data to read, but waits for its network timeout if the primary is idle or
frozen.
"""
DISCONNECT_TIMEOUT_S = 0.05
"""How much longer to wait before shutting the receiver's sockets down.

A semi-synchronous receiver opens a second connection to ask the primary to end the first. A live
primary answers within this time, and a dead one refuses at once.
"""
CUT_EVERY_S = 0.01
CUTS_MAX = 150
"""Enough attempts to outlast the server's own `rpl_semi_sync_slave_kill_conn_timeout`."""
WAIT_STEP_S = 0.5
"""The interval between error checks while waiting for the applier."""
SEAL_DRAIN_S = 0.2
"""How long a seal waits for the applier before it reads epoch rows from the relay log instead."""

PACKET_BYTES_MAX = 1 << 30
"""The longest statement that a server can accept.

A row is limited by the configured `max_allowed_packet`, but an update with both images in base64 is
almost three times as long.
"""


class Receiver:
    """The replication threads of this node's server."""

    def __init__(
        self,
        settings: MariaDbSettings,
        server: LocalServer,
        process: ServerProcess,
        events: Sink,
        restart: Callable[[], Awaitable[None]],
    ) -> None:
        """`restart` kills the server and starts it again."""
        self._restart = restart
        self._settings = settings
        self._server = server
        self._process = process
        self._events = events
        self.relay = RelayControl(settings, process)
        server.relay_logs.stop_server = process.abort
        self._backlog = BacklogReader(settings)
        self._salvage = Salvage(settings, server)
        self._unfinished = UnfinishedTable(settings)
        self._stuck: tuple[str, tuple[EpochRow, ...]] | None = None
        """The end and the epoch rows of a relay log that could not be applied."""

    @property
    def is_stuck(self) -> bool:
        """Whether the last salvage failed although the relay log could be read to its end."""
        return self._stuck is not None

    def forget_stuck(self) -> None:
        self._stuck = None

    def with_stuck(self, status: Status) -> Status:
        """Add what a failed salvage read to the received position, which the server has lost."""
        if self._stuck is None or not are_threads_down(status.upstream):
            return status
        end_text, epochs = self._stuck
        return _with_epochs(_with_received(status, end_text), epochs)

    async def stop_receiving(self) -> None:
        """Stop the IO thread. The SQL thread keeps running, which preserves the relay log."""
        upstream = await self._server.run(read_upstream)
        if upstream is None or upstream.is_io_stopped:
            return
        if upstream.is_sql_stopped and not upstream.is_stopped_by_dump:
            await self._server.execute("START SLAVE SQL_THREAD")  # Keeps the relay log in use.
        stopping = self._server.begin(_stop_receiver)
        if not await _ends(stopping, within_s=STOP_TIMEOUT_S):
            await self._kill_receiver()
            if not await _ends(stopping, within_s=DISCONNECT_TIMEOUT_S):
                await self._cut_receiver(stopping, upstream.address)
        await self._server.end(stopping)

    async def _cut_receiver(self, stopping: asyncio.Future[None], upstream: Address) -> None:
        """Shut down the sockets of a stopping receiver that is waiting for an unresponsive host.

        It no longer reads or acknowledges. This only wakes it, as its timeout would; it has not
        stopped until the server confirms that.
        """
        names: dict[str, Value] = {"node": self._settings.node, "upstream": str(upstream)}
        try:
            for _ in range(CUTS_MAX):
                await asyncio.to_thread(self._process.cut_outgoing, upstream)
                if await _ends(stopping, within_s=CUT_EVERY_S):
                    self._events(Event("receiver-cut", names))
                    return
        except OSError as error:
            reason = error.strerror or str(error)
            self._events(Event("receiver-not-cut", {**names, "reason": reason}))

    async def _kill_receiver(self) -> None:
        try:
            await self._server.run_on_second_session(_kill_receiver)
        except Conflict:
            return  # The thread has ended meanwhile.

    async def prepare_salvage(self) -> None:
        """Stop the applier too if the log ends within a transaction that creates a table.

        Call `stop_receiving` first. A salvage then applies only the complete transactions.
        """
        status = await self._server.status()
        if status.upstream is not None and not status.upstream.is_sql_stopped:
            creation = creation_in((await self._due_backlog(status)).incomplete)
            if creation is None:
                return
            if creation.replaces:  # A rollback would send a false entry to cascading replicas.
                await self._restart()
            else:
                await self._server.execute("STOP SLAVE")
        await self._true_status()  # It is called only for the restart that corrects false entries.

    async def _true_status(self) -> Status:
        """Return the status, after a restart if the log has false entries."""
        status, data = await self._server.status(), self._settings.layout.data
        if not status.may_end_falsely or not await asyncio.to_thread(find_correction, data):
            return status
        await self._restart()
        return await self._server.status()

    async def sealed_status(self) -> Status:
        """Return the status, including unapplied epoch rows. Call `stop_receiving` first."""
        status = await self._server.status()
        if status.received_sequence == status.applied_sequence:
            return status
        await self._wait_applied(status, within_s=SEAL_DRAIN_S)
        status = await self._server.status()
        if status.received_sequence == status.applied_sequence:
            return status
        epochs = await self._unapplied_epochs(status)
        # The applier may have deleted a file meanwhile, whose epoch rows are now in the table.
        return _with_epochs(await self._server.status(), epochs)

    async def _unapplied_epochs(self, status: Status) -> tuple[EpochRow, ...]:
        return (await self._backlog.read(status)).epochs()

    async def drain(self, *, within_s: float) -> None:
        """Apply everything received. Raises `Unavailable` on a timeout or an applier error."""
        deadline_s = self._server.clock.now_s() + within_s
        while True:
            status = await self._server.status()
            upstream = status.upstream
            if upstream is None or status.received_sequence == status.applied_sequence:
                return
            if upstream.is_sql_stopped:
                await self._revive_applier(upstream)
            left_s = deadline_s - self._server.clock.now_s()
            if left_s <= 0:
                behind = status.received_sequence - status.applied_sequence
                raise Unavailable(
                    f"{behind} received transactions are not applied after {within_s:.0f} s",
                    hint="The applier is still running. Try again.",
                )
            await self._wait_applied(status, within_s=min(left_s, WAIT_STEP_S))

    async def has_unapplied_relay_log(self) -> bool:
        """Return whether both threads are stopped, and `salvage` has work to do."""
        status = await self._server.status()
        if not (are_threads_down(status.upstream) or self._has_lost_upstream(status.upstream)):
            return False
        backlog = await self._due_backlog(status)
        # A salvage has begun if its applier's files exist, and it must then be finished.
        if backlog.last or self._salvage.has_begun:
            return True
        creation = creation_in(backlog.incomplete)
        # A creation has begun if it has left an empty table, or dropped the one that it replaces.
        return creation is not None and await self._unfinished.has_begun(creation)

    def _has_lost_upstream(self, upstream: Upstream | None) -> bool:
        """Whether the server was a replica, but could not read that fact when it started."""
        return upstream is None and (self._settings.layout.data / "master.info").exists()

    async def next_transaction(self) -> Transaction | None:
        """Return the first unapplied transaction. The receiver must be stopped."""
        return (await self._backlog.read(await self._server.status(), count_max=1)).first

    async def _due_backlog(self, status: Status) -> Backlog:
        """Return what the relay log has that should be applied now.

        A delayed replica applies nothing early, but may have begun its next transaction.
        """
        if self._settings.delay_s:
            return replace(await self._backlog.read(status, count_max=1), last={})
        return await self._backlog.read(status)

    async def salvage(self) -> None:
        """Apply the relay log's complete transactions, and undo an incomplete one."""
        status = await self._true_status()
        if not are_threads_down(status.upstream) and status.upstream is not None:
            raise Conflict(
                "a replication thread runs, so the relay log is in use",
                hint="Wait for the applier instead.",
            )
        backlog = await self._due_backlog(status)
        try:
            if backlog.first is not None and backlog.last:
                _check_continues(status, backlog.first.gtid)
                await self._apply(backlog.first, backlog.end_text)
        except Unavailable:
            self._stuck = (backlog.end_text, backlog.epochs()) if status.upstream else None
            raise
        self._stuck = None
        await self._salvage.end()
        await self.adopt_own_log()
        if creation := creation_in(backlog.incomplete):
            await self._undo(creation)

    async def _apply(self, first: Transaction, end_text: str) -> None:
        """Salvage the relay log. A crash may have interrupted the applier within `first`.

        An added or dropped partition, a dropped view or a change of an event can be in the data
        without being in the log. If the applier reports that the change is already there, the
        primary's transaction is appended to the binary log, and the salvage begins again. If the
        applier has logged a failure for it, that entry is replaced.
        """
        creation = creation_in(first)
        if creation and not creation.replaces and not self._salvage.has_begun:
            await self._undo(creation)  # Otherwise the applier would have to replace it.
        if not self._salvage.has_begun:
            await self._unfinished.remove_orphans(first)
        try:
            await self._salvage.apply(self._backlog, end_text)
        except AlreadyChanged:
            if not first.is_standalone or not await self._has_stopped_at(first):
                raise
            await self._process.kill()
            await to_its_end(
                log_as_applied, self._settings.layout.data, first, self._settings.owner
            )
            self._events(Event("log-corrected", {"node": self._settings.node}))
            await self._restart()
            await self.salvage()

    async def _has_stopped_at(self, transaction: Transaction) -> bool:
        """Whether the applier has failed at this transaction.

        A `DROP VIEW` that finds only some of its views drops those, and is logged as failed.
        """
        status = await self._server.status()
        is_logged_as_failed = (
            sequence_of(status.replicated_text) < status.log_end == transaction.gtid.sequence
            and transaction.statement is not None
            and [each.keyword for each in transaction.statement.head()[:2]] == ["DROP", "VIEW"]
        )
        return is_logged_as_failed or await self.next_transaction() == transaction

    async def _undo(self, creation: Creation) -> None:
        if await self._unfinished.has_begun(creation):
            await self._unfinished.remove(creation)
            names: dict[str, Value] = {"node": self._settings.node, "table": str(creation.table)}
            self._events(Event("unfinished-table-dropped", names))

    async def adopt_own_log(self) -> None:
        """Advance `gtid_slave_pos` to the end of the binary log, unless that is errant.

        Both threads must be stopped.
        """
        status = await self._server.status()
        if status.errant:
            return
        if sequence_of(status.logged_text) > sequence_of(status.replicated_text):
            await self._server.execute(
                *ensuring_table(self._settings),
                f"SET GLOBAL gtid_slave_pos = '{status.logged_text}'",
            )

    async def detach(self) -> None:
        """Forget the upstream. Everything received is applied first, or this raises."""
        upstream = await self._server.run(read_upstream)
        if upstream is None and not self._has_lost_upstream(upstream):
            return
        await self.settle()
        await self._server.execute("STOP SLAVE", "RESET SLAVE ALL")

    async def settle(self) -> None:
        """Stop receiving and apply the rest, so that the relay log can be discarded."""
        if self._settings.delay_s:  # The rest is not due yet, and the next upstream sends it again.
            await self._server.execute(f"STOP {self._settings.dialect.replica}")
        await self.stop_receiving()
        await self.prepare_salvage()
        if await self.has_unapplied_relay_log():
            await self.salvage()
        if not self._settings.delay_s:
            await self.drain(within_s=self._settings.timing.drain_s)

    @asynccontextmanager
    async def client(self) -> AsyncIterator[list[str]]:
        """Yield the client command that applies the output of `mariadb-binlog`.

        The server's packet limit is raised meanwhile, because a row is longer in that output than
        in the statement that wrote it.
        """
        options = await asyncio.to_thread(self.client_options)
        within_s = self._settings.timing.command_s
        session = maintenance_session(self._settings, "packet limit", read_s=within_s)

        def limit(connection: Connection, max_bytes: int) -> int:
            before = integer(connection, "SELECT @@global.max_allowed_packet")
            rows(connection, f"SET GLOBAL max_allowed_packet = {max_bytes}")
            return before

        before = await session.run(lambda c: limit(c, PACKET_BYTES_MAX), within_s=within_s)
        program = self._settings.installed.client
        packet = f"--max-allowed-packet={PACKET_BYTES_MAX}"
        unlimited = "--init-command=SET SESSION max_statement_time = 0"
        try:
            yield [program, f"--defaults-file={options}", "--binary-mode", packet, unlimited]
        finally:
            with suppress(Unavailable, OutcomeUnknown):  # A restart resets the limit anyway.
                await session.run(lambda c: limit(c, before), within_s=within_s)
            session.reset()

    def client_options(self) -> str:
        """Write the maintenance account's option file for MariaDB's tools, and return its path."""
        layout = self._settings.layout
        path = layout.root / "maintenance.cnf"
        credentials = login(self._settings.cluster_secret, MAINTENANCE)
        content = client_file(credentials, socket=layout.socket, data=layout.data)
        if not path.exists() or path.read_bytes() != content:
            replace_file(path, [content], owner=self._settings.owner)
        return str(path)

    async def _revive_applier(self, upstream: Upstream) -> None:
        """Resume applying after the applier stopped with transactions left."""
        if upstream.sql_error_code:
            raise Unavailable(
                f"the applier stopped: {upstream.sql_error_code}: {upstream.sql_error}",
                hint="Remove the cause. The relay log is kept.",
            )
        if upstream.is_io_stopped:
            await self.salvage()
        else:
            await self._server.execute("START SLAVE SQL_THREAD")

    async def _wait_applied(self, status: Status, *, within_s: float) -> None:
        upstream = status.upstream
        if upstream is None or not upstream.received_text:
            return
        text = upstream.received_text

        def query(connection: Connection) -> int:
            return integer(connection, "SELECT MASTER_GTID_WAIT(%s, %s)", text, within_s)

        await self._server.run(query)


def are_threads_down(upstream: Upstream | None) -> bool:
    """Return whether both threads are stopped, so that starting one would lose the relay log."""
    return upstream is not None and upstream.is_io_stopped and upstream.is_sql_stopped


def _check_continues(status: Status, first: Gtid) -> None:
    """Raise `Unavailable` unless the backlog begins where the server's own log ends."""
    if status.errant:
        raise Unavailable(status.errant_message, hint="The node will be rewound or cloned.")
    if first.domain == DOMAIN and first.sequence > status.applied_sequence + 1:
        raise Unavailable(
            f"it lacks transaction {status.applied_sequence + 1}",
            hint="The node will be cloned once the cluster has a primary.",
        )


def _with_epochs(status: Status, epochs: tuple[EpochRow, ...]) -> Status:
    known = {row.epoch for row in status.epochs}
    new = tuple(  # The older rows in a relay log come from a dump.
        row for row in epochs if row.epoch not in known and row.sequence > status.applied_sequence
    )
    return replace(status, epochs=status.epochs + new)


def _with_received(status: Status, end_text: str) -> Status:
    """Advance the received position to the end of the relay log."""
    if status.upstream is None or sequence_of(end_text) <= status.received_sequence:
        return status
    return replace(status, upstream=replace(status.upstream, received_text=end_text))


async def _ends(answer: asyncio.Future[None], *, within_s: float) -> bool:
    done, _ = await asyncio.wait([answer], timeout=within_s)
    return bool(done)


def _stop_receiver(connection: Connection) -> None:
    rows(connection, "STOP SLAVE IO_THREAD")


def _kill_receiver(connection: Connection) -> None:
    found = rows(
        connection,
        "SELECT ID AS id FROM information_schema.PROCESSLIST"
        " WHERE USER = 'system user' AND COMMAND = 'Slave_IO'",
    )
    for row in found:
        rows(connection, f"KILL {int(str(row['id']))}")
