"""Converts errors of SQLite, the storage layer and the log into responses for clients."""

import apsw

from primacy.engines.sqlite.storage.connection import VALUE_BYTES_MAX
from primacy.engines.sqlite.storage.failures import GroupLost, KeysViolated
from primacy.errors import Conflict, OutcomeUnknown, PrimacyError, Rejected, Unavailable
from primacy.sqlwire.protocol import SLOW_FUNCTION, Branch, Failure, Kind

WRITES_RESUME = "Free some disk space, and writes will resume. Reads are not affected."

_TRANSIENT = {
    apsw.SQLITE_BUSY: "Try again.",
    apsw.SQLITE_LOCKED: "Try again.",
    apsw.SQLITE_INTERRUPT: "It was cancelled, or took too long: nothing was applied.",
    apsw.SQLITE_FULL: WRITES_RESUME,
    apsw.SQLITE_NOMEM: "Try again with a smaller request.",
    apsw.SQLITE_ABORT: "Try again.",
}
"""Hints for the errors after which nothing was applied and a retry may succeed."""

ERRORS = (apsw.Error, PrimacyError, KeyError, TypeError, ValueError, OverflowError)
"""The exceptions that a client's statement can raise. apsw raises the built-in ones for invalid
parameters, such as a missing name or text that is not UTF-8.
"""


class DamageErrors:
    """Counts, for the whole process, the statements that failed as if the file were damaged."""

    count = 0


def failure_of(error: BaseException, number: int, *, is_in_transaction: bool = False) -> Failure:
    """Return the response to the request `number` that has raised `error`.

    Its *branch* is the class of error that the driver raises, which says whether a retry is safe.
    """
    match error:
        # The shared transaction was rolled back. The client gets the error that caused that.
        case GroupLost(__cause__=BaseException() as cause):
            return failure_of(cause, number, is_in_transaction=is_in_transaction)
        case apsw.TooBigError():
            what = f"{error}: the limit for a value or a whole row is {VALUE_BYTES_MAX >> 20} MiB"
            hint, code = "Split the data across several rows.", apsw.SQLITE_TOOBIG
            name = _name_of(code)
            return Failure(
                number, Branch.REJECTED, what, hint, code, name, is_in_transaction=is_in_transaction
            )
        case apsw.BindingsError():
            return _mistake_failure(number, str(error), is_in_transaction, kind=Kind.PROGRAMMING)
        case apsw.Error():
            DamageErrors.count += isinstance(error, apsw.CorruptError | apsw.NotADBError)
            return _sqlite_failure(error, number, is_in_transaction=is_in_transaction)
        case PrimacyError():
            code = apsw.SQLITE_CONSTRAINT_FOREIGNKEY if isinstance(error, KeysViolated) else 0
            code = apsw.SQLITE_BUSY_SNAPSHOT if isinstance(error, SnapshotOutdated) else code
            return Failure(
                number,
                _branch_of(error),
                error.what,
                error.hint,
                code,
                _name_of(code),
                is_in_transaction=is_in_transaction,
            )
        case KeyError():
            what = f"there is no value for the parameter :{error.args[0] if error.args else ''}"
            return _mistake_failure(number, what, is_in_transaction, kind=Kind.PROGRAMMING)
        case UnicodeError():
            what = f"text that is not UTF-8 cannot be sent: {error}"
            return _mistake_failure(number, what, is_in_transaction, kind=Kind.DATA)
        case _:
            return _mistake_failure(number, str(error), is_in_transaction, kind=Kind.PROGRAMMING)


def cancelled() -> Unavailable:
    return Unavailable("the request was cancelled or interrupted", hint="Nothing was applied.")


class SlowClient(Conflict):
    """A client's functions have taken too long. This ends its transaction, as idleness would."""

    def __init__(self) -> None:
        super().__init__(
            SLOW_FUNCTION,
            hint="Nothing was applied. Change fewer rows at a time, raise the limit with PRAGMA"
            " time_limit_s, or move the functions to the server with sqlite.functions.",
        )


class SnapshotOutdated(Conflict):
    """A file refuses such a write too, since it may be computed from rows that have changed."""

    def __init__(self) -> None:
        super().__init__(
            "database is locked",
            hint="Nothing was applied. A cursor of this connection has unread rows, and another"
            " connection has committed since its query. Run the query and the writes in one"
            " transaction, after BEGIN, or close the cursor first.",
        )


def timed_out(limit_s: float) -> Rejected:
    return Rejected(
        f"the statement was interrupted at the time limit of {limit_s:g} s",
        hint="Nothing was applied. Add an index, or raise the limit with PRAGMA time_limit_s.",
    )


def _sqlite_failure(error: apsw.Error, number: int, *, is_in_transaction: bool) -> Failure:
    code = int(getattr(error, "extendedresult", 0) or 0)
    hint = _TRANSIENT.get(code & 0xFF)  # The low byte is the primary result code.
    return Failure(
        number,
        Branch.REJECTED if hint is None else Branch.UNAVAILABLE,
        str(error),
        hint or "The statement was not applied.",
        code,
        _name_of(code),
        is_in_transaction=is_in_transaction,
    )


def _name_of(code: int) -> str:
    """The name of a SQLite result code, or "" if it has none."""
    extended, plain = apsw.mapping_extended_result_codes, apsw.mapping_result_codes
    return str(extended.get(code) or plain.get(code, "")) if code else ""


def _branch_of(error: PrimacyError) -> Branch:
    match error:
        case Unavailable():
            return Branch.UNAVAILABLE
        case OutcomeUnknown():
            return Branch.OUTCOME_UNKNOWN
        case Conflict():
            return Branch.CONFLICT
        case _:
            return Branch.REJECTED


def _mistake_failure(number: int, what: str, is_in_transaction: bool, *, kind: Kind) -> Failure:  # noqa: FBT001 - a message field.
    """Return the response to a mistake in a statement or its parameters."""
    hint = "Change the statement or its parameters."
    return Failure(
        number, Branch.REJECTED, what, hint, kind=kind, is_in_transaction=is_in_transaction
    )
