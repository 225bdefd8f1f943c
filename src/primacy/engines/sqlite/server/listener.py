"""The SQL port: greeting, optional TLS, login and framing.

The server speaks first. An invalid or oversized message, or a late login, gets an error and closes
only that connection.

1. The server sends a `Greeting` with its role. A router first sends a PROXY header with the
   client's address.
2. If the client starts TLS, it is greeted again.
3. The client sends `Login`, and answers any `Challenge` with the `Proof` of its password.
4. After `Welcome`, its messages go to a `Session`.

A client that came through a router also gets a *ticket*. With it, a direct connection can `Attach`
to the same session without a login (see `driver/direct.py`).
"""

import asyncio
import hashlib
import socket
from collections.abc import Callable, Mapping
from pathlib import Path
from types import TracebackType
from typing import cast

import msgspec

from primacy.engines.sqlite.server.session import Session, SessionContext
from primacy.engines.sqlite.server.spec import Spec
from primacy.engines.sqlite.users import User, UserTable
from primacy.errors import PrimacyError, Rejected
from primacy.model import Address
from primacy.net.allowed import HINT, AllowedClients, refusal_for
from primacy.net.backlog import PIECE_BYTES, Backlog
from primacy.net.network import Admit, peer_address
from primacy.net.proxy import Ends, header_in
from primacy.net.silence import SilenceWatch
from primacy.net.tls import SNIFF_BYTES, Kind, TlsSession, is_client_hello
from primacy.net.tls_transport import TlsTransport, identity_of
from primacy.net.unix_users import ANYONE, GONE, UNIX_USERS_HINT
from primacy.net.versions import Versions
from primacy.sqlwire.protocol import (
    LOGIN_BYTES_MAX,
    NONCE_BYTES,
    PROTOCOL_VERSION,
    REQUEST_BYTES_MAX,
    Attach,
    Branch,
    Challenge,
    End,
    Failure,
    Fetch,
    FromClient,
    FromServer,
    Greeting,
    Login,
    Proof,
    Run,
    ServerRole,
    Settle,
    Welcome,
    frame_of,
    from_client,
    login_transcript,
)
from primacy.sqlwire.scram import Verifier, signature_for, unknown_user
from primacy.telemetry import Event, Sink
from primacy.wire import FrameDecoder

VERSIONS = Versions("SQL", PROTOCOL_VERSION, PROTOCOL_VERSION)

USERS_CHECK_S = 0.5

WRITE_BUFFER_MAX = 1 << 20
"""While a connection has more unsent data than this, its requests are not processed."""

CLIENT_SILENT_S = 30.0
"""How long a client's host may leave packets unanswered before its connection is aborted.

The client's transactions and cursors do not depend on this, since they have their own timeouts.
"""

LINGER_S = 1.0
"""How long a former primary ignores requests before it closes a connection.

A request that met a closed socket would cause a reset, which can overtake the last message.
"""

_REQUESTS = (Run, End, Fetch, Settle)


class Connection(asyncio.Protocol):
    """One client's connection, which passes through these stages:

    1. Opening, while `_head` is not None: the first bytes may be a PROXY header or begin TLS.
    2. Login, while `_session` is None: `_login` and `_challenge` are set as they are exchanged.
    3. Serving: requests go to `_session`. The routed and the direct connection of one session are
       *twins*. The routed one has the `_ticket`, and ends the other when it ends.
    4. Lingering after a demotion, once `_close_timer` is set: all input is ignored.

    In an error for the client, the `Branch` is the error's class, which says if a retry is safe.
    """

    def __init__(self, listener: SqlListener) -> None:
        self._listener = listener
        self._transport: asyncio.Transport | None = None
        self._decoder = FrameDecoder(size_max=REQUEST_BYTES_MAX)
        self._backlog: Backlog | None = None
        """Received messages that are being worked through while reading is paused, or None."""
        self._is_slow = False
        """Whether too much unsent data has built up. See `WRITE_BUFFER_MAX`."""
        self._head: bytes | None = b""
        """Buffered bytes that may be a PROXY header, or None once past that stage."""
        self._greeting: Greeting | None = None
        self._login: Login | None = None
        self._challenge: Challenge | None = None
        self._session: Session | None = None
        self._login_timer: asyncio.TimerHandle | None = None
        self._close_timer: asyncio.TimerHandle | None = None
        self._silence: SilenceWatch
        self.client = ""
        """The client's address, for the log."""
        self._user: User | None = None
        """The verifier and rights with which the client logged in, or None without a password."""
        self._may_expect_tls = False
        """Whether the client may be in its TLS handshake, where it cannot read a plain message."""
        self._is_proxied = False
        """Whether the check for a PROXY header is over. It is also true if there was none."""
        self._is_routed = False
        """Whether there was such a header, so that the client came through a router."""
        self._ticket = b""
        """Empty except on the routed connection that began the session."""
        self._twin: Connection | None = None
        """The session's other connection: one comes through a router, and one directly."""

    # asyncio callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast(asyncio.Transport, transport)  # uvloop's is not a subclass.
        self._transport = transport
        sock = transport.get_extra_info("socket")
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._silence = SilenceWatch(sock, CLIENT_SILENT_S, transport.abort)
        transport.set_write_buffer_limits(high=WRITE_BUFFER_MAX)
        self.client = peer_address(transport)
        peer, local = (transport.get_extra_info(each) for each in ("peername", "sockname"))
        if peer and local and not self._listener.clients.admits(Ends(peer, local)):
            self._listener.note("sql-client-refused", self.client, refusal_for(peer[0]))
            self._refuse(Branch.REJECTED, refusal_for(peer[0]), HINT)
            return
        if refusal := self._listener.unix_users.refusal(transport):
            if refusal == GONE:
                transport.close()
            else:
                self._reject(Rejected(refusal, hint=UNIX_USERS_HINT))
            return
        refusal = self._listener.admit(self)
        if refusal:
            self._refuse(Branch.UNAVAILABLE, refusal, "Try again later, or raise connections_max.")
            return
        self._greet()
        self._may_expect_tls = self._listener.network.tls is not None
        loop = asyncio.get_running_loop()
        self._login_timer = loop.call_later(self._listener.login_s, self._on_silence)

    def connection_lost(self, _error: Exception | None) -> None:
        self._transport = None
        for timer in (self._login_timer, self._close_timer):
            if timer is not None:
                timer.cancel()
        self._listener.tickets.pop(self._ticket, None)
        # The session ends with its routed connection, which has the ticket, or with the one that
        # has sent the latest request, which is `session.client`.
        if self._session is not None and (self._ticket or self._session.client is self):
            self._session.leave()
            if self._twin is not None:
                self._twin.close()
        self._listener.forget(self)

    def pause_writing(self) -> None:
        self._is_slow = True
        if self._transport is not None:
            self._transport.pause_reading()
        if self._session is not None:
            self._session.wait_for_client(is_slow=True)

    def resume_writing(self) -> None:
        self._is_slow = False
        if self._transport is not None and self._backlog is None:
            self._transport.resume_reading()
        if self._session is not None:
            self._session.wait_for_client(is_slow=False)

    def data_received(self, data: bytes) -> None:
        if self._close_timer is not None:  # The connection is only lingering.
            return
        try:
            if self._head is not None:
                data = self._behind_header(data)
            payloads = self._decoder.feed(data)
            if self._transport is None or self._transport.is_closing():
                return
            # Much input is handled over several turns of the event loop, so that other clients and
            # timers are not kept waiting.
            if len(payloads) > 1 or len(data) > PIECE_BYTES:
                self._transport.pause_reading()
                self._backlog = Backlog(self._transport, payloads, self._receive, self._end_backlog)
                self._backlog.work()
            elif payloads:
                self._receive(payloads[0])
            if self._session is None:
                # Before the login, even an incomplete message must stay within a small limit.
                self._check_size(self._decoder.buffered_bytes)
        except PrimacyError as error:
            self._reject(error)

    def _receive(self, payload: bytes) -> None:
        if self._close_timer is not None:
            return
        try:
            if (session := self._session) is None:
                self._check_size(len(payload))
            message = from_client(payload)
            if session is not None and isinstance(message, _REQUESTS):
                session.client = self  # Of two twins, the one that has asked gets the answer.
                session.on_message(message)
            else:
                self._on_message(message)
        except PrimacyError as error:
            self._reject(error)

    def _end_backlog(self) -> None:
        self._backlog = None
        if self._transport is not None and not self._transport.is_closing() and not self._is_slow:
            self._transport.resume_reading()

    def _reject(self, error: PrimacyError) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._listener.note("sql-client-refused", self.client, error.what)
            self._refuse(Branch.REJECTED, error.what, error.hint)

    # Called by the session

    def send(self, frame: bytes) -> None:
        if self._transport is not None:
            self._transport.write(frame)
            self._silence.note_write()

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()

    def cut(self, reason: str) -> None:
        """Abort the connection and discard unsent data."""
        if self._transport is not None:
            self._listener.note("sql-client-cut", self.client, reason)
            self._transport.abort()

    def end(self, branch: Branch, what: str, hint: str) -> None:
        """Close the session's connections with an error, at shutdown or demotion.

        `branch` is the class of the error. A `Failure` with the number 0 concerns the whole
        connection.

        After a demotion, the error also names the last request that was received, and the
        connection stays open for `LINGER_S`.
        """
        session = self._session
        if session is None or branch is not Branch.NOT_PRIMARY:
            self._refuse(branch, what, hint)
        elif self._transport is not None and self._close_timer is None:
            session.leave()
            leader, last = self._listener.leader, session.last_received
            self._send(Failure(0, branch, what, hint, leader=leader, last_received=last))
            self._close_timer = asyncio.get_running_loop().call_later(LINGER_S, self.close)
        # Only the routed connection passes this on, so that the twins do not call each other.
        if self._twin is not None and self._ticket:
            self._twin.end(branch, what, hint)

    def _behind_header(self, data: bytes) -> bytes:
        """Consume any PROXY header and start TLS if asked. Returns the bytes left to decode."""
        if self._head is None:
            return data
        self._head += data
        if not self._is_proxied:
            # None means that more bytes are needed. Without a header, the result is ("", 0).
            header = header_in(self._head)
            if header is None:
                return b""
            client_address, header_bytes = header
            self.client = client_address or self.client
            self._is_routed = header_bytes > 0
            self._head = self._head[header_bytes:]
            self._is_proxied = True
        # Wait for enough bytes to tell a TLS handshake from a plain message.
        if len(self._head) < SNIFF_BYTES:
            return b""
        rest, self._head = self._head, None
        tls = self._listener.network.tls
        if tls is None or self._transport is None or not is_client_hello(rest):
            self._may_expect_tls = False
            return rest
        session = TlsSession(tls, is_server=True)
        TlsTransport(session, self._on_tls, self._on_tls_failure).take_over(self._transport, rest)
        return b""

    def _on_tls(self, transport: TlsTransport) -> None:
        transport.set_protocol(self)
        self._may_expect_tls = False
        self._transport = transport
        self._greet()

    def _on_tls_failure(self, error: Exception) -> None:
        self._listener.note("sql-client-refused", self.client, str(error))
        self.connection_lost(error)

    @property
    def _lacks_tls(self) -> bool:
        return self._listener.network.requires_tls and not isinstance(self._transport, TlsTransport)

    def _greet(self) -> None:
        greeting = self._listener.greeting()
        if self._lacks_tls:
            # Hide the cluster's details until TLS has begun. Claiming to be the primary makes a
            # client without TLS try to log in here, and so learn that it needs TLS.
            greeting = msgspec.structs.replace(
                greeting, cluster="", database="", epoch=0, leader="", role=ServerRole.PRIMARY
            )
        self._greeting = greeting
        self._send(greeting)

    def report_progress(self, *, is_writer_advancing: bool) -> None:
        if self._session is not None:
            self._session.report_progress(is_writer_advancing=is_writer_advancing)

    def check_user(self) -> None:
        """Close the connection if its user was removed, or its password or rights changed."""
        if self._login is None or (at_login := self._user) is None:
            return
        user = self._listener.users.get(self._login.user)
        if (
            user is None
            or (user.is_read_only, user.feed) != (at_login.is_read_only, at_login.feed)
            or at_login.verifier not in user.verifiers
        ):
            self.cut(f"user {self._login.user} was changed or removed")

    def _check_size(self, size: int) -> None:
        if self._session is None and size > LOGIN_BYTES_MAX:
            raise Rejected(
                f"{size} bytes before the login, at most {LOGIN_BYTES_MAX} are read",
                hint="Log in first, and check that the client speaks this protocol.",
            )

    def _on_message(self, message: FromClient) -> None:
        match message:
            case Attach() if self._login is None and self._session is None:
                self._on_attach(message)
            case Login() if self._login is None and self._session is None:
                self._on_login(message)
            case Proof() if self._challenge is not None and self._session is None:
                self._on_proof(message)
            case Login() | Proof() | Attach():
                raise Rejected("a second login on one connection", hint="Open another one.")
            case _ if self._session is None:
                raise Rejected("a request before the login", hint="Log in first.")
            case _:
                self._session.on_message(message)

    def _on_login(self, login: Login) -> None:
        self._login = login
        if self._lacks_tls:
            raise Rejected("this server requires TLS", hint="Add ?tls_ca=PATH/ca.crt to the URL.")
        self._listener.check_login(login)
        verifier = self._listener.verifier_of(login.user)
        peer_cert = identity_of(self._transport) if self._transport else None
        # No password is needed if the server requires no login. Nor is it if the client gives no
        # user name and has the certificate of a node, an administrator or a database server.
        if verifier is None or (peer_cert and peer_cert.kind is not Kind.USER and not login.user):
            self._welcome(b"")
            return
        if not self._listener.has_current_users:
            what = "this node does not have the current list of users yet"
            self._refuse(Branch.UNAVAILABLE, what, "Try again when it has reached the store.")
            return
        self._challenge = Challenge(verifier.salt, verifier.iterations)
        self._send(self._challenge)

    def _on_proof(self, proof: Proof) -> None:
        """Check the proof against each of the user's valid passwords, and welcome or reject."""
        login = self._login
        challenge = self._challenge
        greeting = self._greeting
        if login is None or challenge is None or greeting is None:
            return  # Unreachable: a challenge follows the greeting and the login.
        verifier = self._listener.verifier_of(login.user)
        # An unknown user gets a decoy verifier, which matches no password. The refusal then does
        # not reveal which users exist.
        user = self._listener.users.get(login.user) or (User(verifier) if verifier else None)
        transcript = login_transcript(greeting, login, challenge)
        signature = None
        # A user has two verifiers while a previous password still works.
        for each in user.verifiers if user else ():
            if user and (matched := signature_for(each, proof.proof, transcript=transcript)):
                signature, self._user = matched, user._replace(verifier=each)
        if signature is None and not login.user:
            raise Rejected(
                "this server requires a user name",
                hint="Name one in the URL: primacy://USER:PASSWORD@HOST/DATABASE.",
            )
        if signature is None:
            raise Rejected(
                f"wrong user or password for {login.user!r}",
                hint="Check both; `primacy user list` shows the users.",
            )
        self._welcome(signature)

    def _welcome(self, signature: bytes) -> None:
        """Begin the session. `signature` is the server's own proof, or empty without a password."""
        if self._login_timer is not None:
            self._login_timer.cancel()
        nonce = self._greeting.nonce if self._greeting else b""
        context = self._listener.context
        self._session = Session(self, context, nonce, user=self._user)
        if self._is_routed:
            self._ticket = self._listener.new_ticket(self)
        # With a ticket, the client also gets the address for its direct connection.
        self._send(Welcome(signature, self._listener.address if self._ticket else "", self._ticket))

    def _on_attach(self, attach: Attach) -> None:
        """Join this direct connection to the session of a ticket, which can be used only once."""
        first = None if self._lacks_tls else self._listener.tickets.pop(attach.ticket, None)
        if first is None:
            raise Rejected("unknown session ticket", hint="Log in instead.")
        if self._login_timer is not None:
            self._login_timer.cancel()
        self._twin, self._session = first, first.share_session(self)
        self._listener.forget(self)  # The session counts once, and ends with its first connection.
        self._send(Welcome(b""))

    def share_session(self, twin: Connection) -> Session | None:
        self._twin = twin
        return self._session

    def _on_silence(self) -> None:
        self._refuse(
            Branch.UNAVAILABLE,
            f"no login within {self._listener.login_s:.0f} s",
            "Log in at once after the greeting.",
        )

    def _refuse(self, branch: Branch, what: str, hint: str) -> None:
        """Close the connection, with an error if the client can read one."""
        if self._transport is not None:
            if not self._may_expect_tls:
                self._send(Failure(0, branch, what, hint, leader=self._listener.leader))
            self._transport.close()

    def _send(self, message: FromServer) -> None:
        self.send(frame_of(message))


class SqlListener:
    """Accepts and authenticates clients while used as an async context manager."""

    def __init__(
        self,
        spec: Spec,
        users: Mapping[str, Verifier] | None,
        context: SessionContext,
        *,
        nonce: Callable[[int], bytes],
        events: Sink,
    ) -> None:
        """If `users` is None, clients need not log in unless TLS is required."""
        self.context = context
        self.login_s = spec.limits.login_s
        self.refused_count = 0
        self.address = str(Address(spec.host, spec.port))
        self.tickets: dict[bytes, Connection] = {}
        """The routed connection of each ticket that has not been used yet."""
        self._spec = spec
        self.network = spec.network
        self._needs_login = users is not None or spec.network.requires_tls
        self.unix_users = ANYONE if self._needs_login else spec.network.unix_users
        self._table = UserTable(dict(users or {}), spec.user_changes_path)
        self.clients = AllowedClients(Path(spec.allowed_path) if spec.allowed_path else None)
        self._users_timer: asyncio.TimerHandle | None = None
        self._nonce = nonce
        self._events = events
        self._secret = hashlib.sha256(nonce(NONCE_BYTES)).digest()
        """The key from which the decoy verifiers of unknown users are derived."""
        self._connections: set[Connection] = set()
        self._server: asyncio.Server | None = None

    @property
    def leader(self) -> str:
        return self.context.state.leader

    def admit(self, connection: Connection) -> str:
        """Register a connection and return "", or return the reason for refusing it."""
        if self.context.state.refusal:
            return self.context.state.refusal
        if len(self._connections) >= self._spec.limits.connections_max:
            self.refused_count += 1
            return f"{len(self._connections)} clients are connected, which is the limit"
        self._connections.add(connection)
        return ""

    def new_ticket(self, connection: Connection) -> bytes:
        ticket = self._nonce(2 * NONCE_BYTES)
        self.tickets[ticket] = connection
        return ticket

    def forget(self, connection: Connection) -> None:
        self._connections.discard(connection)

    def greeting(self) -> Greeting:
        state = self.context.state
        # `may_answer` checks that a primary's lease has not run out.
        is_open = state.role is ServerRole.PRIMARY and state.may_answer()
        return Greeting(
            VERSIONS.oldest,  # The client chooses a version between this and the newest.
            self._spec.cluster,
            self._spec.database,
            self._spec.node,
            state.applied.epoch,
            ServerRole.PRIMARY if is_open else ServerRole.REPLICA,
            state.leader,
            self._nonce(NONCE_BYTES),
            self._needs_login,
            self.network.tls is not None,  # Whether TLS is offered.
            VERSIONS.newest,
            can_settle=True,
        )

    def check_login(self, login: Login) -> None:
        VERSIONS.agree(login.version)
        if login.database not in ("", self._spec.database):
            raise Rejected(
                f"there is no database {login.database!r} here",
                hint=f"This server has {self._spec.database!r}.",
            )

    def verifier_of(self, user: str) -> Verifier | None:
        """The user's verifier. An unknown user gets a decoy, or None if no login is needed."""
        self._reload_users()
        if user in self.users:
            return self.users[user].verifier
        return unknown_user(user, secret=self._secret) if self._needs_login else None

    @property
    def users(self) -> Mapping[str, User]:
        return self._table.users

    @property
    def has_current_users(self) -> bool:
        return self._table.is_current

    def connection_count(self) -> int:
        return len(self._connections)

    def _reload_users(self) -> None:
        if self._table.reload():
            for connection in self._connections.copy():
                connection.check_user()

    def _watch_users(self) -> None:
        self._users_timer = asyncio.get_running_loop().call_later(USERS_CHECK_S, self._watch_users)
        self._reload_users()

    def note(self, name: str, client: str, reason: str) -> None:
        """Log an event about a client, and count it if it is a refusal."""
        self.refused_count += name == "sql-client-refused"
        self._events(Event(name, {"client": client, "why": reason[:200]}))

    def report_progress(self, *, is_writer_advancing: bool) -> None:
        for connection in self._connections.copy():
            connection.report_progress(is_writer_advancing=is_writer_advancing)

    def end_all(self, branch: Branch, what: str, hint: str) -> None:
        for connection in self._connections.copy():
            connection.end(branch, what, hint)

    async def __aenter__(self) -> SqlListener:
        address = Address(self._spec.host, self._spec.port)
        # UNWRAPPED accepts plain TCP, since `Connection` starts TLS itself after the greeting.
        self._server = await self.network.listen(
            address, lambda: Connection(self), name="SQL", admit=Admit.UNWRAPPED
        )
        self._watch_users()
        return self

    async def __aexit__(
        self,
        _kind: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        if self._users_timer is not None:
            self._users_timer.cancel()
        if self._server is not None:
            self._server.close()
        self.end_all(Branch.UNAVAILABLE, "the server stops", "Connect again.")
