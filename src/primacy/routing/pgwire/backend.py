"""The client's end of a connection to a PostgreSQL server.

The caller sets the deadlines. Invalid input raises `Corrupt`, and a closed connection
`ConnectionError`.

The message types that occur here are R (authentication), K (cancel key), S (parameter), Z (ready
for a query), T and n (row description or none), D (row), V (function result), 3 (closed), A
(notification), N (notice) and E (error).
"""

import hashlib
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from primacy.net.tls import Tls, TlsSession
from primacy.routing.link import Link
from primacy.routing.pgwire import messages, sasl
from primacy.routing.pgwire.blocking import BlockingLink
from primacy.routing.pgwire.messages import Auth, Message, Report, Startup
from primacy.routing.postgresql_wire import CANCELLED_COMMIT, SSL_REQUEST

RESULT_BYTES_MAX = 16 * 1024 * 1024
"""The limit for all answers to one batch of the router's own statements."""
LOGIN_MESSAGES_MAX = 1000

_METHODS = {7: "a login with GSSAPI", 9: "a login with SSPI", 10: "a login with OAuth"}
"""The authentication requests that cannot be relayed. 10 is SASL with another mechanism than
SCRAM."""


class ServerError(ConnectionError):
    """The server refused the login, or ended the connection with this error."""

    def __init__(self, error: Message) -> None:
        self.message = error
        self.report = messages.decode_report(error.body)
        super().__init__(self.report.text)


def refusal(sqlstate: str, text: str) -> ServerError:
    """An error of the router's own, to be treated like a server's."""
    return ServerError(Message(b"E", messages.fatal(sqlstate, text)[messages.HEADER.size :]))


class Credentials(Protocol):
    """Answers a server's authentication requests."""

    async def scram_keys(self, salt: sasl.Salt) -> sasl.Keys: ...

    async def md5_response(self, salt: bytes) -> bytes: ...

    async def password(self) -> bytes: ...


@dataclass(frozen=True, slots=True)
class Password:
    """Credentials for SCRAM alone, so that a server cannot ask for the password itself."""

    value: bytes = field(repr=False)
    _keys: dict[sasl.Salt, sasl.Keys] = field(default_factory=dict, repr=False, compare=False)

    async def scram_keys(self, salt: sasl.Salt) -> sasl.Keys:
        if salt not in self._keys:
            self._keys.clear()
            self._keys[salt] = sasl.keys_of(self.value, salt)
        return self._keys[salt]

    async def md5_response(self, _salt: bytes) -> bytes:
        """Refuse, as `password` does."""
        return await self.password()

    async def password(self) -> bytes:
        raise refusal("28000", "the server asks for another method than SCRAM")


def md5_response(stored: bytes, salt: bytes) -> bytes:
    """Answer a challenge with the hash that `pg_authid` has, which begins with `md5`."""
    return b"md5" + hashlib.md5(stored[3:] + salt).hexdigest().encode()


@dataclass(slots=True)
class Result:
    """The answers to a batch."""

    rows: list[list[bytes]] = field(default_factory=list)
    """The rows of all statements. NULL is empty."""
    columns: list[bytes] = field(default_factory=list)
    """The answer to each Describe."""
    error: Report | None = None
    """The first error."""
    # That error as a whole message, which can be passed on to a client.
    error_message: bytes = b""
    description: bytes = b""
    """The body of the last RowDescription."""
    status: bytes = b""
    """The last transaction status."""
    # Messages were skipped, because the answers exceeded their limit.
    is_truncated: bool = False
    interruption: Report | None = None
    """The warning of a commit that has stopped waiting for replicas."""


class Backend:
    """Logs in, and runs the router's own statements."""

    def __init__(self, link: Link | BlockingLink) -> None:
        self.link = link
        self.parameters: dict[bytes, bytes] = {}
        self.cancel_key = b""
        self.greeting: list[Message] = []
        """What the server sent during the login, apart from authentication requests."""

    async def encrypt(self, tls: Tls, *, is_required: bool) -> None:
        """Ask the server for TLS. If it declines, go on without unless `is_required`."""
        self.link.write(messages.first_packet(SSL_REQUEST))
        answer = await self.link.read(1)
        if answer == b"S":
            self.link.start_tls(TlsSession(tls, is_server=False, is_to_database=True))
            await self.link.until_encrypted()
        elif answer != b"N" or is_required:
            raise ConnectionRefusedError("the server does not offer TLS")

    def begin_login(self, startup: Startup) -> None:
        self.link.write(startup.packet)

    async def log_in(self, credentials: Credentials) -> None:
        """Return once the server is ready for a query, or raise `ServerError`."""
        while (message := await self._read_greeting(b"RZ")).kind == b"R":
            request, data = int.from_bytes(message.body[:4]), message.body[4:]
            if request == Auth.SASL and sasl.MECHANISM in data.split(b"\0"):
                await self._scram(credentials)
            elif request == Auth.MD5:
                self._respond(await credentials.md5_response(data) + b"\0")
            elif request == Auth.PASSWORD:
                self._respond(await credentials.password() + b"\0")
            elif request != Auth.OK:
                method = _METHODS.get(request, f"the login method {request}")
                raise refusal("28000", f'primacy: {method} needs router.mode = "tcp"')

    async def _scram(self, credentials: Credentials) -> None:
        exchange = sasl.ClientExchange(secrets.token_urlsafe(18).encode())
        self._respond(exchange.initial_response)
        salt = exchange.receive_challenge((await self._read_greeting(b"R")).body[4:])
        self._respond(exchange.proof(await credentials.scram_keys(salt)))
        exchange.check_final((await self._read_greeting(b"R")).body[4:])

    def _respond(self, response: bytes) -> None:
        self.link.write(messages.message(b"p", response))

    async def _read_greeting(self, awaited: bytes) -> Message:
        """Return the next login message of an `awaited` type, and keep others in `greeting`."""
        while len(self.greeting) < LOGIN_MESSAGES_MAX:
            header = await self.link.read(messages.HEADER.size)
            length = messages.body_length(header, messages.LOGIN_MESSAGE_BYTES_MAX)
            message = Message(header[:1], await self.link.read(length))
            if message.kind in awaited:
                return message
            if message.kind == b"E":
                raise ServerError(message)
            if message.kind == b"K":
                self.cancel_key = message.body
            elif message.kind == b"S":
                self._note_parameter(message.body)
            self.greeting.append(message)
        raise messages.violation("the login does not end")

    def _note_parameter(self, body: bytes) -> None:
        name, value = messages.decode_parameter_status(body)
        self.parameters[name] = value

    async def run(
        self,
        *batches: bytes,
        on_notification: Callable[[bytes], None] | None = None,
        bytes_max: int = RESULT_BYTES_MAX,
    ) -> Result:
        """Send each batch of extended-protocol messages with a Sync, and collect the answers."""
        self.link.write(messages.SYNC.join((*batches, b"")))
        return await self._collect_until(b"Z", len(batches), on_notification, bytes_max)

    async def run_without_sync(
        self, batch: bytes, on_notification: Callable[[bytes], None] | None
    ) -> Result:
        """Run a batch without ending it, so that a client's open batch can go on.

        The batch has to end with a Close. After an error, the server waits for a Sync.
        """
        self.link.write(batch + messages.FLUSH)
        count = messages.count_messages(batch, b"C")
        return await self._collect_until(b"3", count, on_notification, RESULT_BYTES_MAX)

    async def call(self, calls: Sequence[bytes]) -> list[bytes | Report | None]:
        """Send FunctionCall messages, and return the result or the error of each."""
        self.link.write(b"".join(calls))
        answers: list[bytes | Report | None] = []
        for _ in calls:
            result = await self._collect_until(b"Z", 1, None, RESULT_BYTES_MAX)
            answers.append(result.error or (result.rows[0][0] if result.rows else None))
        return answers

    async def _collect_until(
        self,
        last_kind: bytes,
        remaining_count: int,
        on_notification: Callable[[bytes], None] | None,
        remaining_bytes: int,
    ) -> Result:
        """Collect answers until `remaining_count` messages of `last_kind` have arrived.

        Rows beyond `remaining_bytes` are skipped. Unless a Sync was sent, an error ends the
        answers.
        """
        result = Result()
        while remaining_count and (last_kind == b"Z" or result.error is None):
            header = await self.link.read(messages.HEADER.size)
            kind, length = header[:1], messages.body_length(header, 1 << 31)
            remaining_bytes -= length
            # Beyond the limit, skip rows and their descriptions. Skip others only if they are huge.
            if remaining_bytes < 0 and length > (0 if kind in b"DT" else RESULT_BYTES_MAX):
                result.is_truncated = True
                await self.link.skip(length)
                continue
            message = Message(kind, await self.link.read(length) if length else b"")
            remaining_count -= kind == last_kind
            if kind == b"A" and on_notification is not None:
                on_notification(bytes(message))
            elif length or kind == b"n":
                self._add_to_result(message, result)
        return result

    def _add_to_result(self, message: Message, result: Result) -> None:
        match message.kind:
            case b"D":
                result.rows.append([each or b"" for each in messages.decode_values(message.body)])
            case b"T" | b"n":
                result.columns.append(messages.decode_columns(message.body))
                result.description = message.body
            # A length of -1 means that the result is NULL.
            case b"V" if not message.body.startswith(b"\xff"):
                result.rows.append([message.body[4:]])
            case b"Z":
                result.status = message.body
            case b"S":
                self._note_parameter(message.body)
            case b"N" if message.body.endswith(CANCELLED_COMMIT):
                result.interruption = messages.decode_report(message.body)
            case b"E":
                report = messages.decode_report(message.body)
                if report.is_fatal:
                    raise ServerError(message)
                if result.error is None:
                    result.error, result.error_message = report, bytes(message)
            case _:
                pass
