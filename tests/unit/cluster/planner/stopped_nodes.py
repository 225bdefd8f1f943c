"""Builds the view of a node whose server is stopped."""

from dataclasses import replace

from tests.unit.cluster.situations import (
    E2,
    B,
    C,
    record,
    replica,
    status,
    store,
)

from primacy.cluster.view import View
from primacy.engines.api import Diverged, ServerState
from primacy.model import NodeId, Position
from primacy.replication.records import BranchRecord, DurabilityRecord


def stopped(node: NodeId, record_of: DurabilityRecord, *, failed_starts: int) -> View:
    """An old primary whose logs were read; `b` leads epoch 2."""
    view = replica(
        node,
        store=store(
            primary=record(B, E2),
            epoch=E2,
            durability=record_of,
            branches={E2: BranchRecord(epoch=E2, node=B, first_sequence=11)},
            nodes={
                B: status(B, applied=Position(E2, 11), received=Position(E2, 11)),
                C: status(C, applied=Position(E2, 11), following_epoch=E2, upstream=B),
            },
        ),
        diverged={E2: Diverged()},
        failures={"Start": failed_starts},
    )
    return replace(view, engine=replace(view.engine, state=ServerState.STOPPED))
