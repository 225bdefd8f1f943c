"""Statements whose result may differ between the copies, and what can interrupt their checks."""

from collections.abc import Callable, Mapping
from functools import partial

from primacy.coordination.api import Put
from primacy.model import NodeId
from primacy.replication.records import FAILOVER_KEY, FailoverRequest, encoded
from primacy.sim.engines.checking_model import TURN_S, CheckingModel
from primacy.sim.faults.context import FaultContext

STATEMENT_FAULTS: dict[str, float] = {
    "statement": 4,
    "statement-crash": 3,
    "statement-switchover": 3,
    "statement-lost": 1,
    **dict.fromkeys(("crash-host", "crash-agent", "isolate", "slow-applier", "mid-promotion"), 0.5),
}
"""No disk is removed, since the primary's may be the only one with a statement's result."""

SLOW_SHARE, SLOWNESS = 0.3, 2500.0
"""This share of the statements takes the replicas 2.5 leases, so that an election overtakes it."""


class StatementFaults:
    def __init__(self, context: FaultContext) -> None:
        self._context = context
        engines = (context.nodes[name].engine for name in context.data)
        self._engines = {each.node: each for each in engines if isinstance(each, CheckingModel)}
        sequels: dict[str, Callable[[NodeId], None]] = {
            "statement": lambda _: None,
            "statement-crash": context.crash_host,
            "statement-switchover": lambda _: context.ask_switchover(None),
            "statement-lost": self._accept_loss,
        }
        self.kinds: Mapping[str, Callable[[NodeId], None]] = {
            kind: context.when_settled(partial(self._run, then)) for kind, then in sequels.items()
        }

    def _run(self, then: Callable[[NodeId], None], primary: NodeId) -> None:
        context = self._context
        if context.rng.random() < SLOW_SHARE:
            for each in self._engines.values():
                each.slowness = SLOWNESS * context.ttl_s
                context.after(context.ttl_s, setattr, each, "slowness", 1.0)
        self._engines[primary].run_statement()
        context.later(0.0, 3 * TURN_S, then, primary)

    def _accept_loss(self, primary: NodeId) -> None:
        context = self._context
        context.crash_host(primary, 6 * context.ttl_s, low_s=4 * context.ttl_s)
        request = FailoverRequest(request_id=f"f{context.world.now_s}", accept_loss=(primary,))
        context.after(2 * context.ttl_s, context.write, Put(FAILOVER_KEY, encoded(request)))

    def unrepaired(self) -> str:
        """Describe the tables unless all are checked and equal."""
        tables = {node: each.files.table() for node, each in self._engines.items()}
        is_done = len(set(tables.values())) <= 1 and not any(it.state for it in tables.values())
        return "" if is_done else f"the copies have {tables}"
