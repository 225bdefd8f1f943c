"""The messages between a driver and the SQLite server. See `docs/contributors/protocols/sql.md`.

Each message is a msgpack array in one frame of `primacy.wire`. Decoding enforces the limits below.
New fields go at the end and have defaults, so that different releases can talk to each other.

The server opens with a `Greeting`. The client sends `Login`, answers any `Challenge` with a
`Proof`, and gets a `Welcome`. Each `Request` then gets one `Done` or `Failure`. Before that, the
server may send `Progress`, or a `Call` of the client's functions, which a `Return` answers.

A *token* names a transaction in the log, and lets a later read wait for it. A *deferred*
transaction has not written yet, and so holds no write lock.
"""

from enum import Enum
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec

from primacy.errors import Corrupt
from primacy.wire import encode_frame

PROTOCOL_VERSION = 2

REQUEST_BYTES_MAX = 16 << 20
"""The size limit of a request, including its SQL and all parameters."""

ANSWER_BYTES_MAX = 20 << 20
"""The size limit of a response: a page of rows, plus one row of at most 8 MiB."""

LOGIN_BYTES_MAX = 4096
"""The size limit of a client's message before it has logged in."""

SQL_BYTES_MAX = 1 << 20

PAGE_BYTES = 256 << 10
PAGE_ROWS_MAX = 1000
"""Rows are sent in pages, each of which the client requests."""

STATEMENTS_MAX = 1000
EXECUTIONS_MAX = 100_000
"""The limit on rows of parameters across all statements of a request."""

ROLLED_BACK = "the transaction was rolled back"
"""How the message begins when a statement has ended its whole transaction."""

CURSOR_CLOSED = "It was closed by a later query, the end of its transaction or its time limit."
"""The hint by which a driver recognizes that a cursor has expired."""

TEMPORARY_LOST = "Create it again, or drop it."
"""The hint by which a driver recognizes that a temporary table or view was lost."""

LOCK_RELEASED = "the transaction does not hold the write lock"
"""The answer to a write of a deferred transaction that runs on a snapshot."""

SLOW_FUNCTION = "the client's functions kept the write lock for too long"

FUNCTIONS_MAX = 1000
FUNCTION_ARGUMENTS_MAX = 1000
NAME_CHARS_MAX = 255
"""The limit on the name of a client's function or temporary table."""
TEMPORARY_NAMES_MAX = 256
"""The limit on the temporary tables and views of one connection."""

VALUE_BYTES_MAX = 8 << 20
"""The size limit of a value or row, which must fit in one record with its old image."""

# The hint by which a driver recognizes that a request was too large.
SMALLER_PARTS = "Send it in smaller parts."

NONCE_BYTES = 16
KEY_BYTES_MAX = 200

INTEGER_MIN = -(2**63)
INTEGER_MAX = 2**63 - 1

if TYPE_CHECKING:
    type Value = int | float | str | bytes | None
else:
    Value = Any  # msgspec cannot tell str from bytes in a union: `_check_values` does.
type Parameters = list[Value] | dict[str, Value]
type Row = tuple[Value, ...]
type Name = Annotated[str, msgspec.Meta(max_length=NAME_CHARS_MAX)]


class ServerRole(Enum):
    """The server's role when it sends its greeting."""

    PRIMARY = "primary"
    """The server has writes enabled."""
    REPLICA = "replica"
    """The server accepts only reads."""


class Access(Enum):
    """The kind of transaction that a request begins."""

    NONE = ""
    """Begin none. Outside a transaction, the request commits by itself."""
    WRITE = "write"
    """The transaction holds the only writer until it ends."""
    READ = "read"
    """All reads in the transaction use one snapshot."""


class Branch(Enum):
    """The error's class in `primacy.errors`, which determines whether a retry is safe."""

    UNAVAILABLE = "unavailable"
    NOT_PRIMARY = "not-primary"
    """This server is not the primary. The request may succeed at `Failure.leader`."""
    OUTCOME_UNKNOWN = "outcome-unknown"
    CONFLICT = "conflict"
    REJECTED = "rejected"


class Kind(Enum):
    """The error's PEP 249 class, if SQLite's result code does not determine it."""

    BY_CODE = ""
    PROGRAMMING = "programming"
    DATA = "data"
    NOT_SUPPORTED = "not-supported"
    INTERNAL = "internal"


class ConnectionState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What SQLite keeps per connection. The driver carries it over to the next server."""

    last_rowid: Annotated[int, msgspec.Meta(le=INTEGER_MAX)] = 0
    changes: Annotated[int, msgspec.Meta(ge=0, le=2**62)] = 0
    total_changes: Annotated[int, msgspec.Meta(ge=0, le=2**62)] = 0
    pragmas: Annotated[dict[str, int], msgspec.Meta(max_length=64)] = {}
    """The pragmas that the client has set. Never modified in place."""
    temporary: Annotated[tuple[Name, ...], msgspec.Meta(max_length=2 * TEMPORARY_NAMES_MAX)] = ()
    """The names of its temporary tables and views, before and within the open transaction.

    Further entries describe the rest of its temporary database, and only a server reads them.
    """


CASE_SENSITIVE_LIKE = "case_sensitive_like"
QUERY_FLAGS = (CASE_SENSITIVE_LIKE, "skip_views", "strict_quotes_ddl", "strict_quotes_dml")
"""The pragmas that change what a query means."""


def affects_queries(state: ConnectionState) -> bool:
    """Whether a query could give another result on a connection that lacks this state."""
    pragmas = state.pragmas
    return bool(state.temporary or (pragmas and any(map(pragmas.get, QUERY_FLAGS))))


FOREIGN_KEYS = "foreign_keys"
DEFER = "defer_foreign_keys"


TIME_LIMIT = "time_limit_s"
TIME_LIMIT_MAX_S = 86_400


def raised_limit_s(state: ConnectionState, limit_s: float) -> float:
    """A time limit, as far as the client has raised it with `PRAGMA time_limit_s`."""
    wanted_s = state.pragmas.get(TIME_LIMIT)
    return limit_s if wanted_s is None else max(limit_s, min(wanted_s, TIME_LIMIT_MAX_S))


def after_transaction(state: ConnectionState) -> ConnectionState:
    """A client's state once its transaction has ended."""
    if DEFER not in state.pragmas:
        return state
    kept = {name: value for name, value in state.pragmas.items() if name != DEFER}
    return msgspec.structs.replace(state, pragmas=kept)


class Description(msgspec.Struct, frozen=True, array_like=True):
    """What SQLite knows about a statement without running it."""

    parameters: list[str | None]
    """Each parameter's name with its prefix (`:a`, `?2`), or None for a plain `?`."""
    columns: list[str]
    types: list[str | None]
    """Each column's declared type, or None for an expression."""
    is_readonly: bool
    is_explain: bool


# Login messages from the server


class Greeting(msgspec.Struct, omit_defaults=True, frozen=True, array_like=True, tag="greeting"):
    version: int
    cluster: str
    database: str
    node: str
    epoch: int
    """The epoch of the newest record in the server's log."""
    role: ServerRole
    leader: str
    """The primary's SQL address as HOST:PORT, or "" if it is unknown."""
    nonce: bytes
    needs_login: bool
    offers_tls: bool = False
    """The client may answer with a TLS handshake, after which the server greets it again."""
    newest: int = 1
    """The server speaks the versions from `version` to this one; the client's `Login` chooses."""
    can_settle: bool = False
    """The server understands `Settle`. The driver refuses one that does not."""


class Challenge(msgspec.Struct, frozen=True, array_like=True, tag="challenge"):
    salt: bytes
    iterations: int


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag="welcome"):
    signature: bytes
    """Proves that the server has the user's verifier. Empty if no login is needed."""
    address: str = ""
    """For a client behind a router: the server's own HOST:PORT."""
    ticket: bytes = b""
    """Lets one more connection join this session, with `Attach`."""


# Messages from the client


class Login(msgspec.Struct, frozen=True, array_like=True, tag="login"):
    version: int
    database: str
    """If empty, any database name is accepted."""
    user: str
    nonce: bytes


class Proof(msgspec.Struct, frozen=True, array_like=True, tag="proof"):
    proof: bytes


class Attach(msgspec.Struct, frozen=True, array_like=True, tag="attach"):
    """Sent instead of `Login`. Each response then uses the connection of the latest request."""

    ticket: bytes


class Statement(msgspec.Struct, frozen=True, array_like=True):
    sql: str
    rows: list[Parameters]
    """One row of parameters per execution. Use `[[]]` for a statement without parameters."""


type FunctionKind = Literal["scalar", "aggregate", "window"]
type Method = Literal["call", "step", "inverse", "value", "finalize"]

OPERATORS = {"like": (2, 3), "regexp": (2,)}
"""The only functions of the server that a client can replace, and their numbers of arguments."""


class Function(msgspec.Struct, frozen=True, array_like=True):
    """A SQL function that runs in the client."""

    name: Name
    argument_count: Annotated[int, msgspec.Meta(ge=-1, le=FUNCTION_ARGUMENTS_MAX)]
    """-1 for any number."""
    kind: FunctionKind
    is_deterministic: bool


class Run(msgspec.Struct, frozen=True, array_like=True, tag="run"):
    """Run statements atomically, after beginning a transaction if `begin` is set.

    Outside a transaction they commit together. Inside one, a failure undoes only this request.
    """

    number: int
    """Identifies the request. Its response has the same number."""
    statements: list[Statement]
    begin: Access = Access.NONE
    is_read: bool = False
    """Reject the request if it would write."""
    after: str = ""
    """A token. The request waits until that transaction is visible."""
    fresh_ms: int | None = None
    """For a read, how far the server may lag behind the primary."""
    within_ms: int = 30_000
    """The request is not started once it has been queued for this long."""
    key: str = ""
    """An idempotency key (see `tokens.py`). Not allowed in an explicit transaction."""
    state: ConnectionState | None = None
    """Replaces the session's state. Sent after a reconnection."""
    describe: bool = False
    """Describe the only statement. It has no rows of parameters, so no release runs it."""
    is_deferred: bool = False
    """Neither this request nor its transaction so far writes, so a snapshot can serve them."""
    functions: Annotated[tuple[Function, ...], msgspec.Meta(max_length=FUNCTIONS_MAX)] = ()
    """The client's functions that these statements may call."""
    wants_progress: bool = False
    """Send `Progress` for this request, and for each `End` and `Fetch` that follows it."""
    read_at: int | None = None
    """The log index of an unfinished query. A write is refused if later records change data."""


class End(msgspec.Struct, frozen=True, array_like=True, tag="end"):
    """Commit or roll back the open transaction."""

    number: int
    is_commit: bool


class Fetch(msgspec.Struct, frozen=True, array_like=True, tag="fetch"):
    """Ask for the next page of a result's rows."""

    number: int
    cursor: int
    rows_max: int = PAGE_ROWS_MAX


class Settle(msgspec.Struct, frozen=True, array_like=True, tag="settle"):
    """End other sessions. The primary answers when their writes are visible or never will be."""

    number: int
    sessions: list[bytes]
    """The nonces of their greetings."""
    within_ms: Annotated[int, msgspec.Meta(ge=0)]


class CloseCursor(msgspec.Struct, frozen=True, array_like=True, tag="close-cursor"):
    """Discard the remaining rows of a result. It has no response."""

    cursor: int


class Cancel(msgspec.Struct, frozen=True, array_like=True, tag="cancel"):
    """Dequeue or interrupt the request with this number. That request still gets a response."""

    number: int


class Return(msgspec.Struct, frozen=True, array_like=True, tag="return"):
    """The answer to a `Call`: the result of its last invocation, or its first error."""

    serial: int
    value: Value = None
    error: Annotated[str, msgspec.Meta(max_length=1000)] = ""
    is_too_big: bool = False


# Responses


class Invocation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    function: int
    """An index into `Run.functions`."""
    method: Method
    arguments: Row
    instance: int = 0
    """Tells the groups of an aggregate apart."""


class Call(msgspec.Struct, frozen=True, array_like=True, tag="call"):
    """Asks the client to run its functions. The request continues when it has answered."""

    serial: int
    invocations: list[Invocation]


class Progress(msgspec.Struct, frozen=True, array_like=True, tag="progress"):
    """The outstanding request is advancing, or is waiting for the writer behind one that is."""


class Done(msgspec.Struct, frozen=True, array_like=True, tag="done"):
    """The result of a request's last statement."""

    number: int
    columns: list[str] | None
    """None if the statement has no result columns."""
    rows: list[Row]
    cursor: int
    """The cursor from which to fetch more rows, or 0 if there are none."""
    rows_affected: int
    """-1 for a kind of statement that does not change rows."""
    last_rowid: int
    token: str
    """The commit's token, or a lower bound on what a read saw, as `node@epoch:index`."""
    is_in_transaction: bool
    state: ConnectionState | None = None
    """The session's new state, or None if it has not changed."""
    types: list[str | None] | None = None
    """The declared type of each column."""
    description: Description | None = None
    commit_count: int | None = None
    """For a deferred request, a lower bound on how many of this server's commits it sees."""
    has_written: bool = False
    """`token` names this client's own commit of changed data."""


class Failure(msgspec.Struct, frozen=True, array_like=True, tag="failure"):
    number: int
    """The request's number, or 0 for an error after which the server closes the connection."""
    branch: Branch
    what: str
    hint: str
    code: int = 0
    """SQLite's extended result code, or 0 if the error did not come from SQLite."""
    name: str = ""
    """The error's symbolic name, such as SQLITE_BUSY."""
    kind: Kind = Kind.BY_CODE
    leader: str = ""
    is_in_transaction: bool = False
    state: ConnectionState | None = None
    last_received: int | None = None
    """With number 0: the session has ended, and no request with a higher number will run."""


type Request = Run | End | Fetch | Settle
type FromClient = Login | Proof | Attach | Request | CloseCursor | Cancel | Return
type FromServer = Greeting | Challenge | Welcome | Done | Failure | Call | Progress


_encoder = msgspec.msgpack.Encoder()
_from_client: msgspec.msgpack.Decoder[FromClient] = msgspec.msgpack.Decoder(FromClient)
_from_server: msgspec.msgpack.Decoder[FromServer] = msgspec.msgpack.Decoder(FromServer)


def frame_of(message: FromClient | FromServer, *, size_max: int = ANSWER_BYTES_MAX) -> bytes:
    """Encode a message as a frame. Raises `Rejected` if it exceeds `size_max`."""
    return encode_frame(_encoder.encode(message), size_max=size_max)


def from_client(payload: bytes) -> FromClient:
    """Decode a client's message. Raises `Corrupt` if it is malformed or exceeds a limit."""
    message = _decoded(payload, _from_client)
    if isinstance(message, Run):
        excess = excess_of(message)
        if excess is not None:
            raise Corrupt(excess, hint=SMALLER_PARTS)
        _check_values(message.statements)
    elif isinstance(message, Return):
        _check_values([Statement("", [[message.value]])])
    return message


def from_server(payload: bytes) -> FromServer:
    """Decode a server's message. Raises `Corrupt` if it is malformed."""
    return _decoded(payload, _from_server)


def login_transcript(greeting: Greeting, login: Login, challenge: Challenge) -> bytes:
    """The login transcript that both ends sign."""
    return _encoder.encode(
        (
            greeting.cluster,
            greeting.node,
            greeting.nonce,
            login.database,
            login.user,
            login.nonce,
            challenge.salt,
            challenge.iterations,
        )
    )


def _decoded[M](payload: bytes, decoder: msgspec.msgpack.Decoder[M]) -> M:
    try:
        return decoder.decode(payload)
    except (msgspec.DecodeError, msgspec.ValidationError, UnicodeDecodeError) as error:
        raise Corrupt(
            f"a message cannot be read: {error}",
            hint="Run the same release on both ends, and check that the port is primacy's.",
        ) from error


def excess_of(message: Run) -> str | None:
    """Describe the limit that a request exceeds, or return None."""
    executions = longest = 0
    for each in message.statements:
        executions += len(each.rows)
        longest = len(each.sql) if len(each.sql) > longest else longest
    is_within = len(message.statements) <= STATEMENTS_MAX and executions <= EXECUTIONS_MAX
    if is_within and longest <= SQL_BYTES_MAX and len(message.key) <= KEY_BYTES_MAX:
        return None
    for what, count, limit in (
        ("statements", len(message.statements), STATEMENTS_MAX),
        ("rows of parameters", executions, EXECUTIONS_MAX),
        ("characters in one statement", longest, SQL_BYTES_MAX),
        ("characters in its idempotency key", len(message.key), KEY_BYTES_MAX),
    ):
        if count > limit:
            return f"a request has {count} {what}, the limit is {limit}"
    return None


_VALUE_TYPES = frozenset({int, float, str, bytes, type(None)})


def _check_values(statements: list[Statement]) -> None:
    for statement in statements:
        for row in statement.rows:
            for value in row.values() if isinstance(row, dict) else row:
                if type(value) not in _VALUE_TYPES or (
                    type(value) is int and not INTEGER_MIN <= value <= INTEGER_MAX
                ):
                    raise Corrupt(
                        f"SQLite cannot store a parameter of type {type(value).__name__}",
                        hint="Values are null, 64-bit integers, floats, strings and bytes.",
                    )
