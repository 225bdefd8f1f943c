"""Turns one stopped, surviving node into a new cluster of one, after the majority is lost.

The database is not touched. The node's store is rewritten with the node as its only voter and
without a durability record, so that the planner promotes it by the rule for a restored store. The
epoch and the store's revision jump ahead by a *gap*, so that no number is used again which the lost
nodes may have issued.
"""

import asyncio
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import msgspec
import tomlkit

from primacy.clock import SystemClock
from primacy.cluster import lineage
from primacy.cluster.control.status_reader import poll_members
from primacy.config import Config, load
from primacy.config.changes import digest
from primacy.consensus.membership import Target
from primacy.coordination import jobs
from primacy.coordination.api import NO_LEASE, KeyValue
from primacy.coordination.embedded.kv import Kv
from primacy.coordination.embedded.member import TARGET_KEY
from primacy.coordination.embedded.recovery import all_keys, stopped_store, write_store
from primacy.engines.layout import Layout
from primacy.engines.node_state import NodeStateFile
from primacy.errors import Conflict, Rejected
from primacy.model import Epoch, LogIndex, NodeId, Revision
from primacy.node.store.access import singles_of
from primacy.operations.config_sync import replace_config
from primacy.operations.membership.change import JOB_GROUP, Table, checked, edited, update_table
from primacy.operations.membership.checks import require_raft
from primacy.operations.membership.follower import removal_file, stop_services
from primacy.operations.membership.steps import NODE_PREFIXES
from primacy.replication import records
from primacy.replication.records import DurabilityRecord, NodeStatus, decoded, encoded
from primacy.replication.restore import FIRST_EPOCH_KEY, ORDERS_PREFIX, RESTORE_KEY
from primacy.runtime.files import sync_directory
from primacy.textfile import read_text

DROPPED_KEYS = (
    records.DURABILITY_KEY,
    records.HANDOVER_KEY,
    records.POLICY_KEY,
    records.PAUSE_KEY,
    RESTORE_KEY,
)


class Recovery(msgspec.Struct, frozen=True, kw_only=True):
    """What a recovery does and what it may lose."""

    node: NodeId
    dropped_nodes: list[NodeId]
    cluster_id: str
    epoch: int
    """The epoch counter afterwards."""
    epoch_gap: int = lineage.EPOCH_GAP
    revision: int
    revision_gap: int = lineage.REVISION_GAP
    may_lose: list[str]
    is_done: bool = False


async def recover(
    path: Path,
    node: NodeId,
    confirm: Callable[[Recovery], bool],
    *,
    may_run: Collection[NodeId] = (),
) -> Recovery:
    """Recover from `node` if `confirm` agrees. An interrupted recovery can be run again.

    The nodes in `may_run`, which must be unable to become primary, need not be stopped.
    """
    config = load(path)
    state_dir = config.state_dir(node)
    cluster_name = config.cluster.name
    store_dir = state_dir / "store"
    new_store = state_dir / "store.recovered"
    if new_store.exists() and not store_dir.exists():
        # A recovery was interrupted between its two renames.
        new_store.rename(store_dir)
    await _check_recoverable(config, node, may_run)
    with stopped_store(store_dir, cluster=cluster_name, node=node) as kv:
        _refuse_discarded(kv, node, state_dir)
        epoch_counter = kv.get(records.EPOCH_KEY)
        plan = Recovery(
            node=node,
            dropped_nodes=[each for each in config.members if each != node],
            cluster_id=lineage.new_cluster_id(),
            epoch=(decoded(int, epoch_counter.value) if epoch_counter else 0) + lineage.EPOCH_GAP,
            revision=kv.revision + lineage.REVISION_GAP,
            may_lose=possible_losses(kv, node),
        )
        text = _recovered_text(read_text(path), config, plan)
        if not confirm(plan):
            return plan
        await stop_services(config, node)
        await write_store(
            new_store,
            _recovered_keys(kv, plan, text),
            cluster=cluster_name,
            node=node,
            index=LogIndex(kv.index + lineage.REVISION_GAP),
            revision=Revision(plan.revision),
        )
        await asyncio.to_thread(replace_config, path, text)
        store_dir.rename(state_dir / f"store.before-{plan.cluster_id}")
        new_store.rename(store_dir)
        sync_directory(state_dir)
    return msgspec.structs.replace(plan, is_done=True)


async def _check_recoverable(config: Config, node: NodeId, may_run: Collection[NodeId]) -> None:
    require_raft(config)
    if config.store.url:
        raise Rejected(
            "`primacy recover` applies only to the embedded store",
            hint="Repair the external store, then see `primacy why`.",
        )
    state_dir = config.state_dir(node)
    if not Layout(state_dir).data.exists() or not (state_dir / "store").exists():
        raise Rejected(
            f"{state_dir} does not contain both a database and a store",
            hint="Run this on the host of a surviving data node.",
        )
    if removal_file(config, node).exists():
        raise Rejected(removal_file(config, node).read_text(), hint="Recover from a current node.")
    async with singles_of(config) as singles:
        answering, untrusted = await poll_members(singles)
    if running := sorted((answering.keys() | untrusted.keys()) - set(may_run)):
        raise Conflict(
            f"these nodes are still running: {', '.join(running)}",
            hint="Stop every node, including the survivor. If a majority can run, use"
            " `primacy node replace` instead.",
        )


def _refuse_discarded(kv: Kv, node: NodeId, state_dir: Path) -> None:
    """Refuse a node whose data dates from before the last restore in place.

    The planner never elects such a node, so the recovered cluster would not start.
    """
    first_epoch = kv.get(FIRST_EPOCH_KEY)
    sealed_epoch = NodeStateFile(Layout(state_dir).notes).notes.sealed_epoch
    if first_epoch is not None and sealed_epoch < decoded(int, first_epoch.value):
        raise Rejected(
            f"a restore in place has discarded the data of {node}",
            hint="Recover from another node, or start a new cluster from `primacy restore`.",
        )


def possible_losses(kv: Kv, node: NodeId) -> list[str]:
    """Describe what may be missing, from the last records that reached the survivor."""
    lines = []
    if (item := kv.get(records.DURABILITY_KEY)) is not None:
        record = decoded(DurabilityRecord, item.value)
        in_sync = [each.node for each in record.members]
        if record.primary.node == node or (node in in_sync and record.acks == len(in_sync)):
            lines.append(f"Every write acknowledged in epoch {record.epoch} had to be on {node}.")
        else:
            others = sorted({record.primary.node, *in_sync} - {node})
            lines.append(f"Acknowledged writes that reached only {', '.join(others)} are lost.")
    for item in all_keys(kv):
        if item.key.startswith(records.NODES_PREFIX):
            status = decoded(NodeStatus, item.value)
            age_s = SystemClock().wall_s() - status.wall_s
            lines.append(f"{status.node} reported position {status.received}, {age_s:.0f} s ago.")
    return [
        *lines,
        f"Anything that the others wrote after losing contact with {node} is lost.",
        f"Store changes after revision {kv.revision} are lost, and all locks and leases end.",
    ]


def _recovered_text(text: str, config: Config, plan: Recovery) -> str:
    """Return the configuration file of the cluster of one. In the tables, None deletes a key."""
    tables: dict[str, Table | None] = dict.fromkeys(plan.dropped_nodes)
    tables[plan.node] = dict.fromkeys(
        ("never_promote", "upstream", "voter", "passive", "purpose", "delay_s")
    )
    document: Any = tomlkit.parse(edited(text, tables))
    version = config.cluster.nodes_version + lineage.NODES_VERSION_GAP
    values: Table = {"id": plan.cluster_id, "nodes_version": version, "dr_site": None}
    if config.node(plan.node).site != config.cluster.preferred_site:
        values |= dict.fromkeys(("preferred_site", "return_to_preferred"))
    update_table(document["cluster"], values)
    # Without `acks`, commits wait for a replica again as soon as there is one.
    outdated = ("acks", "ack_from", "rpo_s", "rto_s")
    update_table(document.get("durability", {}), dict.fromkeys(outdated))
    text = tomlkit.dumps(document)
    checked(text, config.directory)
    return text


def _recovered_keys(kv: Kv, plan: Recovery, text: str) -> list[KeyValue]:
    """Return the new store's keys, without leases, node reports and any unfinished node job."""
    config = records.ConfigRecord(version=1, text=text, base="", digest=digest(text))
    new_values = {
        records.EPOCH_KEY: encoded(Epoch(plan.epoch)),
        records.CONFIG_KEY: encoded(config),
        TARGET_KEY: encoded(Target((plan.node,))),
    }
    dropped_keys = {*DROPPED_KEYS, *new_values}
    if (job := kv.get(jobs.ACTIVE_PREFIX + JOB_GROUP)) is not None:
        dropped_keys |= {job.key, jobs.RECORDS_PREFIX + job.value.decode()}
    revision = Revision(plan.revision)
    # Each new key is created and modified at `revision`, and is in its first version.
    return [KeyValue(key, value, revision, revision, 1) for key, value in new_values.items()] + [
        item
        for item in all_keys(kv)
        if item.lease == NO_LEASE
        and item.key not in dropped_keys
        and not item.key.startswith((*NODE_PREFIXES, ORDERS_PREFIX))
    ]
