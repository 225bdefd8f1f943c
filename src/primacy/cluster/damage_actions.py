"""Performs the actions of `plan_damage`, and records the origin of each clone.

A *mark* is a record in the store that says a node's data is suspected. A clone's origin matters
because it repeats any fault of its donor: it may inherit the donor's mark, and it has no *vote* in
a comparison of the copies until it has earned one. `replication/suspicion.py` has the rules.

A mark says that the data is *wrong*, or only *disputed* if the faulty side is unknown. The engine's
*finding* is damage that its own check has found. Data that a clone replaces is *kept* for an
operator if it may have something that the cluster lacks. The `builder` makes the planner's `View`.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace

import msgspec

from primacy.clock import Clock
from primacy.cluster import actions as do
from primacy.cluster import suspects
from primacy.cluster.planner.plan_rejoin import keeps_failing
from primacy.cluster.policy import Policy
from primacy.cluster.retention import BEFORE_HORIZON, is_before_horizon
from primacy.cluster.view import View, has_pending_reinit
from primacy.cluster.view_builder import ViewBuilder
from primacy.coordination.api import Put, Store, Txn
from primacy.engines.api import Engine
from primacy.engines.damage import DamagedCopy, HandlesDamage
from primacy.errors import Rejected
from primacy.model import Incarnation, Member, NodeId, Revision
from primacy.replication.records import (
    DIVERGED_PREFIX,
    DivergedRecord,
    encoded,
    node_key,
)
from primacy.replication.suspicion import (
    BY_OPERATOR,
    COPIES_PREFIX,
    DETAIL_MAX,
    SUSPECTED_DONOR,
    SUSPECTS_PREFIX,
    CopyRecord,
    describe,
    has_vote,
)
from primacy.telemetry import Event, Sink


class DamageHandler:
    """The executor's part for damaged data. Engine and store errors propagate."""

    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        *,
        store: Store,
        engine: Engine,
        builder: ViewBuilder,
        policy: Policy,
        clock: Clock,
        events: Sink,
        wait_for_revision: Callable[[Revision], Awaitable[None]],
    ) -> None:
        self.policy = policy
        self._store = store
        self._engine = engine
        self._handling = engine if isinstance(engine, HandlesDamage) else None
        """The engine if it can check and repair its data, and otherwise None."""
        self._builder = builder
        self._clock = clock
        self._events = events
        self._wait_for_revision = wait_for_revision
        self._doubt = ""
        """Why other nodes doubted this node's data at the last look, or an empty string."""
        self._marked: Incarnation | None = None
        """This node's data, if it was marked as wrong at the last look."""

    def poll(self) -> bool:
        """Pass the engine's findings to the planner, and return whether they have changed."""
        if self._handling is None:
            return False
        control, known = self._handling.damage, self._builder.damage
        if (control.finding, control.kept) == (known.finding, known.kept):
            return False
        self._builder.damage = replace(known, finding=control.finding, kept=control.kept)
        return True

    def clear_repeated_finding(self, view: View) -> None:
        """Clear a finding that the mark on this data already states, as happens after a restart.

        It would otherwise bring the mark back as soon as an operator has dismissed it. Any other
        finding is meant to do so, because the operator has not seen it yet.
        """
        mark = view.store.suspects.get(view.node)
        if self._handling is None or mark is None or mark.incarnation != view.incarnation:
            return
        if mark.is_wrong and mark.detail == self._handling.damage.finding[:DETAIL_MAX]:
            self._handling.damage.finding = ""

    def check_if_doubted(self, view: View) -> None:
        """Start this node's own check once for each doubt that another node raises."""
        mark = view.store.suspects.get(view.node)
        # A node lists as `bad_donors` the nodes from which it has cloned a damaged copy.
        doubts = [
            f"its copy failed the check on {node}"
            for node, status in view.store.nodes.items()
            if view.node in status.bad_donors
        ]
        doubts += [f"its copy on {node} is damaged" for node in _damaged_clones(view)]
        # A disputed copy is checked too, unless the cause is known to be an unreplicated change.
        # `seen_on` then names the node on which clients saw that change. With `is_vote`, it instead
        # names a past or present primary that a majority contradicts, so either side may be
        # damaged.
        if mark is not None and not mark.is_wrong and (mark.is_vote or not mark.seen_on):
            doubts.append(describe(mark))
        doubt = "; ".join(doubts)
        if doubt and doubt != self._doubt and self._handling is not None:
            self._handling.damage.request_check(doubt)
        self._doubt = doubt

    def check_if_dismissed(self, view: View) -> None:
        """Start this node's own check when an operator has withdrawn the mark on its data."""
        is_wrong = view.store.is_wrong(view.node)
        was_wrong = self._marked is not None and self._marked == view.incarnation
        if was_wrong and not is_wrong and self._handling is not None:
            self._handling.damage.request_check("its mark was dismissed")
        self._marked = view.store.suspects[view.node].incarnation if is_wrong else None

    def bar_clients(self, view: View) -> None:
        """Tell the engine whether this node may serve clients, if the store is there to say so."""
        if self._handling is not None and view.is_store_current:
            self._handling.damage.bar_clients(is_barred=view.store.is_barred(view.node))

    async def report_damage(self, action: do.ReportDamage, view: View) -> None:
        """Mark this node's data as wrong, and clear the engine's finding once that is recorded."""
        # Here and below, an empty incarnation stands for a node that has no readable data.
        member = Member(view.node, view.incarnation or Incarnation(""))
        await suspects.mark_suspect(
            self._store, member, action.cause, action.detail, wall_s=self._clock.wall_s()
        )
        self._events(Event("data-suspected", {"nodes": view.node, "reason": action.reason}))
        await self._catch_up()
        if self._handling is not None and action.cause == "damaged":
            self._handling.damage.finding = ""

    async def report_mismatch(self, action: do.ReportMismatch, _: View) -> None:
        """Mark the faulty copies after a log record has failed to match this node's rows.

        `action.groups` has the copies, grouped by whether they agree about the record. A majority
        outvotes the rest. Without one, all are marked as disputed.
        """
        judgement = await suspects.record_mismatch(
            self._store,
            action.groups,
            action.detail,
            data_node_count=len(self.policy.data_nodes),
            wall_s=self._clock.wall_s(),
            # If replicas can all misapply the log in the same way, their majority proves nothing
            # against the primary that wrote it, and leads only to a dispute.
            protects_authors=self._engine.capabilities.replicas_share_mistakes,
        )
        nodes = " ".join(each.node for each in judgement.outvoted or judgement.disputed)
        self._events(Event("data-suspected", {"nodes": nodes, "reason": action.reason}))
        await self._catch_up()

    async def overrule(self, action: do.Overrule, view: View) -> None:
        """Have the engine apply the log records that do not match this node's rows.

        The primary that wrote them has turned out to have wrong data, but clients were told that
        they had committed. The engine then misses this copy's own mismatches too, so the copy first
        gives up its vote, until a comparison has found it equal to another.
        """
        copy = view.store.copies.get(view.node) or CopyRecord(
            node=view.node,
            donor=view.store.branches[action.epoch].node,
            epoch=view.store.epoch,
            replaces=view.incarnation or Incarnation(""),  # No clone has replaced this data.
        )
        voteless = msgspec.structs.replace(copy, voter=Incarnation(""))
        if voteless != view.store.copies.get(view.node):
            await self._put(node_key(COPIES_PREFIX, view.node), encoded(voteless))
        await self._require_handling().overrule(action.epoch)
        # Forget the results of earlier searches for diverged transactions, since the engine may
        # have stopped the server meanwhile.
        self._builder.diverged.clear()

    async def inherit_mark(self, _: do.InheritMark, view: View) -> None:
        """Give this node's new copy the mark that its donor's data has."""
        clone = Member(view.node, view.incarnation or Incarnation(""))
        await self._wait_for_revision(await suspects.inherit_mark(self._store, clone))

    async def keep_old_data(self, _: do.KeepOldData, view: View) -> None:
        """Keep the data that the last clone replaced, and list it in `primacy diverged`."""
        copy = view.store.copies[view.node]
        control = self._handling.damage if self._handling is not None else None
        record = DivergedRecord(
            ident=copy.kept_ident,
            node=view.node,
            epoch=copy.epoch,
            count=0,
            path=await control.keep_old_data(copy.kept_ident) if control is not None else "",
            ended="cloned",
            why_replaced=copy.why_kept,
            wall_s=self._clock.wall_s(),
        )
        await self._put(f"{DIVERGED_PREFIX}{record.ident}", encoded(record))

    async def discard_kept_data(self, action: do.DiscardKeptData, _: View) -> None:
        await self._require_handling().damage.discard(action.ident)

    @asynccontextmanager
    async def cloning(self, donor: NodeId, view: View) -> AsyncIterator[None]:
        """Record the origin of the clone that the block makes, and whether its copy is damaged.

        The record comes first, so that a crash neither gives the clone a vote nor loses the data
        that it replaces. The exception is a node's first copy in a new cluster. It has a vote at
        once, so its record is written afterwards, when its incarnation is known.
        """
        self._note_fatal_record(donor, view)
        key = node_key(COPIES_PREFIX, view.node)
        is_first = _is_first_copy(view, self.policy) and donor not in view.store.suspects
        if not is_first:
            record = _copy_record(view, donor)
            if record != view.store.copies.get(view.node):
                await self._put(key, encoded(record))
        try:
            yield
        except DamagedCopy:
            known = self._builder.damage
            self._builder.damage = replace(known, bad_donors=known.bad_donors | {donor})
            raise
        self._builder.damage = replace(self._builder.damage, bad_donors=frozenset())
        if is_first:
            # `voter` is the only incarnation of the node that has a vote.
            voter = (await self._engine.observe()).incarnation or Incarnation("")
            first = CopyRecord(node=view.node, donor=donor, epoch=view.store.epoch, voter=voter)
            await self._put(key, encoded(first))

    def _note_fatal_record(self, donor: NodeId, view: View) -> None:
        """If the server keeps failing, note the stretch of the log that it could not apply.

        The stretch runs from the furthest position that this node has reported to the donor's. A
        record that cannot be replayed ends a PostgreSQL server, which then reports nothing itself.
        """
        reached, source = view.store.reached.get(view.node), view.store.nodes.get(donor)
        if keeps_failing(view) and reached is not None and source is not None:
            known = self._builder.damage
            self._builder.damage = known.with_unapplied(reached.position, source.applied)

    async def _put(self, key: str, value: bytes) -> None:
        result = await self._store.txn(Txn(then=(Put(key, value),)))
        await self._wait_for_revision(result.revision)

    async def _catch_up(self) -> None:
        """Wait until the view includes the marks that have just been written."""
        marks = await self._store.range(SUSPECTS_PREFIX, is_prefix=True)
        await self._wait_for_revision(max((each.mod for each in marks.items), default=Revision(0)))

    def _require_handling(self) -> HandlesDamage:
        if self._handling is None:
            raise Rejected("this engine cannot repair damage", hint="Run `primacy reinit`.")
        return self._handling


def _is_first_copy(view: View, policy: Policy) -> bool:
    """Whether this is the node's first clone, in a new cluster that it has always belonged to."""
    store = view.store
    # The node has had data if it has a record of a clone, or of a position that it has reached.
    is_known = view.node in store.copies or view.node in store.reached
    # Passive nodes are kept out of the sync set. One that is not configured as `never_promote` is
    # being added or removed, and so was not there from the start.
    if is_known or view.node in policy.passive - policy.never_promote:
        return False
    # The cluster is new while it has no durability record, or is in its first recorded epoch.
    return store.durability is None or store.epoch <= min(store.branches, default=store.epoch)


def _copy_record(view: View, donor: NodeId) -> CopyRecord:
    """Describe the clone that is about to be made.

    `why_kept` is the reason to keep the replaced data for an operator. It is empty if there is no
    data, if nothing speaks against either copy, or if this one merely lacks the primary's result of
    a change.
    """
    store, incarnation = view.store, view.incarnation or Incarnation("")
    mark, donor_mark = store.suspects.get(view.node), store.suspects.get(donor)
    # The mark is about a change that clients saw on the node `seen_on` and that was not replicated.
    # This copy does not have that change (`is_origin`), and no majority has voted against `seen_on`
    # (`is_vote`), so the copy has nothing worth keeping.
    lacks_change = mark is not None and mark.seen_on and not (mark.is_origin or mark.is_vote)
    if mark is not None and mark.cause == "differing":
        lacks_change = not (view.engine.checks and view.engine.checks.may_be_intact)
    if is_before_horizon(view):
        # The data is so old that its log cannot be compared with the history that the store keeps.
        why_kept = BEFORE_HORIZON.text
    elif not incarnation or lacks_change:
        why_kept = ""
    elif mark is not None and not mark.is_wrong and has_pending_reinit(view, view.node):
        # An operator has decided a dispute against this copy with `primacy reinit`.
        why_kept = f"its data is discarded, since {BY_OPERATOR}: {mark.detail}"
    elif mark is not None:
        why_kept = describe(mark)
    elif store.is_doubted(donor):
        why_kept = f"it was copied from {donor}, {SUSPECTED_DONOR}"
    else:
        # The engine may have found a fault that has no mark yet. Both are empty otherwise.
        why_kept = view.engine.replication.mismatch or view.damage.finding
    is_voter = has_vote(Member(view.node, incarnation), store.copies, store.suspects)
    return CopyRecord(
        node=view.node,
        donor=donor,
        epoch=store.epoch,
        # The old data keeps any vote until it is replaced. The clone's incarnation has none.
        voter=incarnation if is_voter else Incarnation(""),
        replaces=incarnation,
        why_kept=why_kept,
        # If the donor's mark is of a kind that clones inherit, `inherit_mark` copies it later.
        awaits_mark=donor_mark is not None and donor_mark.is_inherited,
    )


def _damaged_clones(view: View) -> list[NodeId]:
    """Return the nodes that have found damage in a new copy of this node, which has no vote yet.

    Unless the donor finds that damage too, they would be cloned from it again and again.
    """
    return [
        node
        for node, copy in view.store.copies.items()
        if copy.donor == view.node
        and (mark := view.store.suspects.get(node)) is not None
        and mark.cause == "damaged"
        and not mark.is_inherited
        and mark.incarnation not in (copy.voter, copy.replaces)
    ]
