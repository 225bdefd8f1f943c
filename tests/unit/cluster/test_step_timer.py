"""Step timing for an epoch that an earlier agent of this node won."""

from unittest.mock import Mock

import pytest
from tests.unit.cluster.situations import ACCEPTED, E1, E2, A, B, durability, store

from primacy.clock import SystemClock
from primacy.cluster.step_timer import StepTimer
from primacy.cluster.view import StoreView
from primacy.model import NodeId
from primacy.replication.records import DurabilityRecord, HistoryRecord, SwitchoverRequest

ASKED = SwitchoverRequest(request_id="x", target=B, is_begun=True)
ALONE = DurabilityRecord(
    epoch=E1, primary=durability().primary, acks=0, members=(), is_degraded=True
)


def told(known: StoreView, node: NodeId) -> HistoryRecord:
    steps = StepTimer(SystemClock())
    steps.adopt(known, node, E2)
    record = steps.history(E2, node)
    assert record is not None
    return record


@pytest.mark.parametrize(
    ("known", "node", "kind"),
    [
        (store(), B, "failover"),
        (store(), A, "restart"),
        (store(switchover=ASKED), B, "switchover"),
        (store(switchover=SwitchoverRequest(request_id="x", target=B)), B, "failover"),
        (store(branches={}, durability=None), B, "bootstrap"),
    ],
)
def test_promotion_kind_is_recovered_after_agent_restart(
    known: StoreView, node: NodeId, kind: str
) -> None:
    assert told(known, node).kind == kind


def test_a_loss_that_was_accepted_or_allowed_is_not_forgotten() -> None:
    assert told(store(failover=ACCEPTED), B).accepted_loss == (A,)
    assert told(store(), B).may_have_lost == ""
    assert told(store(durability=ALONE), A).may_have_lost == ""
    assert "epoch 1" in told(store(durability=ALONE), B).may_have_lost
    assert told(store(durability=durability(E2, B)), B).may_have_lost == ""


def test_time_before_the_first_step_counts_as_detection():
    clock = Mock(**{"now_s.side_effect": [100.0, 160.0, 161.0]})
    steps = StepTimer(clock)
    steps.restart(3.0)
    steps.begin("sealing")
    steps.kind = "failover"
    assert steps.history(2, "a").steps_s == {"detection": 63.0, "sealing": 1.0}
