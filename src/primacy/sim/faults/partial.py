"""Partial failures of one node, and loads that look like them, one at a time.

A failure is repaired only after `RESUME_WITHIN_S`, so the cluster must get around it by itself
(`writes-resume`). A load, or the failure of a replica, must not end the epoch
(`healthy-primary-stays`).

`sender.held` lists the replicas to which a modelled server sends no records, each with what the
kernel would report about the link.
"""

from collections.abc import Callable, Mapping
from functools import partial

from primacy.cluster.view import LinkView
from primacy.errors import InvariantBroken
from primacy.model import NodeId
from primacy.sim.engines.engine_model import ModelEngine
from primacy.sim.faults.context import FaultContext

PARTIAL_FAULTS: dict[str, float] = {
    "black-hole": 3,
    "frozen-disk": 3,
    "unkillable-server": 2,
    "refused-writes": 2,
    "crash-loop": 1,
    "large-transaction": 2,
    "locked-heartbeat": 1,
}

STALL_FAULTS: dict[str, float] = {"shared-stall": 2, "frozen-host": 1}
"""These also stop the disks of the store."""

RESUME_WITHIN_S = 15.0
LAST_WRITE_S = 2.0
"""Writes have resumed if one was acknowledged this shortly before the limit."""
QUIET_S = 3.0
"""How long the cluster must have been healthy before a fault begins."""
CRASH_EVERY_S = 0.7
STAGGER_S = 0.3


def expect_writes(context: FaultContext, within_s: float, what: str) -> None:
    """Check `writes-resume` at the end of `within_s`. `what` names the failure."""

    def check(commits_before: int) -> None:
        if context.ledger.commits_count == commits_before:
            raise InvariantBroken("writes-resume", f"{what} still stops all writes")

    def begin_counting() -> None:
        context.after(LAST_WRITE_S, check, context.ledger.commits_count)

    context.after(within_s - LAST_WRITE_S, begin_counting)


class PartialFaults:
    """The faults of `PARTIAL_FAULTS` and `STALL_FAULTS`, by name."""

    def __init__(self, context: FaultContext) -> None:
        self._context = context
        self._quiet_until_s = QUIET_S  # No fault begins before this time.
        self.has_crash_loop = False
        failures = {
            "black-hole": self._black_hole,
            "frozen-disk": self._frozen_disk,
            "frozen-host": self._frozen_host,
            "unkillable-server": self._unkillable_server,
            "refused-writes": self._refused_writes,
            "crash-loop": self._crash_loop,
        }
        loads = {
            "large-transaction": self._large_transaction,
            "locked-heartbeat": self._locked_heartbeat,
            "shared-stall": self._shared_stall,
        }
        self.kinds: Mapping[str, Callable[[NodeId], None]] = {
            kind: partial(self._strike, kind, begin, is_load=kind in loads)
            for kind, begin in (failures | loads).items()
        }

    def _strike(
        self, kind: str, begin: Callable[[ModelEngine], None], name: NodeId, *, is_load: bool
    ) -> None:
        """Begin a fault if the cluster has been quiet, and schedule its checks and its repair."""
        context = self._context
        primary, now_s = context.primary(), context.world.now_s
        if primary is None or not context.ledger.is_settled(primary):
            self._quiet_until_s = max(self._quiet_until_s, now_s + QUIET_S)
        if primary is None or now_s < self._quiet_until_s:
            return
        self._quiet_until_s = now_s + RESUME_WITHIN_S + 2 * QUIET_S
        name = primary if is_load else name
        what = f"{kind} on {name}"
        context.world.trace.sometimes("partial failure")
        context.world.note(name, "partial-failure", kind)
        if is_load or name != primary:
            engine = context.nodes[primary].engine
            context.after(RESUME_WITHIN_S + QUIET_S, self._check_epoch, engine, engine.epoch, what)
        if not is_load:
            expect_writes(context, RESUME_WITHIN_S, what)
        begin(context.nodes[name].engine)
        context.after(RESUME_WITHIN_S, self._repair)

    def _check_epoch(self, primary: ModelEngine, epoch: int, what: str) -> None:
        if primary.epoch != epoch:
            raise InvariantBroken("healthy-primary-stays", f"{what} ended epoch {epoch}")

    def _repair(self) -> None:
        for node in self._context.nodes.values():
            engine = node.engine
            engine.disk.frozen_at_s = node.member.disk.frozen_at_s = None
            engine.is_unkillable = engine.refuses_writes = False
            engine.heartbeat_error = ""
            engine.sender.held.clear()
            if engine.process.is_running:
                engine.sender.ship_all()

    def _black_hole(self, engine: ModelEngine) -> None:
        """Drop records but not logins or keepalives. One replica may notice and reconnect."""
        context = self._context
        for other in context.data:
            if other != engine.node:
                engine.sender.held[other] = LinkView(is_stalled=True)
                context.nodes[other].engine.sender.held[engine.node] = LinkView(is_stalled=True)
        if context.rng.random() < 0.5:
            link = (engine.node, context.other_than(engine.node))
            context.cut_flows([link], ("log",), low_s=2.0, high_s=4.0)

    def _frozen_disk(self, engine: ModelEngine) -> None:
        """Let no write to the data disk complete, although the server still answers.

        Sometimes a replica is cut off too, so that the agent gets stuck while it excludes it.
        """
        context = self._context
        engine.disk.frozen_at_s = context.world.now_s
        engine.is_unkillable = True
        if context.rng.random() < 0.5:
            link = (engine.node, context.other_than(engine.node))
            context.cut_flows([link], ("log",), low_s=3.0, high_s=4.0)

    def _frozen_host(self, engine: ModelEngine) -> None:
        """Freeze the store's disk as well as the database's."""
        self._frozen_disk(engine)
        self._context.nodes[engine.node].member.disk.frozen_at_s = engine.world.now_s

    def _shared_stall(self, _primary: ModelEngine) -> None:
        """Stop the disks of all hosts, at slightly different moments. The servers may hang."""
        context = self._context
        stall_s = context.rng.uniform(1.0, RESUME_WITHIN_S - QUIET_S)
        do_servers_hang = context.rng.random() < 0.7

        def freeze(name: NodeId) -> None:
            node = context.nodes[name]
            node.engine.disk.frozen_at_s = node.member.disk.frozen_at_s = context.world.now_s
            if do_servers_hang:
                context.pause(name, [node.engine.process], stall_s, low_s=stall_s)

        for name in context.nodes:
            context.later(0.0, STAGGER_S, partial(freeze, name))
        context.after(stall_s, self._repair)

    def _unkillable_server(self, engine: ModelEngine) -> None:
        engine.is_unkillable = True
        self._context.pause(engine.node, [engine.process], RESUME_WITHIN_S, low_s=RESUME_WITHIN_S)

    def _refused_writes(self, engine: ModelEngine) -> None:
        engine.refuses_writes = True
        engine.heartbeat_error = "could not write the log: Disk quota exceeded"

    def _crash_loop(self, engine: ModelEngine) -> None:
        """Crash the server again and again. Only a new copy of its data repairs this."""
        files = engine.files

        def crash() -> None:
            self.has_crash_loop = engine.files is files
            if self.has_crash_loop:
                self._quiet_until_s = max(self._quiet_until_s, engine.world.now_s + QUIET_S)
                engine.crash()
                self._context.after(CRASH_EVERY_S, crash)

        crash()

    def _large_transaction(self, engine: ModelEngine) -> None:
        """Keep the replicas from advancing while their links are busy, as a huge commit does."""
        engine.sender.held.update(dict.fromkeys(self._context.replicas(), LinkView(is_busy=True)))

    def _locked_heartbeat(self, engine: ModelEngine) -> None:
        """Fail the heartbeats with an error that another primary would have too."""
        engine.heartbeat_error = "Lock wait timeout exceeded"
