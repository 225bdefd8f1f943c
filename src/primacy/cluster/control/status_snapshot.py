"""Decode the store's records into the snapshot from which `status` is computed."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import msgspec

from primacy.cluster.causes import Cause, cause_of
from primacy.cluster.control.objectives import Objectives
from primacy.cluster.control.roster import Placement
from primacy.coordination.api import NO_LEASE, KeyValue, LeaseId, StoreStatus
from primacy.engines.api import PositionUnit
from primacy.errors import Rejected
from primacy.model import Epoch, NodeId, Revision
from primacy.replication.backup_proofs import PROOF_KEY, Proofs
from primacy.replication.records import (
    CAUSES_PREFIX,
    DIVERGED_PREFIX,
    DURABILITY_KEY,
    EPOCH_KEY,
    FAILOVER_KEY,
    HISTORY_PREFIX,
    NODES_PREFIX,
    PAUSE_KEY,
    POLICY_KEY,
    PRIMARY_KEY,
    ROUTERS_PREFIX,
    SWITCHOVER_KEY,
    DivergedRecord,
    DurabilityPolicy,
    DurabilityRecord,
    EndReport,
    FailoverRequest,
    HistoryRecord,
    NodeStatus,
    Pause,
    PrimaryRecord,
    SwitchoverRequest,
    decoded,
)
from primacy.replication.suspicion import SUSPECTS_PREFIX, SuspectRecord, current_suspects
from primacy.replication.upgrade import UPGRADE_KEY, UpgradeRecord
from primacy.runtime.features import LEVEL_KEY, Level
from primacy.verification.display import as_of_now
from primacy.verification.records import SUMMARY_KEY, Summary


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterStatus:
    """The cluster's records and its members' states, as one reader saw them."""

    cluster: str
    members: tuple[NodeId, ...]
    witnesses: frozenset[NodeId] = frozenset()
    is_outdated: bool = False
    """The cluster has run, but has not reached the feature level of release 0.8.0."""
    position_unit: PositionUnit = "transactions"
    read_at_s: float = 0.0
    """The time of the read, on the reader's wall clock."""
    has_majority: bool = True
    source: NodeId | None = None
    """Without a majority, the member whose possibly stale copy was read."""
    epoch: Epoch = Epoch(0)
    primary: PrimaryRecord | None = None
    primary_lease: LeaseId = NO_LEASE
    durability: DurabilityRecord | None = None
    configured: DurabilityPolicy | None = None
    """The durability policy in the reader's configuration file."""
    policy: DurabilityPolicy | None = None
    policy_mod: Revision = Revision(0)
    """The runtime policy that overrides it, and its revision."""
    # Each entry describes transactions or files that were set aside when a node was repaired.
    diverged: tuple[DivergedRecord, ...] = ()
    """The entries that have not been dismissed, oldest first."""
    nodes: Mapping[NodeId, NodeStatus] = field(default_factory=dict)
    suspects: Mapping[NodeId, SuspectRecord] = field(default_factory=dict)
    """The nodes whose present data is damaged, older, outvoted or disputed."""
    unreplicated: tuple[SuspectRecord, ...] = ()
    """The marks of the nodes on which clients have seen a change that was not replicated.

    They are listed even if the replicas have been copied again since.
    """
    external_store: str = ""
    """The service that replaces the embedded store, such as "etcd", or an empty string."""
    stores: Mapping[NodeId, StoreStatus] = field(default_factory=dict)
    """The members that answered."""
    untrusted: Mapping[NodeId, str] = field(default_factory=dict)
    """The members whose certificate the reader refused, each with the reason."""
    pause: Pause | None = None
    held: NodeId | None = None
    """The replica that keeps the old version after a major upgrade."""
    proofs: Proofs | None = None
    """The results of the test restores that check the backups."""
    router_problems: tuple[str, ...] = ()
    """The messages of routers that cannot reach the present primary."""
    # The operator's requests that are still under way.
    switchover: SwitchoverRequest | None = None
    failover: FailoverRequest | None = None
    last: HistoryRecord | None = None
    """The history record of the newest epoch."""
    former: NodeId | None = None
    """The primary of the previous epoch."""
    cause: str = ""
    """Why that epoch ended."""
    cause_code: str = ""
    history: tuple[HistoryRecord, ...] = ()
    comparison: Summary | None = None
    """The latest comparison, as far as it applies to the nodes' present data."""
    # Each node's configured place in the cluster, such as its purpose.
    placements: Mapping[NodeId, Placement] = field(default_factory=dict)
    objectives: Objectives = field(default_factory=Objectives)

    @property
    def leader(self) -> NodeId | None:
        """The store's leader, according to the member with the highest term."""
        known = [each for each in self.stores.values() if each.leader is not None]
        return max(known, key=lambda each: each.term).leader if known else None

    @property
    def lease_left_s(self) -> float | None:
        """Time left on the primary's lease, from the store's leader or else from the primary."""
        if self.primary is None or not self.has_majority:
            return None
        for each in self.stores.values():
            if each.node == each.leader and self.primary_lease in each.lease_left_s:
                return each.lease_left_s[self.primary_lease]
        status = self.nodes.get(self.primary.node)
        return None if status is None else status.lease_left_s


def snapshot_of(base: ClusterStatus, items: Sequence[KeyValue]) -> ClusterStatus:
    """Add the decoded records to `base`, ignoring unrelated keys.

    `base` has what does not come from the keys: the configuration and the members' own states.
    """
    by_key = {item.key: item for item in items}
    nodes = [
        _read(NodeStatus, item) for key, item in by_key.items() if key.startswith(NODES_PREFIX)
    ]
    past = sorted(
        (
            _read(HistoryRecord, item)
            for key, item in by_key.items()
            if key.startswith(HISTORY_PREFIX)
        ),
        key=lambda each: each.epoch,
    )
    reports = (
        _read(EndReport, item) for key, item in by_key.items() if key.startswith(CAUSES_PREFIX)
    )
    # Find out why the previous epoch ended, from the last two epochs and the nodes' reports.
    cause = cause_of(past[-1], past[-2], reports) if len(past) > 1 else Cause()
    marks = [_read(SuspectRecord, each) for each in items if each.key.startswith(SUSPECTS_PREFIX)]
    primary = by_key.get(PRIMARY_KEY)
    epoch = by_key.get(EPOCH_KEY)
    level = _read_if(int, by_key.get(LEVEL_KEY))  # Release 0.1.0 has stored none.
    upgrade = _read_if(UpgradeRecord, by_key.get(UPGRADE_KEY))
    return replace(
        base,
        epoch=Epoch(0) if epoch is None else Epoch(_read(int, epoch)),
        primary=None if primary is None else _read(PrimaryRecord, primary),
        primary_lease=NO_LEASE if primary is None else primary.lease,
        durability=_read_if(DurabilityRecord, by_key.get(DURABILITY_KEY)),
        policy=_read_if(DurabilityPolicy, by_key.get(POLICY_KEY)),
        policy_mod=by_key[POLICY_KEY].mod if POLICY_KEY in by_key else Revision(0),
        diverged=_undismissed(items),
        router_problems=_router_problems(items, by_key.get(PRIMARY_KEY)),
        held=upgrade.held if upgrade is not None and upgrade.holds else None,
        is_outdated=level < Level.V9 if level else epoch is not None and primary is None,
        pause=_read_if(Pause, by_key.get(PAUSE_KEY)),
        switchover=_read_if(SwitchoverRequest, by_key.get(SWITCHOVER_KEY)),
        proofs=_read_if(Proofs, by_key.get(PROOF_KEY)),
        failover=_read_if(FailoverRequest, by_key.get(FAILOVER_KEY)),
        nodes={each.node: each for each in nodes},
        suspects=current_suspects(
            {each.node: each for each in marks}, {each.node: each.incarnation for each in nodes}
        ),
        unreplicated=tuple(each for each in marks if each.seen_on == each.node and each.is_origin),
        history=tuple(past),
        comparison=_comparison(base, by_key.get(SUMMARY_KEY), nodes),
        last=past[-1] if past else None,
        cause=cause.text,
        cause_code=cause.code,
        former=past[-2].node if len(past) > 1 else None,
    )


def _comparison(
    base: ClusterStatus, item: KeyValue | None, nodes: Sequence[NodeStatus]
) -> Summary | None:
    known = {each.node: each.incarnation for each in nodes}
    incarnations = {node: known.get(node) for node in base.members if node not in base.witnesses}
    return None if item is None else as_of_now(_read(Summary, item), incarnations)


def _router_problems(items: Sequence[KeyValue], primary: KeyValue | None) -> tuple[str, ...]:
    """Return the routers' reports, except those that are older than the primary record."""
    return tuple(
        each.value.decode()
        for each in items
        if each.key.startswith(ROUTERS_PREFIX) and primary is not None and each.mod > primary.mod
    )


def _undismissed(items: Sequence[KeyValue]) -> tuple[DivergedRecord, ...]:
    found = [_read(DivergedRecord, each) for each in items if each.key.startswith(DIVERGED_PREFIX)]
    left = [each for each in found if not each.dismissed_wall_s]
    return tuple(sorted(left, key=lambda each: (each.wall_s, each.ident)))


def _read[R](kind: type[R], item: KeyValue) -> R:
    try:
        return decoded(kind, item.value)
    except (msgspec.ValidationError, msgspec.DecodeError) as error:
        raise Rejected(
            f"the key {item.key} holds no {kind.__name__} that this version can read: {error}",
            hint="Use the version of primacy that the cluster runs.",
        ) from error


def _read_if[R](kind: type[R], item: KeyValue | None) -> R | None:
    return None if item is None else _read(kind, item)
