"""The check `tls`: whether connections must be encrypted, who has keys, and when they expire."""

from collections.abc import Iterator

from primacy.cluster.control.display import when
from primacy.codes import FindingCode
from primacy.config import Config, is_loopback
from primacy.health.doctor.results import DAY_S, critical, ok, warning
from primacy.model import Finding
from primacy.operations.evidence import Evidence

VALID_FOR_MIN_S = 30 * DAY_S
"""The limit of the alert rule."""
PROBLEM_FOR_S = 14 * DAY_S
"""From this long before its expiry, a certificate makes `primacy status` fail."""

_NEXT_STEPS = {
    "off": 'Run `primacy certs init`, copy the bundles to the hosts, and apply tls.mode = "allow"',
    "allow": 'Apply tls.mode = "prefer"',
    "prefer": 'Move the clients to TLS, and apply tls.mode = "require"',
}


def check_tls(evidence: Evidence) -> Iterator[Finding]:
    yield _mode(evidence.config)
    for each in evidence.vitals:
        if each.tls_error:
            yield critical(
                f"{each.node} would not start again: {each.tls_error}",
                f"Run `primacy certs issue --node {each.node}`, and copy the bundle's tls directory"
                " to that host.",
                is_problem=True,
                code=FindingCode.CERTIFICATE_UNUSABLE,
                node=each.node,
            )
    # `shares_key`: the database's Unix user has, or may have kept, a key that opens the store.
    if sharing := [each.node for each in evidence.vitals if each.shares_key]:
        yield warning(
            f"the database's Unix user on {', '.join(sharing)} has had a key that opens the store",
            "Once every node runs this release, run `primacy certs rotate --ca`, give clients the"
            " new CA, and run `primacy certs retire`. If you issue your own certificates, see"
            " docs/manual/security.md.",
        )
    yield from _expiry(evidence)


def _mode(config: Config) -> Finding:
    if config.tls.mode == "require":
        return ok("every connection requires TLS")
    remedy = f"{_NEXT_STEPS[config.tls.mode]}; see docs/manual/security.md."
    if all(is_loopback(node.listen or node.host) for node in config.nodes.values()):
        return warning("TLS is not required, although the nodes listen only on loopback", remedy)
    return critical(f'tls.mode is "{config.tls.mode}": connections may be unencrypted', remedy)


def _expiry(evidence: Evidence) -> Iterator[Finding]:
    """Warn in advance. A node whose certificate has expired is reported as unavailable."""
    now_s = evidence.status.read_at_s
    # An expiry time of 0 stands for a certificate that is absent or unreadable.
    authorities = [each.certificates.get("ca", 0) for each in evidence.vitals]
    ends_s = {"the CA": min(filter(None, authorities), default=0)}
    ends_s |= {each.node: each.certificates.get("node", 0) for each in evidence.vitals}
    ends_s["the administrator"] = evidence.admin_expires_s
    expiring = {name: at_s for name, at_s in ends_s.items() if 0 < at_s < now_s + VALID_FOR_MIN_S}
    if not expiring:
        return
    first_s = min(expiring.values())
    # A new CA also renews the other certificates.
    option = " --ca" if "the CA" in expiring else ""
    holders = "the CA" if expiring.get("the CA") == first_s else ", ".join(expiring)
    message = f"the certificate of {holders} expires at {when(first_s)} UTC"
    remedy = (
        f"Run `primacy certs rotate{option}` where the CA key is, or replace the files if"
        " you issue your own."
    )
    node = next((each.node for each in evidence.vitals if each.node == holders), None)
    is_urgent = first_s < now_s + PROBLEM_FOR_S
    result = critical if is_urgent else warning
    yield result(
        message, remedy, is_problem=is_urgent, code=FindingCode.CERTIFICATE_EXPIRING, node=node
    )
