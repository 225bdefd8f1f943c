"""The check `store-space`: whether the store is close to one of its limits."""

from collections.abc import Iterator

from primacy.codes import FindingCode
from primacy.coordination.api import Quota
from primacy.health.doctor.results import critical, ok, unknown, warning
from primacy.model import Finding
from primacy.operations.evidence import Evidence

CRITICAL_SHARE = 0.95

_DELETE = (
    "Delete the keys that applications no longer need, with `primacy kv delete --prefix`, or"
    " shorten the keep_s of idempotency records. Leave the keys under cluster/ to the agents."
)
_REMEDIES = {
    "bytes": _DELETE,
    "keys": _DELETE,
    "leases": "Make applications revoke the leases that they no longer need, or use shorter ones.",
}
_CLOSE_CLIENTS = "Stop clients that are not needed, and share one client within each process."


def check_store_space(evidence: Evidence) -> Iterator[Finding]:
    fullest: dict[str, Quota] = {}
    for member in evidence.status.stores.values():
        for resource, quota in member.quotas.items():
            if resource not in fullest or quota.share > fullest[resource].share:
                fullest[resource] = quota
    for resource, quota in fullest.items():
        if quota.is_nearly_used:
            yield _finding(resource, quota)
    if fullest:
        yield ok(f"at most {max(each.share for each in fullest.values()):.0%} of any quota is used")
    elif evidence.config.store.service == "etcd":
        yield ok("etcd has its own quota and alarms")
    else:
        yield unknown("no member of the store reports its use")


def _finding(resource: str, quota: Quota) -> Finding:
    message = f"the store's quota of {resource} is {quota.share:.0%} used"
    message += f": {quota.used:,} of {quota.limit:,}"
    if quota.largest_prefix:
        message += f", and the largest prefix is {quota.largest_prefix!r}"
    is_critical = quota.share >= CRITICAL_SHARE
    result = critical if is_critical else warning
    remedy = _REMEDIES.get(resource, _CLOSE_CLIENTS)
    return result(
        message, remedy, is_problem=is_critical, code=FindingCode.STORE_FILLING, item=resource
    )
