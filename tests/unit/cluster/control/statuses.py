"""Builds the status of a healthy cluster, with chosen changes."""

from dataclasses import replace
from typing import Any

import msgspec

from primacy.cluster.control.status_snapshot import ClusterStatus
from primacy.coordination.api import KeyValue, LeaseId, StoreStatus
from primacy.model import Epoch, Incarnation, Member, NodeId, Position, Revision
from primacy.replication.records import (
    DurabilityRecord,
    NodeStatus,
    PrimaryRecord,
)

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")
LIFE = Incarnation("life")
NOW_S = 1_800_000_000.0


def replica(node: NodeId, **changes: Any) -> NodeStatus:
    status = NodeStatus(
        node=node,
        incarnation=LIFE,
        state="running",
        received=Position(Epoch(4), 120),
        applied=Position(Epoch(4), 118),
        position_text="0-1-118",
        upstream=A,
        is_receiving=True,
        is_applying=True,
        acknowledges=True,
        heartbeat=9,
        heartbeat_age_s=0.4,
        wall_s=NOW_S - 1,
    )
    return msgspec.structs.replace(status, **changes)


def primary(**changes: Any) -> NodeStatus:
    status = replica(A, is_read_only=False, upstream=None, lease_left_s=2.2)
    status = msgspec.structs.replace(status, applied=status.received, is_receiving=False)
    return msgspec.structs.replace(status, **changes)


def store(node: NodeId) -> StoreStatus:
    return StoreStatus(
        node=node,
        leader=B,
        term=7,
        commit_index=50,
        applied_index=50,
        revision=Revision(30),
        lease_left_s={12: 2.5} if node == B else {},
    )


def well(**changes: Any) -> ClusterStatus:
    snapshot = ClusterStatus(
        cluster="shop",
        members=(A, B, C),
        read_at_s=NOW_S,
        epoch=Epoch(4),
        primary=PrimaryRecord(node=A, incarnation=LIFE, epoch=Epoch(4)),
        primary_lease=LeaseId(12),
        durability=DurabilityRecord(
            epoch=Epoch(4), primary=Member(A, LIFE), acks=1, members=(Member(B, LIFE),)
        ),
        nodes={A: primary(), B: replica(B), C: replica(C)},
        stores={node: store(node) for node in (A, B, C)},
    )
    return replace(snapshot, **changes)


def item(key: str, value: bytes, lease: int = 0) -> KeyValue:
    return KeyValue(key, value, Revision(1), Revision(1), 1, LeaseId(lease))
