"""Situations in which the planner makes each decision that has a code."""

from tests.unit.cluster.situations import (
    INC,
    POLICY,
    A,
    B,
    primary,
    record,
    replica,
    seen,
    status,
    store,
)
from tests.unit.operations.evidences import NOW_S, evidence

from primacy.cluster.planner.plan import plan
from primacy.codes import ReasonCode
from primacy.engines.api import Replication, ServerState
from primacy.health.doctor.restarts import Restarts
from primacy.health.doctor.results import DAY_S
from primacy.replication.records import (
    Decision,
)
from primacy.replication.suspicion import SuspectRecord
from primacy.telemetry import Event

EXPIRING = evidence(vitals={"certificates": {"node": NOW_S + 20 * DAY_S}})


def decision_in(view):
    step = plan(view, POLICY)
    action = type(step.action).__name__
    return Decision(
        node=view.node,
        number=1,
        action=action,
        reason=step.reason,
        code=step.code,
        epoch=1,
        wall_s=NOW_S,
    )


def ready_store():
    return store(primary=record(), nodes={A: status(A), B: status(B)})


def damaged_primary():
    mark = SuspectRecord(node=A, incarnation=INC[A], cause="damaged", detail="a bad page")
    marked = store(primary=record(), suspects={A: mark}, switchover_for_s=60)
    return primary(store=marked)


def hangs(*processes):
    restarts = Restarts(B)
    for process in processes:
        restarts.note(Event("process-hung", {"process": process, "reason": "slept", "pid": 0}), 0)
    return restarts.findings(1)


DECISIONS = [
    (
        replica(engine=seen(B, state=ServerState.HUNG), state_for_s=11),
        ReasonCode.REPLICA_HUNG,
        [("repair", B, "database-restarted")],
    ),
    (damaged_primary(), ReasonCode.PRIMARY_DATA_WRONG, [("failover", A, "primary-handed-over")]),
    (
        replica(
            store=ready_store(),
            engine=seen(B, replication=Replication(upstream=A, error="a bad record")),
            error_for_s=60,
        ),
        ReasonCode.REPLICATION_BROKEN,
        [("repair", B, "data-replaced")],
    ),
    (
        replica(store=ready_store(), engine=seen(B, state=ServerState.ABSENT)),
        ReasonCode.NO_DATA,
        [],
    ),
    (replica(engine=seen(B, is_read_only=False)), ReasonCode.REPLICA_WRITABLE, []),
]
