"""The agent's connections to the local server.

Health checks, commands, cloning, heartbeats and markers each have a connection, so one that blocks
does not delay the others. Heartbeats and markers wait for their commits; the other connections are
closed when they miss a deadline.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace

from primacy.clock import Clock
from primacy.engines.mariadb.accounts import ADMIN, MAINTENANCE, login
from primacy.engines.mariadb.connection import Ask, Connection, Session, T, Target, rows
from primacy.engines.mariadb.logs import sync_relay_logs
from primacy.engines.mariadb.observe import EpochRow, Status, check_health, read_status
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mariadb.table_repair import restore_tables
from primacy.model import Epoch

HEALTH_WRITE_EVERY_S = 0.3
"""Each durable write costs an fsync; a look in between only reads."""

RESTORED_WITHIN_S = 10.0
"""A primary mends the history with each heartbeat; its successor does where it dies before that."""

BLOCKED_COMMIT_S = 24 * 3600.0
"""A commit may wait for its acknowledgement as long as an operator's night."""


def maintenance_session(
    settings: MariaDbSettings, purpose: str, *, read_s: float, keeps_waiting: bool = False
) -> Session:
    """A connection with all privileges, for what the agent's own account may not do."""
    target = Target(
        login=login(settings.cluster_secret, MAINTENANCE),
        where=settings.layout.socket,
        connect_s=settings.timing.connect_s,
        read_s=read_s,
    )
    return Session(purpose, target, keeps_waiting=keeps_waiting)


async def run_as_maintenance(settings: MariaDbSettings, ask: Ask[T]) -> T:
    """Run one step on a new connection that has all privileges."""
    session = maintenance_session(settings, "maintenance", read_s=settings.timing.command_s)
    try:
        return await session.run(ask, within_s=settings.timing.command_s)
    finally:
        session.reset()


class LocalServer:
    """Statements for the server of this node, over its unix socket."""

    def __init__(
        self, settings: MariaDbSettings, clock: Clock, noted: Callable[[], EpochRow | None]
    ) -> None:
        """`noted`: the newest epoch row that any agent of this node has seen in these data."""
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

        health, command = target(self._timing.health_s * 2), target(self._timing.command_s * 2)
        self._noted = noted
        self._asking_health = asyncio.Lock()
        self._asking_aside = asyncio.Lock()
        self._wrote_at_s = float("-inf")
        self._history: dict[Epoch, tuple[EpochRow, float]] = {}
        """What was in these data, and when last. A dump of all databases replaces it by an older
        one, until the primary restores it: meanwhile this node must not think less of its log than
        others do. Nor more, for long: what another cluster's dump has brought goes again."""
        self._observing = Session("observe", health)
        self._commanding = Session("command", command)
        self._helping = Session("second command", command)
        self._giving = Session("clone", command)
        self.beating = maintenance_session(
            settings, "heartbeat", read_s=BLOCKED_COMMIT_S, keeps_waiting=True
        )
        self.marking = Session("marker", target(BLOCKED_COMMIT_S), keeps_waiting=True)

    @property
    def left_behind_count(self) -> int:
        """Threads that hang, or have hung, in a call whose deadline has passed."""
        return sum(each.left_behind_count for each in self._sessions())

    async def health(self) -> Status:
        """A durable local write, unless one has just gone through, then the status. `Unavailable`
        past the health deadline."""

        async with self._asking_health:  # A second question would cut the first one's connection.
            is_write_due = self.clock.now_s() - self._wrote_at_s >= HEALTH_WRITE_EVERY_S

            def ask(connection: Connection) -> Status:
                if is_write_due:
                    self._check_health(connection)
                return self._read(connection)

            status = await self._observing.run(ask, within_s=self._timing.health_s)
            if is_write_due:
                self._wrote_at_s = self.clock.now_s()
            return self._with_history(status)

    async def status(self) -> Status:
        """The status alone, in the order of the commands."""
        status = await self._commanding.run(self._read, within_s=self._timing.command_s)
        return self._with_history(status)

    async def status_while_giving(self) -> Status:
        """The same for the clone door, which asks while commands run: a second question on their
        connection would cut the first one."""
        async with self._asking_aside:
            status = await self._giving.run(self._read, within_s=self._timing.command_s)
        return self._with_history(status)

    async def finish_health_check(self) -> None:
        """Wait for a check in progress, so that it does not mix earlier and later changes."""
        async with self._asking_health:
            return

    def forget_history(self) -> None:
        """These data lose a part of it, or are replaced."""
        self._history.clear()

    def _with_history(self, status: Status) -> Status:
        now_s = self.clock.now_s()
        seen = self._remembered() if status.lacks_tables else status.epochs
        self._history.update((row.epoch, (row, now_s)) for row in seen)
        self._history = {
            epoch: (row, seen_s)
            for epoch, (row, seen_s) in sorted(self._history.items())
            if now_s - seen_s <= RESTORED_WITHIN_S
        }
        return replace(status, epochs=tuple(row for row, _ in self._history.values()))

    def _remembered(self) -> list[EpochRow]:
        """For as long as nothing says otherwise."""
        noted = self._noted()
        known = [row for row, _ in self._history.values()]
        is_new = noted is not None and noted.epoch not in self._history
        return [*known, noted] if noted is not None and is_new else known

    async def restore_tables(self, status: Status) -> None:
        """For this server alone, with what it remembers. Nothing may be received meanwhile."""
        if status.lacks_tables:
            await self.run(lambda c: restore_tables(c, status.epochs, is_logged=False))

    def _read(self, connection: Connection) -> Status:
        """A replica that does not acknowledge skips most syncs of its relay log. Its reported
        position still decides when it joins the sync set, so that position is made durable here."""
        status = self._read_status(connection)
        if status.received_sequence > status.applied_sequence:
            sync_relay_logs(self._settings.layout.data)
        return status

    def _read_status(self, connection: Connection) -> Status:
        return read_status(connection, self._node)

    def _check_health(self, connection: Connection) -> None:
        check_health(connection)

    async def run(self, ask: Ask[T], *, within_s: float | None = None) -> T:
        """One step of a command."""
        return await self._commanding.run(ask, within_s=within_s or self._timing.command_s)

    def begin(self, ask: Ask[T]) -> "asyncio.Future[T]":
        """Start a step of a command; `end` gets its answer."""
        return self._commanding.begin(ask)

    async def end(self, answer: "asyncio.Future[T]") -> T:
        """The answer of a step that `begin` has started."""
        return await self._commanding.end(answer, within_s=self._timing.command_s)

    async def execute(self, *statements: str) -> None:
        """Statements without an answer, in order, on the command connection."""

        def ask(connection: Connection) -> None:
            for statement in statements:
                rows(connection, statement)

        await self.run(ask)

    async def aside(self, ask: Ask[T]) -> T:
        """A step while the command connection waits for its answer."""
        return await self._helping.run(ask, within_s=self._timing.command_s)

    def forget_connections(self) -> None:
        """The server has gone, or is about to."""
        for session in self._sessions():
            session.reset()

    def _sessions(self) -> tuple[Session, ...]:
        asking = (self._observing, self._commanding, self._helping, self._giving)
        return (*asking, self.beating, self.marking)
