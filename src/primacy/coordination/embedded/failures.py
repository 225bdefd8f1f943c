"""Converts the store's `Failure` replies into exceptions."""

from typing import assert_never

from primacy.coordination.embedded.commands import Failure, Refusal
from primacy.errors import (
    MAY_STILL_APPLY,
    Compacted,
    LeaseLost,
    NotLeader,
    OutcomeUnknown,
    PrimacyError,
    Rejected,
    Unavailable,
)

NO_CONNECTIONS = Failure(
    Refusal.UNAVAILABLE,
    "the store's member has reached its limit of connections",
    "Stop clients that are not needed, and share one client within each process.",
)


def raised_by(failure: Failure) -> PrimacyError:
    """Return the exception for a failure. Retry logic should inspect `failure.refusal`."""
    what = failure.what or failure.refusal.value
    hint = failure.hint
    match failure.refusal:
        case Refusal.NOT_LEADER:
            return NotLeader(failure.leader)
        case Refusal.UNAVAILABLE:
            return Unavailable(what, hint=hint or "Retry shortly.")
        case Refusal.UNKNOWN | Refusal.SESSION_UNKNOWN | Refusal.ANSWER_GONE:
            return OutcomeUnknown(what, hint=hint or MAY_STILL_APPLY)
        case Refusal.REJECTED:
            return Rejected(what, hint=hint or "Change the request.")
        case Refusal.LEASE_LOST:
            return LeaseLost(what, hint=hint or "Take a new lease.")
        case Refusal.COMPACTED:
            return Compacted(asked=failure.asked, oldest=failure.oldest)
        case _:
            assert_never(failure.refusal)
