"""Refuses a change of nodes that would lose the majority or break the durability policy.

A change passes through two configuration files: `first_text` applies while it runs, and
`final_text` afterwards. Both must be valid. `after` is the final configuration. Its *active* nodes
are the data nodes that count for durability.

A change's `action` adds, removes or replaces its `nodes`, or gives them another address.
`change.text` is the file at the start, and `change.acks` a new value for `durability.acks`, or
None. `checked` parses a text and raises if it is invalid.
"""

from collections.abc import Collection

from primacy.config import Config
from primacy.config.durability import UNASKED
from primacy.errors import AlreadyDone, Conflict, NotFound, Rejected
from primacy.model import NodeId
from primacy.operations.membership.change import NodeChange, checked, edited


def _why_done(config: Config, change: NodeChange) -> str:
    names = ", ".join(change.nodes)
    if change.action == "remove" and config.nodes.keys().isdisjoint(change.nodes):
        return f"the cluster has no node {names}, only {', '.join(config.members)}"
    if change.action != "add" or not change.nodes.keys() <= set(config.members):
        return ""
    for name, table in change.nodes.items():
        node = config.nodes[name]
        # An earlier command has chosen the ports from other nodes than exist now.
        given = {
            "voter": True,
            "database": True,
            "purpose": "",
            **table,
            "base_port": node.base_port,
        }
        if any(getattr(node, key, None) != value for key, value in given.items()):
            return ""
    return f"the cluster has {names}"


def check_request(config: Config, change: NodeChange) -> Config:
    """Check what needs no running cluster, and return the configuration after the change."""
    require_raft(config)
    if change.acks in (None, config.durability.acks) and (why := _why_done(config, change)):
        raise AlreadyDone(why)
    for name in change.nodes:
        if change.action == "add" and name in config.nodes:
            raise Rejected(
                f"node {name} already exists",
                hint=f"If its disk is lost, run `primacy node replace {name}`.",
            )
        if change.action != "add" and name not in config.nodes:
            raise NotFound(
                f"there is no node {name!r}", hint=f"The nodes are {', '.join(config.members)}."
            )
    if change.action == "remove":
        staying = [name for name in config.active_nodes if name not in change.nodes]
        if not staying:
            raise Rejected("no node would be left to act as primary", hint="Add a node first.")
        acks = config.durability.acks if change.acks is None else change.acks
        if isinstance(acks, int):
            _require_replicas(
                acks,
                staying,
                f"Add a node first, or pass --acks {len(staying) - 1}. Writes then have fewer"
                " copies, and are lost if those are, until you add nodes.",
            )
        # The file must be valid without these nodes. None as a node's table removes it.
        checked(edited(change.text, dict.fromkeys(change.nodes), {"acks": acks}), config.directory)
    first = change.first_text(change.text)
    checked(first, config.directory)
    return checked(change.final_text(first), config.directory)


def require_raft(config: Config) -> None:
    if config.cluster.consensus != "raft":
        raise Rejected(
            f'the nodes of a cluster with consensus = "{config.cluster.consensus}" are fixed',
            hint="Create a new cluster with Raft and move the data to it.",
        )


def check_majority(after: Config, change: NodeChange, reachable: Collection[NodeId]) -> None:
    """Raise `Conflict` unless a majority of the voters would be running during the change.

    `reachable` are the members of the store that are running and know a leader. A node that is to
    be replaced must not be among them.
    """
    if change.action == "add":
        return  # New voters are promoted only once they have caught up.
    if change.action == "replace" and (running := sorted(change.nodes.keys() & set(reachable))):
        raise Conflict(
            f"{running[0]} is still a working member of the cluster",
            hint=f"Stop it first. To copy only its data again, run `primacy reinit {running[0]}`.",
        )
    replaced_nodes = change.nodes if change.action == "replace" else ()
    voters = [name for name in after.voters if name not in replaced_nodes]
    running_voters = [name for name in voters if name in reachable and name not in change.nodes]
    # With an external store, the nodes do not vote.
    if 2 * len(running_voters) <= len(voters) and not after.store.url:
        raise Conflict(
            f"this change would lose the majority: only {len(running_voters)} of the voters"
            f" {', '.join(voters)} would be running",
            hint="Start, replace or remove the nodes that are down, or add a node first.",
        )


def check_durability(
    after: Config, change: NodeChange, healthy: Collection[NodeId], *, override: int | None
) -> None:
    """Raise unless a primary and enough replicas would be left to acknowledge writes.

    `override` is the number of acknowledgements set by `primacy durability set`, if any.
    """
    if override is not None and change.acks is not None:
        raise Rejected(
            "--acks would have no effect, because `primacy durability set` overrides the file",
            hint="Run `primacy durability reset` first, or leave out --acks.",
        )
    if change.action == "add" and override is None and after.is_asynchronous_unasked:
        hint = "Give `primacy node add` --acks 1, or --acks 0 to accept such losses."
        raise Rejected(UNASKED, hint=hint)
    if change.action in ("add", "replace"):
        return
    if override is not None:
        _require_replicas(override, after.active_nodes, "Lower it with `primacy durability set`.")
    acks = after.acks if override is None else override
    staying = [name for name in after.active_nodes if name in healthy and name not in change.nodes]
    # Moving only nodes that are unhealthy already takes no copy away.
    is_harmless = change.action == "address" and not change.nodes.keys() & set(healthy)
    if len(staying) <= acks and not is_harmless:
        raise Conflict(
            f"this change would break the durability policy: acks = {acks} needs {acks + 1}"
            f" healthy data nodes, and {len(staying)} would be left",
            hint="Repair the other nodes, add one, or lower durability.acks first.",
        )


def _require_replicas(acks: int, data_nodes: Collection[NodeId], hint: str) -> None:
    if len(data_nodes) <= acks:
        raise Rejected(
            f"this change would break the durability policy: acks = {acks} needs {acks + 1} data"
            f" nodes, and {len(data_nodes)} would be left",
            hint=hint,
        )
