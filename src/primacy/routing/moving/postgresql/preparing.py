"""Prepares a moved session's statements again, each when a request needs it.

A statement is read under the settings that applied to its constants the first time, and under the
search path and role of the request, as the server itself would do after a change to those.

The tracker holds the request, and the session calls `prepare` with the statements that it needs.
Within a client's unfinished batch, they are prepared as a part of that batch. Otherwise the router
uses a transaction or savepoint of its own, and rolls it back.

A `Need` is one missing statement. If `is_run` is false, the request only needs its name to exist,
as DEALLOCATE does. `ANY` is the value of a setting that was computed, and so is not known.

`Wanted` has the needs and their `way`: `IN_BATCH`, `APART` from the client's work, or `IF_POSSIBLE`
for statements that the request may not need. A statement's `context` and `overrides` are the
settings under which it was first read: those that the server had reported, and the others. `Probe`
sends the router's own messages on the session's server connection.
"""

from primacy.routing.moving.postgresql import probe, sql_text
from primacy.routing.moving.postgresql.activity import text
from primacy.routing.moving.postgresql.probe import Probe, query
from primacy.routing.moving.postgresql.requests import Wanted, Way
from primacy.routing.moving.postgresql.statements import (
    NO_TYPES,
    LiteralSettings,
    Need,
    Prepared,
    Settings,
    StatementBook,
)
from primacy.routing.moving.postgresql.tracker import Tracker
from primacy.routing.moving.postgresql.traits import ANY
from primacy.routing.moving.reasons import Ended, Unmovable
from primacy.routing.pgwire import messages
from primacy.routing.pgwire.backend import Result

# These set a setting for the transaction, and return no row. `_COPY` takes another's value.
_SET = b"SELECT WHERE pg_catalog.set_config($1, $2, true) IS NULL"
_COPY = b"SELECT WHERE pg_catalog.set_config($1, pg_catalog.current_setting($2), true) IS NULL"
_SAVEPOINT = query(b'SAVEPOINT "primacy router"')
_UNDO = query(b'ROLLBACK TO "primacy router"') + query(b'RELEASE "primacy router"') + probe.CLOSE
_ENCODING = b"client_encoding"
_CHANGED_TYPE = "0A000"
_NO_RESULT_IS_EQUAL = b"\0\1?\0" + bytes(18)
"""A RowDescription that matches no real one, for a statement whose result type has changed."""


async def prepare(server: Probe, tracker: Tracker, wanted: Wanted) -> bytes:
    """Prepare the statements in `wanted`. Raises `Unmovable`.

    Return an error message that has to be sent to the client, or else empty bytes.
    """
    request, literals = tracker.request, tracker.requests.literals
    if wanted.way is not Way.IN_BATCH and tracker.is_in_batch:
        tracker.on_synced((await server.send(b"")).status)
    if wanted.way is Way.IF_POSSIBLE:
        await _offer(server, tracker, wanted.needs)
        return b""
    for need in wanted.needs:
        # The request then goes ahead even if preparing fails, and is not held again.
        need.statement.tried_in = request
    for need in wanted.needs:
        statement = need.statement
        if need.is_run and (problem := _problem_with(statement)):
            raise _ending(statement, problem)
        if wanted.way is Way.IN_BATCH:
            result = await server.send_in_batch(_batch(need, literals, is_kept=True))
            tracker.on_batch_begun()
        else:
            result = await _run_apart(server, tracker.status, _batch(need, literals, is_kept=False))
        if result.error is None and need.is_run and not _has_same_result(statement, result):
            raise _ending(statement, "has another result type now")
        if result.error is None:
            # A statement that only has its name taken is still missing.
            statement.is_missing = not need.is_run
        elif wanted.way is Way.IN_BATCH:
            tracker.on_batch_failed()
            return result.error_message
        else:
            tracker.replace_error(result.error_message)
            break
    return b""


async def _offer(server: Probe, tracker: Tracker, needs: list[Need]) -> None:
    """Prepare the statements that are valid now, until one times out on a lock (55P03)."""
    for need in needs:
        need.statement.offered_in = tracker.request
    for need in needs:
        if _problem_with(statement := need.statement):
            continue
        batch = _batch(need, tracker.requests.literals, is_kept=False)
        result = await _run_apart(server, tracker.status, probe.LIMIT_LOCKS + batch)
        if result.error is None and _has_same_result(statement, result):
            statement.is_missing = False
        elif result.error is None:
            await server.send(messages.close(statement.name))
        elif result.error.sqlstate == "55P03":
            return


async def _run_apart(server: Probe, status: bytes, batch: bytes) -> Result:
    """Run a batch and roll it back, which keeps the statements that it has prepared.

    `status` is that of ReadyForQuery: I when idle, T in a transaction, and E in a failed one.
    """
    if status == b"I":
        return await server.run(batch)
    if status == b"T":
        return await server.send(_SAVEPOINT + batch, _UNDO)
    return await server.send(batch, probe.CLOSE)


def _problem_with(statement: Prepared) -> str:
    """Say why the statement cannot be prepared with its old meaning, or return an empty string."""
    if not statement.is_complete:
        return "is too long to be prepared again"
    if not statement.usage.has_strings:
        return ""
    if any(value == ANY for _, value in statement.overrides):
        return "was read under a setting whose value is not known"
    if sql_text.STANDARD.names_a_moment(statement.text):
        return "has the time at which it was prepared as a constant"
    return ""


def _ending(statement: Prepared, problem: str) -> Unmovable:
    name = f"the prepared statement {text(statement.name)}"
    return Unmovable(
        Ended.STATEMENT, f"{name if statement.name else 'its unnamed statement'} {problem}"
    )


def _has_same_result(statement: Prepared, result: Result) -> bool:
    return all(
        each == messages.decode_columns(statement.description or b"") for each in result.columns
    )


def _batch(need: Need, now: LiteralSettings, *, is_kept: bool) -> bytes:
    """Return the messages that apply a statement's original settings and prepare it.

    `is_kept` means that the transaction is not rolled back afterwards. The present settings are
    then saved in custom ones, and put back at the end.
    """
    statement = need.statement
    settings = [each for each in need.settings if each[1] != ANY]
    settings += _differing(statement, now, is_run=need.is_run)
    batch = b""
    for name, value in settings:
        batch += query(_COPY, _stash(name), name) if is_kept else b""
        batch += query(_SET, name, value)
    batch += messages.close(statement.name)
    if not need.is_run:
        batch += messages.parse(statement.name, b"")
    # Its text is a PREPARE command, and not that of a Parse message.
    elif statement.types is None:
        batch += query(statement.text)
    else:
        parts = (statement.name, b"\0", statement.text, b"\0", statement.types or NO_TYPES)
        batch += messages.message(b"P", *parts)
    if need.is_run and statement.usage.is_query and statement.description is not None:
        batch += messages.describe(statement.name)
    for name, _ in reversed(settings) if is_kept else ():
        batch += query(_COPY, name, _stash(name))
    return batch + probe.CLOSE


def _stash(name: bytes) -> bytes:
    """Name the custom setting that keeps the present value of `name` meanwhile."""
    return b"primacy.former_" + name


def _differing(statement: Prepared, now: LiteralSettings, *, is_run: bool) -> Settings:
    """Return the statement's original settings that affect its meaning and may differ now."""
    # A setting that has been assigned only since then had its default, which None stands for.
    former = {
        **dict.fromkeys(dict(now.unreported)),
        **dict(statement.context + statement.overrides),
    }
    current = {**dict(now.reported), **{name: ANY for name, _ in now.unreported}}
    usage, relevant = statement.usage, set[bytes]()
    if is_run and usage.is_query:
        relevant = set(former) if usage.has_strings else {b"transform_null_equals"}
    elif is_run and b"\\" in statement.text:
        relevant = {b"standard_conforming_strings"}
    relevant.discard(_ENCODING)
    names = sorted(relevant) + ([] if (statement.name + statement.text).isascii() else [_ENCODING])
    known = (name for name in names if former.get(name, ANY) != ANY)
    return tuple((name, former[name]) for name in known if former[name] != current.get(name, ANY))


async def learn_results(server: Probe, book: StatementBook) -> None:
    """Before a move, note the result types that the client has not asked for yet."""
    for statement in book.confirmed.values():
        if statement.description is None and statement.usage.is_query and not statement.is_missing:
            describe = messages.describe(statement.name)
            result = await server.run(server.no_timeouts + probe.LIMIT_LOCKS + describe)
            if result.error is None:
                statement.description = result.description
            elif result.error.sqlstate == _CHANGED_TYPE:
                statement.description = _NO_RESULT_IS_EQUAL
            elif result.error.sqlstate == "55P03":
                return
