"""The check `host-names`: look-ups that fail or are slow, on this machine or on a node."""

from collections import defaultdict
from collections.abc import Iterator

from primacy.health.doctor.results import warning
from primacy.model import Finding
from primacy.operations.evidence import Evidence


def check_names(evidence: Evidence) -> Iterator[Finding]:
    """Yield one warning that lists all problems, and where each occurs.

    Unlike other checks, it yields no `ok` result, since many clusters use no host names.
    """
    places_by_problem: dict[str, list[str]] = defaultdict(list)
    for vitals in evidence.vitals:
        for problem in vitals.name_problems:
            places_by_problem[problem].append(vitals.node)
    for problem in evidence.name_problems:
        places_by_problem.setdefault(problem, ["this machine"])
    if places_by_problem:
        yield warning(
            "; ".join(
                f"{problem} on {', '.join(places)}" for problem, places in places_by_problem.items()
            ),
            "Repair the name servers in /etc/resolv.conf, or list the hosts in /etc/hosts. Nodes"
            " keep the addresses that they know, but a command cannot reach a name without one.",
        )
