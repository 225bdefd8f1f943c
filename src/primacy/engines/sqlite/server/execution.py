"""Runs the statements of one request on the writer and builds the response.

A `Run` is a client's request. It has statements, each with one row of parameters for every
execution. A `Job` is a request together with its connection's state. If a request has an
idempotency `key`, its answer is stored in the same transaction, and a retry gets that answer
without running again.
"""

from msgspec.structs import replace

from primacy.engines.sqlite.server.failures import SnapshotOutdated, failure_of, timed_out
from primacy.engines.sqlite.server.idempotency import IdempotencyTable, StoredAnswer
from primacy.engines.sqlite.server.jobs import Job
from primacy.engines.sqlite.storage.pragmas import FLAGS
from primacy.engines.sqlite.storage.recorder import Change
from primacy.engines.sqlite.storage.results import Result, weight_of
from primacy.engines.sqlite.storage.statements import words_of
from primacy.engines.sqlite.storage.writer import Writer
from primacy.sqlwire.keywords import first_word
from primacy.sqlwire.protocol import (
    PAGE_BYTES,
    PAGE_ROWS_MAX,
    ConnectionState,
    Done,
    Failure,
    Parameters,
    Row,
    Run,
    raised_limit_s,
)

QUICK_EXECUTIONS_MAX = 16
QUICK_VALUE_BYTES_MAX = 16 << 10
_SIZED = (str, bytes)


def is_quick(writer: Writer, job: Job) -> bool:
    """Whether a request may run on the event loop.

    It must be small, use nothing that is private to its connection, and give the same result if it
    is run again.

    A `directive` is a step of two-phase commit, and `overrides` are the pragmas that are still
    changed on the writer.
    """
    run, pragmas = job.request, job.state.pragmas
    if type(run) is not Run or run.describe or job.directive or writer.client.overrides:
        return False
    if job.is_private or writer.temporary.is_in_use:
        return False
    # Every flag must have its default, which is on for foreign_keys and off for the others.
    if pragmas and any(
        pragmas[name] != (name == "foreign_keys") for name in FLAGS & pragmas.keys()
    ):
        return False
    execution_count = 0
    for statement in run.statements:
        for row in statement.rows:
            execution_count += 1
            if execution_count > QUICK_EXECUTIONS_MAX or not writer.is_quick(statement.sql, row):
                return False
            for value in row.values() if type(row) is dict else row:
                if isinstance(value, _SIZED) and len(value) > QUICK_VALUE_BYTES_MAX:
                    return False
    return True


def is_vacuum(job: Job) -> bool:
    """Whether a request is a plain VACUUM, which has to run outside any transaction."""
    run = job.request
    if type(run) is not Run or job.begins or job.state.pragmas.get("query_only"):
        return False
    sql, _ = _single_execution(run) or ("", ())
    return first_word(sql) == "VACUUM" and words_of(sql)[1:] in ([], ["MAIN"])


def enter_client(writer: Writer, job: Job, *, is_in_transaction: bool) -> None:
    """Give the writer the pragmas, counters and functions of the job's client."""
    writer.temporary.refusal = job.temporary_refusal
    writer.client.enter(
        job.state, job.data_version(), job.calls, is_in_transaction=is_in_transaction
    )


def run_alone(
    writer: Writer, run: Run, kept: IdempotencyTable, *, is_outdated: bool = False
) -> tuple[StoredAnswer, Change | None]:
    """Run a request as its own transaction, which any error undoes.

    Returns the last statement's result, with row counts summed over its executions, and the changes
    to log.
    """
    execution = _single_execution(run)
    if execution is not None and not (run.key or is_outdated):
        result = writer.run(*execution)
        return _answer(result), writer.change()
    with writer.transaction():
        stored = kept.answer_to(writer, run) if run.key else None
        answer = stored or run_inside(writer, run, is_outdated=is_outdated)
        if run.key and stored is None:
            kept.keep(writer, run, answer)
    # A retry did not run, so give the client the counters of its first attempt.
    if stored is not None:
        client = writer.client
        client.last_rowid = stored.last_rowid
        client.changes = stored.rows_affected
        client.total_changes += stored.rows_affected
    return answer, writer.change()


def run_inside(writer: Writer, run: Run, *, is_outdated: bool) -> StoredAnswer:
    """Run all of a request's statements in the open transaction.

    With `is_outdated`, the client is still reading rows that predate another client's commit.
    """
    last_result: Result | None = None
    affected = 0
    for statement in run.statements:
        affected = 0
        for parameters in statement.rows:
            if is_outdated and writer.changes_database(statement.sql, parameters):
                raise SnapshotOutdated
            last_result = writer.execute(statement.sql, parameters)
            affected += max(0, last_result.rows_affected)
    if last_result is None:
        return StoredAnswer(None, [], 0, 0)
    return _answer(last_result, affected=affected)


def run_undoably(writer: Writer, run: Run, *, is_outdated: bool) -> StoredAnswer:
    """Run a request in an interactive transaction. A failure undoes only this request."""
    if _single_execution(run) is not None or not run.statements:
        # The writer undoes a single statement by itself.
        return run_inside(writer, run, is_outdated=is_outdated)
    with writer.request():
        return run_inside(writer, run, is_outdated=is_outdated)


def done_of(
    answer: StoredAnswer,
    number: int,
    state: ConnectionState,
    *,
    token: str,
    is_in_transaction: bool = False,
) -> Done:
    """Build a response with all rows. The session splits them into pages.

    `number` is the request's, and `token` names the log position that the client has now seen.
    """
    return Done(
        number,
        answer.columns,
        answer.rows,
        0,  # No cursor yet.
        answer.rows_affected,
        answer.last_rowid,
        token,
        is_in_transaction,
        state,
        answer.types,
    )


def job_failure(job: Job, error: BaseException, writer: Writer, limit_s: float) -> Failure:
    """The answer to a job whose statement has just failed."""
    limit_s = raised_limit_s(job.state, limit_s)
    failure = failure_of(timed_out(limit_s) if job.has_timed_out else error, job.request.number)
    return replace(failure, state=writer.client.state)


def pages_of(rows: list[Row]) -> list[list[Row]]:
    """Split rows into pages. There is always at least one, which may be empty."""
    pages: list[list[Row]] = [[]]
    size = 0
    for row in rows:
        weight = weight_of(row)
        if pages[-1] and (size + weight > PAGE_BYTES or len(pages[-1]) >= PAGE_ROWS_MAX):
            pages.append([])
            size = 0
        pages[-1].append(row)
        size += weight
    return pages


def _single_execution(run: Run) -> tuple[str, Parameters] | None:
    """The SQL and parameters, if the request is a single execution of one statement."""
    if len(run.statements) == 1 and len(run.statements[0].rows) == 1:
        return run.statements[0].sql, run.statements[0].rows[0]
    return None


def _answer(result: Result, *, affected: int | None = None) -> StoredAnswer:
    return StoredAnswer(
        list(result.columns) if result.columns else None,
        result.rows,
        result.rows_affected if affected is None else affected,
        result.last_insert_rowid,
        list(result.types) if result.types else None,
    )
