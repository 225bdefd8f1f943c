"""Findings about the versions of PostgreSQL's collations, for the check `versions`.

An index on text is sorted by the collation's version that was `recorded` when it was built. If the
`actual` version in a server's library differs, searches of the index can miss rows.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping

from primacy.health.doctor.results import critical
from primacy.model import Finding, NodeId
from primacy.replication.records import Collation, NodeStatus
from primacy.sqlwire.quoting import quoted


def collation_findings(nodes: Mapping[NodeId, NodeStatus]) -> Iterator[Finding]:
    # By database and collation name, what each node reports about that collation.
    reports: dict[tuple[str, str], dict[NodeId, Collation]] = defaultdict(dict)
    for node, status in sorted(nodes.items()):
        for each in status.collations:
            reports[each.database, each.name][node] = each
    for (database, name), by_node in reports.items():
        what = "the default collation" if name == "default" else f"the collation {name}"
        what += f" of database {database}"
        changed = {node: each for node, each in by_node.items() if each.actual != each.recorded}
        if len({each.actual for each in by_node.values()}) > 1:
            versions = ", ".join(f"{each.actual} on {node}" for node, each in by_node.items())
            yield critical(
                f"the nodes have different versions of {what}, so its indexes can miss rows:"
                f" {versions}",
                "Give all hosts the same release of the C library and of ICU, and run"
                " `primacy restart --rolling --databases --force`.",
            )
        elif changed:
            collation = next(iter(changed.values()))
            yield critical(
                f"{what} has changed from version {collation.recorded} to {collation.actual} on"
                f" {', '.join(changed)}, so its indexes can miss rows",
                f"In that database, run REINDEX DATABASE {quoted(database)}, and then"
                f" {_refresh_statement(collation)}.",
            )


def _refresh_statement(collation: Collation) -> str:
    if collation.name == "default":
        return f"ALTER DATABASE {quoted(collation.database)} REFRESH COLLATION VERSION"
    return f"ALTER COLLATION {quoted(collation.name)} REFRESH VERSION"
