"""The name of the systemd unit in which a node's database runs."""

from primacy.model import NodeId


def guard_unit_name(cluster: str, node: NodeId) -> str:
    return f"primacy-{cluster}-{node}-guard.service"
