"""A shard session that speaks PostgreSQL's protocol itself, so that rows can pass undecoded.

`PostgresSession` has the logic of transactions, and adds the *fence*: a check that fails a
statement if the session's shard map is outdated. This subclass replaces its use of psycopg. It
sends three kinds of request:

- The planner's statements (`_run`), whose rows are decoded.
- A client's statements (`relay`), whose rows stay DataRow messages.
- An *early* read (`ask_early`), whose answer stays in the buffer for `shortcut.py` to look at.

One request is outstanding at a time. A server's error is raised only at the next ReadyForQuery, so
that the connection remains usable.

A `version` is that of the shard map, which the fence checks; 0 means no check. `_fences_read_for`
is the version for which the base class has read the shard's fences, or 0 if it must read them
again. The *tag* is the text of CommandComplete, such as `INSERT 0 1`. The fields of an error have
PostgreSQL's letters: C is the SQLSTATE, M the message, D the detail, R the routine and W the
context.
"""

import re
import select
import ssl
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import count
from typing import Any, NamedTuple, cast

import psycopg

from primacy.errors import Corrupt
from primacy.gateway.postgresql.connect import Server, connect
from primacy.gateway.postgresql.errors import Fields, SqlError, given_fields, move_position
from primacy.gateway.postgresql.values import Parameter, loader, text_of, type_of
from primacy.routing.pgwire import messages, queries
from primacy.routing.pgwire.blocking import CHUNK_BYTES, TooLong
from primacy.routing.pgwire.messages import BackendType, FrontendType
from primacy.routing.pgwire.queries import Bind, Field, Values
from primacy.sharding.query.refusal import refused
from primacy.sharding.sessions.base import is_readable
from primacy.sharding.sessions.errors import (
    Disconnected,
    LockTimeout,
    StaleMap,
    TransactionConflict,
    rejection,
)
from primacy.sharding.sessions.postgresql import PostgresSession
from primacy.sharding.sessions.postgresql_fence import is_stale, with_fence, with_fence_cached
from primacy.sharding.sessions.results import CopyInput, Parameters, Result, Row, copy_input
from primacy.sqlwire.lexer import REMEMBERED_CHARS_MAX

PREPARED_MAX = 200
RESULT_BYTES_MAX = 64 << 20
"""The limit for a result that the planner needs all at once."""
COPY_PIECE_BYTES = 16 << 10

_PERCENT = re.compile(r"%(?:%|(?:\(([^)]+)\))?s)")
_READ_ONLY_TRANSACTION = b"25006"
_SERIALIZATION_FAILURE = b"40001"
_DEADLOCK = b"40P01"
_LOCK_NOT_AVAILABLE = b"55P03"
_ROWS = (BackendType.DATA_ROW, BackendType.COPY_DATA)
_REPORTS = (BackendType.ERROR, BackendType.NOTICE, BackendType.PARAMETER_STATUS)


class Request(NamedTuple):
    """A client's statement for one shard."""

    sql: str
    types: tuple[int, ...] = ()
    bind: Bind | None = None
    """None for a simple query."""
    prepare_as: object = None
    """If set, the shard keeps the statement prepared for as long as this value stays the same."""
    is_described: bool = False
    """Only ask for its signature."""


@dataclass(slots=True)
class Reply:
    """A shard's answer. The tag is known once all chunks have been read."""

    chunks: Iterator[bytes] = iter(())  # noqa: RUF009 - it is exhausted, so it can be shared.
    """Runs of DataRow or CopyData messages."""
    columns: bytes | None = None
    """The body of RowDescription."""
    types: tuple[int, ...] = ()
    tag: bytes = b""
    skipped: int = 0
    """How many results are still to be left out before the one that is wanted."""
    is_relayed: bool = False
    """Whether it answers a client's statement, whose tag is not passed to `on_message`."""

    def close(self) -> None:
        if isinstance(self.chunks, Generator):
            self.chunks.close()


class Column(NamedTuple):
    """An item of a result's description, with the shard whose OIDs it has."""

    name: str
    field: Field
    shard: str


class WireSession(PostgresSession):
    def __init__(
        self,
        name: str,
        url: str,
        timeout_s: float,
        startup: Mapping[bytes, bytes],
        on_message: Callable[[WireSession, int, bytes], None],
    ) -> None:
        """`on_message` receives notices, changed parameters and the tags of planned statements."""
        super().__init__(url, timeout_s)
        self.name = name
        self._startup = startup
        self._on_message = on_message
        self._server: Server
        self._answer = Reply()
        self._error: Fields | None = None
        self._is_waiting = False
        self._status = b"I"
        """From the last ReadyForQuery: I for idle, T in a transaction, and E in a failed one."""
        self._prepared: dict[object, bytes] = {}
        """The names of the shard's prepared statements, by text, types and `prepare_as`."""
        self._parsing: tuple[object, bytes] | None = None
        """The key and name that enter `_prepared` once the shard confirms the Parse."""
        self._numbers = count()
        self._early_request = b""
        """The request of `ask_early` whose answer has not been read."""

    @property
    def is_connected(self) -> bool:
        return self._is_connected

    @property
    def parameters(self) -> dict[bytes, bytes]:
        return self._server.parameters

    @property
    def is_failed(self) -> bool:
        return self.has_begun and self._status == b"E"

    def _sibling(self) -> WireSession:
        """Return another session for this shard, without the client's settings or a callback."""
        return WireSession(self.name, self._url, 0, {}, lambda *_: None)

    def _database(self) -> bytes:
        return str(self._options.get("dbname", self._options["user"])).encode()

    def _connect(self) -> None:
        try:
            self._server = connect(self._options, self._startup)
        except SqlError as error:
            error.fields.setdefault(b"D", f"Shard {self.name} has refused the login.".encode())
            raise
        self._was_unreplicated = self._is_waiting = False
        self._status = b"I"
        self._prepared = {}
        self._parsing = None

    def _descriptor(self) -> int:
        return self._server.link.socket.fileno()

    def _disconnect(self) -> None:
        with self._server.link.socket as connected, suppress(OSError):
            if not self._is_waiting:
                connected.sendall(messages.TERMINATE)
        self._is_waiting = False
        self._early_request = b""

    def _was_closed(self) -> bool:
        """Whether the server has ended this idle connection. It does not wait for a message."""
        link = self._server.link
        if not (link.buffer or is_readable(link.socket.fileno())):
            return False
        link.socket.setblocking(False)  # noqa: FBT003 - it takes no keyword.
        try:
            while link.peek() != BackendType.ERROR:
                self._note(link.peek(), link.take_body())
        except BlockingIOError, ssl.SSLWantReadError:
            return False
        except OSError, Corrupt:
            pass
        finally:
            link.socket.setblocking(True)  # noqa: FBT003 - as above.
        return True

    def interrupt(self) -> None:
        """Unlike in the driver, this also stops a query whose rows are arriving."""
        self._is_running = False
        self._interrupt()

    def _interrupt(self) -> None:
        if self._is_waiting:
            self._server.cancel()

    def _rollback(self) -> None:
        self._run("ROLLBACK")

    def _translate(self, error: Exception) -> Exception:
        """Turn an error into the one by which the coordinator decides whether to try again."""
        if isinstance(error, TooLong):
            self.close()
            return SqlError("54000", error.what, "Select the value in parts.")
        if isinstance(error, OSError | Corrupt):
            return Disconnected(str(error), may_have_run=self._is_connected)
        if not isinstance(error, psycopg.Error) or (fields := given_fields(error)) is None:
            return error
        sqlstate, text = fields[b"C"], str(error)
        if is_stale(sqlstate.decode(), text):
            self._fences_read_for = 0
            return StaleMap()
        if sqlstate == _READ_ONLY_TRANSACTION and self.parameters.get(b"in_hot_standby") == b"on":
            return Disconnected(text, may_have_run=False)
        # The routine that reports the error tells a lock timeout from the application's NOWAIT.
        is_own_limit = self.lock_timeout_s and fields.get(b"R") == b"ProcessInterrupts"
        translated: Exception = rejection(error, text)
        if sqlstate == _DEADLOCK or (sqlstate == _LOCK_NOT_AVAILABLE and is_own_limit):
            translated = LockTimeout(text)
        elif sqlstate == _SERIALIZATION_FAILURE:
            translated = TransactionConflict(text)
        vars(translated)["fields"] = fields
        return translated

    # Requests.

    def _run(self, sql: str, parameters: Parameters = None, *, prepare: Any = False) -> Result:  # noqa: ARG002 - only a client's statements are prepared.
        if parameters and (data := copy_input(parameters)):
            return self._copy(sql, data)
        self._send(_request(sql, parameters), Reply())
        return self._whole_result()

    def _run_all(self, sql: str, skipped: int) -> list[Row]:
        """Run several statements, and return the rows of the one after the first `skipped`."""
        self._send(_request(sql, None), Reply(skipped=skipped))
        return list(self._whole_result().rows)

    def _whole_result(self) -> Result:
        chunks: list[bytes] = []
        size = 0
        while self._is_waiting:
            size += sum(map(len, batch := self._receive()))
            chunks += batch if size <= RESULT_BYTES_MAX else ()
        if size > RESULT_BYTES_MAX:
            raise refused(
                f"a statement on several shards returns more than {RESULT_BYTES_MAX} bytes",
                "Return fewer rows or columns.",
            )
        return self._result(iter(self._decoded(chunks)))

    def _start_stream(self, sql: str, parameters: Parameters) -> Result:
        """Run a query of the planner whose rows are read only as they are needed."""
        self._send(_request(sql, parameters), Reply())
        first = self._decoded(self._receive())
        if not self._is_waiting:
            return self._result(iter(first))
        return self._result(self._streamed(first, lambda: self._decoded(self._receive())))

    def _execute_many(self, sql: str, rows: list[Any], version: int) -> Result:
        self._enter(version)
        return Result(iter(()), rowcount=sum(self._run(sql, each).rowcount for each in rows))

    def relay(self, request: Request, *, version: int = 0, write: bool = False) -> Reply:
        """Run a client's statement as `execute` would. A read's rows arrive when taken."""

        def send(sql: str, is_whole: bool) -> Reply:  # noqa: FBT001 - see `_fenced`.
            reply = self._relay(sql, request)
            if (write or is_whole) and self._stream is not None:  # Its outcome is needed now.
                self._stream.free_connection()
                self._stream = None
            return reply

        version = 0 if self._is_snapshot else version
        run = partial(self._fenced, request.sql, version, send, write=write)
        return self._call(run, commits=write and not self.in_transaction)

    def ask_early(self, request: Request, version: int) -> bytes:
        """Send a read outside a transaction, and return the start of its answer without taking it.

        If `relay` is then given the same read, it uses that answer. Returns b"" if the session
        needs more than one request for it.
        """
        if not self.is_configured or self._stream is not None or version != self._fences_read_for:
            return b""
        is_repeated = request.bind is not None and len(request.sql) < REMEMBERED_CHARS_MAX
        sql = (with_fence_cached if is_repeated else with_fence)(request.sql, self._fences, version)
        if not sql or (
            request.bind and (sql, request.types, request.prepare_as) not in self._prepared
        ):
            return b""
        link = self._server.link
        try:
            self._send(data := self._encode_request(sql, request), self._answer)
            self._early_request = data
            with self._watching_host():
                link.peek()
        except OSError, Corrupt:
            self.close()
            return b""
        return link.buffer

    def take_early_answer(self) -> None:
        """Discard the answer of `ask_early`, which the caller has used. It must be complete."""
        self._server.link.clear()
        self._is_waiting = False
        self._early_request = b""

    def abandon_early_answer(self) -> None:
        if self._early_request:
            self.close()

    def _encode_request(self, sql: str, request: Request) -> bytes:
        if request.bind is not None:
            return self._encode_execution(sql, request, request.bind)
        text = sql.encode()
        if request.is_described:
            return messages.parse(b"", text, request.types) + messages.describe(b"") + messages.SYNC
        # The length counts its own four bytes and the final NUL.
        return messages.HEADER.pack(FrontendType.QUERY, len(text) + 5) + text + b"\0"

    def _relay(self, sql: str, request: Request) -> Reply:
        """`sql` is the request's statement with the fence."""
        self._send(self._encode_request(sql, request), reply := Reply(is_relayed=True))
        try:
            first = self._receive()
        except psycopg.Error as error:
            move_position(error, len(request.sql) - len(sql))
            raise
        reply.chunks = iter(first)
        if self._is_waiting:  # A stream does not look at its items, which are chunks here.
            fetch = cast("Callable[[], list[Row]]", self._receive)
            reply.chunks = cast("Iterator[bytes]", self._streamed(cast("list[Row]", first), fetch))
        return reply

    def _encode_execution(self, sql: str, request: Request, bind: Bind) -> bytes:
        """Encode Bind, Execute and Sync, after a Parse unless the shard has prepared the text."""
        name = preparation = b""
        key = sql, request.types, request.prepare_as
        if request.prepare_as is None:
            preparation = messages.parse(b"", sql.encode(), request.types)
        elif not (name := self._prepared.get(key, b"")):
            self._parsing = key, (name := b"primacy_%d" % next(self._numbers))
            if len(self._prepared) >= PREPARED_MAX:
                preparation = messages.close(self._prepared.pop(next(iter(self._prepared))))
            preparation += messages.parse(name, sql.encode(), request.types)
        # The part of Bind after the names. Without `encoded`, cut off a header and two empty names.
        rest = bind.encoded or bytes(Bind(b"", b"", *bind[2:5]))[7:]
        header = messages.HEADER.pack(FrontendType.BIND, len(name) + len(rest) + 6)
        return b"%b%b\0%b\0%b%b" % (preparation, header, name, rest, queries.EXECUTE_AND_SYNC)

    def _copy(self, sql: str, data: CopyInput) -> Result:
        """Run COPY FROM STDIN, and stop sending the data once the server has reported an error."""
        link = self._server.link
        self._send(messages.message(b"Q", sql.encode(), b"\0"), Reply())
        while self._is_waiting and link.peek() != BackendType.COPY_IN_RESPONSE:
            self._note(link.peek(), link.take_body())
        poll = select.poll()
        poll.register(link.socket, select.POLLIN | select.POLLOUT)
        for piece in _pieces(data):
            # A server that cannot send its notices stops reading.
            while self._error is None and poll.poll()[0][1] != select.POLLOUT:
                self._note_arrived()
            if self._error is not None:
                break
            link.write(messages.message(b"d", piece))
        link.write(queries.COPY_DONE)
        try:
            self._receive()
        except psycopg.Error as error:
            if fields := given_fields(error):
                fields[b"W"] = data.located(fields.get(b"W", b"").decode(errors="replace")).encode()
            raise
        return self._result(iter(()))

    def _note_arrived(self) -> None:
        link = self._server.link
        self._note(link.peek(), link.take_body())
        while self._error is None and link.buffer:
            self._note(link.peek(), link.take_body())

    # Answers.

    def _send(self, request: bytes, answer: Reply) -> None:
        """Send a request, unless `ask_early` has sent it already. Its answer fills `answer`."""
        self._answer = answer
        self._error = None
        self._is_waiting = True
        early, self._early_request = self._early_request, b""
        if not early:
            self._server.link.write(request)
        elif early != request:
            raise ConnectionAbortedError("the answer to another request is in the way")

    def _receive(self) -> list[bytes]:
        """The next rows of the first result. There are none at the end."""
        link = self._server.link
        chunks = []
        size = 0
        while self._is_waiting and size < CHUNK_BYTES:
            if (kind := link.peek()) not in _ROWS:
                self._note(kind, link.take_body())
            elif self._answer.tag or self._answer.skipped:
                link.take_run(keeps_headers=True)
            else:
                chunks.append(link.take_run(keeps_headers=True))
                size += len(chunks[-1])
        return chunks

    def _note(self, kind: int, body: bytes) -> None:
        """Handle a message other than a row. At ReadyForQuery, raise the error of the request."""
        answer = self._answer
        if kind == BackendType.READY_FOR_QUERY:
            self._status = body
            self._is_waiting = False
            self._parsing = None
            if self._error is not None or self._was_unreplicated:
                raise self._failure()
        elif kind == BackendType.COMMAND_COMPLETE and answer.skipped:
            answer.skipped -= 1
        elif kind == BackendType.COMMAND_COMPLETE:
            answer.tag = answer.tag or body[:-1]
            if not answer.is_relayed:
                self._on_message(self, kind, body)
        elif kind == BackendType.ROW_DESCRIPTION:
            answer.columns = answer.columns if answer.tag else body
        elif kind == BackendType.PARSE_COMPLETE and self._parsing is not None:
            self._prepared[self._parsing[0]] = self._parsing[1]
        elif kind == BackendType.PARAMETER_DESCRIPTION:
            answer.types = queries.decode_parameter_types(body)
        elif kind in _REPORTS:
            self._note_report(kind, body)

    def _note_report(self, kind: int, body: bytes) -> None:
        """Handle an error, a notice or a changed parameter.

        A fatal error is raised at once, and any other is kept for ReadyForQuery. A notice from
        `SyncRepWaitForLSN` means that a commit has stopped waiting for replicas, which fails the
        request.
        """
        if kind == BackendType.PARAMETER_STATUS:
            self.parameters.update([messages.decode_parameter_status(body)])
        elif (report := messages.decode_report(body)).is_fatal:
            raise ConnectionResetError(report.text)
        elif kind == BackendType.ERROR:
            self._error = queries.decode_notice(body)
            return
        elif report.routine == "SyncRepWaitForLSN":
            self._was_unreplicated = True
            return
        elif report.sqlstate.startswith("57P"):  # The warning before a crash.
            return
        self._on_message(self, kind, body)

    def _failure(self) -> Exception:
        if self._was_unreplicated or (fields := self._error) is None:
            return Disconnected("the wait for replicas was cancelled", may_have_run=True)
        # The schema was changed on the shard. Keys that match nothing make every statement be
        # prepared again, while the old names are still closed in turn.
        if fields.get(b"R") == b"RevalidateCachedQuery":
            self._prepared = {object(): name for name in self._prepared.values()}
        kind: type[psycopg.Error] = psycopg.OperationalError
        with suppress(KeyError):
            kind = psycopg.errors.lookup(fields.setdefault(b"C", b"XX000").decode())
        error = kind(fields.get(b"M", b"").decode(errors="replace"))
        vars(error)["fields"] = fields
        return error

    def _decoded(self, chunks: list[bytes]) -> list[Row]:
        if not chunks:
            return []
        loaders = _loaders(self._answer.columns or b"")
        return [
            tuple([None if v is None else load(v) for load, v in zip(loaders, row, strict=True)])
            for chunk in chunks
            for row in queries.decode_rows(chunk)
        ]

    def _result(self, rows: Iterator[Row]) -> Result:
        columns, last = self._answer.columns, self._answer.tag.rpartition(b" ")[2]
        description = None if columns is None else _description(columns, self.name)
        return Result(rows, lambda: description, int(last) if last.isdigit() else -1)


@lru_cache(maxsize=256)
def _loaders(columns: bytes) -> list[Callable[[bytes], Any]]:
    return [loader(each.type) for each in queries.decode_fields(columns)]


@lru_cache(maxsize=256)
def _description(columns: bytes, shard: str) -> tuple[Column, ...]:
    return tuple(Column(each.name.decode(), each, shard) for each in queries.decode_fields(columns))


def _pieces(data: CopyInput) -> Iterator[bytes]:
    for chunk in data.chunks():
        for start in range(0, len(chunk), COPY_PIECE_BYTES):
            yield chunk[start : start + COPY_PIECE_BYTES]


def _request(sql: str, parameters: Parameters) -> bytes:
    """The messages for a statement of the planner, which has psycopg's placeholders."""
    if parameters is None:
        return messages.message(b"Q", sql.encode(), b"\0")
    given: Any = parameters
    numbers: dict[object, int] = {}

    def numbered(found: re.Match[str]) -> str:
        if found[0] == "%%":
            return "%"
        return f"${numbers.setdefault(found[1] or len(numbers), len(numbers) + 1)}"

    text = _PERCENT.sub(numbered, sql).encode()
    if len(numbers) > 0xFFFF:
        raise refused("the statement needs more than 65535 parameters", "Divide it.")
    typed: Sequence[Parameter] = [
        each if isinstance(each, Parameter) else Parameter(type_of(each), text_of(each), 0)
        for each in map(given.__getitem__, numbers)
    ]
    values: Values = [each.data for each in typed]
    bind = Bind(b"", b"", tuple(each.format for each in typed), values, ())
    parse = messages.parse(b"", text, [each.type for each in typed])
    return parse + bytes(bind) + queries.DESCRIBE_PORTAL + queries.EXECUTE_AND_SYNC
