"""Validates and routes client requests, and encodes responses."""

from primacy.errors import Rejected
from primacy.sqlwire.commands import Control, control_of
from primacy.sqlwire.keywords import MAY_READ, READS, first_word
from primacy.sqlwire.protocol import (
    Access,
    Branch,
    Done,
    Failure,
    FromServer,
    Kind,
    Run,
    frame_of,
)


def framed(answer: FromServer) -> bytes:
    try:
        return frame_of(answer)
    except Rejected as error:  # A row with several large values can exceed the frame limit.
        number = answer.number if isinstance(answer, Done | Failure) else 0
        is_in = isinstance(answer, Done) and answer.is_in_transaction
        return frame_of(
            Failure(
                number,
                Branch.REJECTED,
                f"a row is too large: {error.what}",
                "Read large values one at a time.",
                kind=Kind.DATA,
                is_in_transaction=is_in,
            )
        )


def may_read(run: Run) -> bool:
    if len(run.statements) == 1:
        return first_word(run.statements[0].sql) in MAY_READ
    return all(first_word(each.sql) in READS for each in run.statements)


def check_controls(run: Run, *, is_in_write: bool) -> None:
    """Reject BEGIN, COMMIT and ROLLBACK as SQL, and savepoints outside a write transaction."""
    for each in run.statements:
        control = control_of(each.sql)
        if control is None or run.describe:
            continue
        if control[0] in (Control.BEGIN, Control.COMMIT, Control.ROLLBACK):
            raise Rejected(
                f"{control[0].value.upper()} cannot be sent as a statement",
                hint="Use Run.begin and the End message.",
            )
        if not is_in_write and run.begin is not Access.WRITE:
            raise Rejected("there is no transaction for a savepoint", hint="Run BEGIN first.")


def check_whole(run: Run) -> None:
    """Raise `Rejected` for an empty request or a malformed describe request."""
    if not run.statements and not run.begin.value:
        raise Rejected("a request without a statement", hint="Send at least one.")
    if run.describe and [each.rows for each in run.statements] != [[]]:
        raise Rejected("a describe request takes one statement", hint="Send it without parameters.")
