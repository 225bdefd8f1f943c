"""Undoes the changes to a running server that would break the guarantees or delay a failover.

The repairs run after a health check, at most five times a second. One that fails is tried again in
the next round and never makes the server count as hung.

A round restores primacy's accounts (`account_repair.py`) and the server's variables (`drift.py`),
ends waits for locks that hold up replication (`blockers.py`), and disconnects the clients that
bypass a primary's router (`direct_clients.py`). It also collects the findings of `audit.py`, which
are the faults that the agent cannot repair.

A replica's *receiver* (the I/O thread) writes the relay log, and its *applier* (the SQL thread)
runs it. `status.upstream` is its replication channel, or None. `server.changing` is the lock under
which that channel is changed. The *acknowledgement relay* is a local proxy through which a receiver
normally connects. It syncs the relay log before each acknowledgement, so only a receiver that
connects directly needs the variable `sync_relay_log`.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress

from primacy.engines.mariadb.account_repair import AccountRepair
from primacy.engines.mariadb.accounts import is_own_account
from primacy.engines.mariadb.audit import Audit
from primacy.engines.mariadb.blockers import (
    end_blocking_clients,
    end_position_deadlock,
    end_wait_for_prepared,
    kill,
)
from primacy.engines.mariadb.connection import Connection, rows, value
from primacy.engines.mariadb.direct_clients import DirectClients
from primacy.engines.mariadb.drift import repair_drift, required_variables
from primacy.engines.mariadb.errors import NOT_IN_THE_DATA
from primacy.engines.mariadb.notices import Notices
from primacy.engines.mariadb.observe import Status, Upstream, is_read_only, semi_sync_counters
from primacy.engines.mariadb.server import LocalServer, maintenance_session, run_as_maintenance
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.occupancy import Occupancy
from primacy.errors import PrimacyError
from primacy.model import Epoch, Finding
from primacy.runtime.tasks import background, start_task

EVERY_S = 0.18
REPLICA_EVERY_S = 2.0
CLIENTS_EVERY_S = 0.9
XA_WAIT_S = 10.0
"""A replica that has applied nothing for this long may be waiting for a prepared transaction."""
_LEAVE_IT = "Do not change this variable. Writes made while it was changed were not protected."


class Upkeep:
    """Runs the repairs for the local server."""

    def __init__(self, settings: MariaDbSettings, server: LocalServer, notices: Notices) -> None:
        self._settings = settings
        self._server = server
        self._clock = server.clock
        self._notices = notices
        self.accounts = AccountRepair(settings, server, server.clock, notices)
        self.audit = Audit(settings, server.clock, notices.events)
        self._session = maintenance_session(settings, "upkeep", read_s=settings.timing.command_s)
        self._direct_clients = DirectClients(settings.port, settings.direct_clients)
        self._required: Mapping[str, str] = {}
        self._safeguards: object = ""
        """The last result of `safeguards`, which stands while repairs use the connection."""
        self._ran_s = self._replica_ran_s = self._clients_ran_s = float("-inf")
        self.is_overruling: Callable[[], bool] = lambda: False
        """Whether the agent has told the applier to pass over rows that do not match, because their
        primary's data was wrong (`overruling.py`). The engine sets this."""
        self.is_relayed: Callable[[Upstream], bool] = lambda _: False
        """Whether a receiver uses the acknowledgement relay. The engine sets this too."""
        self._is_suspended = False
        self._stalled: tuple[int, float] | None = None
        """During a change of primary: the applied sequence, and when it was reached."""
        self._last_applied = -1
        self._xa_check_due_s = 0.0
        """When to look for a blocking XA transaction, unless the applier passes `_last_applied`."""
        self._search: asyncio.Task[None] | None = None
        self.findings: list[Finding] = []
        self.occupancy: Occupancy | None = None

    @asynccontextmanager
    async def waiting_for_no_client(self) -> AsyncIterator[None]:
        """During the block, disconnect a replica's clients if a lock keeps the agent waiting.

        It surrounds each step that changes the node's role or upstream. It does not rely on health
        checks, which a blocked replication command can block in turn.
        """

        async def watch() -> None:
            while True:
                await self._clock.sleep(self._settings.timing.lock_wait_s)
                with suppress(PrimacyError):
                    self._report(await run_as_maintenance(self._settings, end_blocking_clients))

        async with background(self._notices.events, watch()):
            yield

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Leave the server alone, because a shutdown changes variables on purpose."""
        self._is_suspended = True
        try:
            yield
        finally:
            self._is_suspended = False
            self.reset()

    async def finish(self) -> None:
        """Wait for a round of repairs that is under way."""
        while self._session.is_busy:
            await self._clock.sleep(EVERY_S / 10)

    def reset(self) -> None:
        """Forget the server, which has stopped or is about to start."""
        if self._search is not None:
            self._search.cancel()
        self._session.reset()
        self.accounts.reset()
        self.audit.reset()
        self._stalled = None
        self._last_applied, self._xa_check_due_s = -1, 0.0
        self._required = {}
        self.findings, self.occupancy = [], None

    def look_for_deadlock(self) -> None:
        """After a failed health check, end a deadlock of the applier in the background.

        A deadlocked applier can hold the table of accounts, and so block the health checks.
        """

        async def search() -> None:
            with suppress(PrimacyError):
                await run_as_maintenance(self._settings, end_position_deadlock)

        if self._search is None or self._search.done():
            self._search = start_task(self._notices.events, search())

    async def run(self, status: Status, sealed_epoch: Epoch) -> None:
        """Do one round after a health check, unless one is running or has just run.

        It repairs the accounts and variables, and ends the waits that hold up replication. On a
        replica that is receiving from the cluster, it then also repairs the applier.
        """
        now_s = self._clock.now_s()
        if self._is_suspended:
            return
        self.findings = self.audit.findings(status)
        if now_s - self._ran_s < EVERY_S or self._session.is_busy:
            return
        self._ran_s = now_s
        self.accounts.watch(status)
        within_s = self._settings.timing.health_s / 2
        with suppress(PrimacyError, OSError):
            for report in await self._session.run(self._repair_drift, within_s=within_s):
                self._notices.add_event("setting-repaired", report, remedy=_LEAVE_IT)
        with suppress(PrimacyError, OSError):
            if now_s - self._clients_ran_s >= CLIENTS_EVERY_S:
                self._clients_ran_s = now_s
                if not status.is_read_only:
                    await self._end_direct_clients(within_s)
                measure = self._server.headroom.occupancy
                self.occupancy = await self._session.run(measure, within_s=within_s)
        with suppress(PrimacyError):
            if self._is_stalled(status, sealed_epoch):
                self._report(await self._session.run(end_blocking_clients, within_s=within_s))
        with suppress(PrimacyError):
            await self._end_wait_for_prepared(status)
        upstream = status.upstream
        if upstream is None or upstream.is_io_stopped or not is_own_account(upstream.user):
            return
        is_delay_wrong = upstream.delay_s != self._settings.delay_s
        is_due = is_delay_wrong or now_s - self._replica_ran_s >= REPLICA_EVERY_S
        if is_due and not self._server.changing.locked():
            self._replica_ran_s = now_s
            with suppress(PrimacyError):
                async with self._server.changing:
                    await self._repair_replica(upstream, is_delay_wrong=is_delay_wrong)

    async def safeguards(self) -> object:
        """Return a value that changes whenever a setting that protects commits does.

        An idle agent makes few health checks. It compares this cheap reading in between, and makes
        one as soon as it differs. The reading has `read_only`, the switches of semi-synchronous
        replication for a replica (`ack_switch`) and a primary (`wait_switch`), the variables of
        `drift.py`, and on a primary the state of its acknowledgements.
        """
        dialect = self._settings.dialect
        names = ["read_only", dialect.ack_switch, dialect.wait_switch, *self._required]
        if dialect.engine == "mysql":
            names.append("rpl_semi_sync_source_wait_for_replica_count")
        # One column is much cheaper to decode than twenty.
        statement = f"SELECT CONCAT_WS(' ', {', '.join(f'@@global.{name}' for name in names)})"

        def query(connection: Connection) -> object:
            variables = str(value(connection, statement))
            if is_read_only(variables.partition(" ")[0]):
                return variables
            counters = semi_sync_counters(connection)
            return variables, counters.get("source_status"), counters.get("source_clients")

        if not (self._session.is_busy or self._is_suspended):
            current = await self._session.run(query, within_s=EVERY_S)
            if current != self._safeguards:
                self._ran_s = float("-inf")  # The health check that follows must not skip repairs.
            self._safeguards = current
        return self._safeguards

    async def _end_direct_clients(self, within_s: float) -> None:
        def query(connection: Connection) -> list[str]:
            found = self._direct_clients.find(connection)
            for client in found:
                kill(connection, client.session)
            return sorted({client.label for client in found})

        for label in await self._session.run(query, within_s=within_s):
            self._notices.add_event(
                "direct-client-ended",
                f"{label} was disconnected, because it bypassed the routers",
                remedy="Connect it to a router's port, or list its network in"
                " router.direct_clients.",
                check="writers",
            )

    async def _end_wait_for_prepared(self, status: Status) -> None:
        """Stop an applier that has waited `XA_WAIT_S` for a prepared XA transaction.

        The applier may also be working off its relay log for a change of primary.
        """
        now_s = self._clock.now_s()
        if status.applied_sequence != self._last_applied or not status.is_read_only:
            self._last_applied = status.applied_sequence
            self._xa_check_due_s = now_s + XA_WAIT_S
        if now_s < self._xa_check_due_s:
            return
        self._xa_check_due_s = now_s + REPLICA_EVERY_S
        if await self._session.run(end_wait_for_prepared, within_s=self._settings.timing.health_s):
            self._notices.add_event(
                "xa-wait-ended",
                "replication waited for a prepared XA transaction that ends only later in the log,"
                " so the applier was stopped and this node needs a new copy",
                remedy="Give each table that XA transactions change a primary key, and then run"
                " `primacy backup create`: a restore cannot pass that point either.",
            )

    def _repair_drift(self, connection: Connection) -> list[str]:
        self._required = self._required or required_variables(connection, self._settings)
        required = self._required
        if self.is_overruling():  # The agent itself has set `slave_exec_mode` to IDEMPOTENT.
            required = {name: it for name, it in required.items() if "exec_mode" not in name}

        def receives_directly() -> bool:
            upstream = self._server.read_upstream(connection)
            return not (upstream is None or upstream.is_io_stopped or self.is_relayed(upstream))

        ack_switch = self._settings.dialect.ack_switch
        return repair_drift(connection, required, ack_switch, receives_directly)

    async def _repair_replica(self, upstream: Upstream, *, is_delay_wrong: bool) -> None:
        """Restore the configured delay, retry a stopped applier, and turn scheduled events off.

        The receiver must be running, or starting the applier would discard the relay log.
        """
        dialect = self._settings.dialect

        def query(connection: Connection) -> bool:
            current = self._server.read_upstream(connection)
            if current is None or current.is_io_stopped:
                return False
            for statement in dialect.set_delay if is_delay_wrong else ():
                rows(connection, statement.format(self._settings.delay_s))
            # These errors, such as a deadlock or a full disk, are not caused by the data.
            if current.sql_error_code in NOT_IN_THE_DATA and not is_delay_wrong:
                rows(connection, "START REPLICA SQL_THREAD")
            runs_events = value(connection, "SELECT @@global.event_scheduler") == "ON"
            if runs_events:
                rows(connection, "SET GLOBAL event_scheduler = OFF")
            end_position_deadlock(connection)
            return runs_events

        if await self._session.run(query, within_s=self._settings.timing.health_s / 2):
            self._notices.add_event(
                "setting-repaired",
                "event_scheduler was switched on, which could write to this replica; it is off",
                remedy=f"Set it in [{dialect.engine}.settings]. Events then run on the primary.",
            )
        if is_delay_wrong and not self._settings.delay_s:
            self._notices.add_event(
                "setting-repaired",
                f"replication was delayed by {upstream.delay_s} s, which would delay a failover;"
                " the delay was removed",
                remedy=f"For a delayed replica, set nodes.{self._settings.node}.delay_s.",
            )

    def _is_stalled(self, status: Status, sealed_epoch: Epoch) -> bool:
        """Return whether a change of primary has made no progress here for `lock_wait_s`."""
        applied = status.position_of(status.applied_sequence)
        now_s = self._clock.now_s()
        # A node seals for the next epoch in an election. The change is over once it has that epoch.
        if applied.epoch >= sealed_epoch:
            self._stalled = None
            return False
        if self._stalled is None or self._stalled[0] != applied.sequence:
            self._stalled = applied.sequence, now_s
        return now_s - self._stalled[1] >= self._settings.timing.lock_wait_s

    def _report(self, ended: list[str]) -> None:
        if ended:
            self._notices.add_event(
                "blocking-clients-ended",
                f"a client's lock delayed a change of primary; disconnected {', '.join(ended)}",
                remedy="Run the interrupted report or backup again.",
            )
