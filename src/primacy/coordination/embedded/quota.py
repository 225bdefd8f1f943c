"""Limits what applications can take from a store member, so that the cluster keeps its lease.

Only a bounded amount of application work is in progress at once, and the rest waits here. Lease
renewals and requests for `cluster/` keys bypass the queue. A tenth of the store's space, keys and
leases is reserved for the cluster. All checks happen before a request enters the log.
"""

import re
from collections import deque

from primacy.coordination.api import Delete, Put, Quota
from primacy.coordination.embedded.access import CLUSTER_PREFIX
from primacy.coordination.embedded.commands import Commit, Failure, Grant, Refusal, Write, rejected
from primacy.coordination.embedded.keyspace import KEYS_MAX, STORE_BYTES_MAX
from primacy.coordination.embedded.kv import Kv
from primacy.coordination.embedded.leases import LEASES_MAX
from primacy.coordination.embedded.requests import Read, RequestBody
from primacy.coordination.embedded.usage import key_quota

APPLICATION_SHARE = 0.9
CONSUMER_SHARE = 0.92
"""The shares of the store's limits up to which applications, and a queue's consumer, may write."""
CONSUMER_KEY = re.compile(r"primacy/queues/[^/]+/(leaders|attempts)/")
"""A queue's consumer writes these before it can delete an item, so they get a little more room."""
RESERVED_WATCHES = 400
"""How many watches of cluster keys a member serves beyond its limit."""

# Work is measured in bytes written. The constants convert other work to that unit.
OPERATION_COST = 2 << 10
READ_COST = 16 << 10
PREFIX_COST = 128 << 10
ACTIVE_COST_MAX = 1 << 20
WAITING_COST_MAX = 128 << 20

QUEUE_FULL = Failure(Refusal.UNAVAILABLE, "too many application requests are waiting", "Retry.")
NO_SPACE = rejected("the store's quota for application data is used up", "Delete keys first.")
NO_LEASES = rejected("the store's quota for application leases is used up", "Revoke some first.")


def cost_of(body: RequestBody) -> int | None:
    """Estimate the work of a request: 0 for cluster keys only, None if it names no key."""
    match body:
        case Read(op):
            if op.key.startswith(CLUSTER_PREFIX):
                return 0
            return PREFIX_COST if op.is_prefix else READ_COST
        case Write(body=Commit(txn)):
            cost = 0
            for compare in txn.compares:
                if not compare.key.startswith(CLUSTER_PREFIX):
                    operand = compare.operand
                    cost += OPERATION_COST + (len(operand) if isinstance(operand, bytes) else 0)
            for each in txn.then + txn.otherwise:
                if not each.key.startswith(CLUSTER_PREFIX):
                    cost += OPERATION_COST
                    if isinstance(each, Put):
                        cost += len(each.value)
                    elif each.is_prefix or (isinstance(each, Delete) and each.end):
                        cost += PREFIX_COST
            return cost
        case _:
            return None


def exhausted(body: RequestBody, kv: Kv) -> Failure | None:
    """Return a refusal if an application's request would use the cluster's reserve."""
    if not isinstance(body, Write):
        return None
    refusal = None
    match body.body:
        case Grant() if len(kv.leases) >= APPLICATION_SHARE * LEASES_MAX:
            refusal = NO_LEASES
        case Commit(txn):
            used_share = max(len(kv) / KEYS_MAX, kv.size_bytes / STORE_BYTES_MAX)
            puts = (op for op in txn.then + txn.otherwise if isinstance(op, Put))
            if used_share >= APPLICATION_SHARE and any(
                used_share >= CONSUMER_SHARE or not CONSUMER_KEY.search(put.key) for put in puts
            ):
                refusal = NO_SPACE
        case _:
            pass
    # A resent write that was applied must get its original answer.
    return None if refusal is None or kv.has_applied(body) else refusal


def quotas_of(kv: Kv) -> dict[str, Quota]:
    """Describe the limits that `exhausted` enforces."""
    return {
        "bytes": key_quota(kv, kv.size_bytes, int(APPLICATION_SHARE * STORE_BYTES_MAX)),
        "keys": key_quota(kv, len(kv), int(APPLICATION_SHARE * KEYS_MAX), weight=lambda _: 1),
        "leases": Quota(len(kv.leases), int(APPLICATION_SHARE * LEASES_MAX)),
    }


class WorkQueue[T]:
    """Releases requests in order of arrival while less than `ACTIVE_COST_MAX` is in progress."""

    def __init__(self) -> None:
        self._waiting: deque[tuple[T, int]] = deque()
        self._waiting_cost = self._active_cost = 0

    @property
    def has_ready(self) -> bool:
        return bool(self._waiting) and self._active_cost < ACTIVE_COST_MAX

    def add(self, request: T, cost: int) -> bool:
        """Return False if the queue is full."""
        if self._waiting_cost + cost > WAITING_COST_MAX:
            return False
        self._waiting.append((request, cost))
        self._waiting_cost += cost
        return True

    def start(self) -> tuple[T, int]:
        request, cost = self._waiting.popleft()
        self._waiting_cost -= cost
        self._active_cost += cost
        return request, cost

    def finish(self, cost: int) -> None:
        self._active_cost -= cost
