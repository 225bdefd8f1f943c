"""The steps of a restore in place.

Each step polls the store and derives its next transaction from what it reads, so any process can
continue it. A step waits for as long as the cluster may still get there. It fails only if the data
cannot be restored or started. docs/contributors/protocols/restore.md explains why they are safe.

`job_steps` lists them. One node *stages* the data beside its server, on an order in the store. The
*switch* then makes that data the cluster's, and gives the record its `first_epoch`. Each *attempt*
belongs to one node, and another begins if that node fails. A cluster is *stranded* if it has lost
the only copy of its restored data.

A step returns `DONE`, or a `Waiting` with its progress, and is then called again. `view.restore` is
the restore's record, whose `stopped_at` is the end of the log once writes have stopped. The `Goal`
is the point to restore. It is *forward* if the archive is newer than the nodes' data. `run.save`
keeps values in `job.data` for whichever process continues, and `job.can_cancel` holds until the
last step begins.
"""

import secrets
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import msgspec
from msgspec.structs import replace

from primacy.backup.claims import put_claim
from primacy.backup.histories import Goal
from primacy.backup.state import read_state
from primacy.backup.targets import format_time
from primacy.clock import SystemClock
from primacy.cluster import restore as protocol
from primacy.cluster.policy import DEGRADE_ADVICE
from primacy.cluster.view import StoreView
from primacy.config import Config
from primacy.coordination.api import Delete, Store, Txn
from primacy.coordination.jobs import Job, JobRun, Step
from primacy.coordination.records import read
from primacy.errors import Rejected
from primacy.model import NodeId, Revision
from primacy.node.policy import policy as configured_policy
from primacy.operations.polling import DONE, Outcome, Poll, Waiting, until_done
from primacy.operations.polling import POLL_S as POLL_S
from primacy.operations.restore.orders import Order, Staged, read_order
from primacy.operations.restore.stranded import nodes_to_restore_on
from primacy.replication.records import NODES_PREFIX, NodeStatus
from primacy.replication.restore import ORDERS_PREFIX, RestoreRecord

KIND = "restore"
SILENT_S = 30.0
"""How long the restoring node may be silent before another one starts over."""
ALIVE_S = 5.0
"""A node counts as alive if its status has been seen to change within this time."""
STARTS_MAX = 3
"""How many attempts may fail to start before the job does."""
OPEN_WITHIN_S = 30.0
ARCHIVER_ROUNDS = 3
"""Reports of the archiver after which one of its rounds has certainly begun after the stop."""


def title_of(goal: Goal) -> str:
    return f"Restore in place to {goal}"


def goal_of(job: Job) -> Goal:
    return msgspec.convert(job.data.get("goal", job.params), Goal)


def job_steps(config: Config, store: Store, job: Job, goal: Goal | None = None) -> Sequence[Step]:
    """`goal` replaces the target of a job that has failed after the switch."""
    steps = _Steps(config, store, goal or goal_of(job))

    def polling(poll: Poll) -> Callable[[JobRun], Awaitable[None]]:
        return partial(until_done, SystemClock(), poll)

    return [
        Step("Stop writes", polling(steps.stop), undo=polling(steps.withdraw)),
        Step("Archive the remaining log", polling(steps.archive)),
        Step("Restore the data on one node", polling(steps.stage)),
        Step("Start the cluster from it", polling(steps.start), is_irreversible=True),
    ]


class _Steps:
    def __init__(self, config: Config, store: Store, goal: Goal) -> None:
        self._config = config
        self._store = store
        self._goal = goal
        self._clock = SystemClock()
        self._revisions: dict[str, tuple[Revision, float]] = {}
        """The last revision of each watched key, and when it was first seen."""
        self._changed_keys: set[str] = set()
        """The watched keys that have been seen to change."""
        self._alive_s: dict[NodeId, float] = {}
        self._archiver_reports: set[tuple[object, float]] = set()
        """The archiver's reports since the stop, as the stop's position and the report's time."""
        self._starts = 0

    async def stop(self, run: JobRun) -> Outcome:
        """Create the restore's record, and wait until the primary has stopped writes."""
        view = await protocol.read_view(self._store)
        if view.restore is None and view.primary is not None:
            await self._begin(run, view, view.primary.node)
        elif view.restore is not None and view.restore.stopped_at is not None:
            return DONE
        elif view.primary is None and (left := await self._stranded_candidates(view)):
            await run.save(is_stranded=True)  # There are no writes to stop, and no log to archive.
            if view.restore is not None:
                return DONE
            await self._begin(run, view, left[0])
        return (
            await self._doing(view.primary.node)
            if view.primary
            else Waiting("waiting for a primary")
        )

    async def withdraw(self, run: JobRun) -> Outcome:
        """Undo the first step, so that writes resume."""
        view = await protocol.read_view(self._store)
        if view.restore is None:
            return DONE
        await self._end(run, view, view.restore)
        return Waiting("enabling writes")

    async def _stranded_candidates(self, view: StoreView) -> list[NodeId]:
        is_forward = self._goal.is_forward
        nodes = await nodes_to_restore_on(self._store, self._clock, view, is_forward=is_forward)
        return [each for each in nodes if each in self._config.candidates]

    async def archive(self, run: JobRun) -> Outcome:
        """Wait until the archive has the log up to the stop, so that nothing is lost for good.

        A *forward* restore, to an archive that is newer than the nodes, skips this.
        """
        record = (await protocol.read_view(self._store)).restore
        state = await read_state(self._store)
        if record is not None and record.stopped_at is None and run.job.data.get("is_stranded"):
            return DONE
        if record is None or (end := record.stopped_at) is None:
            raise _withdrawn()
        if self._goal.is_forward:  # The archive has another history, and refuses this one.
            return DONE
        if state is None or state.archived is None:
            return Waiting("waiting for the archiver to start")
        if state.archived.epoch == end.epoch:
            # PostgreSQL's end can lie within a record of its own, which is never archived in part.
            self._archiver_reports = {each for each in self._archiver_reports if each[0] == end}
            self._archiver_reports.add((end, state.current_at_s))
        if state.has_archived(end) or len(self._archiver_reports) >= ARCHIVER_ROUNDS:
            return DONE
        error = f": {state.error}" if state.error else ""
        return Waiting(f"archived up to {state.archived} of {end}{error}")

    async def stage(self, run: JobRun) -> Outcome:
        """Wait until one node has staged the data, and enough replicas run to copy it."""
        view = await protocol.read_view(self._store)
        if view.restore is None:
            raise _withdrawn()
        waiting = await self._prepare(run, view, view.restore)
        return waiting or await self._missing_replicas(view, view.restore.node) or DONE

    async def _missing_replicas(self, view: StoreView, node: NodeId) -> Waiting | None:
        """Return a `Waiting` while too few replicas are running.

        The restored cluster takes no writes until enough replicas have copied its data.
        """
        policy = configured_policy(self._config).under(view.policy).led_by(node)
        needed = policy.acks if policy.on_timeout == "block" else 0
        running = (set(self._alive()) & set(policy.ack_nodes)) - {node}
        if len(running) >= needed:
            return None
        absent = ", ".join(sorted(set(policy.ack_nodes) - running - {node}))
        return Waiting(
            f"waiting for {absent}, since writes need {needed} replica(s). Start them, cancel"
            f" this job, or {DEGRADE_ADVICE.removesuffix('.')}"
        )

    async def start(self, run: JobRun) -> Outcome:
        """Make the switch, and wait until the cluster runs on the restored data."""
        view = await protocol.read_view(self._store)
        record = view.restore
        if record is None:
            return await self._opening(view)
        if protocol.is_complete(view):
            await run.save(node=record.node, epoch=record.first_epoch)
            await self._end(run, view, record)
            return Waiting("enabling writes")
        if waiting := await self._prepare(run, view, record):
            return waiting
        if not record.first_epoch:
            await self._commit(run, self._switch_txn(run, view, record))
        return await self._doing(record.node)

    def _switch_txn(self, run: JobRun, view: StoreView, record: RestoreRecord) -> Txn:
        if not self._goal.is_forward:
            return protocol.switch_txn(view, record)
        # The store takes over the claim of the archive's last writer, so that the cluster may
        # continue that archive.
        epoch, claim = run.job.data["head"]
        txn = protocol.switch_txn(view, record, epoch)
        return Txn(txn.compares, (*txn.then, put_claim(epoch, claim)))

    async def _prepare(self, run: JobRun, view: StoreView, record: RestoreRecord) -> Waiting | None:
        """Get the restored data onto a live node, beginning another attempt if necessary.

        Return None once the data is staged and its node is known to be alive.
        """
        order, mod = await read_order(self._store, record.attempt)
        if order is None:
            is_archived = run.job.can_cancel and record.stopped_at is not None
            order = Order(
                id=record.attempt,
                kind="restore",
                node=record.node,
                goal=self._goal,
                is_discarding=is_archived and not self._goal.is_forward,
            )
            await self._commit(run, Txn(then=(order.put(),)))
            return Waiting(f"{record.node} is starting the restore")
        if record.failure or order.failure or order.goal != self._goal:
            return await self._after_failure(run, view, record, order)
        others = await self._alive_after(record.node)
        is_staged = order.staged is not None
        # The node keeps confirming that it has the data until the switch.
        confirms = not record.first_epoch
        silent_s = self._silent_s(order.key, mod) if confirms or not is_staged else 0.0
        silent_s = max(silent_s, self._status_age_s(record.node))
        if silent_s > SILENT_S and others:
            await self._begin(run, view, others[0])
            return Waiting(f"{record.node} is not responding: {others[0]} starts over")
        if order.staged is None:
            return Waiting(f"{record.node}: {order.progress or 'starting the restore'}")
        if run.job.data.get("attempt") != order.id:
            await self._save_result(run, order.id, order.staged)
        # Do not discard anything for the sake of a node that may have just failed.
        is_alive = silent_s < ALIVE_S and record.node in self._alive()
        is_sure = record.first_epoch or (
            is_alive and (order.key in self._changed_keys or not confirms)
        )
        return None if is_sure else Waiting(f"waiting for {record.node}")

    async def _after_failure(
        self, run: JobRun, view: StoreView, record: RestoreRecord, order: Order
    ) -> Waiting:
        """Fail the job, unless it was resumed after this failure or may try another start."""
        failure = order.failure
        is_same = order.goal == self._goal
        # The job has already failed for this attempt, so an operator has resumed it since.
        is_resumed = run.job.data.get("failed") == record.attempt
        # A failed order ends the job at once. A server that fails to start gets several attempts.
        if is_same and not is_resumed and (failure or self._starts + 1 >= STARTS_MAX):
            await run.save(failed=record.attempt)
            what = record.failure or (failure.what if failure else "")
            if failure and not failure.is_temporary:  # Other hints are about `restore --output`.
                what += f". {failure.hint}"
            raise Rejected(f"{record.node}: {what.rstrip('.')}", hint=_remedy(run.job))
        if is_same and failure and failure.is_temporary:  # It keeps what it has downloaded.
            await self._commit(run, Txn(then=(replace(order, failure=None).put(),)))
        else:
            others = await self._alive_after(record.node)
            await self._begin(run, view, others[0] if others else record.node)
            self._starts += 1
        data = run.job.data | {"failed": "", "goal": msgspec.to_builtins(self._goal)}
        await run.update(data=data, title=title_of(self._goal))
        return Waiting(f"trying again after a failure on {record.node}")

    async def _save_result(self, run: JobRun, attempt: str, staged: Staged) -> None:
        discarded = {"position": str(staged.end), "time": format_time(staged.end_s)}
        await run.save(
            attempt=attempt,
            backup=staged.backup,
            position=str(staged.position),
            time=format_time(staged.time_s),
            warnings=staged.warnings,
            head=[staged.head_epoch, staged.head_claim],
            discarded_end=run.job.data.get("discarded_end", discarded),
        )

    async def _opening(self, view: StoreView) -> Outcome:
        """Wait a little for writes to be enabled. From here on, that is the agents' concern."""
        if view.primary is not None:
            status, _ = await read(self._store, NODES_PREFIX + view.primary.node, NodeStatus)
            if status is not None and not status.is_read_only:
                return DONE
        # "opening" is no key of the store, so it measures the time since the first call.
        return (
            Waiting("enabling writes")
            if self._silent_s("opening", Revision(0)) < OPEN_WITHIN_S
            else DONE
        )

    async def _begin(self, run: JobRun, view: StoreView, node: NodeId) -> None:
        """Begin a new attempt on `node`, and delete the order of the previous one."""
        txn = protocol.begin_txn(view, secrets.token_hex(8), node)
        stale = (Delete(ORDERS_PREFIX + view.restore.attempt),) if view.restore else ()
        await self._commit(run, Txn(txn.compares, (*txn.then, *stale)))

    async def _end(self, run: JobRun, view: StoreView, record: RestoreRecord) -> None:
        txn = protocol.end_txn(view)
        await self._commit(
            run, Txn(txn.compares, (*txn.then, Delete(ORDERS_PREFIX + record.attempt)))
        )

    async def _commit(self, run: JobRun, txn: Txn) -> None:
        """Try `txn` if this process owns the job. The next poll shows whether it took effect."""
        await self._store.txn(Txn((run.fence, *txn.compares), txn.then))

    async def _doing(self, node: NodeId) -> Waiting:
        status, _ = await read(self._store, NODES_PREFIX + node, NodeStatus)
        return Waiting(f"{node}: {status.doing}") if status else Waiting(f"waiting for {node}")

    async def _alive_after(self, node: NodeId) -> list[NodeId]:
        """The other promotable nodes that have just been seen to report, in turn after `node`."""
        now_s = self._clock.now_s()
        for item in (await self._store.range(NODES_PREFIX, is_prefix=True)).items:
            name = NodeId(item.key.removeprefix(NODES_PREFIX))
            if item.key in self._revisions and self._revisions[item.key][0] != item.mod:
                self._alive_s[name] = now_s
            self._silent_s(item.key, item.mod)
        able = set(self._alive()) & set(self._config.candidates) - {node}
        return sorted(able, key=lambda name: (name < node, name))

    def _alive(self) -> list[NodeId]:
        """Return the nodes whose status has just been seen to change.

        A status that was only read once may be that of a node which has failed.
        """
        now_s = self._clock.now_s()
        return [name for name, at_s in self._alive_s.items() if now_s - at_s < ALIVE_S]

    def _status_age_s(self, node: NodeId) -> float:
        key = NODES_PREFIX + node
        return self._silent_s(key, self._revisions.get(key, (Revision(0),))[0])

    def _silent_s(self, key: str, mod: Revision) -> float:
        """How long `key` has been seen at this revision."""
        if key not in self._revisions or self._revisions[key][0] != mod:
            self._changed_keys |= {key} & self._revisions.keys()
            self._revisions[key] = mod, self._clock.now_s()
        return self._clock.now_s() - self._revisions[key][1]


def _remedy(job: Job) -> str:
    if job.can_cancel:
        return (
            f"Writes are still stopped, and nothing has been discarded. Try again with `primacy"
            f" jobs resume {job.id}`, or enable writes with `primacy jobs cancel {job.id}`."
        )
    return (
        f"The cluster is down. Try again with `primacy jobs resume {job.id}`, or run `primacy"
        " restore --in-place` with another target or --backup."
    )


def _withdrawn() -> Rejected:
    return Rejected(
        "the record of the restore was deleted, so writes may have resumed",
        hint="Cancel this job, and start the restore again.",
    )
