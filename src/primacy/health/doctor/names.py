"""The check `host-names`: look-ups that fail or are slow, on this machine or on a node."""

from collections import defaultdict
from collections.abc import Iterator

from primacy.health.doctor.results import warning
from primacy.model import Finding
from primacy.operations.evidence import Evidence


def check_names(evidence: Evidence) -> Iterator[Finding]:
    """It has no result while all is well, since many clusters use no names."""
    places: dict[str, list[str]] = defaultdict(list)
    for vitals in evidence.vitals:
        for problem in vitals.name_problems:
            places[problem].append(vitals.node)
    for problem in evidence.name_problems:
        places.setdefault(problem, ["this machine"])
    if places:
        yield warning(
            "; ".join(f"{problem} on {', '.join(where)}" for problem, where in places.items()),
            "Repair the name servers in /etc/resolv.conf, or list the hosts in /etc/hosts. Nodes"
            " keep the addresses that they know, but a command cannot reach a name without one.",
        )
