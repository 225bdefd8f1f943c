"""Converting the SQLite server's status into an observation for the planner."""

import msgspec
import pytest

from primacy.engines.api import Observation
from primacy.engines.node_state import NodeState
from primacy.engines.sqlite.control import (
    Attached,
    Receiving,
    RoleNow,
    Shown,
    Upstream,
    WriteAccess,
    Writes,
)
from primacy.engines.sqlite.observation import Known, observation, stuck, unfit
from primacy.model import ORIGIN, Epoch, Incarnation, NodeId, Position
from primacy.replication.log.record import Point

A, B = NodeId("a"), NodeId("b")
KNOWN = Known(
    notes=NodeState(sealed_epoch=Epoch(3), following_epoch=Epoch(3), starts=4),
    incarnation=Incarnation("1"),
    heartbeat_age_s=0.5,
    has_old_data=False,
)
BASE = Shown(
    cluster="test",
    node=B,
    role=RoleNow.FOLLOWING,
    first=Point(Epoch(0), 0, 0),
    end=Point(Epoch(3), 12, 7),
    durable=Point(Epoch(3), 11, 6),
    applied=Point(Epoch(2), 9, 5),
    position_text="a@2:1-9,a@3:10-11",
)


def following(state: Receiving, *, acknowledges: bool = True, reason: str = "") -> Observation:
    upstream = Upstream(
        state=state, node=A, epoch=Epoch(3), acknowledges=acknowledges, reason=reason
    )
    return observation(msgspec.structs.replace(BASE, upstream=upstream), KNOWN)


def test_only_durable_records_count_as_received() -> None:
    seen = observation(BASE, KNOWN)
    assert seen.received == Position(Epoch(3), 11)
    assert seen.applied == Position(Epoch(2), 9)
    assert (seen.sealed_epoch, seen.starts, seen.heartbeat_age_s) == (3, 4, 0.5)


RECEIVERS = {
    # state: receives, may acknowledge, error, diverged
    Receiving.STREAMING: (True, True, False, False),
    Receiving.CONNECTING: (False, True, False, False),
    Receiving.REJECTED: (False, True, False, False),
    Receiving.STOPPED: (False, False, False, False),
    Receiving.DIVERGED: (False, False, True, True),
    Receiving.PURGED: (False, False, True, False),
}


@pytest.mark.parametrize("state", Receiving)
def test_receiver_state_maps_to_observation(state: Receiving) -> None:
    replication = following(state, reason="why").replication
    receives, acknowledges, is_error, is_diverged = RECEIVERS[state]
    assert replication.upstream == A
    assert replication.is_receiving == receives
    assert replication.acknowledges == acknowledges
    assert (replication.error is not None) == is_error
    assert replication.is_diverged == is_diverged
    assert not following(state, acknowledges=False).replication.acknowledges


def test_lag_behind_upstream_is_known_while_attached() -> None:
    for state in Receiving:
        upstream = Upstream(state=state, node=A, epoch=Epoch(3), acknowledges=True, lag_bytes=4096)
        seen = observation(msgspec.structs.replace(BASE, upstream=upstream), KNOWN)
        expected = 4096 if state is Receiving.STREAMING else None
        assert seen.replication.lag_bytes == expected


def test_rejected_replica_reports_reason_and_is_not_broken() -> None:
    seen = following(Receiving.REJECTED, reason="wrong secret")
    assert seen.replication.error is None
    assert "wrong secret" in seen.detail


def test_mismatch_is_an_error_but_waiting_for_space_is_not() -> None:
    broken = msgspec.structs.replace(BASE, trouble="row 7 is missing", must_clone=True)
    assert observation(broken, KNOWN).replication.error == "row 7 is missing"
    waiting = msgspec.structs.replace(BASE, trouble="no space left")
    seen = observation(waiting, KNOWN)
    assert (seen.replication.error, seen.detail) == (None, "no space left")


def test_log_corruption_found_by_replica_is_reported() -> None:
    seen = observation(msgspec.structs.replace(BASE, log_damage="file 1, byte 7"), KNOWN)
    assert seen.detail == "its log is damaged: file 1, byte 7"


def test_mismatch_is_remembered_until_whole_log_is_applied() -> None:
    broken = msgspec.structs.replace(BASE, trouble="row 7 is missing", must_clone=True)
    assert unfit(broken, NodeState()) == "row 7 is missing"
    noted = NodeState(unfit="row 7 is missing")
    resting = msgspec.structs.replace(BASE, role=RoleNow.RESTING)  # The server reports no error.
    assert unfit(resting, noted) == "row 7 is missing"
    known = Known(notes=noted, incarnation=None, heartbeat_age_s=0.0, has_old_data=False)
    assert observation(resting, known).replication.error == "row 7 is missing"
    level = msgspec.structs.replace(BASE, applied=BASE.durable)
    assert unfit(level, noted) == ""


def test_data_that_failed_promotion_reports_nothing_applied() -> None:
    resting = msgspec.structs.replace(BASE, role=RoleNow.RESTING, applied=BASE.durable)
    noted = NodeState(unfit="the database file is damaged")
    assert unfit(resting, noted) == noted.unfit
    known = Known(notes=noted, incarnation=None, heartbeat_age_s=0.0, has_old_data=False)
    seen = observation(resting, known)
    assert seen.replication.error == noted.unfit
    assert seen.applied == ORIGIN < seen.received


@pytest.mark.parametrize("write_access", WriteAccess)
def test_server_with_commit_in_flight_is_not_read_only(write_access: WriteAccess) -> None:
    shown = msgspec.structs.replace(BASE, role=RoleNow.PRIMARY, write_access=write_access)
    assert observation(shown, KNOWN).is_read_only == (write_access is WriteAccess.CLOSED)


def test_connections_are_counted_by_node_and_acknowledgers_by_connection() -> None:
    def attached(node: NodeId, *, acknowledges: bool) -> Attached:
        return Attached(
            node=node,
            incarnation=Incarnation(f"life-{node}"),
            peer="127.0.0.1:1",
            received=BASE.durable,
            applied=None,
            acknowledges=acknowledges,
        )

    shown = msgspec.structs.replace(
        BASE,
        role=RoleNow.PRIMARY,
        acks=2,
        attached=(
            attached(A, acknowledges=True),
            attached(A, acknowledges=False),
            attached(NodeId("c"), acknowledges=True),
        ),
        excluded=(NodeId("d"),),
        waiting_commits=3,
        waits_at=12,
    )
    sending = observation(shown, KNOWN).sending
    assert sending.acks == 2
    assert sending.receivers == {A, "c"}
    assert sending.connections == {A: 2, "c": 1}
    assert sending.acknowledging_count == 2
    assert sending.excluded == {"d"}
    assert (sending.waiting_commits, sending.waits_at) == (3, 12)
    assert sending.unknown_replicas == frozenset()


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"writes": Writes.IN_DOUBT, "writes_reason": "the page closed"}, "the page closed"),
        ({"writes": Writes.BROKEN}, "broken"),
        ({"log_failure": "a sync failed"}, "a sync failed"),
        ({"disk_stuck_s": 2.5}, "2.5 s"),
    ],
)
def test_a_server_that_answers_and_can_do_nothing_is_stuck(
    changes: dict[str, object], said: str
) -> None:
    assert said in stuck(msgspec.structs.replace(BASE, **changes), health_s=1.0)
    assert stuck(msgspec.structs.replace(BASE, disk_stuck_s=0.9), health_s=1.0) == ""


def test_error_of_a_diverged_replica_leaves_that_word_to_those_who_show_it() -> None:
    assert following(Receiving.DIVERGED, reason="why").replication.error == "why"
