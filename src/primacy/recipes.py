"""Coordination patterns for the store that `primacy.open_store()` returns.

See docs/topics/recipes.md.
"""

from primacy.coordination.recipes.barrier import Barrier
from primacy.coordination.recipes.cache import WatchedConfig
from primacy.coordination.recipes.checks import Check, http_check, tcp_check
from primacy.coordination.recipes.cron import Schedule, claimed_ticks
from primacy.coordination.recipes.group import Group
from primacy.coordination.recipes.idempotency import IdempotencyStore
from primacy.coordination.recipes.keys import HeldKey, ephemeral_key, sequential_key
from primacy.coordination.recipes.registry import Instance, Registry
from primacy.coordination.recipes.shared_locks import ReadWriteLock, Semaphore
from primacy.coordination.recipes.work_queue import QueueLeader, WorkItem, WorkQueue

__all__ = [
    "Barrier",
    "Check",
    "Group",
    "HeldKey",
    "IdempotencyStore",
    "Instance",
    "QueueLeader",
    "ReadWriteLock",
    "Registry",
    "Schedule",
    "Semaphore",
    "WatchedConfig",
    "WorkItem",
    "WorkQueue",
    "claimed_ticks",
    "ephemeral_key",
    "http_check",
    "sequential_key",
    "tcp_check",
]
