"""The `Engine` implementation for SQLite, which controls a server process over a Unix socket.

A position is an epoch and a record's index. `received` is the log's durable end, and `applied` is
the position that the database stores. The calls have these effects on the server:

- `start`: it serves reads, but neither receives nor applies records, since its log may have
  diverged. After `save_diverged`, an unapplied tail is first truncated.
- `seal`: it stops receiving and reports the log's durable end. A server that is primary or hung is
  killed, and the agent reads its files.
- `follow`: it compares its log with the upstream's, and then receives and applies. A cascading
  replica cannot acknowledge.
- `drain`: it applies the rest of the log. `begin_epoch` also writes the epoch's record, and leaves
  writes disabled.
- `set_acks` and `set_ack_on`: commits wait until so many replicas have received or applied them.
- `disable_writes`: it gives the open transaction 0.5 s to finish, and waits for commits in flight.
- `demote`: it disconnects its clients and becomes idle, if the log has not grown since writes were
  disabled.

A server counts as hung if it or its disk does not respond within `health_s`, or if the outcome of
its last writes is in doubt. `observe` returns within that time in any case. `cluster/idleness.py`
has the longer intervals at which an idle cluster is observed.

`_seals` is the node's durable state (`engines/seals.py`), whose fields are its `notes`. It records
each epoch before the server acts in it. `shown` is the server's status.

The data is *unfit* if the log cannot be applied to it. The running server reports that as
`shown.must_clone`, and `notes.unfit` keeps the reason across restarts. `mismatch` is set too if the
cause is a record that does not match the rows, which is the only cause that `overrule` clears.

A server *rests* when it is neither primary nor following. Call one command at a time; `observe`,
`beat`, `write_marker` and `kill` may be called at any time.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import apsw

from primacy.clock import Clock
from primacy.engines.activity import LONG_S, Activity, OpenTransaction
from primacy.engines.api import (
    Branch,
    Diverged,
    Guardian,
    Observation,
    ProgressSink,
    ServerState,
)
from primacy.engines.capabilities import SQLITE
from primacy.engines.directory import FULL_BYTES
from primacy.engines.liveness import LivenessTracker
from primacy.engines.node_state import NodeStateFile
from primacy.engines.probe import probe_server
from primacy.engines.process import ServerProcess
from primacy.engines.seals import Seals, of_a_silent_server
from primacy.engines.sqlite import control
from primacy.engines.sqlite.client import ControlClient
from primacy.engines.sqlite.clone import CloneServer
from primacy.engines.sqlite.clone_download import fetch
from primacy.engines.sqlite.control import Receiving, RoleNow, Shown
from primacy.engines.sqlite.damage import SqliteDamage
from primacy.engines.sqlite.directory import Directory
from primacy.engines.sqlite.diverged import save_diverged
from primacy.engines.sqlite.files import cut_unapplied, log_end, on_disk
from primacy.engines.sqlite.lifecycle import Lifecycle
from primacy.engines.sqlite.local import LocalServer
from primacy.engines.sqlite.observation import (
    Known,
    applied_as_far_as_known,
    observation,
    stuck,
    unfit,
)
from primacy.engines.sqlite.rewinder import Rewinder
from primacy.engines.sqlite.settings import SqliteSettings
from primacy.errors import Conflict, Rejected, Unavailable
from primacy.model import ORIGIN, Epoch, Incarnation, NodeId
from primacy.replication.pull.acks import AckOn
from primacy.runtime.activity import is_loop_overloaded
from primacy.runtime.tasks import background
from primacy.runtime.threads import to_its_end
from primacy.telemetry import Event, Sink, Value

ATTACHES_WITHIN_S = 0.5
"""How long `follow` waits for the upstream. The receiver then keeps trying in the background."""
POLL_S = 0.01


class SqliteEngine:
    """One SQLite server on this host."""

    capabilities = SQLITE

    def __init__(self, settings: SqliteSettings, clock: Clock, events: Sink) -> None:
        self._settings = settings
        self._timing = settings.timing
        self._clock = clock
        self._events = events
        self.before_epoch: Callable[[Epoch], Awaitable[None]] | None = None
        """If set, it is awaited before this node begins an epoch as the primary."""
        self._directory = Directory(
            settings.layout,
            cluster=settings.cluster,
            node=settings.node,
            database=settings.database,
        )
        self.damage = SqliteDamage(settings, clock, events)
        self._seals = Seals(NodeStateFile(settings.layout.notes, self.damage.report))
        self._client = ControlClient(settings.layout.control)
        self._process = ServerProcess(
            settings.layout.guard,
            page=settings.page,
            port=settings.addresses[settings.node].port,
            launcher=settings.launcher,
        )
        self._lifecycle = Lifecycle(
            settings,
            directory=self._directory,
            seals=self._seals,
            process=self._process,
            client=self._client,
            clock=clock,
        )
        self._server = LocalServer(settings, self._client, self._incarnation)
        self._rewinder = Rewinder(settings, self._server, clock)
        self._clone_server = CloneServer(settings, self._server, clock=clock, events=events)
        self._watching = LivenessTracker(clock, health_s=settings.timing.health_s)
        self._found: Diverged | None = None
        """The result of `save_diverged`, kept until the server starts."""
        self._closed_at: int | None = None
        """The log's last index when writes were disabled, or None if they may be enabled."""

    @property
    def guardian(self) -> Guardian | None:
        return self._process.guarded

    async def activity(self) -> Activity:
        shown = await self._client.observe(within_s=self._timing.health_s)
        writing = OpenTransaction(shown.held_s, state="holds the write lock")
        return Activity(
            version=f"SQLite {apsw.sqlitelibversion()}",
            connections=shown.connections,
            long_transactions=(writing,) if shown.held_s >= LONG_S else (),
        )

    async def attach(self) -> bool:
        """Take control of a server that is already running, and return whether there is one."""
        await to_its_end(self._directory.restore_old)
        is_found = await self._process.attach()
        await self._bind_notes()
        return is_found

    # Status

    async def observe(self) -> Observation:
        seen = await probe_server(
            self._directory.state(),
            self._process,
            observe=self._observe_once,
            silent=self._silent,
            watching=self._watching,
            is_starting=lambda: self._lifecycle.is_starting,
            lacks_processors=is_loop_overloaded,
        )
        # The server refuses writes below its reserve, so another node should then take over.
        full_bytes = max(FULL_BYTES, self._settings.limits.reserve_bytes)
        return replace(seen, is_disk_full=self._directory.is_full(full_bytes=full_bytes))

    async def _observe_once(self) -> Observation:
        """Read the server's status, and save whether its database is *unfit* for its log."""
        shown = await self._server.shown()
        if shown.delay_s and (delay_s := self._settings.delay_s) not in (0, shown.delay_s):
            await self._client.do(control.SetDelay(delay_s=delay_s), within_s=self._timing.health_s)
        with suppress(OSError):  # On a full disk it is still reported, and saved later.
            why = unfit(shown, self._seals.notes)
            mismatch = shown.mismatch if shown.must_clone else self._seals.notes.mismatch
            self._seals.note(unfit=why, mismatch=mismatch if why else "")
        self.damage.observe(shown)
        reason = stuck(shown, health_s=self._timing.health_s)
        return self._silent(ServerState.HUNG, reason) if reason else self._observation(shown)

    # Server lifecycle

    async def initialise(self) -> None:
        """Create the database, from the configured seed if any, unless there is data already."""
        state, _ = self._directory.state()
        if state is ServerState.STOPPED:
            return
        await to_its_end(self._directory.make_empty, self._settings.seed)
        await self._bind_notes()
        self._emit("database-initialised")

    async def reseed(self, seed: Path, epoch: Epoch) -> None:
        """Replace the data with a restore's output, and refuse epochs before `epoch`."""
        await self.kill()
        await to_its_end(self._directory.adopt_seed, seed)
        self.damage.note_new_data()
        self._found = None
        await self._bind_notes()
        self._seals.refuse_before(epoch)

    async def start(self, *, as_primary: bool) -> None:
        self._lifecycle.check_startable()
        was_alive = self._process.is_alive()
        with self.damage.noticing():
            if not was_alive:
                self.damage.require_database()
                self.damage.before_start(self._lifecycle.last_output())
                await self._bind_notes()
                diverged = self._found
                # `parts_at` is the first record that the cluster's history lacks, or 0 if none.
                if diverged is not None and diverged.parts_at and not as_primary:
                    await self._cut(diverged)
            await self._lifecycle.start()
        self._found = None  # Cleared last, so that a retried start truncates again.
        self._watching.note_answer()
        if not was_alive:
            self._emit("database-started")

    async def _cut(self, found: Diverged) -> None:
        """Truncate the diverged records, unless some are applied and need a rewind or a clone."""
        # Record first that the log may be incomplete, so that the node cannot return as primary.
        self._seals.cut()
        is_cut = await cut_unapplied(self._settings, found)
        if is_cut:
            end = (await log_end(self._settings)).position
            published = min(end, self._seals.notes.published)
            # Any error may have concerned the truncated records.
            self._seals.note(published=published, unfit="")
        self._emit("parted-tail-cut" if is_cut else "parted-tail-applied", parts_at=found.parts_at)

    async def stop(self) -> None:
        await self._lifecycle.stop()
        self._emit("database-stopped")

    async def kill(self) -> None:
        await self._lifecycle.kill()
        self._emit("database-killed")

    async def forget_old_data(self) -> None:
        await to_its_end(self._directory.forget_old)

    # Replica operations

    async def salvage(self) -> None:
        """Does nothing, because everything received is already in the log."""

    async def overrule(self, epoch: Epoch) -> None:
        """Stop the server, so that its next start applies the records up to `epoch` regardless.

        For those records, it compares no schema hashes, old row values or results of statements. It
        skips a row that conflicts, and a statement that violates a constraint.

        Raises `Conflict` if that has been tried already.
        """
        is_repeated = self._seals.notes.overruled_epoch >= epoch
        await self._lifecycle.stop()
        self._seals.overrule(epoch)
        if is_repeated:
            raise Conflict(
                "a record still does not fit", hint="Run `primacy reinit` for this node."
            )

    async def seal(self, epoch: Epoch) -> Observation:
        self._seals.seal(epoch)
        with self.damage.noticing():
            seen = await self._final_observation()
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
        source = upstream or primary
        self._settings.check_peer(primary)
        self._settings.check_peer(source)
        if acknowledge and source != primary:
            raise Rejected(
                f"an acknowledgement to {source} would not count: {primary} is the primary",
                hint="Follow the primary itself.",
            )
        self._seals.follow(epoch)
        await self._end_drain()
        self._closed_at = None
        await self._server.follow(primary, epoch, acknowledge=acknowledge, upstream=source)
        self._seals.forget_primary_epoch(published=self._seals.notes.published)
        await self._attaches(source)
        self._emit("following", upstream=source, epoch=epoch, acknowledges=acknowledge)

    async def _attaches(self, source: NodeId) -> None:
        """Wait briefly for the upstream to respond. Raises `Conflict` if the logs diverge."""
        deadline_s = self._clock.now_s() + ATTACHES_WITHIN_S
        while True:
            upstream = (await self._server.shown()).upstream
            if upstream is not None and upstream.state is Receiving.DIVERGED:
                raise Conflict(
                    f"this log is no prefix of {source}'s: {upstream.reason}",
                    hint="Save the diverged transactions, then rewind or clone this node.",
                )
            is_waiting = upstream is not None and upstream.state is Receiving.CONNECTING
            if not is_waiting or self._clock.now_s() >= deadline_s:
                return
            await self._clock.sleep(POLL_S)

    async def drain(self) -> None:
        """Apply the whole log, which is authoritative since the caller holds the primary record."""
        role = (await self._server.shown()).role
        if role is RoleNow.PRIMARY:
            return  # Promotion has already applied it.
        if role is RoleNow.FOLLOWING:
            await self._server.rest()
        within_s = self._timing.drain_s
        with self._recording_mismatch():
            await self._server.do(control.Drain(within_s=within_s), within_s=within_s)

    async def save_diverged(self, branches: Sequence[Branch]) -> Diverged:
        """Save the stopped server's transactions that are not in the history of `branches`."""
        if self._process.is_alive():
            raise Conflict("the server is running", hint="Stop it before reading its log.")
        with self.damage.noticing():
            diverged = await save_diverged(self._settings, branches)
        self._found = diverged
        self._emit(
            "diverged-saved",
            epoch=diverged.epoch,
            count=diverged.count,
            own_count=diverged.own_count,
            path=diverged.path,
        )
        return diverged

    async def rewind(self, found: Diverged, primary: NodeId, epoch: Epoch) -> None:
        """Undo the diverged transactions, and compare the affected tables with the primary's."""
        self._settings.check_peer(primary)
        self._seals.check_not_refused(epoch)
        rewind = await self._rewinder.prepare(found)
        # From here until `mark_repaired`, an interruption leaves the node to be cloned.
        self._seals.mark_rewinding(epoch)
        await self._rewinder.reverse(rewind)
        self._seals.reset_to(rewind.current_position)  # The log's new end.
        await self._rewinder.compare(rewind, primary, epoch)
        self._seals.mark_repaired()
        self._emit("rewound", count=found.count, tables=len(rewind.tables))

    async def clone(self, donor: NodeId, progress: ProgressSink) -> None:
        """Replace the data with a copy of the donor's. The server ends up stopped."""
        damage: list[str] = []
        point = await fetch(
            self._settings,
            self._directory,
            donor,
            progress,
            clock=self._clock,
            events=self._events,
            on_damage=damage.append,
        )
        await self._lifecycle.stop()
        await to_its_end(self._directory.adopt_incoming)
        self.damage.note_new_data("".join(damage))
        self._found = None
        await self._bind_notes()
        self._emit("database-cloned", donor=donor, position=str(point.position))

    @asynccontextmanager
    async def serve(self) -> AsyncIterator[None]:
        """Serve clones and run checks within the block."""
        async with self._clone_server.open(), background(self._events, self.damage.run()):
            yield

    # Primary operations

    async def begin_epoch(self, epoch: Epoch, primary: NodeId) -> int:
        self._seals.check_may_be_primary(epoch, primary, self._settings.node)
        shown = await self._server.shown()
        if shown.role is RoleNow.PRIMARY and shown.epoch == epoch:
            sequence = await self._become_primary(epoch)
            self._seals.record_existing_epoch_row(epoch, sequence)
            return sequence
        if shown.durable.epoch >= epoch:
            raise Conflict(
                f"the log has records of epoch {shown.durable.epoch}", hint="Win a later epoch."
            )
        if self.before_epoch is not None:
            await self.before_epoch(epoch)
        if shown.role is RoleNow.FOLLOWING:
            await self._server.rest()
        self._seals.lead(epoch)
        self._closed_at = None
        sequence = await self._become_primary(epoch)
        self._seals.record_epoch_row(sequence)
        self._emit("epoch-begun", epoch=epoch, first_sequence=sequence)
        return sequence

    async def _become_primary(self, epoch: Epoch) -> int:
        """Promote the server, which first applies any records that were not drained."""
        with self._recording_mismatch():
            return await self._server.do(
                control.BecomePrimary(epoch=epoch), within_s=self._timing.drain_s
            )

    @contextmanager
    def _recording_mismatch(self) -> Iterator[None]:
        """Persist a `Rejected` from applying the log, which means that the data is unusable.

        Another node must then be elected, and the server's own record of the error is not durable.
        """
        try:
            yield
        except Rejected as error:
            self._seals.note(unfit=error.what)
            raise

    async def set_acks(self, acks: int, *, may_release: bool = False) -> None:
        acks_max = len(self._settings.addresses) - 1
        if not 0 <= acks <= acks_max:
            raise Rejected(
                f"acks = {acks}: there are {acks_max} other data nodes", hint="Ask for fewer."
            )
        ack_on = (await self._server.shown()).ack_on
        await self._server.do(control.SetAcks(acks=acks, ack_on=ack_on, may_release=may_release))

    async def set_ack_on(self, ack_on: AckOn) -> None:
        """Set when an acknowledgement counts.

        This may release waiting commits, since either setting satisfies the durability record.
        """
        acks = (await self._server.shown()).acks
        await self._server.do(control.SetAcks(acks=acks, ack_on=ack_on, may_release=True))

    async def enable_writes(self) -> None:
        shown = await self._server.shown()
        if shown.acks == 0:  # It may be unset if the previous agent died, so set it explicitly.
            await self.set_acks(0)
        self._closed_at = None
        await self._server.do(control.EnableWrites())

    async def disable_writes(self) -> int:
        within_s = self._timing.disable_writes_s
        self._closed_at = await self._server.do(
            control.DisableWrites(within_s=within_s), within_s=within_s
        )
        return self._closed_at

    async def write_marker(self) -> int:
        """Append a marker, and return its index without waiting for acknowledgements."""
        return await self._server.do(control.Marker())

    async def exclude(self, node: NodeId) -> None:
        await self._server.do(control.Exclude(node=node))

    async def admit(self, node: NodeId) -> None:
        await self._server.do(control.Admit(node=node))

    async def disconnect_unknown_replicas(self, accounts: Collection[str]) -> frozenset[str]:
        """Disconnects nothing, because only nodes with the cluster secret can attach."""
        self._emit("no-strangers", asked_for=" ".join(sorted(accounts)))
        return frozenset()

    async def demote(self) -> None:
        if self._closed_at is None:
            raise Conflict("writes are still enabled", hint="Call disable_writes first.")
        await self._server.do(control.Demote(index=self._closed_at))

    async def beat(self) -> None:
        await self._client.do(control.Beat(), within_s=self._timing.health_s)

    # Helpers

    async def _end_drain(self) -> None:
        """Cancel an abandoned drain, which would block `Follow`."""
        shown = await self._server.shown()
        if shown.under_way and shown.role is RoleNow.RESTING:
            await self._server.rest()

    async def _final_observation(self) -> Observation:
        """Stop receiving and report the final position.

        A primary is killed, so that commits in flight cannot proceed, and its position is read from
        disk.
        """
        if self._lifecycle.is_starting:
            raise Unavailable("the server is starting", hint="Try again.")
        if self._process.is_alive() and not await self._watching.answers(self._server.shown):
            await self._lifecycle.kill()
        if self._process.is_alive():
            shown = await self._server.shown()
            is_of_no_use = stuck(shown, health_s=self._timing.health_s)
            if shown.role is RoleNow.PRIMARY or is_of_no_use:
                await self._lifecycle.kill()
        if not self._process.is_alive():
            return await self._read_from_files()
        await self._server.rest()
        return self._observation(await self._server.shown())

    async def _read_from_files(self) -> Observation:
        """Read a stopped server's position from its files, without starting it."""
        self._lifecycle.check_startable()
        files = await on_disk(self._settings)
        end, notes = files.end, self._seals.notes
        # `led_from` is where this node's own last epoch began, so the log must reach that far.
        if end.index < notes.led_from and not notes.is_cut:
            raise Unavailable(
                f"the log ends at {end.index}, before its epoch {notes.led_epoch} began at"
                f" {notes.led_from}",
                hint="A part of it is missing. Clone this node.",
            )
        if files.unfit:  # Its seal still counts, but it cannot be promoted.
            self._seals.note(unfit=files.unfit, mismatch="")
            self.damage.report(files.damage)
        return replace(
            self._silent(ServerState.STOPPED, "no server process; read from its files"),
            received=end.position,
            applied=applied_as_far_as_known(
                self._seals.notes, end.position, files.applied.position
            ),
            position_text=str(end.position),
        )

    def _incarnation(self) -> Incarnation | None:
        mark = self._directory.mark()
        return None if mark is None else mark.incarnation

    async def _bind_notes(self) -> None:
        """If the data has a new incarnation, reset the durable state and record the log's end.

        A clone must not be mistaken for an empty database if the agent died before recording it.
        """
        incarnation = self._incarnation()
        if incarnation is None or incarnation == self._seals.notes.incarnation:
            return
        current_position = ORIGIN
        if not self._process.is_alive():
            try:
                current_position = (await log_end(self._settings)).position
            except Rejected as error:  # Nothing depends on this data yet, so treat it as empty.
                self._emit("log-unreadable", why=error.what)
        self._seals.bind(incarnation, current_position=current_position)

    def _observation(self, shown: Shown) -> Observation:
        known = Known(
            notes=self._seals.notes,
            incarnation=self._incarnation(),
            heartbeat_age_s=self._watching.heartbeat_age_s(shown.heartbeat),
            has_old_data=self._directory.has_old_data,
        )
        return observation(shown, known)

    def _silent(self, state: ServerState, reason: str) -> Observation:
        """Describe a stopped or hung server from the node's durable state."""
        return of_a_silent_server(
            self._seals.notes,
            state,
            reason,
            incarnation=self._incarnation(),
            has_old_data=self._directory.has_old_data,
        )

    def _emit(self, name: str, **fields: Value) -> None:
        self._events(Event(name, {"node": self._settings.node, **fields}))
