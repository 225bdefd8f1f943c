"""A table of routing decisions for each port and cluster state."""

from dataclasses import replace

import pytest

from primacy.engines.occupancy import Occupancy
from primacy.model import Epoch, Incarnation, Member, NodeId, Position, Revision
from primacy.replication.records import (
    DurabilityRecord,
    Handover,
    NodeStatus,
    PrimaryRecord,
    SealNote,
)
from primacy.replication.suspicion import BY_OPERATOR, CRASHED, SuspectRecord
from primacy.routing.route import (
    Hold,
    Intent,
    Question,
    Refuse,
    RoutePolicy,
    ToDatabase,
    ToPeer,
    draining_nodes,
    reason_to_close,
    route,
    state_of_rw,
)
from primacy.routing.view import RouterView, Seen, with_closing_time

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")
ONE = Incarnation("1")
POLICY = RoutePolicy(ttl_s=3.0)
NOW_S = 100.0


def view(primary: NodeId | None = A, **changes: object) -> RouterView:
    record = None
    if primary is not None:
        record = PrimaryRecord(node=primary, incarnation=ONE, epoch=Epoch(4))
    known: dict[str, object] = {
        "confirmed_at_s": NOW_S - 1,
        "epoch": Epoch(4),
        "primary": record,
        "primary_mod": Revision(10),
        "durability": DurabilityRecord(
            epoch=Epoch(4), primary=Member(A, ONE), acks=1, members=(Member(B, ONE),)
        ),
        "nodes": {node: seen(node) for node in (A, B, C)},
    }
    return RouterView(**(known | changes))  # type: ignore[arg-type]  # Named by each test.


def seen(node: NodeId, *, sequence: int = 50, age_s: float = 0.5, **changes: object) -> Seen:
    known: dict[str, object] = {
        "node": node,
        "state": "running",
        "is_receiving": True,
        "is_applying": True,
        "applied": Position(Epoch(4), sequence),
    }
    return Seen(NodeStatus(**(known | changes)), NOW_S - age_s)  # type: ignore[arg-type]  # As above.


def rw(here: NodeId, **changes: object) -> Question:
    return Question(here=here, intent=Intent.RW, **changes)  # type: ignore[arg-type]  # As above.


def ro(here: NodeId, **changes: object) -> Question:
    return Question(here=here, intent=Intent.RO, **changes)  # type: ignore[arg-type]  # As above.


def asked(question: Question, known: RouterView, policy: RoutePolicy = POLICY) -> object:
    return route(question, known, policy, now_s=NOW_S)


def test_rw_goes_to_the_database_on_the_primarys_host_and_through_its_router_elsewhere() -> None:
    assert asked(rw(A), view()) == ToDatabase(A, Epoch(4))
    assert asked(rw(B), view()) == ToPeer(A, Epoch(4))


@pytest.mark.parametrize(
    ("known", "reason"),
    [
        (view(confirmed_at_s=NOW_S - 3.0), "the store has not answered this router for 3.0 s"),
        (RouterView(), "this router has not reached the store yet"),
        (view(None), "there is no primary: waiting for seals of b"),
        (view(durability=None), "a is opening epoch 4"),
        (
            view(handover=Handover(request_id="1", epoch=Epoch(4), target=B, last_sequence=9)),
            None,
        ),
    ],
)
def test_rw_is_queued_with_reason(known: RouterView, reason: str | None) -> None:
    found = asked(rw(A), known)
    if reason is None:  # A handover that began longer ago than a switchover takes.
        assert found == ToDatabase(A, Epoch(4))
    else:
        assert found == Hold(reason)


def test_last_connections_of_a_blocked_primary_are_kept_for_readers() -> None:
    findings = tuple(Occupancy(used=60, limit=90, busy=30).findings(is_blocked=True))
    known = view(nodes={A: seen(A, findings=findings)})
    assert isinstance(asked(rw(A), known), Hold)
    assert isinstance(asked(rw(B), known), Hold)
    for question in (ro(A), rw(A, is_forwarded=True), rw(A, is_auxiliary=True)):
        assert asked(question, known) == ToDatabase(A, Epoch(4))


def test_a_seal_counts_only_for_the_epoch_that_comes_next() -> None:
    old = SealNote(
        node=B, incarnation=ONE, epoch=Epoch(4), received=Position(Epoch(4), 1),
        applied=Position(Epoch(4), 1),
    )  # fmt: skip
    assert asked(rw(A), view(None, seals={B: old})) == asked(rw(A), view(None))


def test_new_connections_wait_while_a_switchover_of_this_primary_is_asked_for() -> None:
    asked_for = view(switchover_mod=Revision(11), switchover_seen_at_s=NOW_S - 0.1)
    assert asked(rw(A), asked_for) == Hold("a switchover from a is under way")
    done = view(switchover_mod=Revision(9), switchover_seen_at_s=NOW_S - 0.1)
    assert asked(rw(A), done) == ToDatabase(A, Epoch(4))


def reporting(*, is_read_only, is_requested, primary=A, age_s=0.5):
    """Return a view of a switchover that began a minute ago."""
    return view(
        primary,
        nodes={primary: seen(primary, is_read_only=is_read_only, age_s=age_s)},
        switchover_mod=Revision(11 if is_requested else 0),
        switchover_seen_at_s=NOW_S - 60,
    )


CLOSED = reporting(is_read_only=True, is_requested=True)
OPEN = reporting(is_read_only=False, is_requested=True)
ENDED = reporting(is_read_only=True, is_requested=False)
REOPENED = reporting(is_read_only=False, is_requested=False)
LONG_CLOSED = reporting(is_read_only=True, is_requested=True, age_s=6.0)
SLOW_SWITCHOVERS = {
    "the primary has not disabled writes": ([OPEN], False),
    "it has disabled them": ([OPEN, CLOSED], True),
    "it is open between two attempts": ([CLOSED, OPEN], True),
    "it stays open": ([LONG_CLOSED, OPEN], False),
    "its agent has stopped reporting": ([LONG_CLOSED], False),
    "the request is gone before writes are enabled": ([CLOSED, ENDED], True),
    "writes are never enabled": ([LONG_CLOSED, ENDED], False),
    "writes are enabled": ([CLOSED, ENDED, REOPENED], False),
    "it is read-only for another reason": ([CLOSED, REOPENED, ENDED], False),
    "the successor's report is outdated": (
        [CLOSED, reporting(is_read_only=True, is_requested=False, primary=B)],
        False,
    ),
}


@pytest.mark.parametrize(("views", "is_held"), SLOW_SWITCHOVERS.values(), ids=SLOW_SWITCHOVERS)
def test_a_slow_switchover_holds_clients_while_the_primary_is_closed(views, is_held):
    known = RouterView()
    for each in views:
        known = with_closing_time(each, known)
    assert isinstance(asked(rw(A), known), Hold) == is_held


def test_no_server_is_drained_after_the_request_is_gone():
    policy, closed = replace(POLICY, drain_s=5.0), with_closing_time(CLOSED, OPEN)
    assert draining_nodes(closed, policy, now_s=NOW_S) == {A: 11}
    assert draining_nodes(with_closing_time(ENDED, closed), policy, now_s=NOW_S) == {}


def test_a_forwarded_connection_goes_to_the_database_here_or_nowhere() -> None:
    for here in (A, B, C):
        for primary in (A, B, C, None):
            for question in (
                rw(here, is_forwarded=True, asked_epoch=Epoch(4)),
                ro(here, is_forwarded=True),
            ):
                assert not isinstance(asked(question, view(primary)), ToPeer)


def test_stale_router_queues_forwarded_connection_and_newer_one_returns_it() -> None:
    behind = rw(B, is_forwarded=True, asked_epoch=Epoch(5))
    assert asked(behind, view()) == Hold("this router has not heard of epoch 5 yet")
    ahead = rw(B, is_forwarded=True, asked_epoch=Epoch(3))
    assert asked(ahead, view()) == Refuse("a is the primary, in epoch 4")


def test_ro_prefers_the_replica_here_and_takes_the_others_in_turn() -> None:
    assert asked(ro(B), view()) == ToDatabase(B, None)
    turns = [asked(ro(A, turn=turn), view()) for turn in range(4)]
    assert turns == [ToPeer(B, None), ToPeer(C, None)] * 2
    assert asked(ro(A, avoid=frozenset({B})), view()) == ToPeer(C, None)


def test_ro_retries_failed_replicas_when_no_other_qualifies() -> None:
    silent = frozenset({B, C})
    assert asked(ro(B, avoid=silent), view()) == ToPeer(A, Epoch(4))
    assert asked(ro(B, avoid=silent | {A}), view(None)) == ToDatabase(B, None)
    policy = RoutePolicy(ttl_s=3.0, ro_to_primary=False)
    assert asked(ro(A, avoid=silent), view(), policy) == ToPeer(B, None)


@pytest.mark.parametrize(
    "unfit",
    [
        seen(B, state="stopped"),
        seen(B, is_applying=False),
        seen(B, error="1062"),
        seen(B, heartbeat_age_s=6.0),
        seen(B, sequence=49),
        seen(B, age_s=16.0),
    ],
)
def test_ro_never_uses_a_replica_past_the_bound(unfit: Seen) -> None:
    policy = RoutePolicy(ttl_s=3.0, lag_max_transactions=0, ro_to_primary=False)
    known = view(nodes={A: seen(A), B: unfit})
    assert asked(ro(B), known, policy) == Hold("no replica is within the lag bound")
    assert asked(ro(B), known, RoutePolicy(ttl_s=3.0, lag_max_transactions=0)) == ToPeer(
        A, Epoch(4)
    )


def alone(node: NodeId, **changes: object) -> Seen:
    """A sealed replica that lost its primary fourteen seconds ago."""
    known: dict[str, object] = {"is_receiving": False, "is_applying": False}
    known |= {"following_epoch": Epoch(4), "heartbeat": 8, "heartbeat_age_s": 14.0}
    return seen(node, **(known | changes))  # type: ignore[arg-type]  # As above.


def test_ro_without_primary_uses_up_to_date_replicas() -> None:
    dead = seen(A, age_s=14.0, heartbeat=9, received=Position(Epoch(4), 1050))
    for replica, expected in (
        (alone(B), ToDatabase(B, None)),
        (alone(B, heartbeat_age_s=19.0), ToPeer(C, None)),
        (alone(B, applied=Position(Epoch(4), 49)), ToPeer(C, None)),
        (alone(B, following_epoch=Epoch(0)), ToPeer(C, None)),
        (alone(B, error="1062"), ToPeer(C, None)),
    ):
        nodes = {A: dead, B: replica, C: alone(C)}
        for known in (view(None, nodes=nodes), view(durability=None, nodes=nodes)):
            assert asked(ro(B), known) == expected
    unconfirmed = view(None, nodes={B: alone(B)}, confirmed_at_s=NOW_S - 3.0)
    assert isinstance(asked(ro(B), unconfirmed), Hold)
    failing_over = view(None, nodes={B: alone(B, heartbeat_age_s=5.0)})
    assert isinstance(asked(ro(B), failing_over), Hold)


def test_a_replica_is_not_behind_for_heartbeats_that_the_primary_did_not_write() -> None:
    """For example, a client's transaction may be holding the primary's writer."""
    late = seen(B, heartbeat=7, heartbeat_age_s=20.0)
    for leader, expected in (
        (seen(A, heartbeat=7), ToDatabase(B, None)),
        (seen(A, heartbeat=8), ToPeer(A, Epoch(4))),
        (seen(A, heartbeat=7, age_s=16.0), ToPeer(A, Epoch(4))),
        (seen(A), ToPeer(A, Epoch(4))),
    ):
        assert asked(ro(B), view(nodes={A: leader, B: late})) == expected


def test_open_session_is_closed_only_for_listed_reasons() -> None:
    here = ToDatabase(A, Epoch(4))
    views = {
        "same": view(),
        "gone": view(None),
        "old": view(confirmed_at_s=NOW_S - 3),
        "moved": view(B),
    }
    cuts = {
        known: reason_to_close(here, each, POLICY, now_s=NOW_S) for known, each in views.items()
    }
    assert cuts == {
        "same": None,
        "gone": "a is no longer primary of epoch 4",
        "old": "the store has not answered this router for 3.0 s",
        "moved": "b is the primary now, in epoch 4",
    }
    states = {each: state_of_rw(known, POLICY, now_s=NOW_S) for each, known in views.items()}
    assert len(set(states.values())) == len(states), "each of these is seen to concern them"
    assert reason_to_close(ToPeer(B, None), view(None), POLICY, now_s=NOW_S) is None
    assert (
        reason_to_close(ToPeer(B, None), view(B), POLICY, now_s=NOW_S) == "b has become the primary"
    )


def test_stalled_replica_loses_readers_if_others_are_available() -> None:
    leader = seen(A, heartbeat=90)
    stuck = seen(B, is_receiving=False, heartbeat=7, heartbeat_age_s=61.0)
    reason = "b does not follow the primary any more, and others do"
    alone = RoutePolicy(ttl_s=3.0, ro_to_primary=False)
    for replica, others, policy, expected in (
        (stuck, {C: seen(C)}, alone, reason),
        (stuck, {}, POLICY, reason),
        (stuck, {}, alone, None),
        (seen(B, heartbeat=7, heartbeat_age_s=61.0), {C: seen(C)}, POLICY, None),
        (seen(B, is_receiving=False, heartbeat_age_s=59.0), {C: seen(C)}, POLICY, None),
        (seen(B, is_receiving=False, heartbeat=90, heartbeat_age_s=61.0), {}, POLICY, None),
    ):
        known = view(nodes={A: leader, B: replica, **others})
        assert reason_to_close(ToPeer(B, None), known, policy, now_s=NOW_S) == expected
        is_seen = state_of_rw(known, policy, now_s=NOW_S) != state_of_rw(
            view(), policy, now_s=NOW_S
        )
        assert is_seen == (expected is not None), "every session is looked at for it"


def test_replica_status_updates_do_not_affect_open_sessions() -> None:
    before = state_of_rw(view(), POLICY, now_s=NOW_S)
    busy = view(nodes={B: seen(B, sequence=51)}, confirmed_at_s=NOW_S - 2)
    assert state_of_rw(busy, POLICY, now_s=NOW_S + 0.5) == before
    handover = Handover(request_id="1", epoch=Epoch(4), target=B, last_sequence=51)
    leaving = view(handover=handover, switchover_seen_at_s=NOW_S)
    assert state_of_rw(leaving, POLICY, now_s=NOW_S) != before


def test_readers_use_an_elected_node_that_keeps_waiting_for_a_replica():
    def elected(ago_s):
        record = PrimaryRecord(node=B, incarnation=ONE, epoch=Epoch(5))
        return replace(view(), primary=record, nodes={B: seen(B)}, elected_at_s=NOW_S - ago_s)

    local = ToDatabase(B, None)
    assert isinstance(asked(ro(B), elected(1)), Hold)
    assert asked(ro(C), elected(10)) == ToPeer(B, None)
    assert asked(ro(B, is_forwarded=True), elected(10)) == local
    assert isinstance(asked(rw(B), elected(10)), Hold)
    assert reason_to_close(local, elected(10), POLICY, now_s=NOW_S) is None
    assert reason_to_close(local, view(B, elected_at_s=0), POLICY, now_s=NOW_S)


def test_reads_avoid_a_replica_with_a_purpose_even_on_its_own_host():
    policy = replace(POLICY, purposes={B: "analytics"})
    assert asked(ro(B), view(), policy) == ToPeer(C, None)
    assert isinstance(asked(ro(B, is_forwarded=True), view(), policy), Refuse)


def test_reads_prefer_the_local_site():
    policy = replace(POLICY, sites={A: "east", B: "west", C: "east"})
    assert {asked(ro(A, turn=turn), view(), policy) for turn in range(4)} == {ToPeer(C, None)}
    without_c = ro(A, avoid={C})
    assert asked(without_c, view(), policy) == ToPeer(B, None)
    assert asked(without_c, view(), replace(policy, are_sites_distant=True)) == ToDatabase(A, 4)


def marked(node: NodeId, cause: str, incarnation: str = ONE, detail: str = "") -> RouterView:
    mark = SuspectRecord(node=node, incarnation=incarnation, cause=cause, detail=detail)
    nodes = {each: seen(each, incarnation=ONE) for each in (A, B, C)}
    return view(nodes=nodes, suspects={node: mark})


def test_crashed_primary_serves_only_if_no_intact_copy_is_left():
    marks = {each: marked(each, "damaged", detail=CRASHED).suspects[each] for each in (A, B, C)}
    everyone = replace(marked(A, "damaged"), suspects=marks)
    assert not everyone.is_barred(A)
    assert replace(everyone, suspects={A: marks[A], B: marks[B]}).is_barred(A)
    assert not replace(everyone, suspects={A: marks[A]}, nodes={A: everyone.nodes[A]}).is_barred(A)


@pytest.mark.parametrize(
    ("wrong", "is_served"),
    [
        (marked(A, "outvoted"), False),
        (marked(A, "older"), False),
        (marked(A, "damaged", detail=BY_OPERATOR), False),
        (marked(A, "damaged"), True),
        (marked(A, "disputed"), True),
        (marked(A, "outvoted", incarnation="replaced"), True),
    ],
)
def test_wrong_primary_serves_only_after_a_failed_check(
    wrong: RouterView, *, is_served: bool
) -> None:
    alone = replace(wrong, nodes={A: wrong.nodes[A]})
    primary = ToDatabase(A, Epoch(4))
    for question in (rw(A), ro(A), rw(A, is_forwarded=True)):
        assert (route(question, alone, POLICY, now_s=NOW_S) == primary) == is_served
    assert (reason_to_close(primary, wrong, POLICY, now_s=NOW_S) is None) == is_served
    states = {state_of_rw(each, POLICY, now_s=NOW_S) for each in (wrong, view())}
    assert (len(states) == 1) == is_served


@pytest.mark.parametrize(
    "wrong", [marked(B, "damaged"), view(nodes={B: seen(B, is_wrong=True), C: seen(C)})]
)
def test_wrong_replica_loses_its_readers(wrong: RouterView) -> None:
    assert reason_to_close(ToDatabase(B, None), wrong, POLICY, now_s=NOW_S)
    assert route(ro(B), wrong, POLICY, now_s=NOW_S) == ToPeer(C, None)
    assert isinstance(route(ro(B, is_forwarded=True), wrong, POLICY, now_s=NOW_S), Refuse)


def test_wrong_primary_that_waits_for_a_replica_gets_no_readers() -> None:
    wrong = marked(A, "older")
    elected = PrimaryRecord(node=A, incarnation=ONE, epoch=Epoch(5))
    waiting = replace(wrong, primary=elected, elected_at_s=0.0, nodes={A: wrong.nodes[A]})
    assert isinstance(route(ro(A), waiting, POLICY, now_s=NOW_S), Hold)
    assert route(ro(A), replace(waiting, suspects={}), POLICY, now_s=NOW_S) == ToDatabase(A, None)
