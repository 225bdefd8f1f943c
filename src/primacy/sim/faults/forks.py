"""Failovers after which a node cannot simply follow the new primary, one at a time.

They need `ForkingModel`. A host stays down until the other two should have resumed writes
(`writes-resume`), and a torn record must cost no replica its data (`intact-copy-survives`).

A *torn record* is one that was only partly written when the primary crashed. `forking_model.py`
describes its effect, and that of a rewind whose source fails.
"""

from collections.abc import Callable, Mapping
from functools import partial

from primacy.cluster.view import LinkView
from primacy.errors import InvariantBroken
from primacy.model import NodeId
from primacy.sim.core.triggers import Trigger
from primacy.sim.engines.forking_model import PANIC_AFTER_S, RECOVERY_S, ForkingModel
from primacy.sim.faults.context import FaultContext
from primacy.sim.faults.partial import QUIET_S, RESUME_WITHIN_S, expect_writes

FORK_FAULTS: dict[str, float] = {
    "torn-record": 2,
    "torn-record-twice": 2,
    "source-dies": 2,
    "source-lacks-log": 1,
    "no-usable-replica": 1,
}

UNSENT_S = 1.1
"""Long enough for a heartbeat, so that the primary certainly has a record that it has not sent."""
CLONED_WITHIN_S = 45.0


class ForkFaults:
    """The faults of `FORK_FAULTS`, by name. Each begins with a crash of the primary's host."""

    def __init__(self, context: FaultContext) -> None:
        self._context = context
        self._quiet_until_s = QUIET_S
        engines = (node.engine for node in context.nodes.values())
        self._engines = {each.node: each for each in engines if isinstance(each, ForkingModel)}
        failures: dict[str, Callable[[ForkingModel], None]] = {
            "torn-record": self._torn_record,
            "torn-record-twice": self._torn_record_twice,
            "source-dies": partial(self._diverge, self._stay_down),
            "source-lacks-log": partial(self._diverge, self._remove_log),
            "no-usable-replica": self._no_usable_replica,
        }
        self.kinds: Mapping[str, Callable[[NodeId], None]] = {
            kind: partial(self._strike, begin) for kind, begin in failures.items()
        }

    def _strike(self, begin: Callable[[ForkingModel], None], _: NodeId) -> None:
        """Begin a fault on the primary, but only if the cluster has been healthy for a while."""
        context = self._context
        primary, now_s = context.primary(), context.world.now_s
        is_whole = all(each.process.is_up for each in self._engines.values())
        if primary not in self._engines or not is_whole or not context.ledger.is_settled(primary):
            self._quiet_until_s = max(self._quiet_until_s, now_s + QUIET_S)
        elif now_s >= self._quiet_until_s:
            self._quiet_until_s = now_s + RESUME_WITHIN_S
            begin(self._engines[primary])

    def _stay_down(self, primary: ForkingModel, for_s: float = RESUME_WITHIN_S) -> None:
        """Crash the primary's host for `for_s`, and expect writes to resume without it."""
        self._context.crash_host(primary.node, for_s, low_s=for_s)
        expect_writes(self._context, for_s, f"the crash of {primary.node}")

    def _tear(self, primary: ForkingModel) -> None:
        """Leave a partial record after the primary's last durable one, in every node's log."""
        for each in self._engines.values():
            each.files.torn_after = primary.files.position(primary.files.synced)

    def _torn_record(self, primary: ForkingModel) -> None:
        """Crash the primary within a record, and check later that no node has been cloned."""
        before = {node: each.files for node, each in self._engines.items()}

        def check() -> None:
            for node, files in before.items():
                if self._engines[node].files is not files:
                    raise InvariantBroken("intact-copy-survives", f"{node} was cloned needlessly")

        self._tear(primary)
        self._stay_down(primary)
        self._context.after(RESUME_WITHIN_S, check)

    def _torn_record_twice(self, primary: ForkingModel) -> None:
        """The successor's host also crashes, soon after it has acknowledged its first writes."""
        context = self._context
        self._tear(primary)
        context.crash_host(primary.node, context.ttl_s * 2, low_s=context.ttl_s)
        crash = partial(context.crash_host, low_s=context.ttl_s * 2)
        context.at_next(Trigger.OPENED, crash, within_s=PANIC_AFTER_S)

    def _diverge(self, then: Callable[[ForkingModel], None], primary: ForkingModel) -> None:
        """Crash with unsent records, and strike the successor while this node is being rewound."""
        context = self._context
        until_s = context.world.now_s + RESUME_WITHIN_S

        def crash() -> None:
            primary.sender.held.clear()
            context.crash_host(primary.node, context.ttl_s * 3, low_s=context.ttl_s * 2)
            watch()

        def watch() -> None:
            if primary.files.is_rewinding and (successor := context.primary()):
                context.world.trace.sometimes("struck during a rewind")
                then(self._engines[successor])
            elif context.world.now_s < until_s:
                context.after(RECOVERY_S / 2, watch)

        # Keep the primary's records from all replicas until the crash.
        primary.sender.held.update(dict.fromkeys(context.replicas(), LinkView(is_busy=True)))
        context.after(UNSENT_S, crash)

    def _remove_log(self, primary: ForkingModel) -> None:
        """Remove the log that a rewound node would need from this primary."""
        primary.files.removed_until = primary.files.synced

    def _no_usable_replica(self, primary: ForkingModel) -> None:
        """Once a successor is elected, no server starts on the data of any other node."""

        def spoil(successor: NodeId) -> None:
            self._context.world.trace.sometimes("no usable replica")
            for node, each in self._engines.items():
                if node != successor:
                    each.files.is_unusable = True
                    each.crash()

        self._context.crash_host(primary.node)
        self._context.at_next(Trigger.CLAIMED, spoil, within_s=0)
        expect_writes(self._context, CLONED_WITHIN_S, "the lack of a replica")
        self._quiet_until_s += CLONED_WITHIN_S
