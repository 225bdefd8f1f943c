"""Damaged, shortened and rolled-back disks, one node at a time and while the others are up.

A fault waits until the previous one has been repaired. A client stands in for `primacy verify` and
for the queries that meet a bad page, and decides a dispute as an operator would.

A comparison *marks* the copies that it suspects. They are in *dispute* if they differ and no side
has a majority. A `Member` is a node with the incarnation of its data, whereas `node.member` is its
member of the store.
"""

import copy
from collections.abc import Callable, Mapping

from primacy.clock import Clock
from primacy.cluster import suspects
from primacy.coordination.api import Put, Store, Txn
from primacy.errors import InvariantBroken, PrimacyError
from primacy.model import Member, NodeId
from primacy.replication.records import TASKS_PREFIX, NodeTask, encoded, node_key
from primacy.sim.engines.engine_log import Files
from primacy.sim.faults.context import FaultContext
from primacy.sim.store.member_files import MemberFiles

DAMAGE_FAULTS: dict[str, float] = {
    "bit-flip": 3,
    "bad-page": 2,
    "stale-data": 2,
    "short-log": 2,
    "stale-store": 2,
    "stale-node": 2,
}

COMPARE_EVERY_S = 3.0
DECIDE_AFTER_ROUNDS = 6
"""The comparisons for which an operator leaves a dispute to the cluster."""
DOWN_S = 0.3
"""A host stays down until its last messages have arrived."""


class DamageFaults:
    """The faults of `DAMAGE_FAULTS`, by name."""

    def __init__(self, context: FaultContext) -> None:
        self._context = context
        self._is_started = self._is_striking = False
        self._flips = 0
        self._compared: set[Member] = set()
        """The copies that the last comparison found equal and unmarked."""
        faults: Mapping[str, Callable[[NodeId], None]] = {
            "bit-flip": self._bit_flip,
            "bad-page": self._bad_page,
            "stale-data": lambda name: self._go_back(name, data=True, store=False),
            "short-log": self._short_log,
            "stale-store": lambda name: self._go_back(name, data=False, store=True),
            "stale-node": lambda name: self._go_back(name, data=True, store=True),
        }
        self.kinds = {kind: self._alone(fault) for kind, fault in faults.items()}

    def _alone(self, fault: Callable[[NodeId], None]) -> Callable[[NodeId], None]:
        """Wrap a fault so that it is skipped unless all copies are known to be sound and equal."""

        def strike(name: NodeId) -> None:
            context = self._context
            if not self._is_started:
                self._is_started = True
                context.spawn(self._watch)
            primary = context.primary()
            is_settled = primary is not None and context.ledger.is_settled(primary)
            is_whole = len(self._compared & self._members()) == len(context.data)
            if is_settled and is_whole and not self._is_striking and not self.unrepaired():
                self._compared.clear()
                context.world.trace.sometimes("disk damaged")
                fault(name)

        return strike

    def unrepaired(self) -> str:
        """Name a node that still has damaged data, or return an empty string."""
        damaged = (name for name in self._context.data if self._files(name).is_damaged)
        return next((f"the data of {name} is damaged" for name in damaged), "")

    def _files(self, name: NodeId) -> Files:
        return self._context.nodes[name].engine.files

    def _members(self) -> set[Member]:
        named = ((name, self._files(name).incarnation) for name in self._context.data)
        return {Member(name, incarnation) for name, incarnation in named if incarnation}

    # ---- damage

    def _bit_flip(self, name: NodeId) -> None:
        """Give the node a wrong value of its own in one row, which only a comparison can find."""
        self._flips += 1
        self._files(name).flip = self._flips
        self._files(name).find_mismatch()
        self._disturb(name)

    def _bad_page(self, name: NodeId) -> None:
        """Give the node damage that its own check finds."""
        self._files(name).has_bad_page = True
        self._disturb(name)

    def _disturb(self, name: NodeId) -> None:
        """Sometimes promote the damaged node, crash a server, or have another node copied."""
        context = self._context
        draw = context.rng.random()
        if draw < 0.25:
            context.ask_switchover(name)
        elif draw < 0.5:
            context.later(0.0, 3.0, context.crash_engine, context.rng.choice(context.data))
        elif draw < 0.75 and self._files(name).has_bad_page:
            other = context.other_than(name)
            context.write(_reinit(next(each for each in self._members() if each.node == other)))

    # ---- older copies

    def _go_back(self, name: NodeId, *, data: bool, store: bool) -> None:
        """Take a snapshot of a node's disks now, and put it back a little later."""
        node = self._context.nodes[name]
        files = copy.copy(node.engine.files)
        files.log, files.excluded = list(files.log), set(files.excluded)
        files.lose_unsynced()
        member = _copied(node.member.files)

        def put_back() -> None:
            if data and files.incarnation == node.engine.files.incarnation:
                files.is_older = True
                node.engine.give_back(files)
            if store:
                node.member.give_back(member)

        self._while_down(name, put_back)

    def _short_log(self, name: NodeId) -> None:
        """Remove the last few records of a node's log while its host is down."""
        lost = self._context.rng.choice([1, 3, 30])

        def shorten() -> None:
            files = self._files(name)
            files.is_older = True
            # The first record always stays.
            files.cut_from(max(2, len(files.log) - lost + 1))

        self._while_down(name, shorten)

    def _while_down(self, name: NodeId, change: Callable[[], None]) -> None:
        """Cut the power of one host or of all, often while only two nodes have the last writes."""
        context = self._context
        self._is_striking = True
        after_s = context.rng.uniform(0.05, 2.0)
        down = context.names if context.rng.random() < 0.6 else [name]
        if context.rng.random() < 0.7:
            links = context.both_ways(context.other_than(name))
            flows = ("log", "raft") if context.rng.random() < 0.5 else ("log",)
            context.after(
                max(0.0, after_s - context.rng.uniform(0.05, 0.4)), self._lag, links, flows
            )
        context.after(after_s, self._crash, down, change)

    def _lag(self, links: list[tuple[str, str]], flows: tuple[str, ...]) -> None:
        """Block these flows for 0.4 s, so that one node misses the last writes before the crash."""
        self._context.cut_flows(links, flows, low_s=0.4, high_s=0.4)

    def _crash(self, down: list[NodeId], change: Callable[[], None]) -> None:
        for each in down:
            self._context.nodes[each].crash()
        self._context.after(DOWN_S + 0.2, self._boot, down, change)

    def _boot(self, down: list[NodeId], change: Callable[[], None]) -> None:
        """Make the change to the disks while the hosts are down, and start them again."""
        context = self._context
        if not any(context.nodes[each].is_up for each in down):  # The run may have been healed.
            change()
        for each in down:
            context.revive(each)
            context.revive(each)  # The agent starts at once, so that no node counts as down.
        self._compared.clear()
        self._is_striking = False

    # ---- comparisons, queries and the operator

    async def _watch(self, store: Store, clock: Clock) -> None:
        """Compare the copies periodically, and decide a dispute that has lasted too long."""
        disputed_rounds = 0
        while True:
            try:
                is_disputed = await self._compare(store, clock)
                disputed_rounds = disputed_rounds + 1 if is_disputed else 0
                if disputed_rounds >= DECIDE_AFTER_ROUNDS:
                    await self._decide(store)
            except InvariantBroken:
                raise
            except PrimacyError as error:
                self._context.world.note("verify", "failed", error.what)
            await clock.sleep(COMPARE_EVERY_S)

    async def _compare(self, store: Store, clock: Clock) -> bool:
        """Compare the copies of the running servers, and return whether a dispute remains."""
        # The copies by their wrong value, `flip`, which is 0 for a correct copy.
        groups: dict[int, list[Member]] = {}
        for each in sorted(self._members(), key=str):
            engine = self._context.nodes[each.node].engine
            if engine.files.has_bad_page:
                engine.damage.request_check("a query failed")
            elif engine.process.is_running and not engine.files.mismatch:
                groups.setdefault(engine.files.flip, []).append(each)
        sides = list(groups.values())
        count = len(self._context.data)
        if len(sides) > 1:
            await suspects.record_mismatch(
                store, sides, "a row", data_node_count=count, wall_s=clock.wall_s()
            )
        elif sides:
            await suspects.record_agreement(store, sides[0])
        marks = await suspects.read_suspects(store)
        self._compared = set(sides[0]) if len(sides) == 1 and not marks else set()
        return any(not each.is_wrong for each in marks.values())

    async def _decide(self, store: Store) -> None:
        """As an operator, request a new copy for each node whose data is really damaged."""
        for each in sorted(self._members(), key=str):
            if self._files(each.node).is_damaged:
                self._context.world.trace.sometimes("dispute decided by an operator")
                await store.txn(Txn(then=(_reinit(each),)))


def _reinit(member: Member) -> Put:
    task = NodeTask(
        request_id=f"d-{member.incarnation}", node=member.node, kind="reinit", of=member.incarnation
    )
    return Put(node_key(TASKS_PREFIX, member.node), encoded(task))


def _copied(files: MemberFiles) -> MemberFiles:
    """Copy the disk of a store's member, so that later writes do not change the copy."""
    other = copy.copy(files)
    other.entries, other.rotten = list(files.entries), set(files.rotten)
    return other
