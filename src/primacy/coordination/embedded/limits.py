"""The limits of the store that depend on the cluster's feature level.

They decide whether a log entry takes effect, so all members must agree on them at every entry.
They therefore follow the level that is recorded in the store itself.
"""

from typing import NamedTuple

import msgspec

from primacy.coordination.api import VALUE_BYTES_MAX, KeyValue
from primacy.coordination.embedded.keyspace import DELETE_KEYS_MAX
from primacy.coordination.embedded.leases import LEASE_KEYS_MAX

LEVEL_KEY = "cluster/features/level"


class Limits(NamedTuple):
    value_bytes: int
    lease_keys: int


FIRST = Limits(VALUE_BYTES_MAX, LEASE_KEYS_MAX)
RAISED = Limits(3 << 19, DELETE_KEYS_MAX)
"""What kube-apiserver needs: etcd's 1.5 MiB, and more than 1,000 keys on a lease."""
RAISED_AT_LEVEL = 4


def limits_at(level: KeyValue | None) -> Limits:
    """Return the limits in force, given the item at `LEVEL_KEY`."""
    try:
        is_raised = level and msgspec.msgpack.decode(level.value, type=int) >= RAISED_AT_LEVEL
    except msgspec.DecodeError:
        return FIRST
    return RAISED if is_raised else FIRST
