"""Rendering the cluster status as a table, as JSON and as a list of problems."""

from dataclasses import replace

import msgspec
import pytest
from tests.unit.cluster.control.statuses import (
    NOW_S,
    A,
    B,
    C,
    item,
    primary,
    replica,
    store,
    well,
)

from primacy.cli.commands.status import COLUMNS, headline, rows
from primacy.cluster.control.answers import as_json
from primacy.cluster.control.display import when
from primacy.cluster.control.left_behind import unreplicated_findings
from primacy.cluster.control.node_health import node_problem
from primacy.cluster.control.status import (
    answer_of,
    behind,
    health,
    is_in_sync_set,
    problems,
    role,
    suspicion,
)
from primacy.cluster.control.status_snapshot import ClusterStatus, snapshot_of
from primacy.cluster.fault_findings import agent_stopped
from primacy.coordination.api import KeyValue, LeaseId
from primacy.errors import Rejected
from primacy.model import Epoch, Incarnation, NodeId, Position, Revision, Role
from primacy.replication.records import (
    DURABILITY_KEY,
    EPOCH_KEY,
    NODES_PREFIX,
    PAUSE_KEY,
    PRIMARY_KEY,
    ROUTERS_PREFIX,
    HistoryRecord,
    NodeStatus,
    Pause,
    encoded,
)
from primacy.replication.suspicion import BY_OPERATOR, SuspectRecord
from primacy.verification.records import NodeResult, Summary, Unchecked


def test_a_healthy_cluster_has_no_problems() -> None:
    assert problems(well()) == []


def test_node_that_is_being_added_is_not_advised_to_be_replaced() -> None:
    new = NodeId("d")
    snapshot = well(members=(A, B, C, new), stores={A: store(A), B: store(B)})
    assert "`primacy node replace`" in node_problem(snapshot, C).remedy
    assert node_problem(snapshot, new).remedy.endswith("see `primacy jobs`.")


def test_roles_come_from_the_primary_record_and_the_file() -> None:
    snapshot = well(witnesses=frozenset({C}))
    assert [role(snapshot, node) for node in (A, B, C)] == [
        Role.PRIMARY,
        Role.REPLICA,
        Role.WITNESS,
    ]


def test_lag_counts_what_the_primary_has_and_the_replica_has_not_applied() -> None:
    assert behind(well(), B) == 2
    assert behind(well(), A) is None


def test_only_recorded_incarnation_is_in_sync_set() -> None:
    assert is_in_sync_set(well(), B)
    assert not is_in_sync_set(well(), C)
    reborn = well(nodes={B: replica(B, incarnation=Incarnation("other"))})
    assert not is_in_sync_set(reborn, B)


HEALTH = {
    "a replica that works": (replica(B), "ok"),
    "a replica whose receiver stopped": (replica(B, is_receiving=False), "not receiving the log"),
    "a replica whose applier stopped": (replica(B, is_applying=False), "not applying the log"),
    "a replica with an error": (replica(B, error="1062 duplicate key"), "1062 duplicate key"),
    "a diverged replica": (replica(B, is_diverged=True), "diverged: it has transactions"),
    "a stopped server": (replica(B, state="stopped"), "stopped"),
    "an agent that went silent": (
        replica(B, wall_s=NOW_S - 40),
        "has not reported for 40 s (last state: running)",
    ),
}


@pytest.mark.parametrize(("status", "expected"), HEALTH.values(), ids=HEALTH)
def test_node_health(status: NodeStatus, expected: str) -> None:
    assert health(well(nodes={A: primary(), B: status}), B).startswith(expected)


def mark(node: NodeId, *others: NodeId, **fields: object) -> SuspectRecord:
    fields = {"cause": "disputed", "detail": "row 1", **fields}
    return SuspectRecord(node=node, incarnation=Incarnation("i"), others=others, **fields)


SEALED = replica(B, is_receiving=False, sealed_epoch=Epoch(99))
STOPPED = replica(B, error="1032", mismatch="row 1")
REMEDIES = {
    "cut off": (replica(B, is_receiving=False), {}, "Check its network connection."),
    "sealed in an election": (SEALED, {"primary": None}, "It waits for a primary"),
    "sealed after it": (SEALED, {}, "It stopped for an election"),
    "a new mismatch": (STOPPED, {}, "The nodes are finding out"),
    "a disputed one": (
        STOPPED,
        {"suspects": {B: mark(B, A, seen_on=A)}},
        "It stays stopped until you decide",
    ),
    "a failed check": (replica(B), {"suspects": {B: mark(B, cause="damaged")}}, "Check its disk."),
    "a decision": (
        replica(B),
        {"suspects": {B: mark(B, cause="damaged", detail=BY_OPERATOR)}},
        "The node is copied again",
    ),
}


@pytest.mark.parametrize(("status", "fields", "expected"), REMEDIES.values(), ids=REMEDIES)
def test_remedy_fits_the_cause(status: NodeStatus, fields: dict, expected: str) -> None:
    snapshot = well(nodes={A: primary(), B: status}, **fields)
    assert node_problem(snapshot, B).remedy.startswith(expected)


def test_dispute_has_one_finding_that_covers_the_copies_of_its_origin() -> None:
    suspects = {
        A: mark(A, C, seen_on=B, has_seen_data=True),
        B: mark(B, C, seen_on=B),
        C: mark(C, A, B, seen_on=B),
    }
    (finding,) = unreplicated_findings(well(suspects=suspects))
    assert finding.remedy.startswith(
        "To keep the data of b, run `primacy reinit c --yes`. To discard the data of b, run"
        " `primacy reinit b --yes`, which also replaces the data of a."
    )


def test_remedy_replaces_a_stopped_replica_before_the_one_that_acknowledges() -> None:
    suspects = {A: mark(A, B, C, seen_on=A), B: mark(B, A, seen_on=A), C: mark(C, A, seen_on=A)}
    nodes = {A: primary(), B: replica(B), C: replica(C, error="1032")}
    (finding,) = unreplicated_findings(well(nodes=nodes, suspects=suspects))
    assert "run `primacy reinit c --yes`, then `primacy reinit b --yes`" in finding.remedy


def test_remedy_does_not_hand_over_to_a_node_that_has_diverged() -> None:
    suspects = {A: mark(A, B, seen_on=B), B: mark(B, A, seen_on=B)}
    nodes = {A: primary(), B: replica(B, is_diverged=True)}
    (finding,) = unreplicated_findings(well(nodes=nodes, suspects=suspects))
    assert finding.remedy.startswith("b has stopped and cannot take over, so copy any rows")


def test_remedy_for_a_vote_begins_with_saving_the_rows_of_both_sides() -> None:
    suspects = {A: mark(A, B, seen_on=A, is_vote=True), B: mark(B, A, seen_on=A, is_vote=True)}
    (finding,) = unreplicated_findings(well(suspects=suspects))
    assert "first save those of every table" in finding.remedy.partition("To keep")[0]

    nodes = {A: primary(), B: replica(B, error="1032", mismatch="transaction 9 does not match")}
    (finding,) = unreplicated_findings(well(nodes=nodes, suspects=suspects))
    assert "a dump of each. `primacy verify` cannot compare a stopped node (b)." in finding.remedy


def test_agent_that_never_reported_is_shown() -> None:
    snapshot = well(nodes={A: primary()}, stores={A: store(A), B: store(B)})
    assert health(snapshot, B) == "its agent has not reported yet"
    assert health(snapshot, C) == "its agent does not answer"


def test_a_blocked_primary_names_whom_its_writes_wait_for() -> None:
    snapshot = well(nodes={A: primary(waiting_commits=3, blocked_on=(B,)), B: replica(B)})
    assert health(snapshot, A) == "blocked: 3 writes wait for b"
    assert "receiving a large transaction, wait" in node_problem(snapshot, A).remedy


def test_blocked_primary_offers_to_go_on_with_the_replicas_that_remain() -> None:
    snapshot = well(
        nodes={A: primary(waiting_commits=1, blocked_on=(B, C)), B: replica(B), C: replica(C)},
        stores={A: store(A), B: store(B)},
        durability=msgspec.structs.replace(well().durability, acks=2),
    )
    _, description, remedy = node_problem(snapshot, A)
    assert description == "blocked: 1 writes wait for c"
    assert remedy.startswith("Start or repair a replica.")
    assert "only on the primary and b, run `primacy durability set --on-timeout degrade`" in remedy


def test_successor_without_a_replica_offers_to_degrade() -> None:
    earlier = msgspec.structs.replace(well().durability, epoch=Epoch(3))
    waiting = primary(is_read_only=True, applied=Position(Epoch(4), 11))
    remedy = node_problem(well(nodes={A: waiting}, durability=earlier), A).remedy
    assert "only on the primary, run `primacy durability set --on-timeout degrade`" in remedy
    draining = primary(is_read_only=True, applied=Position(Epoch(3), 10))
    assert "degrade" not in node_problem(well(nodes={A: draining}, durability=earlier), A).remedy


def test_nodes_are_not_blamed_while_an_external_store_is_down() -> None:
    snapshot = well(external_store="etcd", has_majority=False, stores={}, nodes={})
    assert node_problem(snapshot, B) == (
        "state-unknown",
        "its state is unknown",
        "Repair etcd first.",
    )


def test_disk_error_of_an_agent_that_has_exited_is_quoted() -> None:
    last = replica(B, findings=(agent_stopped("Read-only file system"),))
    snapshot = well(nodes={A: primary(), B: last}, stores={A: store(A), C: store(C)})
    assert health(snapshot, B).endswith("its disk has failed: Read-only file system")


def test_primary_without_heartbeats_is_unhealthy() -> None:
    """Under FLUSH TABLES WITH READ LOCK, this is the only sign that all writes are waiting."""
    at = primary().received
    nodes = {A: primary(), B: replica(B, applied=at, heartbeat_age_s=21.0)}
    assert health(well(nodes=nodes), A).startswith("has written no heartbeat for 21 s")
    failing = nodes | {A: primary(heartbeat_error="no more IDs")}
    assert health(well(nodes=failing), A) == "has written no heartbeat for 21 s: no more IDs"
    last = HistoryRecord(epoch=4, node=A, kind="failover", reason="", steps_s={}, wall_s=NOW_S - 2)
    assert health(well(nodes=nodes, last=last), A) == "ok"
    busy = replica(B, applied=Position(at.epoch, at.sequence - 1), heartbeat_age_s=21.0)
    assert health(well(nodes={A: primary(), B: busy}), A) == "ok"


def test_primary_with_record_of_older_epoch_is_not_yet_writable() -> None:
    snapshot = well(epoch=Epoch(5))
    assert health(snapshot, A) == "writes are not enabled yet"


def test_lease_time_comes_from_store_leader_or_else_from_holder() -> None:
    assert well().lease_left_s == 2.5
    assert well(stores={A: store(A)}).lease_left_s == 2.2


def test_status_without_majority_is_marked_stale_and_names_its_source() -> None:
    snapshot = well(has_majority=False, source=A, stores={A: store(A)})
    said = problems(snapshot)
    assert said[0].startswith("the store has no majority: 1 of 3 members answer")
    assert "from a and may be stale" in said[0]
    answer = answer_of(snapshot)
    assert as_json(answer)["source"] == A
    assert headline(answer)[0] == "cluster shop: state unknown; the last known primary is a"
    assert answer.lease_left_s is None
    assert (answer.nodes[0].state, answer.nodes[0].is_healthy) == ("unknown", False)


def test_row_values_match_their_columns() -> None:
    nodes = {A: primary(suspicion={B: 0.4}), B: replica(B), C: replica(C, suspicion={B: 0.2})}
    row = dict(zip(COLUMNS, rows(answer_of(well(nodes=nodes)))[1], strict=True))
    assert row == {
        "node": "b",
        "role": "replica",
        "state": "running",
        "health": "ok",
        "epoch": "4",
        "position": "0-1-118",
        "io": "yes",
        "sql": "yes",
        "behind": "2",
        "heartbeat": "0.4 s",
        "sync": "yes",
        "phi": "0.4",
        "store": "leader",
        "doing": "",
    }


def test_delayed_replica_shows_what_it_has_applied_and_awaits_no_comparison() -> None:
    nodes = {A: primary(), B: replica(B, lag_s=25.0), C: replica(C)}
    answer = answer_of(well(nodes=nodes))
    delayed = msgspec.structs.replace(answer.nodes[1], delay_s=25, applied="4/100")
    summary = Summary(
        started_at_s=NOW_S,
        finished_at_s=NOW_S,
        nodes={
            A: NodeResult(result="equal", compared_at_s=NOW_S),
            B: NodeResult(result="incomplete"),
        },
        unchecked=(Unchecked(table="node b", reason="it is delayed"),),
        unchecked_count=1,
    )
    answer = msgspec.structs.replace(answer, nodes=[delayed], comparison=summary)
    assert rows(answer)[0][COLUMNS.index("position")] == "applied 4/100"
    assert headline(answer)[-2:] == [
        f"last compared: a at {when(NOW_S)} UTC; left out: node b",
        f"b has applied nothing that was committed after {when(nodes[B].wall_s - 25)} UTC",
    ]


def test_the_headline_names_primary_epoch_lease_policy_and_store() -> None:
    assert headline(answer_of(well()))[:3] == [
        "cluster shop: primary a, epoch 4, lease left 2.5 s",
        "durability: 1 of {b} must hold a write",
        "store: leader b, 3 of 3 members answer",
    ]


def test_json_holds_what_the_table_shows() -> None:
    shown = as_json(answer_of(well()))
    assert shown["primary"] == A
    nodes = shown["nodes"]
    assert isinstance(nodes, list)
    assert nodes[1]["is_in_sync_set"] is True
    assert nodes[1]["behind_transactions"] == 2
    assert nodes[1]["behind_bytes"] is None


def test_a_lag_in_bytes_is_part_of_the_table_where_it_is_known() -> None:
    snapshot = well()
    told = msgspec.structs.replace(snapshot.nodes[B], lag_bytes=4096)
    answer = answer_of(replace(snapshot, nodes={**snapshot.nodes, B: told}))
    assert answer.nodes[1].behind_bytes == 4096
    assert "2, 4096 B" in rows(answer)[1]


def test_status_is_read_from_store_keys() -> None:
    found = well()
    assert found.primary is not None
    assert found.durability is not None
    base = ClusterStatus(cluster="shop", members=(A, B, C), read_at_s=NOW_S)
    snapshot = snapshot_of(
        base,
        [
            item(EPOCH_KEY, encoded(Epoch(4))),
            item(PRIMARY_KEY, encoded(found.primary), lease=12),
            item(DURABILITY_KEY, encoded(found.durability)),
            item(f"{NODES_PREFIX}b", encoded(replica(B))),
            item(PAUSE_KEY, encoded(Pause(reason="upgrade", wall_s=NOW_S))),
            item("cluster/something-newer", b"\x00"),
        ],
    )
    assert (snapshot.epoch, snapshot.primary, snapshot.primary_lease) == (4, found.primary, 12)
    assert snapshot.nodes == {B: replica(B)}
    assert any("paused since 2027-01-15 08:00:00 (upgrade)" in each for each in problems(snapshot))


def test_a_routers_report_about_a_former_primary_is_ignored() -> None:
    def at(mod, key, value):
        return KeyValue(key, value, Revision(mod), Revision(mod), 1, LeaseId(0))

    items = [
        at(1, f"{ROUTERS_PREFIX}b", b"former"),
        at(2, PRIMARY_KEY, encoded(well().primary)),
        at(3, f"{ROUTERS_PREFIX}c", b"current"),
    ]
    assert snapshot_of(well(), items).router_problems == ("current",)


def test_a_record_of_another_version_is_refused_with_its_key() -> None:
    with pytest.raises(Rejected, match="cluster/primary holds no PrimaryRecord"):
        snapshot_of(ClusterStatus(cluster="shop", members=(A,)), [item(PRIMARY_KEY, b"\xc1")])


def test_node_seen_by_peers_is_not_silent_despite_clock_skew() -> None:
    said = {
        A: primary(suspicion={B: 0.4, C: 0.1}),
        B: replica(B, suspicion={A: 0.2}),
        C: replica(C),
    }
    assert problems(well(nodes=said, read_at_s=NOW_S + 3600)) == []
    gone = said | {A: primary(suspicion={B: 9.0, C: 0.1})}
    assert health(well(nodes=gone, read_at_s=NOW_S + 3600), B).startswith("has not reported for")


def test_suspicions_of_silent_node_are_omitted() -> None:
    long_ago = replica(C, suspicion={B: 90.0}, wall_s=NOW_S - 100)
    snapshot = well(nodes={A: primary(suspicion={B: 0.4}), B: replica(B), C: long_ago})
    assert suspicion(snapshot, B) == {A: 0.4}


def test_the_position_shows_the_newest_epochs_only() -> None:
    text = "a@1:1-9,b@2:10-46,a@3:47-62,c@4:63-97"
    table = rows(answer_of(well(nodes={A: primary(position_text=text), B: replica(B)})))
    shown = [row[COLUMNS.index("position")] for row in table]
    assert shown == ["..,a@3:47-62,c@4:63-97", "0-1-118", "-"]


def test_a_dead_node_does_not_show_its_last_report_as_current():
    nodes = {**well().nodes, C: replica(C, doing="primary of epoch 3")}
    answer = answer_of(well(nodes=nodes, stores={A: store(A), B: store(B)}))
    row = dict(zip(COLUMNS, rows(answer)[2], strict=True))
    assert (row["role"], row["state"], row["io"], row["doing"]) == ("-", "unreachable", "-", "")
    assert row["position"] == "0-1-118"


def test_a_first_start_names_the_missing_node():
    blank = {node: msgspec.structs.replace(store(node), term=0, leader=None) for node in (A, B)}
    first = answer_of(well(has_majority=False, stores=blank)).findings[0]
    assert first.message == "a first start needs all nodes; waiting for c"
    assert first.remedy.startswith("Start the missing nodes. If they run, open the ports")


def test_a_blocked_election_names_what_it_waits_for():
    nodes = {A: primary(doing="primary of epoch 4"), B: replica(B, doing="waiting for a")}
    first = problems(well(primary=None, nodes=nodes, stores={B: store(B), C: store(C)}))[0]
    assert "b: waiting for a" in first
    assert "primary of epoch 4" not in first


def test_a_replica_that_falls_behind_is_a_problem():
    nodes = {**well().nodes, C: replica(C, lag_s=44.0, is_lag_growing=True)}
    assert problems(well(nodes=nodes)) == ["c: falling behind: 44 s behind the primary"]


def test_a_distance_in_bytes_is_not_shown_as_transactions():
    node = answer_of(well(position_unit="bytes")).nodes[1]
    assert (node.behind_transactions, node.behind_bytes) == (None, 2)


@pytest.mark.parametrize(
    ("leader", "revision", "is_cut_off"), [(None, 30, True), (B, 5, True), (B, 29, False)]
)
def test_silent_node_that_answers_is_told_from_one_with_a_bad_link(leader, revision, is_cut_off):
    member = msgspec.structs.replace(store(C), leader=leader, revision=revision)
    nodes = {**well().nodes, C: replica(C, wall_s=NOW_S - 40)}
    found = node_problem(well(nodes=nodes, stores={**well().stores, C: member}), C)
    assert ("receives nothing from the store's leader" in found.description) == is_cut_off
    assert ("MTU" in found.remedy) == is_cut_off


@pytest.mark.parametrize("changes", [{"error": "1062"}, {"error": "1236", "is_diverged": True}])
def test_a_new_copy_is_suggested_only_while_there_is_a_primary(changes):
    snapshot = well(nodes={A: primary(), B: replica(B, **changes)})
    assert "primacy reinit b" in node_problem(snapshot, B).remedy
    remedy = node_problem(replace(snapshot, primary=None), B).remedy
    assert "reinit" not in remedy
    assert "Keep its data" in remedy


def test_position_of_a_stopped_server_is_shown_as_a_lower_bound():
    stopped = replica(B, state="stopped", applied=Position(Epoch(0), 0), position_text="")
    answer = answer_of(well(nodes={A: primary(), B: stopped}))
    row = dict(zip(COLUMNS, rows(answer)[1], strict=True))
    assert (row["position"], row["behind"]) == ("at least 4/120", "-")


def test_replica_that_is_being_copied_needs_no_repair():
    snapshot = well(nodes={A: primary(), B: replica(B, is_receiving=False, donor=A)})
    assert node_problem(snapshot, B).remedy.startswith("It is being copied from a.")
