"""The agent's connections to the local server.

Health checks, commands, cloning, heartbeats and markers each have a connection, so one that blocks
does not delay the others. Heartbeats and markers wait for their commits; the other connections are
closed when they miss a deadline.
"""

import asyncio
from dataclasses import replace

from primacy.clock import Clock
from primacy.engines.mariadb.accounts import ADMIN, MAINTENANCE, login
from primacy.engines.mariadb.binlog.files import RelayLogSyncer
from primacy.engines.mariadb.connection import (
    Connection,
    Query,
    Session,
    Target,
    connect,
    integer,
    open_socket,
    rows,
)
from primacy.engines.mariadb.epoch_history import EpochHistory
from primacy.engines.mariadb.headroom import Headroom
from primacy.engines.mariadb.observe import (
    Status,
    Upstream,
    check_health,
    read_status,
    read_upstream,
)
from primacy.engines.mariadb.settings import STRICT_MODE, MariaDbSettings
from primacy.engines.mariadb.table_repair import find_damage, restore_tables
from primacy.errors import Unavailable
from primacy.model import NodeId

HEALTH_WRITE_EVERY_S = 0.3
"""Each durable write costs an fsync, so health checks in between only read."""

BLOCKED_COMMIT_S = 24 * 3600.0
"""The read timeout of a commit that waits for an acknowledgement, which may take an operator's
help.
"""


def maintenance_session(
    settings: MariaDbSettings, purpose: str, *, read_s: float, keeps_waiting: bool = False
) -> Session:
    """Create a session with all privileges, for what the agent's usual account may not do."""
    target = Target(
        login=login(settings.cluster_secret, MAINTENANCE),
        where=settings.layout.socket,
        connect_s=settings.timing.connect_s,
        read_s=read_s,
    )
    return Session(purpose, target, keeps_waiting=keeps_waiting)


def connect_as_maintenance(settings: MariaDbSettings) -> Connection:
    """Connect in the calling thread. A statement may take as long as reading a whole table."""
    account = login(settings.cluster_secret, MAINTENANCE)
    target = Target(
        login=account, where=settings.layout.socket, connect_s=10.0, read_s=BLOCKED_COMMIT_S
    )
    opened = open_socket(target)
    try:
        return connect(target, opened)
    except BaseException:
        opened.close()
        raise


async def run_as_maintenance[T](settings: MariaDbSettings, query: Query[T]) -> T:
    """Run one step on a new connection that has all privileges."""
    session = maintenance_session(settings, "maintenance", read_s=settings.timing.command_s)
    try:
        return await session.run(query, within_s=settings.timing.command_s)
    finally:
        session.reset()


class LocalServer:
    """Runs statements on this node's server over its Unix socket."""

    def __init__(self, settings: MariaDbSettings, clock: Clock, history: EpochHistory) -> None:
        self.history = history
        """The epoch rows that the agent remembers."""
        self.headroom = Headroom(settings)
        """Keeps a connection free when clients use up `max_connections`."""
        self.relay_logs = RelayLogSyncer(settings.layout.data)
        self._timing = settings.timing
        self._node = settings.node
        self.clock = clock
        self._settings = settings
        self.changing = asyncio.Lock()
        """Held while replication threads are stopped, started or reconfigured."""
        login_ = login(settings.cluster_secret, ADMIN)

        def target(read_s: float) -> Target:
            return Target(
                login=login_,
                where=settings.layout.socket,
                connect_s=settings.timing.connect_s,
                read_s=read_s,
            )

        health = target(self._timing.health_s * 2)
        command = target(self._timing.command_s * 2)
        self._health_lock = asyncio.Lock()
        self._clone_status_lock = asyncio.Lock()
        self._wrote_at_s = float("-inf")
        self._heartbeat = 0
        self.excluded: frozenset[NodeId] = frozenset()
        """The nodes whose accounts are locked. It stands in while their table cannot be read."""
        self.locked_nodes: frozenset[NodeId] = frozenset()
        """The nodes that this agent has excluded as the primary."""
        self._observer_session = Session("observe", health)
        self._command_session = Session("command", command)
        self._second_session = Session("second command", command)
        self._clone_session = Session("clone", command)
        self.heartbeat_session = maintenance_session(
            settings, "heartbeat", read_s=BLOCKED_COMMIT_S, keeps_waiting=True
        )
        self.marker_session = Session("marker", target(BLOCKED_COMMIT_S), keeps_waiting=True)

    @property
    def left_behind_count(self) -> int:
        """The number of threads that were still blocked when their caller's deadline passed."""
        return sum(each.left_behind_count for each in self._sessions())

    async def health(self) -> Status:
        """Make a durable local write, unless one was just made, and return the status.

        Raises `Unavailable` after the health timeout.
        """

        async with self._health_lock:  # A concurrent call would close this one's connection.
            is_write_due = self.clock.now_s() - self._wrote_at_s >= HEALTH_WRITE_EVERY_S

            def query(connection: Connection) -> Status:
                if is_write_due:
                    check_health(connection)
                    self.headroom.keep(connection)
                return self._read(connection)

            status = await self._observer_session.run(query, within_s=self._timing.health_s)
            if is_write_due:
                self._wrote_at_s = self.clock.now_s()
            return self._with_remembered_state(status)

    async def status(self) -> Status:
        """Read the status on the command connection, in order with the commands."""
        status = await self._command_session.run(self._read, within_s=self._timing.command_s)
        return self._with_remembered_state(status)

    async def exact_status(self) -> Status:
        """Like `status`, but wait for locked tables instead of using what is remembered of them.

        Only this reading can make the agent forget epoch rows that a truncation has removed, so
        call it before the log continues from there.
        """
        status = await self.run(lambda connection: self._read(connection, waits=True))
        return self._with_remembered_state(status, may_shrink=True)

    async def status_for_clone(self) -> Status:
        """Read the status on the clone server's connection, so as not to interrupt a command."""
        async with self._clone_status_lock:
            status = await self._clone_session.run(self._read, within_s=self._timing.command_s)
        return self._with_remembered_state(status)

    async def finish_health_check(self) -> None:
        """Wait for a check in progress, so that it does not mix earlier and later changes."""
        async with self._health_lock:
            return

    def _with_remembered_state(self, status: Status, *, may_shrink: bool = False) -> Status:
        """Replace what the tables say, or failed to say, with what the agent knows.

        That concerns the epoch rows, the last heartbeat and the excluded nodes. `may_shrink` says
        that the log's end is reliable, so that remembered epoch rows beyond it have been truncated.
        """
        self._heartbeat = status.heartbeat or self._heartbeat
        if status.has_read_accounts:
            self.excluded = status.excluded
        epochs = self.history.update(status, may_shrink=may_shrink)
        return replace(status, epochs=epochs, heartbeat=self._heartbeat, excluded=self.excluded)

    async def restore_tables(self, status: Status) -> None:
        """Repair primacy's tables on this server only. Receiving must be stopped."""

        def query(connection: Connection) -> None:
            damage = find_damage(connection, status.epochs)
            restore_tables(connection, damage, status.epochs, is_logged=False)

        await self.run(query)

    def _read(self, connection: Connection, *, waits: bool = False) -> Status:
        """Read the status, and make the received position durable.

        A replica that does not acknowledge skips most syncs of its relay log, but its reported
        position decides when it joins the sync set.
        """
        status = self._read_status(connection, waits=waits)
        if status.upstream and status.upstream.has_failed_to_write:
            self.relay_logs.note_server_failure(status.received_sequence)
        if status.received_sequence > status.applied_sequence:
            self.relay_logs.sync()
        return status

    def read_upstream(self, connection: Connection) -> Upstream | None:
        """Return the state of replication. MySQL overrides this and `_read_status`."""
        return read_upstream(connection)

    def _read_status(self, connection: Connection, *, waits: bool) -> Status:
        return read_status(connection, self._node, waits=waits)

    async def run[T](self, query: Query[T], *, within_s: float | None = None) -> T:
        """Run `query` on the command connection."""
        return await self._command_session.run(query, within_s=within_s or self._timing.command_s)

    def begin[T](self, query: Query[T]) -> asyncio.Future[T]:
        """Start `query` on the command connection. Pass the returned future to `end`."""
        return self._command_session.begin(query)

    async def end[T](self, answer: asyncio.Future[T]) -> T:
        """Wait for the result of `begin`."""
        return await self._command_session.end(answer, within_s=self._timing.command_s)

    async def execute(self, *statements: str) -> None:
        """Run statements in order on the command connection, ignoring their results."""

        def query(connection: Connection) -> None:
            for statement in statements:
                rows(connection, statement)

        await self.run(query)

    async def start_receiver(self, statement: str) -> None:
        """Run a statement that starts the receiver, under the lock of `wait_for_receiver_start`.

        `innodb_strict_mode` is turned off first, since appliers keep the global variables with
        which they start. It could only refuse what the primary has accepted, for example from a
        client that had turned it off.
        """
        lenient = f"SET GLOBAL {STRICT_MODE} = OFF"
        await self.run(lambda connection: self._under_start_lock(connection, lenient, statement))

    async def wait_for_receiver_start(self) -> None:
        """Wait until the server has finished any `start_receiver` whose caller has given up.

        The server completes a statement even after its connection was closed. A receiver could
        otherwise start after a seal, and acknowledge commits of the former primary.
        """
        await self.run(self._under_start_lock)

    def _under_start_lock(self, connection: Connection, *statements: str) -> None:
        # Applications cannot guess the name, so they cannot delay a failover with it.
        name = f"primacy-start-{login(self._settings.cluster_secret, 'start-lock').password}"
        if not integer(connection, "SELECT GET_LOCK(%s, %s)", name, self._timing.command_s):
            raise Unavailable(
                "the server is still starting its receiver", hint="It is hung or overloaded."
            )
        try:
            for statement in statements:
                rows(connection, statement)
        finally:
            if connection.open:
                rows(connection, "DO RELEASE_LOCK(%s)", name)

    async def run_on_second_session[T](self, query: Query[T]) -> T:
        """Run `query` on a second connection, for use while the command connection is busy."""
        return await self._second_session.run(query, within_s=self._timing.command_s)

    async def reload_tls(self) -> None:
        """Make the server read its certificate again."""

        def reload(connection: Connection) -> None:
            rows(connection, "SET SESSION sql_log_bin = 0")
            rows(connection, self._settings.dialect.reload_tls)

        await run_as_maintenance(self._settings, reload)

    def forget_connections(self) -> None:
        """Drop all connections, when the server has exited or is about to."""
        for session in self._sessions():
            session.reset()

    def _sessions(self) -> tuple[Session, ...]:
        sessions = (
            self._observer_session,
            self._command_session,
            self._second_session,
            self._clone_session,
        )
        return (*sessions, self.heartbeat_session, self.marker_session)
