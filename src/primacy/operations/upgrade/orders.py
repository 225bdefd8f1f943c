"""The orders by which a command or a job has a node's agent examine or prepare its server.

An order is bound to the lease of the process that gave it, and the work stops when it is gone.
"""

import secrets
from collections.abc import Awaitable, Callable, Sequence
from typing import Literal

import msgspec

from primacy.coordination.jobs import Jobs
from primacy.engines.upgrading import Assessment
from primacy.model import NodeId
from primacy.node import orders
from primacy.replication.upgrade import ORDERS_PREFIX

Kind = Literal["check", "check-update", "prepare", "check-previous", "analyze", "save-log"]


class Order(msgspec.Struct, frozen=True, kw_only=True):
    id: str
    kind: Kind
    node: NodeId
    attempt: str = ""
    """The id of the upgrade to which the order belongs, if it has begun."""
    bin_dir: str = ""
    """The directory of the new version's programs."""
    progress: str = ""
    """Rewritten every second, which shows that the node is at work."""
    answer: Assessment | None = None
    """What the node has found. Its `blockers` say what prevents the upgrade, or what has failed."""

    @property
    def key(self) -> str:
        return ORDERS_PREFIX + self.id

    @property
    def is_answered(self) -> bool:
        return self.answer is not None


async def ask(  # noqa: PLR0913 - the last four are options.
    jobs: Jobs,
    nodes: Sequence[NodeId],
    kind: Kind,
    *,
    report: Callable[[str], Awaitable[None]],
    attempt: str = "",
    bin_dir: str = "",
    silent_s: float = orders.SILENT_S,
) -> dict[NodeId, Assessment]:
    """Give all nodes the order at once, and return their answers. Silence is a blocker."""

    async def show(order: Order) -> None:
        if order.progress:
            await report(f"{order.node}: {order.progress}")

    given = [
        Order(id=secrets.token_hex(8), kind=kind, node=node, attempt=attempt, bin_dir=bin_dir)
        for node in nodes
    ]
    answered = await orders.ask(jobs.store, jobs.clock, given, report=show, silent_s=silent_s)
    silence = Assessment(blockers=["its agent does not respond. Start it."])
    return {order.node: answered.get(order.node, order).answer or silence for order in given}
