"""The crash test's ledger accepts exactly what the clients' answers allow."""

from contextlib import suppress
from dataclasses import replace

import pytest
from tests.integration.crash.ledger import COMMITS, Ledger, Table

from primacy.driver import Unavailable

ROW = (0, 0)
BEFORE = Table({1: ROW})
AFTER = Table({1: ROW, 2: ROW, 3: ROW})


@pytest.fixture
def ledger() -> Ledger:
    """Row 1 of both tables is acknowledged, and the outcome of the other rows is unknown."""
    ledger = Ledger()
    with ledger.changing({"t": BEFORE}), ledger.commits.adding(1, ROW):
        pass
    with suppress(ConnectionError), ledger.changing({"t": AFTER}), ledger.commits.adding(2, ROW):
        raise ConnectionError
    return ledger


@pytest.mark.parametrize(("first", "second"), [(BEFORE, AFTER), (AFTER, BEFORE)])
def test_unknown_transaction_has_one_outcome_on_all_copies(ledger, first, second):
    copy = {"t": first, COMMITS: BEFORE}
    assert ledger.decide(copy) == [first is AFTER]
    assert not list(ledger.differences(copy))

    other = {"t": second, COMMITS: Table({1: ROW, 2: ROW})}
    ledger.decide(other)
    assert len(list(ledger.differences(other))) == 2


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"t": Table({1: ROW, 2: ROW})}, "1 surplus rows (ids 2 to 2), or else has 1 missing"),
        ({"t": Table({1: (0, 1)})}, "1 wrong rows"),
        ({"t": replace(AFTER, partitions=1)}, "partitions 1 instead of 0"),
        ({"t": None}, "t is missing"),
        ({"other": Table()}, "other should not exist"),
        ({COMMITS: Table({2: ROW})}, "commits has 1 missing rows"),
        ({COMMITS: AFTER}, "commits has 1 surplus rows"),
    ],
)
def test_any_other_state_is_a_difference(ledger, change, message):
    copy = {"t": AFTER, COMMITS: BEFORE, **change}
    ledger.decide(copy)
    (difference,) = ledger.differences(copy)
    assert message in difference


def test_a_write_that_was_refused_must_be_absent():
    ledger = Ledger()
    with suppress(Unavailable), ledger.changing({"t": BEFORE}), ledger.commits.adding(1, ROW):
        raise Unavailable("no primary", hint="Try again.")
    copy = {"t": BEFORE, COMMITS: BEFORE}
    ledger.decide(copy)
    assert list(ledger.differences(copy)) == [
        "commits has 1 surplus rows (ids 1 to 1)",
        "t should not exist, and has 1 rows",
    ]


def test_an_unknown_commit_that_a_client_has_read_must_remain(ledger):
    ledger.seen |= {1, 2}
    copy = {"t": BEFORE, COMMITS: BEFORE}
    ledger.decide(copy)
    assert list(ledger.differences(copy)) == ["commits lacks rows that a client has read: [2]"]
