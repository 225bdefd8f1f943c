"""The check `tls`: whether connections must be encrypted, and when the certificates expire."""

from collections.abc import Iterator

from primacy.cluster.control.display import when
from primacy.config import Config, is_loopback
from primacy.daemon.doctor.evidence import Evidence
from primacy.daemon.doctor.results import DAY_S, critical, ok, warning
from primacy.model import Finding

VALID_FOR_MIN_S = 30 * DAY_S
"""The limit of the alert rule."""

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
            )
    yield from _expiry(evidence)


def _mode(config: Config) -> Finding:
    if config.tls.mode == "require":
        return ok("every connection requires TLS")
    remedy = f"{_NEXT_STEPS[config.tls.mode]}; see docs/guides/security.md."
    if all(is_loopback(node.listen or node.host) for node in config.nodes.values()):
        return warning("TLS is not required, although the nodes listen only on loopback", remedy)
    return critical(f'tls.mode is "{config.tls.mode}": connections may be unencrypted', remedy)


def _expiry(evidence: Evidence) -> Iterator[Finding]:
    """Warn in advance. A node whose certificate has expired is reported as unavailable."""
    limit_s = evidence.status.read_at_s + VALID_FOR_MIN_S
    for kind, option in (("ca", " --ca"), ("node", "")):
        expiring = {
            each.node: at_s
            for each in evidence.vitals
            if 0 < (at_s := each.certificates.get(kind, 0)) < limit_s
        }
        if expiring:
            holder = "the CA" if kind == "ca" else ", ".join(expiring)
            yield warning(
                f"the certificate of {holder} expires at {when(min(expiring.values()))} UTC",
                f"Run `primacy certs rotate{option}` where the CA key is, or replace the files if"
                " you issue your own.",
            )
            return  # A new CA also renews the certificates of the nodes.
