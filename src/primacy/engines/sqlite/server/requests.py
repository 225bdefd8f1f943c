"""Validates and routes client requests, and encodes responses.

These are the parts of `session.py` that need no state of the session. A `Run` is a request with
statements, and `is_in` is the kind of transaction that is already open.

A statement's `rows` are its parameters, one row for each execution. A request with `describe` only
asks about its statement, which then has no rows. `Branch` is the kind of a failure, from which the
client knows whether to retry.
"""

from primacy.engines.sqlite.server.jobs import Inbox
from primacy.engines.sqlite.server.readers import Readers
from primacy.engines.sqlite.server.state import ServerState
from primacy.errors import Rejected
from primacy.sqlwire.commands import Control, control_of
from primacy.sqlwire.keywords import MAY_READ, READS, first_word
from primacy.sqlwire.protocol import (
    Access,
    Branch,
    ConnectionState,
    Done,
    Failure,
    FromServer,
    Kind,
    Run,
    frame_of,
)


def framed(answer: FromServer) -> bytes:
    """Encode a response, or an error in its place if it is too large."""
    try:
        return frame_of(answer)
    except Rejected as error:  # A row with several large values can exceed the frame limit.
        # The number 0 marks an error that ends the connection.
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
    """Whether the request looks like a query, so that a reader should try it first."""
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
    # A request without statements is valid only if it begins a transaction.
    if not run.statements and not run.begin.value:
        raise Rejected("a request without a statement", hint="Send at least one.")
    if run.describe and [each.rows for each in run.statements] != [[]]:
        raise Rejected("a describe request takes one statement", hint="Send it without parameters.")


def check_begin(run: Run, *, is_in: Access) -> None:
    """Check a request that begins a transaction or belongs to one."""
    if run.key:
        raise Rejected(
            "an idempotency key cannot be used inside a transaction",
            hint="Commit first, or use batch().",
        )
    if run.begin is not Access.NONE and is_in is not Access.NONE:
        raise Rejected("cannot start a transaction within a transaction", hint="End it first.")


def quick_answer(
    run: Run, readers: Readers, state: ServerState, own: ConnectionState
) -> Done | None:
    """Answer a short query on the event loop. Returns None if it needs a reader."""
    statements = run.statements
    # A sharded client puts a FENCE directive before its query (see `directives.py`).
    if len(statements) == 2 and readers.fence.passes(run, state.applied):
        statements = statements[1:]
    # It must be one execution of one statement, and bring no pragmas or client functions.
    if len(statements) != 1 or len(statements[0].rows) != 1 or run.state or run.functions:
        return None
    # The query must see the position `after`, and data no older than `fresh_ms`.
    token = state.token()
    if run.after != token and run.after and not state.has_applied(run.after):
        return None
    if run.fresh_ms is not None and not state.is_fresh(run.fresh_ms):
        return None
    quick = readers.quick_for(own)
    rows = quick.rows(statements[0].sql, statements[0].rows[0])
    # `may_answer` checks that a primary's lease has not run out.
    if rows is None or not state.may_answer():
        return None
    query = quick.query
    # The numbers mean no cursor, no count of changed rows and no inserted rowid.
    return Done(run.number, query.columns, rows, 0, -1, 0, token, False, None, query.types)  # noqa: FBT003 - keywords are slower.


def not_primary(state: ServerState, number: int) -> Failure:
    return Failure(
        number,
        Branch.NOT_PRIMARY,
        f"{state.node} does not accept writes: it is not the primary",
        "Write through the URL or port for writes. With `primacy sql`, omit --read and --tag."
        if state.leader
        else "Connect to the primary (see `primacy status`).",
        leader=state.leader,
    )


def not_queued(state: ServerState, inbox: Inbox, number: int) -> Failure:
    """The response to a write that the writer's queue has not accepted."""
    if inbox.is_refusing:
        return not_primary(state, number)
    what = f"{inbox.waiting_count} requests are already waiting for the writer"
    return Failure(number, Branch.UNAVAILABLE, what, "Try again, with fewer at a time.")
