"""The part of the engine interface (`engines/api.py`) that MariaDB and MySQL share.

One agent calls the engine, one command at a time. `observe`, `beat`, `write_marker` and `kill` may
be called at any moment, and `observe` returns within its deadline even if the server hangs.

This class holds little logic of its own. It builds the parts, and calls them in the right order:

- `_directory` manages the data directory, and `_process` the server's process under its guard.
- `_number` has the node's permanent number, from which its `server_id` is derived.
- `_lifecycle` starts and stops the server, and `_server` has the connections to it.
- `_source` does a primary's work, and `_scheduler` runs scheduled events only on the primary.
- `_receiver` controls a replica's threads and relay log, and `_follower` attaches it to a primary.
- `_stalled` disconnects a replica that is blocked while sending an acknowledgement.
- `_harmless` removes a replica's own statements from its log if they have changed no data.
- `_continuity` notices when the server's position no longer describes its data.
- `_clones` serves copies of the data to other nodes.
- `_seals` durably records which epochs the node has refused, followed and led, in its `notes`.
- `checks`, if the adapter has set it, knows whether statements have had the primary's result.
- `_upkeep` undoes harmful changes to the running server, and `_notices` reports such events.

To *salvage* is to apply what only the relay log holds. Data is *torn* if only a new copy can repair
it. To *overrule* an epoch is to apply its transactions although they do not match the rows, because
their author's data was wrong. `_server.changing` is a lock that is held while replication is
changed. `engines/api.py` has the full contract of the public methods.
"""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Protocol

from primacy.clock import Clock
from primacy.codes import FindingCode
from primacy.coordination.api import Store
from primacy.engines.activity import Activity
from primacy.engines.api import (
    COPIED,
    Branch,
    Capabilities,
    Checks,
    Diverged,
    Guardian,
    Observation,
    ProgressSink,
    ServerState,
)
from primacy.engines.damage import damaged_copy
from primacy.engines.guard.shutdown_trap import NOT_SET
from primacy.engines.installations import short_version
from primacy.engines.liveness import LivenessTracker
from primacy.engines.mariadb.activity import read_activity
from primacy.engines.mariadb.components import Components
from primacy.engines.mariadb.continuity import Continuity
from primacy.engines.mariadb.damage import COMPLAINT, InnoDbDamage
from primacy.engines.mariadb.diverged import Remembered, branch_of
from primacy.engines.mariadb.epoch_history import EpochHistory
from primacy.engines.mariadb.errors import is_about_the_account
from primacy.engines.mariadb.event_scheduler import Scheduler
from primacy.engines.mariadb.former_primary import position_in_files
from primacy.engines.mariadb.gtid import sequence_of
from primacy.engines.mariadb.harmless_writes import without_verdict
from primacy.engines.mariadb.log_retention import retain_log
from primacy.engines.mariadb.node_number import NodeNumber
from primacy.engines.mariadb.notices import Notices
from primacy.engines.mariadb.observe import Status
from primacy.engines.mariadb.overruling import Overruling
from primacy.engines.mariadb.planner_view import Known, observation
from primacy.engines.mariadb.server import run_as_maintenance
from primacy.engines.mariadb.settings import MariaDbSettings
from primacy.engines.mariadb.stalled_receiver import StalledReceiver
from primacy.engines.mariadb.tls import tls_files
from primacy.engines.mariadb.upkeep import Upkeep
from primacy.engines.node_state import NodeState, NodeStateFile
from primacy.engines.probe import probe_server
from primacy.engines.process import ServerProcess
from primacy.engines.seals import Seals, of_a_silent_server
from primacy.errors import Conflict, PrimacyError, Rejected, Unavailable
from primacy.model import ORIGIN, Epoch, Finding, NodeId, Position
from primacy.replication.pull.acks import AckOn
from primacy.runtime.tasks import background
from primacy.runtime.threads import to_its_end
from primacy.telemetry import Event, Sink, Value


class ResultChecks(Protocol):
    """What the engine needs of `verification.statements`."""

    def state(self) -> Checks | None: ...

    async def scan(self) -> None:
        """Note the statements that have been applied."""
        ...

    async def examine(self) -> None:
        """Note them, and look at their checks."""
        ...

    async def copy_from(self, donor: NodeId, fetch: Callable[[], Awaitable[str]]) -> str:
        """Call `fetch`, and raise `Unavailable` unless the donor was checked throughout."""
        ...


class BinlogEngine(ABC):
    """Manages one local server that replicates through a binary log."""

    capabilities: Capabilities
    components = Components()

    def __init__(
        self, settings: MariaDbSettings, clock: Clock, events: Sink, store: Store | None = None
    ) -> None:
        """`store` allocates node numbers; without it, the number in `settings` is used."""
        make = self.components
        self._number = NodeNumber(settings, store)
        self._notices = Notices(settings.node, clock, events)
        self._store = store
        self._settings = settings
        self._events = events
        self._directory = make.directory(settings)
        self.damage = InnoDbDamage(settings, clock, events)
        notes = NodeStateFile(settings.layout.notes, self.damage.report)
        self._seals = Seals(notes)
        history = EpochHistory(
            settings.layout.notes, notes, lambda: self._directory.is_clone_pending
        )
        self._server = make.server(settings, clock, history)
        self._upkeep = Upkeep(settings, self._server, self._notices)
        self._process = ServerProcess(
            settings.layout.guard,
            page=settings.page,
            port=settings.port,
            launcher=settings.launcher,
            unix_user=self._directory.unix_user,
            relay_log=str(settings.layout.data / "relay"),
        )
        self._receiver = make.receiver(settings, self._server, self._process, events, self._restart)
        self._overruling = Overruling(settings, self._server, self._receiver, self._seals)
        self._upkeep.is_overruling = lambda: notes.notes.overruled_epoch > 0
        self._upkeep.is_relayed = self._receiver.relay.serves
        self._stalled = StalledReceiver(settings.node, self._process, clock, events)
        self._follower = make.follower(settings, self._server, self._receiver, self._notices)
        self._scheduler = Scheduler(settings, self._notices)
        self._source = make.source(settings, self._server, self._scheduler, self._notices)
        self._continuity = Continuity(settings, self._seals, self._source, self._notices, self.kill)
        self._lifecycle = make.lifecycle(
            settings,
            directory=self._directory,
            notes=notes,
            process=self._process,
            server=self._server,
            number=self._number,
            notices=self._notices,
        )
        self._clones = make.clone_server(settings, self._server, self._receiver, events)
        self._harmless = make.harmless_writes(
            settings, self._server, self._directory, self._notices
        )
        self.upgrader = make.upgrader(settings, self._process, self._seals, self.stop, clock)
        self.writing = self._source.writing
        self.checks: ResultChecks | None = None
        self._examined = ORIGIN
        self._needs_salvage = False
        self._lacks_tables = False
        self._salvage_failure: str | None = None
        """The error of the last salvage since the server started."""
        self._liveness = LivenessTracker(clock, health_s=settings.timing.health_s)

    @property
    def guardian(self) -> Guardian | None:
        return self._process.guarded

    @property
    def notes(self) -> NodeState:
        return self._seals.notes

    async def activity(self) -> Activity:
        return await run_as_maintenance(self._settings, read_activity)

    async def attach(self) -> bool:
        """Take control of a server that is already running, and return whether there is one."""
        await to_its_end(self._directory.restore_old)
        self._bind_notes()
        is_found = await self._process.attach()
        # The step that may be due is the upgrade of the system tables after a change of version.
        if is_found and (self._lifecycle.is_step_due or await self._lifecycle.must_restart()):
            await self.stop()  # The next start completes what the previous agent began.
            return False
        if is_found:
            with suppress(Rejected):  # A server that still refuses the agent counts as hung.
                if await self._answers():
                    self._needs_salvage = await self._receiver.has_unapplied_relay_log()
                    await self._lifecycle.ask_settings()
        return is_found

    # -- observation

    async def observe(self) -> Observation:
        """Describe the server within a fixed time, with any findings about a failed start."""
        seen = await probe_server(
            self._directory.state(),
            self._process,
            observe=self._observe_once,
            silent=self._silent,
            watching=self._liveness,
            is_starting=lambda: self._lifecycle.is_starting,
        )
        seen = await self._with_checks(self.upgrader.installed.added_to(seen))
        error, failure = self._lifecycle.settings_error, self._lifecycle.outside_failure
        findings = [*seen.findings, *self._notices.current(), *self._lifecycle.setting_findings]
        if failure and seen.state is ServerState.STOPPED:
            remedy = (
                "Remove the cause; the agent keeps trying. If it is in the data and another node"
                f" is primary, run `primacy reinit {self._settings.node}`."
            )
            findings.insert(
                0,
                Finding(
                    "database",
                    "critical",
                    failure,
                    remedy,
                    is_problem=True,
                    code=FindingCode.START_FAILED,
                ),
            )
            seen = replace(seen, is_copy_useless=True)
        elif self._lifecycle.has_exited_for_outside_cause:
            seen = replace(seen, is_copy_useless=True)
        return replace(
            seen,
            is_disk_full=self._directory.is_full(),
            warnings=tuple(filter(None, (error, *seen.warnings))),
            findings=tuple(findings),
            settings_error=error,
            bin_dir=self.upgrader.bin_dir,
            local_objects=self._upkeep.audit.local_objects,
        )

    async def _with_checks(self, seen: Observation) -> Observation:
        """Add the state of the checks. Unchecked rows explain why the applier has stopped."""
        if self.checks is not None and seen.replication.mismatch:
            await self.checks.scan()
        if self.checks is None or (checks := self.checks.state()) is None:
            return seen
        is_lasting = checks.is_lasting or bool(checks.unchecked and seen.replication.mismatch)
        checks = replace(checks, examined=self._examined, is_lasting=is_lasting)
        findings = seen.findings
        if checks.problem:
            remedy = "End the session that locks the table, or repair or drop the table."
            message = f"{checks.problem}. No replica can take over meanwhile"
            code = FindingCode.UNREPLICATED_CHANGE
            findings += (
                Finding("database", "critical", message, remedy, is_problem=True, code=code),
            )
        return replace(seen, checks=checks, findings=findings)

    async def safeguards(self) -> object:
        return await self._upkeep.safeguards()

    async def _observe_once(self) -> Observation:
        """Run a health check and the repairs that follow it, and describe the server."""
        if self._lifecycle.is_step_due:
            return self._silent(ServerState.STOPPED, "its system tables are being upgraded")
        try:
            status, is_undecided = await self._health()
        except PrimacyError as error:
            may_repair = is_about_the_account(error) and not self._lifecycle.is_starting
            if not may_repair or not await self._upkeep.accounts.repair_now(error.what):
                raise
            status, is_undecided = await self._health()
        self._show_missing_trap()
        if reason := await self._why_unready(status):
            return self._silent(ServerState.STOPPED, reason)
        if reason := self._follower.relay_watch.check(status):
            return self._silent(ServerState.HUNG, reason)
        # `_continuity` notices a reset log or a replication filter, which falsify the position.
        is_settled = not (is_undecided or self._lifecycle.is_starting)
        if is_settled and not await self._continuity.check(status):
            raise Unavailable("the server's position cannot be trusted", hint="See the findings.")
        await self._scheduler.repair()
        await self._stalled.wake(status)
        await self._overruling.end_if_due(status)
        await self._upkeep.run(status, self._seals.notes.sealed_epoch)
        if status.lacks_tables and not self._lacks_tables:
            self._emit("own-tables-missing")
        self._lacks_tables = status.lacks_tables
        seen = replace(
            self._observation(status),
            findings=tuple(self._upkeep.findings),
            occupancy=self._upkeep.occupancy,
            version=short_version(status.version),
        )
        if is_undecided:
            # Do not report the replica as errant while its own writes may yet prove harmless.
            seen = without_verdict(seen)
        self._remember(status, seen)
        return seen

    def _show_missing_trap(self) -> None:
        """Warn if the guard cannot kill a primary that begins a shutdown (`shutdown.py`)."""
        guarded = self._process.guarded
        remedy = "If files ran out, raise fs.inotify.max_user_instances. Restart this database."
        for note in guarded.notes if guarded else ():
            if note.startswith(NOT_SET):
                self._notices.show(Finding("database", "warning", note, remedy))

    async def _why_unready(self, status: Status) -> str:
        """Return why a server that answers still counts as stopped, or an empty string."""
        if self._directory.is_clone_pending:
            return "the cloned server is still starting"
        if self._lifecycle.is_recreating_tables:
            return "its grant tables are being recreated"
        if await self._lifecycle.must_restart(status):
            if not (self._lifecycle.is_starting or self._server.changing.locked()):
                await self.kill()
            return "it must restart, because a schema change was interrupted"
        return ""

    async def _health(self) -> tuple[Status, bool]:
        """Run a health check. Also return whether a replica's own writes are being examined."""
        return await self._harmless.status()

    def _remember(self, status: Status, seen: Observation) -> None:
        """Persist the newest epoch row, to avoid reading the whole log once the server is down."""
        newest = status.newest_row
        row = None if newest is None else branch_of(newest)
        with suppress(OSError):  # If the disk is full, the next check tries again.
            self._seals.note(row=row, is_written_on=seen.is_errant)

    # -- server lifecycle

    async def initialise(self) -> None:
        """Create an empty database, unless there is data already."""
        state, _ = self._directory.state()
        if state is ServerState.STOPPED:
            return
        await self._number.get(is_bootstrap=True)
        await to_its_end(self._directory.make_empty)
        self._bind_notes()
        self._emit("database-initialised")

    async def reseed(self, seed: Path, epoch: Epoch) -> None:
        """Replace the data with a restore's output, and refuse epochs before `epoch`."""
        await self.kill()
        await to_its_end(self._directory.adopt_seed, seed)
        self.damage.note_new_data()
        self._bind_notes()
        self._needs_salvage = False
        self._seals.refuse_before(epoch)

    async def start(self, *, as_primary: bool) -> None:
        """Start the server read-only, or complete an earlier start if it is running.

        `as_primary` does not choose a role. It means only that the log is kept whole, so this class
        passes True for replicas too. With False, a former primary's unacknowledged commits may be
        truncated.
        """
        was_alive = self._process.is_alive()
        self._bind_notes()
        if not was_alive:
            if mark := self._directory.mark():
                await self.upgrader.check_start(mark.incarnation)
            self._forget_salvage()
            self._upkeep.reset()
        with self.damage.starting():
            await self._lifecycle.start(as_primary=as_primary)
        self._liveness.note_answer()
        self._needs_salvage = await self._receiver.has_unapplied_relay_log()
        if not was_alive:
            self._emit("database-started", needs_salvage=self._needs_salvage)

    async def _complete_start(self) -> None:
        """Finish an interrupted `start` after a crash, before anything uses or changes the data."""
        if self._has_unchecked_crash() and self._process.is_alive():
            await self.start(as_primary=True)
            self._seals.refuse_torn()

    def _has_unchecked_crash(self) -> bool:
        """Whether the checks after a crash are still due."""
        return False

    async def stop(self) -> None:
        with self._upkeep.suspended():
            await self._upkeep.finish()
            await self._lifecycle.stop()
        self._emit("database-stopped")

    async def kill(self) -> None:
        await self._lifecycle.kill()
        self._upkeep.reset()
        self._emit("database-killed")

    async def _restart(self) -> None:
        await self.kill()
        await self.start(as_primary=True)

    async def forget_old_data(self) -> None:
        await to_its_end(self._directory.forget_old)

    # -- as a replica

    async def salvage(self) -> None:
        await self._complete_start()
        try:
            async with self._upkeep.waiting_for_no_client():
                await self._receiver.salvage()
        except Unavailable as error:
            self._salvage_failure = f"the relay log cannot be replayed: {error.what}"
            raise
        self._forget_salvage()
        self._emit("relay-log-salvaged")

    def _forget_salvage(self) -> None:
        self._salvage_failure = None
        self._needs_salvage = False
        self._receiver.forget_stuck()

    async def overrule(self, epoch: Epoch) -> None:
        await self._complete_start()
        async with self._upkeep.waiting_for_no_client(), self._server.changing:
            await self._overruling.begin(epoch)
        self._forget_salvage()

    async def seal(self, epoch: Epoch) -> Observation:
        """Refuse epochs below `epoch`, stop receiving, and report the final position."""
        self._seals.seal(epoch)
        async with self._upkeep.waiting_for_no_client(), self._server.changing:
            seen = await self._stop_receiving()
        self._seals.refuse_torn()  # The checks after a crash may only just have run.
        self._seals.publish(seen.received)
        self._emit("sealed", epoch=epoch, received=str(seen.received), applied=str(seen.applied))
        return seen

    async def follow(
        self,
        primary: NodeId,
        epoch: Epoch,
        *,
        acknowledge: bool,
        upstream: NodeId | None = None,
    ) -> None:
        """Refuse epochs below `epoch`, and replicate from `primary` or through `upstream`."""
        if acknowledge and upstream not in (None, primary):
            raise Rejected(
                f"a replica that acknowledges must follow the primary, not {upstream}",
                hint=f"Follow {primary} directly.",
            )
        # These two calls only reject a name that is not a data node's.
        self._settings.peer(primary)
        self._settings.peer(upstream or primary)
        self._seals.follow(epoch)
        await self._complete_start()
        async with self._upkeep.waiting_for_no_client(), self._server.changing:
            attached = await self._follower.attach(
                primary, epoch, acknowledge=acknowledge, via=upstream
            )
        self._forget_salvage()
        # The position that the node published at its last seal still binds it: it may not seal with
        # a shorter log. Two parts are dropped, because the node may never get them back. The first
        # is what a truncation has removed from an epoch that the node itself led, and the second is
        # what the new primary's history lacks.
        after_truncation = self._seals.still_published(attached.own)
        self._seals.forget_primary_epoch(published=attached.still_published(after_truncation))
        self._emit("following", primary=primary, epoch=epoch, acknowledges=acknowledge)

    async def drain(self) -> None:
        """Wait until all that was received is applied, and look at the checks in it."""
        async with self._upkeep.waiting_for_no_client():
            await self._receiver.drain(within_s=self._settings.timing.drain_s)
            if self.checks is not None:
                status = await self._server.status()
                await self.checks.examine()
                self._examined = status.position_of(status.applied_sequence)

    async def save_diverged(self, branches: Sequence[Branch]) -> Diverged:
        """Save the stopped server's transactions that are not in the history of `branches`."""
        if self._process.is_alive():
            raise Conflict("the server is running", hint="Stop it before reading its logs.")
        await self._lifecycle.correct_log()
        notes = self._seals.notes
        known = Remembered(
            base=self._directory.base, row=notes.row, is_written_on=notes.is_written_on
        )
        with self.damage.reading_own_files():
            found = await self._save_diverged(branches, known)
        self._emit(
            "diverged-saved",
            epoch=found.epoch,
            count=found.count,
            own_count=found.own_count,
            path=found.path,
        )
        return found

    @abstractmethod
    async def _save_diverged(self, branches: Sequence[Branch], known: Remembered) -> Diverged:
        """Read the logs of the stopped server and save what the cluster's history lacks."""

    @abstractmethod
    async def _fetch(self, donor: NodeId, progress: ProgressSink) -> str:
        """Fill the incoming directory with a copy of the donor's data, and return its position."""

    async def clone(self, donor: NodeId, progress: ProgressSink) -> None:
        """Replace the data with a copy of the donor's. The server ends up stopped."""
        await self.clone_and_save(donor, progress, None)

    async def clone_and_save(
        self, donor: NodeId, progress: ProgressSink, save: Callable[[], Awaitable[None]] | None
    ) -> None:
        """Clone, and call `save` once the old server can confirm no more writes."""
        fetch = partial(self._fetch, donor, progress)
        try:
            gtid = await (self.checks.copy_from(donor, fetch) if self.checks else fetch())
        except Unavailable as error:
            if COMPLAINT.search(error.what):  # The backup program checks each page.
                raise damaged_copy(donor, error.what) from error
            raise
        progress(COPIED)
        await self._lifecycle.stop()
        if save is not None:
            await save()
        await to_its_end(self._directory.adopt_incoming, pending_gtid=gtid)
        self.damage.note_new_data()
        self._bind_notes()
        self._needs_salvage = False
        self._emit("database-cloned", donor=donor, position=gtid)

    @asynccontextmanager
    async def serve(self) -> AsyncIterator[None]:
        """Serve copies to other nodes and run the background tasks, until the context ends."""
        async with self._clones.open(), background(self._events, *self._background()):
            yield

    def _background(self) -> list[Coroutine[None, None, None]]:
        settings, clock = self._settings, self._server.clock
        work = [self._number.register(clock), self.damage.run(), self.damage.watch_log()]
        if self._store is not None:
            work.append(retain_log(settings, self._store, clock, lambda: self._continuity.log_end))
        if files := tls_files(settings):
            work.append(files.keep_current(self._reload_tls, clock, self._events))
        return work

    async def _reload_tls(self) -> None:
        if self._process.is_alive() or self._settings.layout.socket.exists():
            await self._server.reload_tls()

    # -- as a primary

    async def begin_epoch(self, epoch: Epoch, primary: NodeId) -> int:
        """Stop replicating, write the epoch row and return its sequence. Writes stay off."""
        async with self._upkeep.waiting_for_no_client(), self._server.changing:
            return await self._begin_epoch(epoch, primary)

    async def _begin_epoch(self, epoch: Epoch, primary: NodeId) -> int:
        self._seals.check_may_be_primary(epoch, primary, self._settings.node)
        status = await self._server.exact_status()
        # A repeated call finds its row already there.
        for row in status.epochs:
            if row.epoch == epoch and row.node == primary:
                self._seals.record_existing_epoch_row(epoch, row.sequence)
                return row.sequence
        if any(row.epoch >= epoch for row in status.epochs):
            raise Conflict(
                f"the log has an epoch row at or above {epoch}", hint="A new election is needed."
            )
        # The epoch row must not wait for an acknowledgement, since no replica follows yet.
        await self._source.be_silent(status)
        for node in sorted(status.excluded.intersection(self._settings.peers)):
            await self._source.admit(node)
        await self._receiver.detach()
        self._needs_salvage = False
        self._seals.lead(epoch)
        status = await self._server.exact_status()
        if status.errant:
            self._emit("errant-adopted", last=status.errant_text)
        await self._server.restore_tables(status)
        sequence = await self._source.write_epoch_row(epoch, status)
        self._seals.record_epoch_row(sequence)
        self._emit("epoch-begun", epoch=epoch, first_sequence=sequence)
        return sequence

    async def set_acks(self, acks: int, *, may_release: bool = False) -> None:
        await self._source.set_acks(acks, may_release=may_release)

    async def set_ack_on(self, ack_on: AckOn) -> None:
        if ack_on not in self.capabilities.ack_on:
            raise Rejected(
                f"ack_on = {ack_on}: {self.capabilities.name} supports only received",
                hint="The sqlite engine supports both values.",
            )
        await self._server.health()  # Nothing to change, but fail if no server is running.

    async def enable_writes(self) -> None:
        async with self._upkeep.waiting_for_no_client():
            await self._source.enable_writes()

    async def disable_writes(self) -> int:
        return await self._source.disable_writes()

    async def write_marker(self) -> int:
        return await self._source.write_marker()

    async def exclude(self, node: NodeId) -> None:
        await self._source.exclude(node)

    async def admit(self, node: NodeId) -> None:
        await self._source.admit(node)

    async def disconnect_unknown_replicas(self, accounts: Collection[str]) -> frozenset[str]:
        return await self._source.disconnect_unknown_replicas(accounts)

    async def demote(self) -> None:
        await self._source.demote()

    async def beat(self) -> None:
        await self._source.beat()

    # -- internals

    async def _stop_receiving(self) -> Observation:
        """Stop receiving, and return an observation that covers everything received.

        A hung server is killed first. The position of a stopped former primary is read from its
        files. Any other stopped server is started, with its log intact, so that its relay log
        counts too.
        """
        if self._process.is_alive() and not await self._answers():
            await self._lifecycle.kill()  # Everything that a hung server holds is on its disk.
        if not self._process.is_alive():
            if found := await position_in_files(self._seals.notes, self._log_end):
                position, text = found
                reason = "a former primary; position read from its logs"
                seen = self._silent(ServerState.STOPPED, reason)
                return replace(seen, received=position, applied=position, position_text=text)
            await self.start(as_primary=True)
        if self._directory.is_clone_pending:
            await self.start(as_primary=True)
        await self._complete_start()
        await self._server.wait_for_receiver_start()
        await self._receiver.stop_receiving()
        await self._receiver.prepare_salvage()
        self._needs_salvage = await self._receiver.has_unapplied_relay_log()
        if self._needs_salvage:
            await self._try_salvage()
        return self._observation(await self._receiver.sealed_status())

    async def _try_salvage(self) -> None:
        """Salvage the relay log, tolerating a failure if its end position is known.

        The node then cannot be promoted, but the others must know whether they have as much.
        """
        try:
            await self.salvage()
        except Unavailable:
            if not self._receiver.is_stuck:
                raise

    @abstractmethod
    async def _log_end(self) -> tuple[int, str]:
        """Return the last sequence in the logs of the stopped server, and its GTID position."""

    async def _answers(self) -> bool:
        if self._lifecycle.is_starting:
            raise Unavailable("the server is starting", hint="Try again.")
        return await self._liveness.answers(self._server.health)

    def _bind_notes(self) -> None:
        """Tie the node's recorded state to the present incarnation of the data.

        The epoch of a new clone is only in its tables, which cannot be read yet, so 0 is assumed.
        """
        mark = self._directory.mark()
        if mark is not None:
            current_position = Position(Epoch(0), self._sequence_of_copy(mark.pending_gtid))
            self._seals.bind(mark.incarnation, current_position=current_position)

    def _sequence_of_copy(self, position: str) -> int:
        """Return the sequence for a new clone's GTID position. MySQL overrides this."""
        return sequence_of(position)

    def _observation(self, status: Status) -> Observation:
        mark = self._directory.mark()
        refusal = self._follower.refusal
        upstream = self._follower.upstream_node(status.upstream)
        newest = status.newest_row
        primary = self._follower.primary or (upstream if newest is None else newest.node)
        known = Known(
            notes=self._seals.notes,
            incarnation=None if mark is None else mark.incarnation,
            needs_salvage=self._needs_salvage,
            salvage_failure=self._salvage_failure,
            upstream=upstream,
            is_cascaded=upstream not in (None, primary),
            is_unserved=self._follower.unserved_by is not None,
            refusal=None if refusal is None else refusal.why,
            heartbeat_age_s=self._liveness.heartbeat_age_s(status.heartbeat),
            has_old_data=self._directory.has_old_data,
        )
        return observation(self._receiver.with_stuck(status), known)

    def _silent(self, state: ServerState, reason: str) -> Observation:
        """Describe a server that cannot be queried, from what the node has recorded."""
        mark = self._directory.mark()
        return of_a_silent_server(
            self._seals.notes,
            state,
            reason,
            incarnation=None if mark is None else mark.incarnation,
            has_old_data=self._directory.has_old_data,
        )

    def _emit(self, name: str, **fields: Value) -> None:
        self._events(Event(name, {"node": self._settings.node, **fields}))
