"""The agent task that starts comparisons in the background. Only the primary's does.

Besides the regular interval, a comparison is due after an incomplete one, after a new *dispute*
(copies differ, and no vote has decided which is wrong), and for a *voteless* copy. That is a clone
which may only repeat its donor's mistakes, so it has no vote until it has been compared.
"""

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass

from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import Jobs
from primacy.coordination.records import read, read_prefix
from primacy.errors import PrimacyError
from primacy.model import Member, NodeId
from primacy.node.components import Components
from primacy.operations.verify.request import request_comparison
from primacy.operations.verify.roster import replicating_copies
from primacy.replication.records import decoded
from primacy.replication.suspicion import (
    COPIES_PREFIX,
    SUSPECTS_PREFIX,
    CopyRecord,
    SuspectRecord,
    has_vote,
)
from primacy.verification.records import ACTIVE_KEY, SUMMARY_KEY, Summary

CHECK_EVERY_S = 5.0
FIRST_AFTER_S = 300.0
"""A primary leaves a cluster that has never been compared alone for this long."""
CLONE_AFTER_S = 15.0
"""A voteless copy is compared once the set of copies has been the same for this long."""
AGAIN_AFTER_S = 3600.0
"""An incomplete comparison is repeated after this long."""
CLOCK_ERROR_S = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """What the decision to compare rests on."""

    every_s: float
    summary: Summary | None
    wall_s: float
    steady_for_s: float
    """For how long this node has been the primary of the same replicating copies."""
    voteless: Collection[Member] = ()
    has_new_dispute: bool = False


def is_due(situation: Situation) -> bool:
    """Whether to start a comparison. An `every_s` of 0 turns off all but those for disputes."""
    if situation.has_new_dispute:
        return True
    if not (every_s := situation.every_s):
        return False
    summary = situation.summary
    tried = {(node, each.incarnation) for node, each in summary.nodes.items()} if summary else set()
    if any((each.node, each.incarnation) not in tried for each in situation.voteless):
        return situation.steady_for_s >= min(every_s, CLONE_AFTER_S)
    if summary is None:
        return situation.steady_for_s >= min(every_s, FIRST_AFTER_S)
    if summary.finished_at_s > situation.wall_s + CLOCK_ERROR_S:  # A clock was or is wrong.
        return True
    is_incomplete = any(each.reason for each in summary.nodes.values())
    if is_incomplete and situation.wall_s - summary.finished_at_s >= AGAIN_AFTER_S:
        return True
    return situation.wall_s - min(summary.started_at_s, summary.finished_at_s) >= every_s


class Schedule:
    """Checks every `CHECK_EVERY_S` whether a comparison is due."""

    def __init__(self, parts: Components, store: DeclaredStore) -> None:
        self._parts = parts
        self._store = store
        self._members: frozenset[Member] = frozenset()
        self._steady_since_s = 0.0

    async def run(self) -> None:
        settings = self._parts.config.verify
        while True:
            await self._parts.clock.sleep(CHECK_EVERY_S)
            with suppress(PrimacyError):  # Outages of the store are reported elsewhere.
                situation = await self._situation()
                if situation is not None and is_due(situation):
                    jobs = Jobs(self._store, self._parts.clock)
                    await request_comparison(jobs, mb_s=settings.mb_s, is_background=True)

    async def _situation(self) -> Situation | None:
        """Return None if this node cannot start a comparison now."""
        store = self._store
        clock = self._parts.clock
        members = await replicating_copies(self._parts.config, store, self._parts.node)
        if members != self._members:
            self._members = members
            self._steady_since_s = clock.now_s()
        if len(members) < 2 or (await store.range(ACTIVE_KEY)).items:
            return None
        summary, summary_revision = await read(store, SUMMARY_KEY, Summary)
        records = await read_prefix(store, COPIES_PREFIX, CopyRecord)
        copies = {NodeId(node): record for node, record in records.items()}
        # The nodes marked as suspect since the last summary. One not known to be wrong is in
        # dispute.
        marks = [
            decoded(SuspectRecord, item.value)
            for item in (await store.range(SUSPECTS_PREFIX, is_prefix=True)).items
            if item.mod > summary_revision
        ]
        return Situation(
            every_s=self._parts.config.verify.every_s,
            summary=summary,
            wall_s=clock.wall_s(),
            steady_for_s=clock.now_s() - self._steady_since_s,
            voteless=[each for each in members if not has_vote(each, copies, {})],
            has_new_dispute=any(
                not each.is_wrong and Member(each.node, each.incarnation) in members
                for each in marks
            ),
        )
