"""Runs a pipeline with an `Idempotency-Key` header at most once.

The whole pipeline becomes one transaction, which also stores the response in a receipt. The
client's own transactions become savepoints. Receipts are replicated, so any node can repeat the
response, also after a failover.

A *pipeline* is the list of SQL requests in one HTTP request, and a *stream* is the session in which
they run. A *receipt* is a row of an internal table, with a hash of the user and the key.
"""

import hashlib
from http import HTTPStatus

import msgspec

from primacy import driver
from primacy.driver.aio import AsyncConnection
from primacy.driver.retry import RETRYABLE, Attempts, claim_async
from primacy.errors import Rejected
from primacy.gateway.libsql.messages import HttpError, Json, Request, invalid
from primacy.gateway.libsql.stream import Stream, is_read_only_begin
from primacy.sqlwire import receipts
from primacy.sqlwire.commands import Control, control_of, pragma_of

KEY_CHARS_MAX = 255
RESPONSE_BYTES_MAX = 1 << 20


async def run_once(stream: Stream, requests: list[Request], *, user: str, key: str) -> list[Json]:
    """Return the results of the first pipeline that this user sent with the key."""
    if not 0 < len(key) <= KEY_CHARS_MAX:
        raise _refusal(f"have a key of 1 to {KEY_CHARS_MAX} characters")
    if not stream.is_autocommit or stream.stored_sql:
        raise _refusal("not continue a transaction or use SQL stored by an earlier request")
    connection = stream.connection
    fingerprint = _digest(requests)
    attempts = Attempts()
    receipt = _digest([user, key])

    async def attempt() -> list[Json]:
        async with connection:
            await connection.begin()
            # The receipt exists already, so an earlier attempt has committed.
            if await claim_async(connection, receipt):
                return await _stored(connection, receipt, fingerprint)
            results = await _NestedStream(connection).run(requests)
            response = msgspec.json.encode(results)
            if len(response) > RESPONSE_BYTES_MAX:
                raise _refusal(f"have a response of at most {RESPONSE_BYTES_MAX >> 20} MiB")
            await connection.execute(receipts.STORE, (fingerprint, response, receipt))
            return results

    # Such a pipeline ends its stream, so that a repeated response never has to continue one.
    stream.is_closed = True
    return await attempts.run_async(attempt)


async def _stored(connection: AsyncConnection, receipt: str, fingerprint: str) -> list[Json]:
    original, response = await (await connection.execute(receipts.LOAD, (receipt,))).fetchone()
    if original != fingerprint:
        message = "This Idempotency-Key was used for a different request."
        raise HttpError(HTTPStatus.UNPROCESSABLE_ENTITY, "IDEMPOTENCY_KEY_REUSED", message)
    return msgspec.json.decode(response, type=list[Json])


class _NestedStream(Stream):
    """A stream inside the gateway's own transaction."""

    # Whether the client has a transaction open, which here is a savepoint.
    _has_begun = False

    @property
    def is_autocommit(self) -> bool:
        return not self._has_begun

    async def run(self, requests: list[Request]) -> list[Json]:
        results = await super().run(requests)
        if self._has_begun:
            raise _refusal("end every transaction that it begins")
        return results

    def _report(self, error: driver.Error) -> Json:
        """Report an error to the client, unless it has to end or repeat the whole pipeline."""
        is_open = self.connection.in_transaction and not self.connection.is_aborted
        if isinstance(error, RETRYABLE) or not is_open:
            raise error
        return super()._report(error)

    async def _intercept(self, sql: str) -> bool:
        """Run BEGIN, COMMIT or ROLLBACK on a savepoint instead. Returns False for other SQL."""
        try:
            if is_read_only_begin(sql) or (pragma_of(sql) or ("",))[0] == "foreign_keys":
                raise _refusal("not use PRAGMA foreign_keys or a read-only transaction")
            control, savepoint = control_of(sql) or (None, "")
        except Rejected as error:
            raise invalid(error.what) from error
        if savepoint and not self._has_begun:
            raise _refusal("use savepoints only after BEGIN")
        if control is None or savepoint:
            return False
        # It is BEGIN inside a transaction, or COMMIT or ROLLBACK outside one.
        if (control is Control.BEGIN) == self._has_begun:
            state = "a" if self._has_begun else "no"
            raise invalid(f"cannot {control.value}: {state} transaction is active")
        if control is Control.ROLLBACK:
            await self.connection.execute("ROLLBACK TO http_transaction")
        verb = "RELEASE" if self._has_begun else "SAVEPOINT"
        await self.connection.execute(f"{verb} http_transaction")
        self._has_begun = not self._has_begun
        return True


def _digest(value: object) -> str:
    return hashlib.blake2b(msgspec.json.encode(value), digest_size=16).hexdigest()


def _refusal(rule: str) -> HttpError:
    message = f"A request with an Idempotency-Key must {rule}. Nothing was applied."
    return HttpError(HTTPStatus.BAD_REQUEST, "INVALID_REQUEST", message)
