"""Errors say whether a retry is safe and what to do next."""

import copy
import pickle

import pytest

from primacy.driver import IntegrityError
from primacy.errors import (
    Compacted,
    Conflict,
    Corrupt,
    InvariantBroken,
    LeaseLost,
    NotLeader,
    OutcomeUnknown,
    PrimacyError,
    Rejected,
    Unavailable,
)

BRANCH = {
    NotLeader: Unavailable,
    Compacted: Conflict,
    LeaseLost: Conflict,
    Corrupt: Rejected,
    OutcomeUnknown: PrimacyError,
}


@pytest.mark.parametrize(("kind", "branch"), BRANCH.items())
def test_each_error_has_correct_retry_class(
    kind: type[PrimacyError], branch: type[PrimacyError]
) -> None:
    assert issubclass(kind, branch)


def test_an_error_says_what_happened_and_what_to_do() -> None:
    error = LeaseLost("the lease has ended", hint="Take a new one.")
    assert str(error) == "the lease has ended. Take a new one."


def test_an_error_that_ends_with_another_error_has_no_double_full_stop() -> None:
    cause = Unavailable("a session did not end", hint="Wait.")
    error = Conflict(f"not done: {cause}", hint="Try again.")
    assert str(error) == "not done: a session did not end. Wait. Try again."


def test_error_names_leader_if_known() -> None:
    assert "b leads" in str(NotLeader("b"))
    assert NotLeader(None).leader is None
    assert "Retry shortly" in str(NotLeader(None))


def test_compacted_error_gives_oldest_retained_revision() -> None:
    error = Compacted(asked=3, oldest=9)
    assert (error.asked, error.oldest) == (3, 9)
    assert "revision 3 was compacted: the oldest kept is 9" in str(error)


def test_a_broken_invariant_is_no_error_that_a_caller_handles() -> None:
    assert not issubclass(InvariantBroken, PrimacyError)
    assert str(InvariantBroken("election-safety", "a and b")) == "election-safety: a and b"


@pytest.mark.parametrize(
    "error",
    [
        LeaseLost("the lease has ended", hint="Take a new one."),
        NotLeader("b"),
        Compacted(asked=3, oldest=9),
        InvariantBroken("election-safety", "a and b"),
        IntegrityError("twice", hint="Once.", code=2067, name="X"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_error_round_trips_between_processes(error: Exception) -> None:
    for same in (pickle.loads(pickle.dumps(error)), copy.copy(error)):
        assert type(same) is type(error)
        assert str(same) == str(error)
        assert vars(same) == vars(error)
