"""Promotes the disaster-recovery site by the gentlest method that is still possible.

While the store works, the site's nodes become ordinary nodes through a change of the configuration,
and a switchover or a failover with accepted loss follows. Without the store, one of them is
recovered as a cluster of its own (see `recover`).

`primacy promote` calls `plan_promotion` and shows the loss. Unless the method is `recover`, it then
calls `publish` and `move_primary`.

In a `snapshot`, `stores` has the members that answer now, and `nodes` each node's last report,
which may be old. `text` is always the configuration file, and `dr_nodes` are the site's nodes.
"""

from typing import Any, Literal

import msgspec
import tomlkit

from primacy.cluster.control import requests
from primacy.cluster.control.display import when
from primacy.cluster.control.requests import ControlContext, Report
from primacy.cluster.control.status_reader import read_snapshot
from primacy.cluster.control.status_snapshot import ClusterStatus, snapshot_of
from primacy.cluster.control.switchover_check import WouldLeaveBehind, check_switchover
from primacy.config import Config
from primacy.config.changes import changes, digest
from primacy.coordination.api import Delete, Put, Txn, absent, unchanged
from primacy.coordination.embedded.member import TARGET_KEY
from primacy.coordination.embedded.recovery import all_keys, stopped_store
from primacy.coordination.jobs import ACTIVE_PREFIX
from primacy.coordination.records import read
from primacy.errors import Conflict, OutcomeUnknown, Rejected, Unavailable
from primacy.model import NodeId
from primacy.node.store.access import roster
from primacy.operations.config_sync import is_node_change, parsed
from primacy.operations.membership import records
from primacy.operations.membership.change import JOB_GROUP, Table, checked, update_table
from primacy.operations.membership.checks import require_raft
from primacy.replication.records import (
    CONFIG_KEY,
    POLICY_KEY,
    PRIMARY_KEY,
    ConfigRecord,
    PrimaryRecord,
    encoded,
)
from primacy.runtime.wait import wait_until

POLL_S = 0.5
RECORDED_WITHIN_S = 30.0


class Promotion(msgspec.Struct, frozen=True, kw_only=True):
    """What a promotion does and what it loses."""

    site: str
    node: NodeId
    method: Literal["switchover", "failover", "recover"]
    lost_nodes: list[NodeId] = []
    behind: int = 0
    """How much of the last reported log the node had not reported as received."""
    unit: str
    reported_at_s: float | None = None
    """The Unix time of the primary's last report. Null if nothing is lost."""
    loss: list[str]
    changes: list[str] = []
    is_done: bool = False


async def plan_promotion(config: Config, text: str, context: ControlContext) -> Promotion:
    """Choose the node and the method, and work out the loss. Changes nothing."""
    snapshot = await _settled_snapshot(config, context)
    # These nodes answered, but with a certificate that this machine refuses.
    if snapshot.untrusted:
        node, reason = min(snapshot.untrusted.items())
        raise Conflict(f"{node} is running, but {reason}", hint="Nothing was changed.")
    if snapshot.has_majority:
        if snapshot.pause is not None:
            raise Conflict("the cluster is paused", hint="Run `primacy resume` first.")
        nodes = [name for name in config.dr_nodes if name in snapshot.stores]
    else:
        nodes = _recoverable_nodes(config, snapshot)
        # No member could be read, so take the last reports from this host's stopped store.
        if not snapshot.nodes:
            with stopped_store(
                config.state_dir(nodes[0]) / "store", cluster=config.cluster.name, node=nodes[0]
            ) as kv:
                snapshot = snapshot_of(snapshot, list(all_keys(kv)))
    reports = [snapshot.nodes[name] for name in nodes if name in snapshot.nodes]
    best = max(reports, key=lambda each: each.received, default=None)
    if best is None or best.incarnation is None:
        raise Unavailable(
            f"no node of {config.cluster.dr_site} is running with data",
            hint="See `primacy status`.",
        )
    plan = Promotion(
        site=config.cluster.dr_site,
        node=best.node,
        method="switchover",
        loss=["Nothing: the primary is running and hands over its whole log."],
        unit=snapshot.position_unit,
    )
    if not snapshot.has_majority or snapshot.primary is None:
        plan = _with_loss(plan, config, snapshot)
    if plan.method == "recover":
        changed = [f"{plan.node} becomes a cluster of one, with a new cluster id"]
    else:
        after = checked(promoted_text(text, config, plan), config.directory)
        changed = [str(each) for each in changes(config, after) if "nodes_version" not in each.key]
    return msgspec.structs.replace(plan, changes=changed)


async def check_handover(context: ControlContext, plan: Promotion) -> None:
    """Raise `WouldLeaveBehind` if the plan's switchover would be refused.

    A cascading replica begins to copy failover slots only once it is an ordinary node.
    """
    if plan.method == "switchover":
        try:
            await check_switchover(context.store, context.roster, context.clock, [plan.node])
        except WouldLeaveBehind as error:
            is_cascading = context.roster.placements[plan.node].is_cascading
            if not (is_cascading and all(each.is_being_copied for each in error.obstacles)):
                raise


async def _settled_snapshot(config: Config, context: ControlContext) -> ClusterStatus:
    """Wait out the lease of a primary that does not answer."""
    clock = context.clock
    deadline_s = clock.now_s() + 2 * config.lease_ttl_s
    while True:
        snapshot = await read_snapshot(context.roster, context.store, context.singles, clock=clock)
        is_silent = snapshot.primary is not None and snapshot.primary.node not in snapshot.stores
        if snapshot.has_majority:
            is_settled = not is_silent
        else:  # If most voters answer, the store is only holding an election.
            is_settled = 2 * len(snapshot.stores.keys() & config.voters) <= len(config.voters)
        if is_settled or clock.now_s() > deadline_s:
            return snapshot
        await clock.sleep(POLL_S)


def _recoverable_nodes(config: Config, snapshot: ClusterStatus) -> list[NodeId]:
    """Return the site's nodes on this host, or raise if a recovery is not the right method."""
    if config.store.url:
        raise Unavailable("the external store does not answer", hint="Restore it first.")
    require_raft(config)
    if running := sorted(snapshot.stores.keys() & config.active_nodes):
        raise Conflict(
            f"the store has no majority, but {', '.join(running)} may have newer data",
            hint="Use `primacy recover` there, or stop the main site and run this command again.",
        )
    nodes = [name for name in config.dr_nodes if (config.state_dir(name) / "store").exists()]
    if not nodes:
        hint = f"Run this command on the host of {' or '.join(config.dr_nodes)}."
        raise Rejected("the store has no majority", hint=hint)
    return nodes


def _with_loss(plan: Promotion, config: Config, snapshot: ClusterStatus) -> Promotion:
    """Turn the plan into a failover or a recovery, and estimate what that loses."""
    chosen = snapshot.nodes[plan.node]
    others = [each for each in snapshot.nodes.values() if each is not chosen]
    newest = max(others, key=lambda each: (each.received, not each.is_read_only), default=chosen)
    behind = max(0, newest.received.sequence - chosen.received.sequence)
    record = snapshot.durability
    until_s = (snapshot.nodes.get(record.primary.node, newest) if record else newest).wall_s
    loss = [
        f"{behind} {plan.unit} by the last reports: {newest.node} was at {newest.received},"
        f" {chosen.node} at {chosen.received}.",
        f"Any write that did not reach {chosen.node} after the primary's last report, at"
        f" {when(until_s)} UTC ({max(0, snapshot.read_at_s - until_s):.0f} s ago).",
    ]
    if not snapshot.has_majority:
        loss.append("Store keys changed since then. All locks and leases end.")
        loss += [
            f"Less if you run this on the host of {each.node}, which is at {each.received}."
            for each in others
            if each.node in config.dr_nodes and each.received > chosen.received
        ]
    return msgspec.structs.replace(
        plan,
        method="failover" if snapshot.has_majority else "recover",
        lost_nodes=[n for n in config.data_nodes if n not in snapshot.stores and n != plan.node],
        behind=behind,
        reported_at_s=until_s,
        loss=loss,
    )


def promoted_text(text: str, config: Config, plan: Promotion) -> str:
    """Return the file in which the site is preferred, with a policy that the survivors can meet."""
    document: Any = tomlkit.parse(text)
    version = config.cluster.nodes_version + 1
    update_table(
        document["cluster"],
        {"dr_site": None, "preferred_site": plan.site, "nodes_version": version},
    )
    # None deletes a key, so the site's nodes lose their restrictions.
    for name in config.dr_nodes:
        update_table(document["nodes"][name], dict.fromkeys(("voter", "never_promote", "upstream")))
    if plan.method == "failover":
        survivors = {*config.candidates, *config.dr_nodes} - set(plan.lost_nodes)
        values: Table = {"acks": min(config.acks, max(1, len(survivors) - 1)), "ack_from": None}
        if config.acks and len(survivors) == 1:
            # With `acks = 0`, the cluster would stay asynchronous when the lost nodes return.
            values["on_timeout"] = "degrade"
        update_table(document.setdefault("durability", {}), values)
    # Drop the objectives that the remaining nodes cannot meet.
    for problem in parsed(tomlkit.dumps(document), config.directory)[1]:
        if problem.key in ("durability.rpo_s", "durability.rto_s"):
            del document["durability"][problem.key.removeprefix("durability.")]
    return tomlkit.dumps(document)


async def publish(config: Config, text: str, context: ControlContext, plan: Promotion) -> Config:
    """Distribute the promoted configuration, which agents adopt without a restart."""
    new_text = promoted_text(text, config, plan)
    after = checked(new_text, config.directory)
    published, mod = await read(context.store, CONFIG_KEY, ConfigRecord)
    if published is not None and is_node_change(config, published):
        raise Conflict("this configuration file is outdated", hint="Use that of a running node.")
    record = ConfigRecord(
        version=published.version + 1 if published else 1,
        text=new_text,
        base=digest(text),
        digest=digest(new_text),
        wall_s=context.clock.wall_s(),
    )
    writes: list[Put | Delete] = [Put(CONFIG_KEY, encoded(record))]
    if plan.method == "failover":
        # An operator's override of the durability policy would hide the file's lower `acks`.
        writes.append(Delete(POLICY_KEY))
    if after.voters != config.voters and not config.store.url:
        await _record_members(config, context)
        # The store's leader changes its voters to match this target.
        writes.append(Put(TARGET_KEY, encoded(records.target_of(after))))
    compares = (unchanged(CONFIG_KEY, mod), absent(ACTIVE_PREFIX + JOB_GROUP))
    if not (await context.store.txn(Txn(compares, tuple(writes)))).is_success:
        raise Conflict("the nodes are being changed", hint="Finish or cancel it: `primacy jobs`.")
    return after


async def _record_members(config: Config, context: ControlContext) -> None:
    """Put the current voters into the Raft log before any node sees a file with others."""
    put = Put(TARGET_KEY, encoded(records.target_of(config)))
    await context.store.txn(Txn((absent(TARGET_KEY),), (put,)))

    async def is_recorded() -> bool:
        return (await context.store.status()).membership is not None

    if not await wait_until(is_recorded, context.clock, within_s=RECORDED_WITHIN_S, every_s=POLL_S):
        raise Unavailable("the store has not recorded its voters", hint="Try again.")


async def move_primary(
    after: Config,
    context: ControlContext,
    plan: Promotion,
    timeout_s: float,
    report: Report,
    *,
    force: bool,
) -> NodeId:
    """Fail or switch over as needed, and return the site's node once it accepts writes."""
    store = context.store
    clock = context.clock
    context = ControlContext(store, roster(after), clock)
    obstacle = "no primary accepts writes"
    deadline_s = clock.now_s() + timeout_s
    while (left_s := deadline_s - clock.now_s()) > 0:
        await clock.sleep(POLL_S)
        try:
            primary, _ = await read(store, PRIMARY_KEY, PrimaryRecord)
            if primary is None:
                if plan.lost_nodes:
                    await requests.failover(
                        context,
                        nodes=plan.lost_nodes,
                        is_loss_accepted=True,
                        timeout_s=left_s,
                        report=report,
                    )
            elif primary.node not in after.preferred_nodes:
                await requests.switchover(
                    context, to=plan.node, timeout_s=left_s, report=report, force=force
                )
            elif await records.healthy_nodes(store, [primary.node], clock):
                return primary.node
        except (Conflict, Unavailable, OutcomeUnknown) as error:  # The node is still joining.
            obstacle = error.what
    raise Unavailable(
        f"{plan.site} is now an ordinary site, but does not have the primary yet: {obstacle}",
        hint="See `primacy why`, then finish with `primacy switchover` or `primacy failover`.",
    )
