"""What the store holds about comparisons of the nodes' data.

key under cluster/verify/   value          written by
order                       Request        the primary, for each step
answers/NODE                Reply          that node
store-digest                (empty)        the primary; each member hashes its state there
store-digests/NODE          StoreDigest    that member
summary                     Summary        the primary, at the end of a comparison

An *order* asks replicas for one step of a comparison, such as hashing some ranges of rows.
"""

from typing import Literal

import msgspec

from primacy.coordination.api import Store
from primacy.coordination.records import read
from primacy.model import Incarnation, NodeId

ORDER_KEY = "cluster/verify/order"
ANSWERS_PREFIX = "cluster/verify/answers/"
STORE_DIGESTS_PREFIX = "cluster/verify/store-digests/"
SUMMARY_KEY = "cluster/verify/summary"
CHECKS_PREFIX = "cluster/checks/reports/"
"""See `statements/reports.py`."""

JOB_KIND = "verify"
ACTIVE_KEY = "cluster/jobs/active/verify"
"""It exists while a comparison is under way."""

Result = Literal["equal", "wrong", "disputed", "incomplete"]


class NodeResult(msgspec.Struct, frozen=True, kw_only=True):
    """How one copy did in the latest comparison."""

    result: Result
    """`wrong`: it is outvoted or damaged. `disputed`: it differs, and no vote has decided."""
    reason: str = ""
    """Why it is incomplete."""
    incarnation: Incarnation | None = None
    """Identifies the node's data. It changes when that is replaced."""
    compared_at_s: float | None = None
    """When all of this incarnation was last compared, which may have been an earlier time."""


class Unchecked(msgspec.Struct, frozen=True, kw_only=True):
    """A table, or part of one, that could not be compared."""

    table: str
    reason: str
    is_lasting: bool = False
    """Whether the reason lies in the kind of table, so that trying again cannot help."""


class StoreDigest(msgspec.Struct, frozen=True, kw_only=True):
    """A member's keys and leases at one revision."""

    revision: int
    items: int
    hash: str


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of the latest comparison. It contains no values of rows or keys."""

    started_at_s: float
    finished_at_s: float
    nodes: dict[NodeId, NodeResult] = {}
    members: dict[NodeId, NodeResult] = {}
    """The members of the embedded store."""
    store_revision: int = 0
    table_count: int = 0
    compared_bytes: int = 0
    difference_count: int = 0
    unchecked: tuple[Unchecked, ...] = ()
    """The first few of `unchecked_count`."""
    unchecked_count: int = 0
    equal_epoch: int = 0
    """The epoch in which the latest comparison began that found all copies equal, if known."""

    @property
    def is_equal(self) -> bool:
        """Whether every copy was compared in full, and all are equal."""
        results = (*self.nodes.values(), *self.members.values())
        return all(each.result == "equal" for each in results)


async def read_summary(store: Store) -> Summary | None:
    return (await read(store, SUMMARY_KEY, Summary))[0]
