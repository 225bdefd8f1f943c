"""Turns errors into ErrorResponse messages. An error of a shard keeps all its fields.

Clients decide by the SQLSTATE whether to retry, but primacy's own errors have none. One is chosen
by the error's class, or by its message where the class says too little. The default is 0A000,
"feature not supported".
"""

from primacy import errors
from primacy.driver import exceptions
from primacy.driver.core import FROM_THE_BEGINNING
from primacy.routing.pgwire.queries import notice
from primacy.sharding.sessions.errors import Deadlock, LocksLost

Fields = dict[bytes, bytes]
"""By the protocol's letters: S and V severity, C SQLSTATE, M message, H hint, P position."""

_STATES: tuple[tuple[type[Exception], str], ...] = (
    (exceptions.NotSupportedError, "0A000"),
    (errors.OutcomeUnknown, "08007"),
    (Deadlock, "40P01"),
    (errors.Conflict, "40001"),
    (exceptions.TransactionAborted, "40001"),
    (LocksLost, "08006"),
    (errors.Unavailable, "57P03"),
    (errors.Corrupt, "08P01"),
    (exceptions.TransactionStateError, "25001"),
    (exceptions.IntegrityError, "23502"),  # The planner finds only keys that are NULL.
    (exceptions.DataError, "22000"),
)
_STATES_BY_TEXT = {
    "the transaction was rolled back": "40001",
    "syntax error": "42601",
    "no such savepoint": "3B001",
    "no such table": "42P01",
    "may not change the schema": "42501",
    "permission denied": "42501",
    "GENERATED ALWAYS": "428C9",
    "integer overflow": "22003",
}


class SqlError(exceptions.StatementRefused):
    """An error with the SQLSTATE that PostgreSQL has for the same case."""

    def __init__(self, sqlstate: str, what: str, hint: str = "", **more: str) -> None:
        """`more` has further fields, by their letters."""
        super().__init__(what, hint=hint)
        self.fields = _fields(sqlstate, what, hint) | {
            code.encode(): value.encode() for code, value in more.items()
        }


def cancelled() -> SqlError:
    return SqlError("57014", "canceling statement due to user request")


def _fields(sqlstate: str, text: str, hint: str, severity: bytes = b"ERROR") -> Fields:
    fields = {b"S": severity, b"V": severity, b"C": sqlstate.encode()}
    fields[b"M"] = text.encode(errors="replace")
    return fields | {b"H": hint.encode(errors="replace")} if hint else fields


def given_fields(error: BaseException) -> Fields | None:
    """The fields of a shard's error or a `SqlError`."""
    return getattr(error, "fields", None)


def fields_of(error: errors.PrimacyError) -> Fields:
    if fields := given_fields(error):
        return fields
    state = next((state for kind, state in _STATES if isinstance(error, kind)), "")
    # 57P03, "cannot connect now", is only the general code for `Unavailable`.
    if state in ("", "57P03"):
        states_by_wording = (state for text, state in _STATES_BY_TEXT.items() if text in error.what)
        state = next(states_by_wording, state or "0A000")
    hint = "Run the transaction again." if error.hint == FROM_THE_BEGINNING else error.hint
    return _fields(getattr(error, "sqlstate", state), error.what, hint)


def response(error: errors.PrimacyError, *, is_fatal: bool = False) -> bytes:
    """Return the ErrorResponse message. The error's notes become its context, the field W."""
    severity = b"FATAL" if is_fatal else b"ERROR"
    notes = "\n".join(getattr(error, "__notes__", ()))
    context = {b"W": notes.encode()} if notes else {}
    return notice(b"E", fields_of(error) | context | {b"S": severity, b"V": severity})


def warning(sqlstate: str, text: str) -> bytes:
    return notice(b"N", _fields(sqlstate, text, "", b"WARNING"))


def move_position(error: BaseException, by: int | None) -> None:
    """Correct the position in the statement, or remove it if `by` is None."""
    fields = given_fields(error) or {}
    if (old := fields.pop(b"P", b"")).isdigit() and by is not None and int(old) + by > 0:
        fields[b"P"] = b"%d" % (int(old) + by)
