"""Runs a transaction again after a failover, so that it is committed exactly once.

Each attempt begins by inserting a receipt. If the response to COMMIT is lost, the next attempt
finds out from the receipt whether it was committed. It holds the write lock while it looks, so the
earlier attempt cannot commit later.

A *receipt* is a row with a random identifier, which is the same for all attempts and commits
together with the application's changes.
"""

import functools
import inspect
import secrets
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, cast, overload
lazy import asyncio

from primacy.driver.connection import Connection, monotonic_s
from primacy.driver.exceptions import (
    OutcomeUnknown,
    ProgrammingError,
    StatementRefused,
    TransactionAborted,
    Unavailable,
)
from primacy.driver.parameters import Given
from primacy.pauses import doubling
from primacy.sqlwire import receipts
lazy from primacy.driver.aio import AsyncConnection

RETRYABLE = (Unavailable, OutcomeUnknown, TransactionAborted)
TIMEOUT_S = 60.0
TIMEOUT_MAX_S = 3600.0
PAUSE_MIN_S = 0.01
PAUSE_MAX_S = 1.0


class Attempts:
    """The retry loop of one transaction. Frameworks may wrap the driver's errors in their own."""

    def __init__(self, timeout_s: float = TIMEOUT_S) -> None:
        if not 0 <= timeout_s <= TIMEOUT_MAX_S:
            raise ProgrammingError(f"timeout_s = {timeout_s}", hint="Use 0 to 3600 seconds.")
        self.receipt = secrets.token_hex(16)
        self.result: Any = None
        """What the transaction's function last returned."""
        self._deadline_s = monotonic_s() + timeout_s
        self._pauses = doubling(2 * PAUSE_MIN_S, PAUSE_MAX_S)
        # The error of the latest attempt whose outcome is unknown, if there was one.
        self._unknown: Exception | None = None

    def run[T](self, attempt: Callable[[], T]) -> T:
        while True:
            try:
                return attempt()
            except Exception as error:  # noqa: BLE001 - raised again unless a retry is safe.
                time.sleep(self._pause_after(error))  # noqa: TID251 - in the application's thread.

    async def run_async[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        while True:
            try:
                return await attempt()
            except Exception as error:  # noqa: BLE001 - raised again unless a retry is safe.
                await asyncio.sleep(self._pause_after(error))  # noqa: TID251 - as above.

    def _pause_after(self, error: Exception) -> float:
        """Return the seconds to wait before the next attempt, or raise if there is to be none."""
        cause = error if isinstance(error, Connection.Error) else error.__cause__
        if isinstance(cause, OutcomeUnknown):
            self._unknown = error
        if isinstance(cause, RETRYABLE) and monotonic_s() < self._deadline_s:
            return next(self._pauses)
        # If an earlier commit's outcome is still unknown, raise that error. The failure to look its
        # receipt up must not be mistaken for "nothing was applied".
        raise (self._unknown or error) if isinstance(cause, Connection.OperationalError) else error


@contextmanager
def unless_aborted(connection: object) -> Iterator[None]:
    """Fail an attempt whose transaction was lost, even if its function handled that error."""
    count = getattr(connection, "abort_count", 0)  # A sharded connection has none.
    yield
    if getattr(connection, "abort_count", 0) != count:
        raise TransactionAborted(
            "the transaction was rolled back while the function ran", hint="Call it again."
        )


def _claim_statements(receipt: str) -> list[tuple[str, Given]]:
    return [(receipts.EXPIRE, ()), (receipts.CLAIM, (receipt,))]


def claim(connection: Connection, receipt: str) -> bool:
    """Add a receipt to the open transaction. Return True if it was committed before."""
    if hasattr(connection, "claim_receipt"):  # A sharded connection uses its decision rows.
        return bool(connection.claim_receipt(receipt))
    try:
        cursor = connection.batch(_claim_statements(receipt))
    except StatementRefused as error:
        if "no such table" not in error.what:
            raise
        cursor = connection.batch([(receipts.CREATE, ()), *_claim_statements(receipt)])
    cursor.row_factory = None
    return bool(cursor.fetchone()[0])


async def claim_async(connection: AsyncConnection, receipt: str) -> bool:
    """As `claim`."""
    if hasattr(connection, "claim_receipt"):
        return bool(await connection.claim_receipt(receipt))
    try:
        cursor = await connection.batch(_claim_statements(receipt))
    except StatementRefused as error:
        if "no such table" not in error.what:
            raise
        cursor = await connection.batch([(receipts.CREATE, ()), *_claim_statements(receipt)])
    cursor.row_factory = None
    return bool((await cursor.fetchone())[0])


@overload
def transactional[F: Callable[..., Any]](function: F, /) -> F: ...
@overload
def transactional[F: Callable[..., Any]](*, timeout_s: float = TIMEOUT_S) -> Callable[[F], F]: ...
def transactional(function: Any = None, /, *, timeout_s: float = TIMEOUT_S) -> Any:
    """Decorate a function or coroutine whose first argument is a connection.

    It runs in one transaction, and again if a failover rolls that back, so it must not commit or
    have other side effects. After `timeout_s` the last error is raised, or `OutcomeUnknown` if a
    commit could not be looked up. Inside another transaction it simply becomes part of that one.
    """
    if function is None:
        return functools.partial(transactional, timeout_s=timeout_s)
    wrap = _wrap_async if inspect.iscoroutinefunction(function) else _wrap
    return functools.wraps(function)(wrap(function, timeout_s))


def _is_nested(connection: Connection | AsyncConnection) -> bool:
    """Whether a transaction is already in use. A sharded connection has only `in_transaction`."""
    return bool(getattr(connection, "_has_begun_work", connection.in_transaction))


def _wrap[F: Callable[..., Any]](function: F, timeout_s: float) -> F:
    def run(connection: Connection, *args: Any, **kwargs: Any) -> Any:
        if _is_nested(connection):
            return function(connection, *args, **kwargs)
        attempts = Attempts(timeout_s)

        def attempt() -> Any:
            connection.begin()
            try:
                if not claim(connection, attempts.receipt):
                    with unless_aborted(connection):
                        attempts.result = function(connection, *args, **kwargs)
                connection.execute("COMMIT")  # commit() does nothing with `autocommit = True`.
            finally:
                if connection.in_transaction:
                    connection.execute("ROLLBACK")
            return attempts.result

        return attempts.run(attempt)

    return cast(F, run)


def _wrap_async[F: Callable[..., Any]](function: F, timeout_s: float) -> F:
    async def run(connection: AsyncConnection, *args: Any, **kwargs: Any) -> Any:
        if _is_nested(connection):
            return await function(connection, *args, **kwargs)
        attempts = Attempts(timeout_s)

        async def attempt() -> Any:
            await connection.begin()
            try:
                if not await claim_async(connection, attempts.receipt):
                    with unless_aborted(connection):
                        attempts.result = await function(connection, *args, **kwargs)
                await connection.execute("COMMIT")
            finally:
                if connection.in_transaction:
                    await connection.execute("ROLLBACK")
            return attempts.result

        return await attempts.run_async(attempt)

    return cast(F, run)
