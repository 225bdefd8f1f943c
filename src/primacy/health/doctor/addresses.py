"""The check `address-rules`: restrictions by address that a router keeps from working."""

from collections.abc import Iterator

from primacy.health.doctor.results import ok, warning
from primacy.model import Finding
from primacy.operations.evidence import Evidence

RULES_SHOWN_MAX = 3


def check_address_rules(evidence: Evidence) -> Iterator[Finding]:
    """Warn of PostgreSQL's access rules that depend on the client's address.

    MySQL's accounts belong to this check too, but only its server can list them.
    """
    config = evidence.config
    rules = config.postgresql.address_rules() if config.engine.section == "postgresql" else []
    if rules:
        shown = "; ".join(each.without_options for each in rules[:RULES_SHOWN_MAX])
        if len(rules) > RULES_SHOWN_MAX:
            shown += "; ..."
        yield warning(
            "PostgreSQL sees every client of a router at the database's own address, so these"
            f" rules of postgresql.hba cannot tell such clients apart: {shown}",
            "Write `all` as their address, and list the clients' networks in router.allow.",
        )
    if (allowed := config.router.allow) is None:
        yield ok("router.allow is not set, so the routers admit every address")
    else:
        yield ok(f"the routers admit {len(allowed)} network(s), and the cluster's own hosts")
