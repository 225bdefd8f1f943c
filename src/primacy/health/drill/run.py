"""Runs a drill: checks the cluster, has the primary fail, measures, and records the result.

The fault is a `switchover`, a `crash` of the database, or the loss of the `host`. For the last two,
the command leaves a request in the store, and the primary's agent causes the failure (`fault.py`).
Meanwhile a *probe* writes numbered rows, which show how long writes paused and whether any was lost
(`probe.py`). The drill ends when the old primary has rejoined.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from primacy.cluster.control import diverged, requests, status
from primacy.cluster.control.left_behind import left_behind_answers
from primacy.cluster.control.objectives import Objectives
from primacy.cluster.control.requests import ControlContext, Report
from primacy.cluster.control.status_reader import read_snapshot
from primacy.cluster.control.status_snapshot import ClusterStatus
from primacy.cluster.control.switchover_check import FORCE, check_switchover
from primacy.cluster.diagnostics import (
    DRILL_REQUEST_KEY,
    DRILLED_EPOCH_KEY,
    DRILLS_KEY,
    Drill,
    DrillFault,
    DrillRequest,
    read_drills,
)
from primacy.cluster.left_behind import SERIOUS, named
from primacy.config import Config
from primacy.config.regions import acknowledgers, has_successor
from primacy.coordination.api import LEASE_TTL_MAX_S, Put, Txn, absent
from primacy.coordination.records import read
from primacy.errors import Conflict, OutcomeUnknown, PrimacyError, Rejected, Unavailable
from primacy.health.drill.probe import Probe
from primacy.model import NodeId
from primacy.node.store.access import configured_durability
from primacy.operations.membership.records import is_healthy
from primacy.replication.records import (
    NODES_PREFIX,
    PRIMARY_KEY,
    UNLOGGED_CONTENTS,
    DurabilityPolicy,
    NodeStatus,
    PrimaryRecord,
    encoded,
)

DRILLS_KEPT = 50
POLL_S = 0.05
REQUEST_TTL_S = 10.0
"""A request that the primary has not taken by then expires, so that it cannot strike later."""
WARM_UP_WRITES = 25
SETTLE_S = 15.0
"""How long a cluster whose nodes are all running gets to become healthy."""


async def check_ready(
    config: Config, context: ControlContext, fault: DrillFault, *, force: bool = False
) -> PrimaryRecord:
    """Return the primary, or raise if the cluster would not survive its failure.

    Without `force`, this also raises if something would be left behind.
    """
    if len(config.candidates) < 2:
        raise Rejected("no other node can become primary", hint="Add one with `primacy node add`.")
    if fault == "host" and not config.store.url and len(config.voters) < 3:
        raise Rejected(
            "fewer than three voters cannot survive the loss of a host",
            hint="Add a witness, or use --fault switchover.",
        )
    clock = context.clock
    deadline_s = clock.now_s() + SETTLE_S
    while True:
        snapshot = await read_snapshot(context.roster, context.store, context.singles, clock=clock)
        problems = status.problems(snapshot) or _missing_members(config, snapshot)
        if not problems and snapshot.primary is not None:
            policy = snapshot.policy or configured_durability(config)
            check_policy(config, policy, snapshot.primary.node, fault)
            if not force:
                await check_switchover(context.store, context.roster, clock)
                if fault != "switchover":
                    _check_slots(snapshot)
            return snapshot.primary
        # Waiting does not cure a pause, diverged transactions, or a member that does not answer.
        is_lasting = (
            snapshot.pause or snapshot.diverged or len(snapshot.stores) < len(snapshot.members)
        )
        if is_lasting or clock.now_s() > deadline_s:
            raise Conflict(
                f"a drill needs a healthy cluster: {'; '.join(problems)}",
                hint="Nothing was interrupted. See `primacy status`.",
            )
        await clock.sleep(10 * POLL_S)


def check_policy(
    config: Config, policy: DurabilityPolicy, primary: NodeId, fault: DrillFault
) -> None:
    """Refuse a drill that would end only because the old primary comes back."""
    if fault == "crash" and policy.acks == 0 and config.durability.wait_s:
        raise Rejected(
            "with acks = 0, a crashed database is restarted instead of replaced",
            hint="Use --fault host.",
        )
    is_strict = policy.on_timeout == "block"
    if fault == "host" and is_strict and not has_successor(config, primary, policy.acks):
        raise Rejected(
            f"without {primary}, too few replicas would be left for acks = {policy.acks},"
            " so writes would stop until its host returns",
            hint="Add a node, or use --fault switchover.",
        )


def _check_slots(snapshot: ClusterStatus) -> None:
    """Refuse the drill if it could destroy something that only the primary has.

    After a crash, the former primary may be rewound, which removes its replication slots. Any
    successor may win the election, so each of them needs the copies. None has unlogged data, for
    which `check_switchover` has a more recent answer.
    """
    if at_risk := [
        each
        for each in left_behind_answers(snapshot)
        if each.harm in SERIOUS and not each.what.startswith(UNLOGGED_CONTENTS)
    ]:
        raise Conflict(
            f"this drill could destroy the last copy of {named(each.what for each in at_risk)}",
            hint=f"Nothing was interrupted. {at_risk[0].remedy} {FORCE}",
        )


def _missing_members(config: Config, snapshot: ClusterStatus) -> list[str]:
    """Describe the possible successors that have yet to join the sync set."""
    record = snapshot.durability
    if record is None or not record.acks:
        return []
    expected = acknowledgers(config, record.primary.node).intersection(config.candidates)
    return [
        f"{node} is not in the sync set yet"
        for node in sorted(expected - config.upstreams.keys())
        if not status.is_in_sync_set(snapshot, node)
    ]


class DrillRun:
    """One drill. Without a probe, the outage is timed from the nodes' reports."""

    def __init__(
        self,
        context: ControlContext,
        old: PrimaryRecord,
        fault: DrillFault,
        probe: Probe | None,
        report: Report,
        *,
        force: bool = False,
    ) -> None:
        self._context = context
        self._force = force
        self._old = old
        self._probe = probe
        self._report = report
        self._result = Drill(at_s=context.clock.wall_s(), fault=fault, old_primary=old.node)
        # What the drill is waiting for, which a timeout reports.
        self._awaited = "the switchover"

    async def run(self, timeout_s: float) -> Drill:
        """Return the recorded result, also of a drill that failed."""
        if self._probe is not None:
            await asyncio.to_thread(self._probe.start)
        try:
            async with asyncio.timeout(timeout_s):
                await self._measure(timeout_s)
            problems = list(judge(self._result, self._context.roster.objectives))
        except TimeoutError:
            problems = [f"timed out after {timeout_s:g} s waiting for {self._awaited}"]
        finally:
            await asyncio.to_thread(self._clean_up)
        result = replace(self._result, problems=problems)
        store = self._context.store
        drills = [*await read_drills(store), result][-DRILLS_KEPT:]
        await store.txn(Txn(then=(Put(DRILLS_KEY, msgspec.msgpack.encode(drills)),)))
        return result

    async def _measure(self, timeout_s: float) -> None:
        """Cause the fault, wait for a new primary and for the old one, and fill in the result."""
        clock = self._context.clock
        probe = self._probe
        await self._more_writes()
        began_s = clock.now_s()
        await self._cause_fault(timeout_s)
        await self._until("a new primary", self._is_replaced)
        self._result = replace(self._result, outage_s=round(clock.now_s() - began_s, 2))
        await self._more_writes()
        if probe is not None:
            await asyncio.to_thread(probe.stop)
            lost = await asyncio.to_thread(probe.lost_at_s)
            self._result = replace(
                self._result,
                outage_s=round(probe.longest_pause_s(), 2),
                acknowledged=len(probe.acknowledged),
                lost=len(lost),
                lost_s=round(lost[-1] - lost[0], 2) if lost else 0.0,
            )
        await self._until(f"{self._old.node} to rejoin", self._has_rejoined)
        self._result = replace(self._result, diverged=await self._count_diverged())

    async def _count_diverged(self) -> int:
        """Count what the failover discarded. If that is only test writes, it needs no review."""
        saved = (await diverged.list_diverged(self._context.store)).diverged
        recent = [each for each in saved if each.epoch > self._old.epoch]
        for each in recent:
            # Dismiss the saved transactions only if they are known to touch the probe's table
            # alone.
            is_known = each.is_certain and len(each.tables) == 1
            if is_known and self._probe is not None and self._probe.table in each.tables[0]:
                await diverged.dismiss(self._context, each.id)
        return max((each.count for each in recent), default=0)

    async def _cause_fault(self, timeout_s: float) -> None:
        store = self._context.store
        fault = self._result.fault
        primary, mod = await read(store, PRIMARY_KEY, PrimaryRecord)
        if primary != self._old:
            raise Conflict("the primary has changed meanwhile", hint="Run the drill again.")
        if fault == "switchover":
            await requests.switchover(
                self._context, to=None, timeout_s=timeout_s, force=self._force
            )
            return
        request = DrillRequest(node=self._old.node, primary_mod=mod, fault=fault)
        put = Put(DRILL_REQUEST_KEY, encoded(request), (await store.grant(REQUEST_TTL_S)).lease)
        granted = await store.grant(min(timeout_s + REQUEST_TTL_S, LEASE_TTL_MAX_S))
        # This key keeps the failover from causing a notification.
        mark = Put(DRILLED_EPOCH_KEY, encoded(self._old.epoch), granted.lease)
        with suppress(OutcomeUnknown):  # The failure itself can cut off the answer.
            if not (await store.txn(Txn((absent(DRILL_REQUEST_KEY),), (put, mark)))).is_success:
                raise Conflict("another drill is starting", hint="Wait until it has finished.")

    async def _more_writes(self) -> None:
        """Wait until the probe has had `WARM_UP_WRITES` further writes acknowledged."""
        if self._probe is None:
            return
        rows = self._probe.acknowledged
        wanted = len(rows) + WARM_UP_WRITES

        async def has_written() -> bool:
            return len(rows) >= wanted

        await self._until("test writes", has_written)

    async def _is_replaced(self) -> bool:
        """Whether a primary of a new epoch is healthy. If so, it is noted in the result."""
        primary, _ = await read(self._context.store, PRIMARY_KEY, PrimaryRecord)
        if primary is None or primary == self._old or not await self._works(primary.node, primary):
            return False
        self._result = replace(self._result, new_primary=primary.node, epoch=primary.epoch)
        return True

    async def _has_rejoined(self) -> bool:
        primary, _ = await read(self._context.store, PRIMARY_KEY, PrimaryRecord)
        return primary is not None and await self._works(self._old.node, primary)

    async def _works(self, node: NodeId, primary: PrimaryRecord) -> bool:
        seen, _ = await read(self._context.store, NODES_PREFIX + node, NodeStatus)
        return (
            seen is not None and seen.applied.epoch == primary.epoch and is_healthy(seen, primary)
        )

    async def _until(self, what: str, holds: Callable[[], Awaitable[bool]]) -> None:
        self._awaited = what
        self._report(f"waiting for {what}")
        while True:
            with suppress(Unavailable, OutcomeUnknown):
                if await holds():
                    return
            await self._context.clock.sleep(POLL_S)

    def _clean_up(self) -> None:
        if self._probe is not None:
            self._probe.stop()
            try:
                self._probe.drop_table()
            except PrimacyError as error:
                self._report(f"drop the test table yourself: {error.what}")


def judge(drill: Drill, objectives: Objectives) -> Iterator[str]:
    """Yield the reasons why a completed drill has failed. Without an RPO, any loss is one."""
    if drill.new_primary == drill.old_primary:
        yield f"no replica took over: {drill.old_primary} restarted as primary"
    if objectives.rto_s is not None and (drill.outage_s or 0) > objectives.rto_s:
        yield f"the outage of {drill.outage_s} s exceeds rto_s = {objectives.rto_s:g}"
    if drill.lost and (drill.lost_s or 0) >= (objectives.rpo_s or 0):
        yield f"{drill.lost} acknowledged write(s) were lost"
