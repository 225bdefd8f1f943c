"""Finds the keys that take the most room in a store that is nearly full. No I/O."""

from collections import Counter
from collections.abc import Callable

from primacy.coordination.api import KeyValue, Quota
from primacy.coordination.embedded.keyspace import weight_of
from primacy.coordination.embedded.kv import Kv

SAMPLED_KEYS = 5000
"""How many keys are examined. Reading all keys of a large store would delay lease renewals."""

_PREFIX_PARTS = {"cluster": 2, "primacy": 3}
"""How many parts of a key name a kind of record or a recipe. Other keys are grouped by one part."""


def key_quota(
    kv: Kv, used: int, limit: int, weight: Callable[[KeyValue], int] = weight_of
) -> Quota:
    """Describe the use of a limit, naming the heaviest prefix if it is nearly used up.

    `weight` gives each key's contribution to the limit.
    """
    if not (quota := Quota(used, limit)).is_nearly_used:
        return quota
    weights: Counter[str] = Counter()
    for item in kv.sample(SAMPLED_KEYS):
        weights[_prefix_of(item.key)] += weight(item)
    return Quota(used, limit, max(weights, key=weights.__getitem__, default=""))


def _prefix_of(key: str) -> str:
    """Return the group of a key, such as `primacy/queues/mail/` or `cluster/history/`."""
    if not (folders := key.split("/")[:-1]):
        return key
    return "/".join(folders[: _PREFIX_PARTS.get(folders[0], 1)]) + "/"
