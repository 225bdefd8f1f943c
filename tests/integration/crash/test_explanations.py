"""The crash test rejects elections, kills, clones and errors that its faults do not explain."""

import psycopg
import pymysql
import pytest
from tests.integration.crash.dialects import DIALECTS
from tests.integration.crash.explanations import Causes, Explanations, Interruption, awaits_former
from tests.integration.crash.logs import Decision
from tests.integration.crash.work import is_from_no_fault

LEASE_S = 6.0
ELECTION = [Decision("n2", "Claim", "", None), Decision("n2", "Open", "", None)]
EXPIRED = Decision("n3", "Clone", "its log was purged", "replication-broken", at_s=110.0)
DIVERGED = Decision("n3", "Clone", "diverged: it has other transactions", "diverged")


def explain(decisions, causes, engine="mariadb"):
    explanations = Explanations(decisions, causes, DIALECTS[engine], lease_s=LEASE_S)
    explanations.check_elections()
    explanations.check_kills()
    return list(explanations.of_clones(has_short_log=True, has_copied_tables=False))


@pytest.mark.parametrize(
    ("engine", "causes"),
    [
        ("mariadb", Causes(stopped={"n3": 50.0})),
        ("postgresql", Causes(stopped={"n3": 100.0}, log_bytes=200 << 20)),
    ],
)
def test_log_expires_only_for_a_node_that_has_outlasted_it(engine, causes):
    assert explain([EXPIRED], causes, engine) == ["log expired"]
    for shorter in (Causes(stopped={"n3": 100.0}, log_bytes=1 << 20), Causes(log_bytes=1 << 30)):
        with pytest.raises(AssertionError, match="no fault explains the clone of n3"):
            explain([EXPIRED], shorter, engine)


def test_a_truncation_explains_a_clone_only_if_it_went_too_far():
    cut = Decision("n3", "Start", "2 are saved, and will be truncated or rewound", None)
    decisions = [cut, Decision("n3", "Clone", "its data no longer matches", "data-torn")]
    assert explain(decisions, Causes(truncated_too_far={"n3"})) == [
        "truncation of a statement that cannot be undone"
    ]
    with pytest.raises(AssertionError, match="no fault explains the clone of n3"):
        explain(decisions, Causes(truncated_too_far={"n1"}))


def test_a_primary_lacks_the_log_from_before_its_own_clone():
    behind = Decision("n1", "Clone", "1236: which is not in the master's binlog", "diverged")
    requested = Decision("n2", "Clone", "a new copy was requested", "copy-requested")
    causes = Causes(elections=1, reinitialised={"n2"})
    assert "its own clone" in explain([requested, *ELECTION, behind], causes)[1]
    with pytest.raises(AssertionError, match="no fault explains the clone of n1"):
        explain([*ELECTION, behind, requested], causes)


def test_second_clone_of_a_node_needs_its_own_explanation():
    requested = Decision("n3", "Clone", "a new copy was requested", "copy-requested")
    torn = Decision("n3", "Clone", "its data no longer matches", "data-torn")
    assert explain([requested, requested], Causes(reinitialised={"n3"})) == ["requested"]
    with pytest.raises(AssertionError, match="no longer matches"):
        explain([requested, torn], Causes(reinitialised={"n3"}))


def test_differing_replica_is_cloned_only_after_an_early_update():
    found = "no check has confirmed the rows of app.computed_t1_0 after ALTER TABLE"
    clone = Decision("n3", "Clone", f"its data differs from the primary's: {found}", "data-wrong")
    assert explain([clone], Causes(may_differ=True)) == ["update before the repair"]
    with pytest.raises(AssertionError, match="no fault explains the clone of n3"):
        explain([clone], Causes(stopped={"n3": 100.0}))


def test_only_an_unanswered_statement_explains_a_wait_for_the_former_primary():
    reason = (
        "sealed for epoch 2: no check has confirmed the rows of app.computed_t1_0 after ALTER"
        " TABLE, so it may differ from what clients saw on n1. Bring n1 back"
    )
    waiting = Decision("n2", "Wait", reason, None)
    assert awaits_former(waiting, "n1", {"computed_t1_0"})
    assert not awaits_former(waiting, "n1", {"computed_t1_1"})
    assert not awaits_former(waiting, "n3", {"computed_t1_0"})


def test_divergence_needs_an_election_that_took_place():
    causes = Causes(elections=1, stopped={"n3": 0.0})
    assert explain([*ELECTION, DIVERGED], causes, "mysql") == ["irreversible divergence"]
    with pytest.raises(AssertionError, match="no fault explains the clone of n3"):
        explain([DIVERGED], causes, "mysql")


def test_short_interruption_of_the_primary_permits_no_election():
    assert explain(ELECTION, Causes(interruptions=[Interruption("n1", 0.0, LEASE_S)])) == []
    with pytest.raises(AssertionError, match="explain 0 election"):
        explain(ELECTION, Causes(interruptions=[Interruption("n1", 0.0, LEASE_S / 5)]))


@pytest.mark.parametrize(
    ("code", "causes"),
    [("replica-hung", Causes(stopped={"n3": 0.0})), ("replica-writable", Causes())],
)
def test_kill_of_a_server_needs_an_explanation(code, causes):
    with pytest.raises(AssertionError, match="no fault explains the kill of n3"):
        explain([Decision("n3", "Kill", "", code)], causes)


@pytest.mark.parametrize(
    ("error", "is_wrong"),
    [
        (psycopg.errors.DataCorrupted("invalid page"), True),
        (psycopg.errors.IndexCorrupted("index contains a zero page"), True),
        (pymysql.OperationalError(1034, "Index for table 't' is corrupt"), True),
        (pymysql.OperationalError(1712, "Index t is corrupted"), True),
        (pymysql.OperationalError(2013, "Lost connection"), False),
        (psycopg.errors.AdminShutdown("terminating connection"), False),
    ],
)
def test_no_fault_explains_corruption(error, is_wrong):
    assert is_from_no_fault(error) == is_wrong
