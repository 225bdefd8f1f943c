"""Executes one planned action against the engine, the guard and the store.

The executor makes no decisions and never retries. If an action fails or is cancelled, the agent
plans again.

Each handler is named after its action, which `actions.py` describes. What the planner has to know
afterwards is noted in the `ViewBuilder`, and `steps` times a failover for `primacy history`.

Some actions need a word of explanation:

- `Drain` applies all that a new primary has received, `BeginEpoch` writes its epoch row, and `Open`
  enables its writes.
- `Arm` gives the lease's deadline to the guard, whose interface is the engine's `guardian`. `Adopt`
  resumes the lease of a primary that kept running while its agent restarted.
- A change of the sync set is a `Transition`. `Mark` writes its marker row, and `Swap` then replaces
  the durability record, unless `Abandon` ends the change first.
- In a switchover, the primary *offers* a *handover* by publishing the end of its log.
"""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from primacy.clock import Clock
from primacy.cluster import actions as do
from primacy.cluster.damage_actions import DamageHandler
from primacy.cluster.divergence import DivergenceHandler, with_loss
from primacy.cluster.following import has_followed
from primacy.cluster.policy import Policy
from primacy.cluster.primary_lease import PrimaryLease
from primacy.cluster.restore_actions import RestoreHandler
from primacy.cluster.step_timer import StepTimer, recorded_kind
from primacy.cluster.transactions import (
    ask_switchover_txn,
    begin_handover_txn,
    branch_txn,
    claim_txn,
    end_request_txn,
    end_task_txn,
    offer_txn,
    opened_txn,
    seal_note,
    seal_txn,
    settle_txn,
    swap_txn,
    withdraw_txn,
)
from primacy.cluster.upgrade_actions import UpgradeHandler
from primacy.cluster.view import Transition, View
from primacy.cluster.view_builder import Records, ViewBuilder
from primacy.codes import Reason
from primacy.coordination.api import Store, Txn
from primacy.engines.api import COPIED, Engine, Guardian, Progress
from primacy.engines.handover import StopsForHandover
from primacy.engines.in_force import LowersLimits
from primacy.engines.upgrading import Upgrades
from primacy.errors import Conflict, Unavailable
from primacy.model import Epoch, Incarnation, Revision
from primacy.replication.records import BranchRecord
from primacy.telemetry import Event, Sink


class Executor:
    """Performs the actions of one node's planner, one at a time."""

    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        *,
        store: Store,
        engine: Engine,
        lease: PrimaryLease,
        clock: Clock,
        policy: Policy,
        builder: ViewBuilder,
        records: Records,
        events: Sink,
        wait_for_revision: Callable[[Revision], Awaitable[None]],
        restart: Callable[[], None] | None,
        restore_dir: Path = Path(),
    ) -> None:
        """Create the executor.

        `wait_for_revision` returns once this node's view includes a write, so that the next plan
        reflects it. `restart` restarts the process, and is None for an embedded agent.
        """
        self._store = store
        self._engine = engine
        self._lease = lease
        self._clock = clock
        self._policy = policy
        self._builder = builder
        self._records = records
        self._events = events
        self._wait_for_revision = wait_for_revision
        self._restart = restart
        self._divergence = DivergenceHandler(
            store=store, engine=engine, clock=clock, builder=builder, records=records
        )
        self._restores = RestoreHandler(
            engine=engine, builder=builder, clock=clock, directory=restore_dir, commit=self._txn
        )
        self._upgrades = UpgradeHandler(
            engine=engine, store=store, commit=self._txn, wait_for_revision=wait_for_revision
        )
        self.damage = DamageHandler(
            store=store,
            engine=engine,
            builder=builder,
            policy=policy,
            clock=clock,
            events=events,
            wait_for_revision=wait_for_revision,
        )
        self.steps = StepTimer(clock)
        self.progress = ""
        """The progress of a long action, shown by `status`."""

    async def perform(self, action: do.AnyAction, view: View) -> None:
        """Perform an action.

        Engine and store errors propagate, and `OSError` becomes `Unavailable`.
        """
        name = type(action).__name__
        self._builder.progress.note_action(action)
        with self.steps.measure(name):
            try:
                await self._handlers()[type(action)](action, view)
            except OSError as error:
                where = f" ({error.filename})" if error.filename else ""
                raise Unavailable(
                    f"the system refused: {error.strerror or error}{where}",
                    hint="Check the disk for free space, permissions and errors. The action "
                    "will be retried.",
                ) from error

    def _handlers(self) -> dict[type[do.Action], Callable[[Any, View], Awaitable[None]]]:
        return {
            do.Initialise: self._initialise,
            do.Start: self._start,
            do.Kill: self._kill,
            do.Clone: self._clone,
            do.Salvage: self._salvage,
            do.SaveDiverged: self._save_diverged,
            do.Rewind: self._rewind,
            do.ForgetOldData: self._forget_old_data,
            do.ReportDamage: self.damage.report_damage,
            do.ReportMismatch: self.damage.report_mismatch,
            do.Overrule: self.damage.overrule,
            do.InheritMark: self.damage.inherit_mark,
            do.KeepOldData: self.damage.keep_old_data,
            do.DiscardKeptData: self.damage.discard_kept_data,
            do.Seal: self._seal,
            do.Follow: self._follow,
            do.Demote: self._demote,
            do.HoldLease: self._hold_lease,
            do.Claim: self._claim,
            do.Adopt: self._adopt,
            do.GiveUp: self._give_up,
            do.DropLease: self._drop_lease,
            do.Arm: self._arm,
            do.Drain: self._drain,
            do.BeginEpoch: self._begin_epoch,
            do.SetAcks: self._set_acks,
            do.SetAckOn: self._set_ack_on,
            do.Mark: self._mark,
            do.Swap: self._swap,
            do.Abandon: self._abandon,
            do.Open: self._open,
            do.Exclude: self._exclude,
            do.CutStrangers: self._disconnect_unknown_replicas,
            do.Admit: self._admit,
            do.AskSwitchover: self._ask_switchover,
            do.BeginHandover: self._begin_handover,
            do.OfferHandover: self._offer,
            do.WithdrawHandover: self._withdraw,
            do.EndRequest: self._end_request,
            do.EndTask: self._end_task,
            do.StopDatabase: self._stop_database,
            do.RestartAgent: self._restart_agent,
            do.StopWrites: self._restores.stop_writes,
            do.Reseed: self._restores.reseed,
            do.FailRestore: self._restores.fail,
            do.SwitchPrograms: self._upgrades.switch_programs,
            do.BeginUpgrade: self._upgrades.begin,
            do.StopForUpgrade: self._upgrades.stop_primary,
            do.StopAtEnd: self._upgrades.stop_replica,
            do.Convert: self._upgrades.convert,
            do.SwitchToUpgrade: self._upgrades.switch,
            do.Relink: self._relink,
            do.FailUpgrade: self._upgrades.fail,
        }

    # ---- server lifecycle

    async def _initialise(self, _: do.Initialise, view: View) -> None:
        await self._engine.initialise()

    async def _start(self, action: do.Start, view: View) -> None:
        await self._engine.start(as_primary=action.as_primary)
        self._builder.progress.note_start(self._clock.now_s())
        if not action.as_primary:
            # Such a start truncates the diverged transactions.
            await self._divergence.ended(view, "cut")

    async def _kill(self, _: do.Kill, view: View) -> None:
        await self._engine.kill()
        self._builder.diverged.clear()  # The server ran, so the earlier findings may be incomplete.

    async def _clone(self, action: do.Clone, view: View) -> None:
        def show(progress: Progress) -> None:
            done_mb = progress.done_bytes >> 20
            total_mb = progress.total_bytes >> 20
            of_total = f" of {total_mb}" if total_mb else ""
            amount = "" if progress == COPIED else f": {done_mb}{of_total} MB"
            self.progress = progress.label + amount

        donor = view.store.nodes.get(action.donor)
        if donor is not None and donor.version and isinstance(self._engine, Upgrades):
            # A copy has to be run by programs of its donor's major version.
            await self._engine.upgrader.match(donor.version)
        try:
            async with self.damage.cloning(action.donor, view):
                await self._divergence.clone(action, view, show)
        finally:
            self.progress = ""
        self._builder.note_copy(self._clock.now_s())
        # After a restore in place, the planner must learn that this copy is of the new history.
        if view.store.first_epoch and view.store.primary is not None:
            await self._restores.note_new_data(view.store.primary.epoch)
        await self._divergence.ended(view, "cloned")

    async def _relink(self, action: do.Relink, view: View) -> None:
        """After an upgrade or its rollback, reuse this node's old files instead of cloning."""
        await self._upgrades.relink(action, view)
        await self._restores.note_new_data(view.store.first_epoch)

    async def _salvage(self, _: do.Salvage, view: View) -> None:
        await self._engine.salvage()

    async def _save_diverged(self, action: do.SaveDiverged, view: View) -> None:
        await self._divergence.save(action, view)

    async def _rewind(self, action: do.Rewind, view: View) -> None:
        await self._divergence.rewind(action)

    async def _forget_old_data(self, _: do.ForgetOldData, view: View) -> None:
        await self._engine.forget_old_data()

    # ---- replica

    async def _seal(self, action: do.Seal, view: View) -> None:
        """Seal the engine, and publish its position and the facts by which an election ranks it."""
        self.steps.begin("sealing")
        observation = await self._engine.seal(action.epoch)
        self._builder.observe(observation, self._clock.now_s())
        is_restarted = self._builder.damage.is_restarted
        note = seal_note(
            view.node,
            action.epoch,
            observation,
            is_restarted=is_restarted,
            has_followed=has_followed(view, self._policy),
        )
        await self._txn(seal_txn(view.store, note), "seal")

    async def _follow(self, action: do.Follow, view: View) -> None:
        await self._engine.follow(
            action.primary,
            action.epoch,
            acknowledge=action.acknowledge,
            upstream=action.upstream,
        )

    async def _demote(self, action: do.Demote, view: View) -> None:
        """Demote the server, or kill it unless it is read-only with no commit in flight."""
        # The server has already stopped for the handover, so no commit can be in flight.
        if view.engine.has_handed_over:
            await self._engine.demote()
            await self._lease.release()
            return
        guardian = _require_guard(self._engine.guardian)
        try:
            await guardian.close(action.epoch, keep_deadline=True)
            await self._engine.demote()
            if self._engine.guardian is not None:  # An engine may demote by stopping.
                await guardian.close(action.epoch)  # It is read-only, so lift the deadline.
        except Conflict as refusal:
            self._events(Event("demotion-refused", {"reason": refusal.what}))
            await self._engine.kill()
        await self._lease.release()

    # ---- election

    async def _hold_lease(self, _: do.HoldLease, view: View) -> None:
        await self._lease.take(self._policy.lease_ttl_s)

    async def _claim(self, action: do.Claim, view: View) -> None:
        """Claim an epoch.

        The target of a handover does not seal first: if its claim failed, it could not follow any
        primary until the next epoch. It refuses older epochs before it writes its epoch row.
        """
        if action.kind == "switchover":
            # A planned change has no time of detection.
            self.steps.restart(0.0)
        self.steps.begin("claiming")
        if not self._lease.is_held:
            await self._lease.take(self._policy.lease_ttl_s)
        incarnation = view.incarnation or Incarnation("")
        txn = claim_txn(view.store, action, view.node, incarnation, self._lease.lease)
        self._lease.claimed_epoch = action.epoch  # Set first, since the reply may be lost.
        result = await self._store.txn(txn)
        if not result.is_success:
            self._lease.claimed_epoch = Epoch(0)
            await self._lease.release()
            raise Conflict(
                f"the cluster state changed before epoch {action.epoch} could be claimed",
                hint="The node plans again.",
            )
        await self._wait_for_revision(result.revision)
        self.steps.kind = recorded_kind(view.store, action.kind)
        self.steps.reason = action.reason
        self.steps.accepted_loss = action.accepted_loss
        self.steps.may_lose = action.may_lose
        self.steps.note_left_behind(view.store, view.node)
        # The epochs after that of the durability record ended before they had enabled writes.
        inherited = view.store.durability
        self.steps.unopened_epochs = action.epoch - inherited.epoch - 1 if inherited else 0
        self._events(
            Event("claimed", {"epoch": action.epoch, "kind": action.kind, "reason": action.reason})
        )
        if action.kind == "switchover":  # A failover does not wait for a restart.
            await self._lower_limits(action.epoch, view)
        await self._lease.arm(action.epoch)

    async def _lower_limits(self, epoch: Epoch, view: View) -> None:
        if isinstance(self._engine, LowersLimits):
            await self._engine.lower_limits(epoch, view.node)

    async def _adopt(self, action: do.Adopt, view: View) -> None:
        """Adopt a running primary, first invalidating any swap that the previous agent sent.

        While a swap is pending both durability records apply, and this agent knows only one.
        """
        durability = view.store.durability
        if durability is not None and durability.epoch == action.epoch:
            await self._txn(settle_txn(view.store, durability), "adoption")
        await self._lease.adopt(action.lease, action.epoch, self._policy.lease_ttl_s)
        if action.epoch not in self._records.history:
            self.steps.adopt(view.store, view.node, action.epoch)
            if view.page.state == "open":
                await self._write_history(action.epoch, view)

    async def _give_up(self, action: do.GiveUp, view: View) -> None:
        """Stop renewing, close the deadline page, kill the database, and then release the lease.

        The guard closes the page before it kills. If the guard is dead, `kill` closes the page.
        """
        self._lease.give_up(action.epoch, Reason(action.code, action.reason))
        await self._engine.kill()
        await self._lease.release()

    async def _drop_lease(self, _: do.DropLease, view: View) -> None:
        await self._lease.release()

    # ---- primary

    async def _arm(self, action: do.Arm, view: View) -> None:
        await self._lower_limits(action.epoch, view)
        await self._lease.arm(action.epoch)

    async def _drain(self, _: do.Drain, view: View) -> None:
        self.steps.begin("catch-up")
        await self._engine.drain()

    async def _begin_epoch(self, action: do.BeginEpoch, view: View) -> None:
        self.steps.begin("promotion")
        first_sequence = await self._engine.begin_epoch(action.epoch, view.node)
        await self._engine.set_acks(action.acks, may_release=True)  # Writes are disabled.
        branch = BranchRecord(epoch=action.epoch, node=view.node, first_sequence=first_sequence)
        await self._txn(branch_txn(view.store, branch), "branch")
        self.steps.begin("epoch-row")

    async def _set_acks(self, action: do.SetAcks, view: View) -> None:
        await self._engine.set_acks(action.acks, may_release=action.may_release)

    async def _set_ack_on(self, action: do.SetAckOn, view: View) -> None:
        await self._engine.set_ack_on(action.ack_on)

    async def _mark(self, action: do.Mark, view: View) -> None:
        sequence = await self._engine.write_marker()
        self._builder.transition = Transition(
            record=action.record, base_mod=action.base_mod, marker_sequence=sequence
        )

    async def _swap(self, action: do.Swap, view: View) -> None:
        """Replace the durability record, after noting that the change cannot be abandoned."""
        pending = self._builder.transition
        if pending is not None and not pending.is_sent:
            self._builder.transition = Transition(
                record=pending.record,
                base_mod=pending.base_mod,
                marker_sequence=pending.marker_sequence,
                is_sent=True,
            )
        await self._txn(swap_txn(view.store, action), "swap")

    async def _abandon(self, _: do.Abandon, view: View) -> None:
        self._builder.transition = None

    async def _open(self, action: do.Open, view: View) -> None:
        self.steps.begin("opening")
        guardian = _require_guard(self._engine.guardian)
        await self._engine.enable_writes()
        if view.page.state != "open":  # Last, so that routers only use a writable server.
            await guardian.open(action.epoch)
        self._events(Event("doors-open", {"epoch": action.epoch, "reason": action.reason}))
        await self._write_history(action.epoch, view)

    async def _write_history(self, epoch: Epoch, view: View) -> None:
        """Write the epoch's history record, unless that has been done."""
        history = self.steps.history(epoch, view.node)
        if history is not None:
            history = with_loss(history, view.store.diverged.values())
            await self._store.txn(opened_txn(view.store, history))

    async def _exclude(self, action: do.Exclude, view: View) -> None:
        await self._engine.exclude(action.node)
        if action.is_alarm:
            self._alarm(view, (action.node,), action.reason)

    async def _disconnect_unknown_replicas(self, action: do.CutStrangers, view: View) -> None:
        locked = await self._engine.disconnect_unknown_replicas(action.accounts)
        self._builder.locked_out |= set(action.accounts)
        if view.is_primary:
            self._alarm(view, tuple(sorted(locked)) or action.accounts, action.reason)

    def _alarm(self, view: View, clients: tuple[str, ...], reason: str) -> None:
        """Show in the status and the log that `clients` acknowledged outside the sync set."""
        self._builder.note_cut(clients, self._clock.now_s())
        fields = {"clients": " ".join(clients), "reason": reason}
        self._events(Event("unexpected-acknowledger", {"epoch": view.store.epoch, **fields}))

    async def _admit(self, action: do.Admit, view: View) -> None:
        await self._engine.admit(action.node)

    # ---- switchover

    async def _ask_switchover(self, action: do.AskSwitchover, view: View) -> None:
        await self._txn(ask_switchover_txn(view.store, action, self._clock.wall_s()), "request")

    async def _begin_handover(self, action: do.BeginHandover, view: View) -> None:
        if isinstance(self._engine, StopsForHandover):
            await self._engine.prepare_handover()
        await self._txn(begin_handover_txn(view.store, action), "beginning")

    async def _offer(self, action: do.OfferHandover, view: View) -> None:
        """Disable writes and offer the handover.

        If recording the offer fails, writes stay disabled. The planner enables them only after
        ending the request, which invalidates an offer that is still in flight.
        """
        if isinstance(self._engine, StopsForHandover):
            request = view.store.switchover
            may_lose = (request is not None and request.is_forced) or view.store.is_wrong(view.node)
            last_sequence = await self._engine.stop_for_handover(
                action.target, keeps_data=not may_lose
            )
        else:
            last_sequence = await self._engine.disable_writes()
        await self._txn(offer_txn(view.store, action, last_sequence), "hand-over")

    async def _withdraw(self, action: do.WithdrawHandover, view: View) -> None:
        await self._txn(withdraw_txn(view.store, action), "withdrawal")
        if not view.engine.has_handed_over:  # Otherwise the epoch is over, and an election follows.
            await self._engine.enable_writes()

    async def _end_request(self, action: do.EndRequest, view: View) -> None:
        await self._txn(end_request_txn(action), "request")

    # ---- operator tasks

    async def _end_task(self, action: do.EndTask, view: View) -> None:
        await self._txn(end_task_txn(action), "task")

    async def _stop_database(self, _: do.StopDatabase, view: View) -> None:
        await self._engine.stop()

    async def _restart_agent(self, _: do.RestartAgent, view: View) -> None:
        if self._restart is None:
            raise Conflict(
                "this agent is embedded in another process and cannot restart itself",
                hint="Restart the process that runs it.",
            )
        self._restart()

    async def _txn(self, txn: Txn, what: str) -> None:
        """Commit a transaction and wait until the view has it. `what` names it in a `Conflict`."""
        result = await self._store.txn(txn)
        if not result.is_success:
            raise Conflict(
                f"the cluster state changed before this {what} was recorded",
                hint="The node plans again.",
            )
        await self._wait_for_revision(result.revision)


def _require_guard(guardian: Guardian | None) -> Guardian:
    if guardian is None:
        raise Conflict("the database has no guard", hint="The node starts it again under one.")
    return guardian
