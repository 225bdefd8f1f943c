"""Validation of purpose replicas, locations and recovery objectives.

A purpose replica is reserved for one job, such as backups. A location is a node's `site`. The
objectives are `rpo_s` and `rto_s`: how many seconds of writes a failure may lose, and for how long
it may interrupt them. The *active* nodes count for durability, and the *candidates* are those of
them that a failover may promote.

`dr_site` is the site for disaster recovery, and `dr_nodes` are its data nodes that have no purpose.
`config.ack_sites` has each node's site if acknowledgements must come from outside the primary's,
and is otherwise empty.
"""

from collections.abc import Iterator

from primacy.cluster.policy import shares_site
from primacy.config.problems import Problem
from primacy.config.sections import Config
from primacy.model import NodeId

ASYNCHRONOUS_RPO_MIN_S = 1.0
"""Nodes report their positions about this often, so a smaller lag cannot be verified."""

PROMOTION_S = 1.0
"""The allowance for sealing, promoting and rerouting once the old lease has ended."""


def region_problems(config: Config) -> Iterator[Problem]:
    yield from _purpose_problems(config)
    yield from _site_problems(config)
    yield from objective_problems(config)


def region_warnings(config: Config) -> Iterator[str]:
    site = config.cluster.dr_site
    voters = config.voters
    count = sum(config.nodes[name].site == site for name in voters)
    if site and not config.store.url and 2 * count >= len(voters):
        yield (
            f"{count} of {len(voters)} voters are in the disaster-recovery site, so writes stop"
            " while it is unreachable. Make them non-voters or add a witness elsewhere."
        )


def _purpose_problems(config: Config) -> Iterator[Problem]:
    for name, node in config.nodes.items():
        if node.purpose and not node.database:
            yield Problem(f"nodes.{name}.purpose", repr(node.purpose), "a witness has no data")
        if node.purpose == "delayed" and not node.delay_s:
            yield Problem(f"nodes.{name}.delay_s", "", "a delayed replica needs it, such as 3600")
        if node.delay_s and node.purpose != "delayed":
            rule = 'a node with delay_s has the purpose "delayed": remove one of the two keys'
            yield Problem(f"nodes.{name}.purpose", repr(node.purpose), rule)
        if node.upstream in config.delays_s:
            rule = "a delayed replica cannot be an upstream"
            yield Problem(f"nodes.{name}.upstream", repr(node.upstream), rule)


def _site_problems(config: Config) -> Iterator[Problem]:
    if config.cluster.dr_site and not config.dr_nodes:
        rule = "needs a data node that has this site and no purpose"
        yield Problem("cluster.dr_site", repr(config.cluster.dr_site), rule)
    # The other rules apply only if acknowledgements must come from another site.
    if not config.ack_sites:
        return
    if unplaced := [name for name in config.active_nodes if not config.nodes[name].site]:
        rule = f"needs a site for {', '.join(unplaced)}"
    elif config.acks == 0:
        rule = "needs acks of 1 or more"
    elif short := [n for n in config.candidates if len(acknowledgers(config, n)) < config.acks]:
        rule = (
            f"with {short[0]} as primary, fewer than acks = {config.acks} nodes of other sites"
            " could acknowledge. Add nodes there or lower acks"
        )
    else:
        return
    yield Problem("durability.ack_from", repr(config.durability.ack_from), rule)


def acknowledgers(config: Config, primary: NodeId) -> set[NodeId]:
    """Return the nodes that may be in the sync set of `primary`."""
    others = set(config.active_nodes) - {primary}
    return {name for name in others if not shares_site(config.ack_sites, primary, name)}


def objective_problems(config: Config) -> Iterator[Problem]:
    """Yield the objectives that the configured policy cannot meet."""
    for key, why_unmet in (("rpo_s", _why_rpo_unmet), ("rto_s", _why_rto_unmet)):
        target_s = getattr(config.durability, key)
        if target_s is None:
            continue
        # A second copy of the data suffices for `rpo_s`, even if it is never promoted.
        if len(config.candidates) < 2 and (key == "rto_s" or len(config.data_nodes) < 2):
            rule = "it needs a second node that can become primary"
        else:
            rule = why_unmet(config, target_s)
        if rule:
            yield Problem(f"durability.{key}", f"{target_s:g}", f"cannot be met: {rule}")


def _why_rpo_unmet(config: Config, rpo_s: float) -> str:
    """Return why a failure could lose more than `rpo_s` of writes, or "" if it cannot."""
    if rpo_s >= ASYNCHRONOUS_RPO_MIN_S:
        return ""
    otherwise = f"or an rpo_s of at least {ASYNCHRONOUS_RPO_MIN_S:g}"
    if config.acks == 0:
        return f"acks = 0 replicates asynchronously. Set acks = 1, {otherwise}"
    if config.durability.on_timeout == "degrade":
        return f'on_timeout = "degrade" allows asynchronous replication. Set "block", {otherwise}'
    if config.dr_nodes and not config.ack_sites:
        return f'dr_site follows asynchronously. Set ack_from = "other-site", {otherwise}'
    return ""


def _why_rto_unmet(config: Config, rto_s: float) -> str:
    """Return why a failover could take longer than `rto_s`, or "" if it fits."""
    if not config.store.url and len(config.voters) < 3:
        return "automatic failover needs three voters. Add a node or a witness"
    parts_s = {"lease": config.lease_ttl_s, "promotion": PROMOTION_S}
    if config.acks == 0:
        parts_s["durability.wait_s"] = config.durability.wait_s
    elif not all(has_successor(config, name, config.acks) for name in config.candidates):
        if config.durability.on_timeout == "block":
            return (
                f"after a failover, too few replicas would be left for acks = {config.acks}."
                ' Add a node, or accept fewer copies of writes with on_timeout = "degrade"'
            )
        parts_s["durability.timeout_s"] = config.durability.timeout_s
    if rto_s >= sum(parts_s.values()):
        return ""
    parts = " + ".join(f"{name} {each_s:g} s" for name, each_s in parts_s.items())
    return f"replacing a dead host takes {sum(parts_s.values()):g} s ({parts})"


def has_successor(config: Config, failed: NodeId, acks: int) -> bool:
    """Whether each node that may replace `failed` has enough replicas left to accept writes."""
    others = set(config.candidates) - {failed}
    successors = acknowledgers(config, failed) & others
    counts = [len(acknowledgers(config, name) & others) for name in successors]
    return min(counts, default=0) >= acks
