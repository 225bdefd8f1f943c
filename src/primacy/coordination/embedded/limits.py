"""The limits of the store that depend on the cluster's feature level.

They decide whether a log entry takes effect, so all members must agree on them at every entry.
They therefore follow the level that is recorded in the store itself.
"""

from typing import NamedTuple

import msgspec

from primacy.coordination.api import VALUE_BYTES_MAX, KeyValue
from primacy.coordination.embedded.keyspace import DELETE_KEYS_MAX

LEVEL_KEY = "cluster/features/level"
LEASE_KEYS_MAX = 1000
"""The keys of a lease are all deleted in one revision."""


class Limits(NamedTuple):
    value_bytes: int
    lease_keys: int
    deletes_ranges: bool = False


FIRST = Limits(VALUE_BYTES_MAX, LEASE_KEYS_MAX)
"""The limits below `RAISED_AT_LEVEL`: the size of a value, and the keys on one lease."""
RAISED = Limits(3 << 19, DELETE_KEYS_MAX)
"""What kube-apiserver needs: etcd's 1.5 MiB, and more than 1,000 keys on a lease."""
RAISED_AT_LEVEL = 4
WITH_RANGES = RAISED._replace(deletes_ranges=True)
RANGES_AT_LEVEL = 10
RENEWED_IN_MEMORY_AT_LEVEL = 7
"""From this level on, a Raft leader confirms the renewals of leases without a log entry."""


def limits_at(level: KeyValue | None) -> Limits:
    """Return the limits in force, given the item at `LEVEL_KEY`."""
    if (number := level_in(level)) >= RANGES_AT_LEVEL:
        return WITH_RANGES
    return RAISED if number >= RAISED_AT_LEVEL else FIRST


def level_in(item: KeyValue | None) -> int:
    """Return the level that the item at `LEVEL_KEY` records, or 0."""
    try:
        return msgspec.msgpack.decode(item.value, type=int) if item else 0
    except msgspec.DecodeError:
        return 0
