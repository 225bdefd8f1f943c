"""Runs the router's own queries, also inside a client's session, without disturbing it.

They use a named statement and portal, which leave the client's unnamed ones alone. They run in a
transaction that is rolled back, and whose local settings shield them from the client's.
"""

from collections.abc import Callable

from primacy.routing.pgwire import messages
from primacy.routing.pgwire.backend import RESULT_BYTES_MAX, Backend, Result

NAME = b"primacy router"
POSITION = (
    b"CASE WHEN pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_last_wal_replay_lsn()"
    b" ELSE pg_catalog.pg_current_wal_flush_lsn() END OPERATOR(pg_catalog.-) '0/0'"
)
"""The server's WAL position as a number."""
ROLLBACKS_MAX = 100
"""A session's own timeout can cancel even a ROLLBACK, which is then repeated."""
VERSION_WITH_TRANSACTION_TIMEOUT = 17

Rows = list[list[bytes]]

CLOSE = messages.close(NAME)
_CLOSE_PORTAL = messages.message(b"C", b"P", NAME, b"\0")
_INTERRUPTED = ("55P03", "57014", "40001", "40P01", "53100", "53200")
"""A lock timeout, a cancellation, a serialization failure, a deadlock, a full disk and no
memory."""


def query(text: bytes, *values: bytes | None) -> bytes:
    """Return the messages that run one statement. They first close what a failure has left open."""
    run = messages.execute(NAME, *values, portal=NAME)
    return _CLOSE_PORTAL + CLOSE + messages.parse(NAME, text) + run + _CLOSE_PORTAL


def switched_off(timeout: bytes) -> bytes:
    return query(b"SET LOCAL %b = 0" % timeout)


def parse_only(text: bytes) -> bytes:
    """Return the messages that parse a text without running it."""
    return messages.parse(NAME, text) + CLOSE


BEGIN = query(b"BEGIN ISOLATION LEVEL READ COMMITTED, READ ONLY, NOT DEFERRABLE")
LIMIT_LOCKS = query(b"SET LOCAL lock_timeout = '200ms'")
ROLLBACK = query(b"ROLLBACK") + CLOSE
_SEARCH_PATH = query(b"SET LOCAL search_path = pg_catalog, pg_temp")
_PLAIN_SETTINGS = query(
    b"SELECT WHERE concat(set_config('jit', 'off', true), set_config('exit_on_error', 'off', true),"
    b" set_config('enable_hashjoin', 'on', true), set_config('quote_all_identifiers', 'off', true),"
    b" set_config('max_parallel_workers_per_gather', '0', true)) IS NULL"
)
SHIELD = LIMIT_LOCKS + _SEARCH_PATH + _PLAIN_SETTINGS
"""The local settings under which the router's queries behave the same in any session."""
_LOGIN_ROLE = query(b"SET LOCAL SESSION AUTHORIZATION DEFAULT") + query(b"SET LOCAL ROLE NONE")


class ProbeFailed(Exception):
    """The server has not answered one of the router's queries in full."""

    def __init__(self, text: str, *, is_transient: bool) -> None:
        super().__init__(text)
        self.is_transient = is_transient


def text_encoding(backend: Backend) -> bytes:
    """Name the client encoding in which the server can send all of its text."""
    is_raw = backend.parameters.get(b"server_encoding") in (b"SQL_ASCII", b"MULE_INTERNAL")
    return b"SQL_ASCII" if is_raw else b"UTF8"


def major_version(backend: Backend) -> int:
    digits = backend.parameters.get(b"server_version", b"")[:2]
    return int(digits) if digits.isdigit() else 0


class Probe:
    """A server connection while the router is using it.

    A *batch* is a sequence of messages from `query`. `on_notification` gets any NOTIFY that arrives
    meanwhile, so that it can be passed on to the client.
    """

    def __init__(self, backend: Backend, on_notification: Callable[[bytes], None] | None) -> None:
        self._backend = backend
        self._on_notification = on_notification
        self.is_superuser = backend.parameters.get(b"is_superuser") == b"on"
        self.timeouts = [b"statement_timeout", b"idle_in_transaction_session_timeout"]
        """Those that could interrupt the router's transaction, or end the session in it."""
        self.version = major_version(backend)
        if self.version >= VERSION_WITH_TRANSACTION_TIMEOUT:
            self.timeouts.insert(0, b"transaction_timeout")
        self.no_timeouts = b"".join(map(switched_off, self.timeouts))
        self.encoding = text_encoding(backend)
        self.own_encoding = query(b"SET LOCAL client_encoding = " + self.encoding)
        self.login_role = b"" if self.is_superuser else _LOGIN_ROLE
        """Sets aside a role that may see less than the one that logged in."""

    async def rows(self, batch: bytes, bytes_max: int = RESULT_BYTES_MAX) -> Rows:
        """Run a batch under `SHIELD` and without timeouts. Raises `ProbeFailed`."""
        shield = self.no_timeouts + self.own_encoding + self.login_role + SHIELD
        return await self.unshielded_rows(shield + batch, bytes_max)

    async def unshielded_rows(
        self, batch: bytes, bytes_max: int = RESULT_BYTES_MAX, *, last: bytes = b""
    ) -> Rows:
        result = await self.run(batch, bytes_max, last=last)
        if result.is_truncated:
            raise ProbeFailed(f"the answer exceeds {bytes_max >> 20} MiB", is_transient=False)
        if result.error is not None:
            raise ProbeFailed(result.error.text, is_transient=result.error.sqlstate in _INTERRUPTED)
        return result.rows

    async def run(
        self, batch: bytes, bytes_max: int = RESULT_BYTES_MAX, *, last: bytes = b""
    ) -> Result:
        """Run a batch in a transaction of its own, which is rolled back. `last` follows that."""
        result = await self.send(BEGIN + batch, ROLLBACK + last, bytes_max=bytes_max)
        # Repeat the ROLLBACK until the server reports the status I, for idle.
        attempt = result
        for _ in range(ROLLBACKS_MAX):
            if attempt.status == b"I" and attempt.error is None:
                return result
            attempt = await self.send(CLOSE if attempt.status == b"I" else ROLLBACK)
        raise ConnectionAbortedError("the router's own transaction cannot be ended")

    async def send(self, *batches: bytes, bytes_max: int = RESULT_BYTES_MAX) -> Result:
        on_notification = self._on_notification
        return await self._backend.run(
            *batches, on_notification=on_notification, bytes_max=bytes_max
        )

    async def send_in_batch(self, batch: bytes) -> Result:
        return await self._backend.run_without_sync(batch, self._on_notification)
