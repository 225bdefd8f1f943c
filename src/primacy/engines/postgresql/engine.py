"""The `Engine` implementation for PostgreSQL. `primacy.engines.api` documents its methods.

It builds the parts, and calls them in the right order. `server` runs the process, `_primary` and
`_standby` do the work of each role, and `_seals` durably records the epochs that the node has
refused, followed and led. Two properties of PostgreSQL shape the methods. A primary can become a
standby only by a restart. And each epoch has a timeline of its own, so a standby that was heading
for a timeline which it never reached is restarted before it takes another role.

`to_its_end` runs a blocking call in a thread, and finishes it even if the caller is cancelled.

A primary is *open* while it admits clients, and *closed* otherwise. In a *handover*, it shuts down
cleanly for a switchover. Sequences are positions in the WAL.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

from primacy.clock import Clock
from primacy.engines.activity import Activity
from primacy.engines.api import Branch, Diverged, Guardian, Observation, ProgressSink, ServerState
from primacy.engines.capabilities import POSTGRESQL
from primacy.engines.postgresql import diverged, unlogged
from primacy.engines.postgresql.activity import read_activity
from primacy.engines.postgresql.collations import CollationWatch
from primacy.engines.postgresql.damage import PageDamage
from primacy.engines.postgresql.handover import Handover
from primacy.engines.postgresql.log_checks import HidingDefaults
from primacy.engines.postgresql.maintenance import Maintenance
from primacy.engines.postgresql.observer import Observer
from primacy.engines.postgresql.occupancy import check_occupancy
from primacy.engines.postgresql.primary import Primary
from primacy.engines.postgresql.provisioning import Fill, Provisioner
from primacy.engines.postgresql.server import Server
from primacy.engines.postgresql.settings import PostgresSettings
from primacy.engines.postgresql.standby import Standby, Target
from primacy.engines.postgresql.unreplicated import LOOK_EVERY_S, UnreplicatedCommits
from primacy.engines.postgresql.upgrade.converter import PostgresConverter
from primacy.engines.postgresql.upgrade.upgrader import PostgresUpgrader
from primacy.engines.postgresql.upgrade.workspace import end_conversion
from primacy.errors import Conflict, PrimacyError, Rejected, Unavailable
from primacy.model import ORIGIN, Epoch, NodeId
from primacy.replication.pull.acks import AckOn
from primacy.runtime.tasks import background, task_failed
from primacy.runtime.threads import to_its_end
from primacy.telemetry import Event, Sink

REPAIR_EVERY_S = 0.5
MAINTAIN_EVERY_S = 1.0
MIRROR_EVERY_S = 5.0
CHECKSUMS_EVERY_S = 2.0
COLLATIONS_EVERY_S = 20.0


class PostgresEngine:
    """One PostgreSQL server on this host. Use it inside `serve`, from one event loop."""

    capabilities = POSTGRESQL

    def __init__(self, settings: PostgresSettings, clock: Clock, events: Sink) -> None:
        self.server = server = Server(settings, clock, events)
        self._settings = settings
        self._events = events
        self._seals = server.seals
        self._directory = settings.data_directory()
        self.damage = PageDamage(server, events)
        self._seals.on_damage(self.damage.report)
        self._primary = Primary(server)
        self._standby = Standby(server)
        self.upkeep = Maintenance(server)
        self._collations = CollationWatch(server)
        self._handover = Handover(server, self._primary)
        self._provisioner = Provisioner(server, self._standby, self._directory)
        self._observer = Observer(server, self._primary, self._standby, self._directory)
        self.upgrader = PostgresUpgrader(server)
        self.converter = PostgresConverter(
            server,
            standby=self._standby,
            handover=self._handover,
            provisioner=self._provisioner,
            upgrader=self.upgrader,
        )

    @asynccontextmanager
    async def serve(self) -> AsyncIterator[None]:
        """Run the background tasks. Leaving the context does not stop the server."""
        work = [
            self._repeat(self._repair_standby, REPAIR_EVERY_S),
            self._repeat(self.upkeep.run_once, MAINTAIN_EVERY_S),
            self._repeat(self._primary.pace_consumers, MAINTAIN_EVERY_S),
            self._repeat(self._primary.admit_readers, MAINTAIN_EVERY_S),
            self._repeat(lambda: check_occupancy(self.server), MAINTAIN_EVERY_S),
            self._repeat(self.upkeep.checkpoint_new_timeline, MAINTAIN_EVERY_S),
            self._repeat(self.upkeep.mirror_upstream, MIRROR_EVERY_S),
            self._repeat(self.upkeep.failover_slots.discard_stale_copies, MIRROR_EVERY_S),
            self._repeat(self._collations.refresh, COLLATIONS_EVERY_S),
            self._repeat(self.damage.look, CHECKSUMS_EVERY_S),
            self._repeat(UnreplicatedCommits(self.server).look, LOOK_EVERY_S),
            self._repeat(HidingDefaults(self.server).remove, MAINTAIN_EVERY_S),
            self.damage.run(),
        ]
        if files := self._settings.tls_files:
            work.append(files.keep_current(self._reload, self.server.clock, self._events))
        try:
            async with background(self._events, *work):
                yield
        finally:
            self.server.close_connections()

    async def _repeat(self, step: Callable[[], Awaitable[None]], every_s: float) -> None:
        """Run a step regularly while the server is up. A repeated error is reported only once."""
        last_error = ""
        while True:
            await self.server.clock.sleep(every_s)
            try:
                is_changing = self.server.is_starting or self.server.has_handed_over
                if self.server.process.is_alive() and not is_changing:
                    await step()
            except (PrimacyError, OSError) as error:
                if str(error) != last_error:
                    last_error = str(error)
                    self._events(Event("postgresql-upkeep-failed", {"reason": last_error}))
            except Exception as error:  # noqa: BLE001 - the next round may meet other data.
                if repr(error) != last_error:
                    last_error = repr(error)
                    self._events(task_failed(step.__qualname__, error))

    async def _repair_standby(self) -> None:
        await self._standby.repair()
        await self.upgrader.restart_for_receiver(self._standby)

    async def _reload(self) -> None:
        """Make a running server read its files again, such as new certificates."""
        if self.server.process.is_alive():
            await self.server.configure()

    @property
    def guardian(self) -> Guardian | None:
        return self.server.process.guarded

    async def attach(self) -> bool:
        """Clean up interrupted work, and take over a running server. Returns False if none runs."""
        await to_its_end(self._directory.restore_old)
        if self.server.layout.upgrade.exists():
            await end_conversion(self._settings)
        mark = self._directory.mark()
        if mark is not None and self._directory.state()[0] is ServerState.STOPPED:
            # Discard the saved replication state if it describes data that has been replaced.
            await to_its_end(self._seals.bind, mark.incarnation, current_position=ORIGIN)
        is_running = await self.server.attach()
        await to_its_end(self.upkeep.read_kept_files)
        if not is_running:
            return False
        self._standby.resume()
        with suppress(PrimacyError, OSError):  # A hung server or a full disk shows in `observe`.
            await to_its_end(self.server.make_directories)
            async with asyncio.timeout(self._settings.health_s):
                await self.server.configure(holds_commits=False)
                await self.server.check_reload()
                await self.server.ask_settings()
                await self._standby.find_end_if_detached()
                await self.upkeep.read_slots()
        return True

    async def observe(self) -> Observation:
        seen, upgrader = await self._observer.observe(), self.upgrader
        return replace(
            upgrader.installed.added_to(seen),
            collations=self._collations.current,
            bin_dir=upgrader.bin_dir,
            local_objects=self.upkeep.local_objects,
        )

    async def activity(self) -> Activity:
        return await read_activity(self.server.sql)

    async def initialise(self, fill: Fill | None = None) -> None:
        """Create an empty database, or start the cluster from the data that `fill` provides."""
        await self._provisioner.initialise(fill)

    async def reseed(self, seed: Path, epoch: Epoch) -> None:
        await self._provisioner.reseed(seed, epoch)
        self.upkeep.forget_local_objects()
        await to_its_end(self._seals.refuse_before, epoch)

    async def clone(self, donor: NodeId, progress: ProgressSink) -> None:
        with self.damage.cloning(donor):
            await self._provisioner.clone(donor, progress)
        self.upkeep.forget_local_objects()

    async def start(self, *, as_primary: bool) -> None:  # noqa: ARG002  # Only `rewind` removes WAL.
        state, reason = self._directory.state()
        if state is not ServerState.STOPPED:
            raise Conflict(reason, hint="Initialise or clone the node first.")
        self._seals.refuse_torn()
        if self.server.has_handed_over:
            await self.server.kill()
        if not self.server.process.is_alive():
            self._standby.target = None
            await self.upgrader.require_major(self.server.version)
        with self.damage.starting(), self.damage.reading_own_files():
            await self.server.start()
        await self.upgrader.refresh()
        await self.server.ask_settings()
        self._observer.liveness.note_answer()

    async def stop(self) -> None:
        # A primary's shutdown checkpoint would be WAL that its successor does not have.
        await (self.server.kill() if self.server.role.is_primary else self.server.stop())

    async def kill(self) -> None:
        await self.server.kill()

    async def forget_old_data(self) -> None:
        await to_its_end(self._directory.forget_old)

    async def salvage(self) -> None:
        """Do nothing: recovery replays all received WAL by itself."""

    async def overrule(self, epoch: Epoch) -> None:
        """Do nothing: a standby replays pages without comparing them, so it has no mismatch."""

    async def seal(self, epoch: Epoch) -> Observation:
        """Durably refuse epochs below `epoch`, stop receiving, and report the end of the WAL.

        A standby that could be promoted keeps running. Any other server is killed, and its WAL is
        read from the disk.
        """
        server = self.server
        self._directory.check_is(ServerState.STOPPED)
        await to_its_end(self._seals.seal, epoch)
        self._standby.target = None
        end = await self._detach_if_promotable()
        if end is None:
            await server.kill()
            await self.upgrader.require_major(server.version)
            end = await server.wal.end()
        received = server.wal.position(end)
        await to_its_end(self._seals.publish, received)
        return replace(await self.observe(), received=received)

    async def _detach_if_promotable(self) -> int | None:
        """Return the end of the WAL, or None if the server has to be stopped to be sealed."""
        server, health_s = self.server, self._settings.health_s
        with suppress(Unavailable, Conflict, OSError):
            answers = await self._observer.liveness.answers(lambda: server.sample(health_s))
            if answers and not server.role.is_primary:
                end = await self._standby.detach()
                # A standby that targets a timeline without having reached it would write a wrong
                # history file when promoted. The next start removes that timeline's files.
                return None if server.wal.later_files(end) else end
        return None

    async def follow(
        self, primary: NodeId, epoch: Epoch, *, acknowledge: bool, upstream: NodeId | None = None
    ) -> None:
        """Stream from `upstream`, or else from the primary. A former primary is restarted first."""
        source = upstream or primary
        for node in (primary, source):
            # This raises `Rejected` for an unknown node.
            self._settings.peer(node)
        if acknowledge and source != primary:
            raise Rejected("a cascading replica cannot acknowledge", hint="Follow the primary.")
        self.server.require_running()
        self._seals.check_not_refused(epoch)
        if self.server.role.is_primary:
            await self.demote()
            await self.start(as_primary=True)
        # `target` is the upstream that the standby was last told to follow. `later_files` are the
        # files of timelines beyond the one on which its WAL ends.
        is_new_epoch = self._standby.target is None or self._standby.target.epoch != epoch
        if is_new_epoch and self.server.wal.later_files(await self._standby.detach()):
            await self.server.kill()  # It targets a timeline that may have been abandoned.
            await self.start(as_primary=True)
        await to_its_end(self._seals.follow, epoch)
        await to_its_end(self._seals.forget_primary_epoch, published=self._seals.notes.published)
        await self._standby.follow(
            Target(
                upstream=source,
                epoch=epoch,
                acknowledges=acknowledge,
                is_cascaded=source != primary,
            )
        )

    async def drain(self) -> None:
        self.server.require_running()
        if not self.server.role.is_primary:
            await self._standby.drain()

    async def save_diverged(self, branches: Sequence[Branch]) -> Diverged:
        if self.server.process.is_alive():
            raise Conflict("the server is running", hint="Stop it before reading its WAL.")
        await self.server.kill()
        await self.upgrader.require_major(self.server.version)
        with self.damage.reading_own_files():
            return await diverged.save_diverged(self.server, branches)

    async def rewind(self, found: Diverged, primary: NodeId, epoch: Epoch) -> None:
        if not found.is_reversible:
            raise Conflict(found.obstacle or "there is nothing to rewind", hint="Clone the node.")
        self._seals.check_not_refused(epoch)
        self.upkeep.forget_local_objects()  # pg_rewind removes all slots.
        await diverged.rewind(self.server, self._standby, primary, epoch)

    async def _promote(self, epoch: Epoch, primary: NodeId) -> None:
        self._seals.check_may_be_primary(epoch, primary, self._settings.node)
        sample = await self.server.sample()
        if sample.in_recovery and self._primary.is_promoting:
            await self._primary.until_promoted()
        elif sample.in_recovery:
            await to_its_end(self._seals.lead, epoch)
            await self.drain()
            await self._primary.promote(epoch)

    async def lower_limits(self, epoch: Epoch, primary: NodeId) -> None:
        """The standbys learn of the new limits from the WAL, and can then restart with them."""
        server, names = self.server, self.server.limits_to_lower
        if not names or server.role.is_primary:
            return
        await self._promote(epoch, primary)
        role = server.role
        with suppress(Unavailable):  # It has been killed then, and recovers when it starts.
            await self._handover.shut_down()
        await server.restart_as_primary(role, lowering=names)
        self._observer.liveness.note_answer()
        await server.ask_settings()

    async def begin_epoch(self, epoch: Epoch, primary: NodeId) -> int:
        """Promote the server. The first record of the epoch's timeline serves as its epoch row."""
        server = self.server
        await self._promote(epoch, primary)
        history = server.wal.history()
        # The newest timeline, and the position at which it branches off.
        timeline, start = history.starts[-1]
        if history.epoch != epoch:
            await server.kill()
            raise Conflict(
                f"timeline {timeline} does not belong to epoch {epoch}",
                hint="The server was stopped and will restart as a standby.",
            )
        # Restore the contents of unlogged tables, if they were set aside after a clean stop.
        await to_its_end(unlogged.put_back, server.layout)
        await self._primary.reset_blank_sequences()
        await self._primary.advance_sequences()
        await to_its_end(self._seals.record_existing_epoch_row, epoch, start + 1)
        return start + 1

    async def set_acks(self, acks: int, *, may_release: bool = False) -> None:
        await self._primary.set_acks(acks, may_release=may_release)

    async def set_ack_on(self, ack_on: AckOn) -> None:
        await self.server.configure(ack_on=ack_on)

    async def enable_writes(self) -> None:
        await self._primary.open()

    async def disable_writes(self) -> int:
        """Close the primary, and return the last sequence in its log."""
        return await self._primary.close()

    async def prepare_handover(self) -> None:
        await self._handover.prepare()
        await self.survey()  # The planner checks the result before it disables writes.

    async def survey(self) -> None:
        await self.upkeep.read_slots()
        await self.upkeep.read_unlogged()

    async def stop_for_handover(self, target: NodeId, *, keeps_data: bool = False) -> int:
        return await self._handover.stop(
            target, self.upkeep.refuse_unlogged if keeps_data else None
        )

    async def write_marker(self) -> int:
        return await self._primary.write_marker()

    async def exclude(self, node: NodeId) -> None:
        self._check_known(node)
        await self._primary.exclude(node)

    async def admit(self, node: NodeId) -> None:
        self._check_known(node)
        await self.server.configure(excluded=self.server.role.excluded - {node})

    def _check_known(self, node: NodeId) -> None:
        """Raise `Rejected` unless the node is a data node, or was one earlier.

        A node that has just been removed may still be in the sync set.
        """
        if node not in self.upkeep.nodes_seen | self.server.role.excluded:
            self._settings.peer(node)

    async def disconnect_unknown_replicas(self, accounts: Collection[str]) -> frozenset[str]:
        return await self._primary.lock_out(accounts)

    async def demote(self) -> None:
        """Stop a closed primary, because PostgreSQL can become a standby only by a restart."""
        if self.server.has_handed_over:
            await self._handover.finish_archiving()
            await self.start(as_primary=True)
            return
        self.server.require_running()
        if self.server.role.is_open:
            raise Conflict("the server still accepts writes", hint="Close or kill it first.")
        if self.server.role.is_primary:
            await self.server.kill()

    async def beat(self) -> None:
        await self._primary.beat()
