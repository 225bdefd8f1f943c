"""Durability in the status output: the current policy, possible loss and saved transactions."""

import msgspec
from tests.unit.cluster.control.statuses import (
    LIFE,
    NOW_S,
    A,
    B,
    C,
    item,
    primary,
    replica,
    well,
)

from primacy.cli.commands.status import headline
from primacy.cluster.control.node_health import node_problem
from primacy.cluster.control.status import answer_of, problems
from primacy.cluster.control.status_snapshot import snapshot_of
from primacy.model import Epoch, Member, Revision
from primacy.replication.records import (
    DIVERGED_PREFIX,
    HISTORY_PREFIX,
    DivergedRecord,
    DurabilityPolicy,
    DurabilityRecord,
    HistoryRecord,
    encoded,
)
from primacy.replication.suspicion import SuspectRecord
from primacy.web.dashboard.verdicts import is_data_safe

RECORD = DivergedRecord(
    ident="b-5-120", node=B, epoch=Epoch(5), count=3, path="/x.sql", wall_s=NOW_S - 60
)
CONFIGURED = DurabilityPolicy(
    request_id="", acks=1, on_timeout="block", timeout_s=10.0, degrade_failover="refuse"
)


def test_saved_transactions_are_shown_until_dismissed() -> None:
    seen = msgspec.structs.replace(RECORD, ident="b-4-9", dismissed_wall_s=NOW_S)
    held = [item(f"{DIVERGED_PREFIX}{each.ident}", encoded(each)) for each in (RECORD, seen)]
    assert snapshot_of(well(), held).diverged == (RECORD,)
    shown = well(diverged=(RECORD,))
    assert problems(shown) == [
        "b: 3 diverged transaction(s) saved in /x.sql."
        " `primacy diverged show b-5-120`, then `dismiss`"
    ]
    answer = answer_of(shown)
    assert [each.id for each in answer.diverged] == ["b-5-120"]
    assert [node.diverged_count for node in answer.nodes] == [0, 3, 0]


def test_partly_read_log_gives_lower_bound() -> None:
    uncertain = msgspec.structs.replace(RECORD, is_certain=False)
    assert "at least 3" in problems(well(diverged=(uncertain,)))[0]


def test_unexpected_acknowledger_is_reported() -> None:
    nodes = {A: primary(unexpected_clients=("app",)), B: replica(B), C: replica(C)}
    assert "app acknowledged without being in the sync set" in problems(well(nodes=nodes))[0]


def test_degraded_cluster_without_primary_names_node_with_the_writes() -> None:
    record = DurabilityRecord(
        epoch=Epoch(4), primary=Member(A, LIFE), acks=0, members=(), is_degraded=True
    )
    said = " ".join(problems(well(primary=None, durability=record)))
    assert "a was running without synchronous replicas, so only it is known" in said


def test_dead_degraded_primary_is_the_only_node_that_the_advice_names() -> None:
    record = DurabilityRecord(
        epoch=Epoch(4), primary=Member(A, LIFE), acks=0, members=(), is_degraded=True
    )
    last = HistoryRecord(
        epoch=Epoch(4), node=A, kind="failover", reason="r", steps_s={}, wall_s=NOW_S
    )
    running = answer_of(well(durability=record, last=last, cause="b died"))
    assert "cause: b died" in headline(running)
    assert is_data_safe(running).advice.startswith("Start or repair a replica.")
    dead = answer_of(well(primary=None, durability=record, last=last, cause="b died"))
    assert "cause: b died" not in headline(dead)
    (remedy,) = [each.remedy for each in dead.findings if each.message.startswith("degraded")]
    assert remedy.startswith("Start a, which has the newest writes.")
    assert is_data_safe(dead).advice == remedy


def test_asynchronous_replication_is_described_without_an_empty_set() -> None:
    record = DurabilityRecord(
        epoch=Epoch(4), primary=Member(A, LIFE), acks=0, members=(), is_lossy=True
    )
    policy = msgspec.structs.replace(CONFIGURED, acks=0, ack_on="applied")
    assert headline(answer_of(well(durability=record, configured=policy)))[1:3] == [
        "durability: writes wait for no replica (lossy)",
        "policy: acks 0; replication is asynchronous, so a failover can lose the latest writes"
        " (as configured)",
    ]


def test_an_epoch_that_may_lack_writes_says_so() -> None:
    last = HistoryRecord(
        epoch=Epoch(4),
        node=A,
        kind="failover",
        reason="r",
        steps_s={},
        wall_s=NOW_S,
        may_have_lost="epoch 3 was degraded, and degrade_failover = lossy",
    )
    assert "epoch 4 may lack acknowledged writes" in problems(well(last=last))[0]
    away = well(last=last, former=B, nodes={A: primary(), B: replica(B), C: replica(C)})
    assert "epoch 4 may lack acknowledged writes" in problems(away)[0]


def test_loss_is_known_once_former_primary_rejoins() -> None:
    past = [
        HistoryRecord(
            epoch=Epoch(number),
            node=node,
            kind="failover",
            reason="r",
            steps_s={},
            wall_s=NOW_S,
            may_have_lost="acks = 0",
        )
        for number, node in ((3, B), (4, A))
    ]
    held = [item(f"{HISTORY_PREFIX}{each.epoch}", encoded(each)) for each in past]
    shown = snapshot_of(well(), held)
    back = {A: primary(), B: replica(B, following_epoch=Epoch(4)), C: replica(C)}
    assert shown.former == B
    assert problems(well(last=shown.last, former=B, nodes=back)) == []


def test_the_policy_in_force_is_shown_with_where_it_comes_from() -> None:
    assert "as configured" in " ".join(headline(answer_of(well(configured=CONFIGURED))))
    own = msgspec.structs.replace(CONFIGURED, on_timeout="degrade", wall_s=NOW_S)
    fields = {"configured": CONFIGURED, "policy": own, "policy_mod": Revision(7)}
    line = " ".join(headline(answer_of(well(**fields))))
    assert "asynchronous after waiting 10 s" in line
    assert "not in force yet: a has not read it yet" in line
    acting = {A: primary(policy_revision=7), B: replica(B), C: replica(C)}
    taken = answer_of(well(**fields, nodes=acting)).policy
    assert taken is not None
    assert taken.is_in_force
    assert taken.differs_from_configuration == ["on_timeout: degrade, the file says block"]


def test_two_data_nodes_give_policy_note_but_no_problem() -> None:
    witnessed = well(witnesses=frozenset({C}), configured=CONFIGURED)
    assert "writes are blocked" in answer_of(witnessed).notes[0]
    degrading = msgspec.structs.replace(CONFIGURED, on_timeout="degrade")
    told = answer_of(well(witnesses=frozenset({C}), configured=CONFIGURED, policy=degrading)).notes
    assert "on the other alone" in told[0]
    lossy = msgspec.structs.replace(CONFIGURED, acks=0)
    assert answer_of(well(witnesses=frozenset({C}), configured=lossy)).notes == []
    assert answer_of(well(configured=CONFIGURED)).notes == []
    assert problems(well(configured=CONFIGURED)) == []


def test_a_damaged_replica_that_writes_need_is_left_to_the_operator() -> None:
    mark = SuspectRecord(node=B, incarnation=LIFE, cause="damaged", detail="a page")
    three = {"suspects": {B: mark}, "configured": CONFIGURED}
    assert "copied again as soon as" in node_problem(well(**three), B).remedy
    remedy = node_problem(well(**three, witnesses=frozenset({C})), B).remedy
    assert "--on-timeout degrade`" in remedy
    assert "`primacy reinit b --yes`" in remedy
