"""One worker process of the gateway, with a thread for each connection.

The gateway speaks PostgreSQL's protocol in front of the shards. A `Place` is what a worker
inherits: the listening socket, its `index`, the shared `counts` of every worker's sessions, and
their `inboxes`, each a pair of a receiving and a sending socket for cancel requests. `Scopes` has
the plans that sessions share. A `Conversation` runs one client's protocol after its login.
"""

import hmac
import secrets
import socket
import sys
import threading
import traceback
from contextlib import closing, suppress
from dataclasses import replace

from primacy.errors import PrimacyError
from primacy.gateway.postgresql.authorities import Authorities
from primacy.gateway.postgresql.client import Client, ClientGone
from primacy.gateway.postgresql.database import Database
from primacy.gateway.postgresql.errors import SqlError, response
from primacy.gateway.postgresql.login import ask_for_password, connector
from primacy.gateway.postgresql.place import Place
from primacy.gateway.postgresql.protocol import Conversation
from primacy.gateway.postgresql.shared import Scopes
from primacy.net.keepalive import Keepalive, set_keepalive
from primacy.routing.pgwire import messages
from primacy.routing.pgwire.blocking import BlockingLink, TooLong, complete
from primacy.routing.pgwire.frontend import Frontend
from primacy.routing.pgwire.messages import Auth, Cancel, Startup
from primacy.runtime.freezes import ClientInput, freeze_watch
from primacy.sharding.client.maps import subscribe
from primacy.sharding.client.options import options_of
from primacy.sharding.sessions.base import pause
from primacy.telemetry import Event

MESSAGE_BYTES_MAX = 64 << 20
LOGIN_WITHIN_S = 10
LOGINS_MAX = 200
"""How many connections to one worker may be logging in. Further ones wait to be accepted."""
KEEPALIVE_S = 60
SWITCH_INTERVAL_S = 0.001
"""How long a busy session keeps the GIL from another, which needs it again after every read."""


class Worker:
    def __init__(self, place: Place) -> None:
        self._place = place
        self._settings = place.settings
        options = options_of(place.settings.url, {})
        self._maps = subscribe(options.url.store, options.connect_timeout_s)
        url = replace(options.url, find_authority=Authorities(self._maps.watcher).find)
        self._options = replace(options, url=url)
        self._scopes = Scopes(self._options.query_memory_bytes)
        self._logins = threading.Semaphore(LOGINS_MAX)
        self._lock = threading.Lock()
        self._sessions: dict[bytes, tuple[bytes, Conversation]] = {}
        """By the process ID of their cancel keys, each with the whole key."""

    def serve(self) -> None:
        sys.setswitchinterval(SWITCH_INTERVAL_S)
        # Start the process's watch for freezes before the first client arrives.
        freeze_watch()
        threading.Thread(target=self._receive_cancels, daemon=True).start()
        while True:
            self._logins.acquire()
            try:
                connected, _ = self._place.listener.accept()
                threading.Thread(target=self._serve, args=(connected,), daemon=True).start()
            except OSError, RuntimeError:  # There are no descriptors or threads left.
                self._logins.release()
                pause(0.1)

    def _serve(self, connected: socket.socket) -> None:
        client = Client(BlockingLink(connected, MESSAGE_BYTES_MAX))
        client.link.input = ClientInput(connected, self._place.events)
        with connected, closing(client.link.input), suppress(OSError, ClientGone):
            try:
                try:
                    request = self._greet(client)
                finally:
                    self._logins.release()
                if request is not None:
                    self._converse(client, *request)
            except TooLong as error:
                client.flush(response(SqlError("54000", error.what, error.hint), is_fatal=True))
            except PrimacyError as error:
                client.flush(response(error, is_fatal=True))

    def _greet(self, client: Client) -> tuple[Startup, str] | None:
        """Return the client's request for a session, with its password.

        A cancel request is passed on instead, and the result is then None.
        """
        connected = client.link.socket
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        set_keepalive(connected, Keepalive(KEEPALIVE_S, 10, 6))
        client.link.set_deadline(LOGIN_WITHIN_S)
        frontend = Frontend(client.link, self._settings.tls)
        if isinstance(request := complete(frontend.accept()), Cancel):
            self._forward(request.key, connected)
            return None
        password = ask_for_password(client, frontend, request)
        client.link.set_deadline(None)
        return request, password

    def _converse(self, client: Client, startup: Startup, password: str) -> None:
        maps = self._maps.watcher
        connect = connector(self._options, maps, self._scopes, client, startup, password)
        self._count_session(1)
        try:
            if sum(self._place.counts) > self._settings.sessions_max:
                limit = self._settings.sessions_max
                hint = f"The gateway allows {limit} sessions; see its option --max-sessions."
                raise SqlError("53300", "sorry, too many clients already", hint)
            with closing(Database(connect, client.send)) as database:
                conversation = Conversation(client, database, self._report)
                key = self._register(conversation)
                try:
                    client.send(messages.authentication(Auth.OK) + messages.message(b"K", key))
                    client.is_ready = True
                    conversation.run()
                finally:
                    del self._sessions[key[:4]]
        finally:
            self._count_session(-1)

    def _count_session(self, change: int) -> None:
        with self._lock:
            self._place.counts[self._place.index] += change

    def _report(self, error: Exception) -> None:
        trace = "".join(traceback.format_exception(error))
        self._place.events(Event("gateway-statement-failed", {"reason": trace}))

    # A cancel request may arrive at any worker. The first byte of its key names the right one.

    def _register(self, conversation: Conversation) -> bytes:
        """Return a new cancel key of 8 bytes, whose first four serve as the process ID."""
        while True:
            key = bytes([self._place.index + 1]) + secrets.token_bytes(7)
            if self._sessions.setdefault(key[:4], (key, conversation))[1] is conversation:
                return key

    def _forward(self, key: bytes, connected: socket.socket) -> None:
        """Pass a cancel request to the worker that has its session.

        The client's socket goes along, because the client waits until that is closed.
        """
        inboxes = self._place.inboxes
        # The key's first byte is the worker's index plus one. Its inbox's sending end comes second.
        if len(key) == 8 and 1 <= key[0] <= len(inboxes):
            socket.send_fds(
                inboxes[key[0] - 1][1], [key], [connected.fileno()], socket.MSG_DONTWAIT
            )

    def _receive_cancels(self) -> None:
        while True:
            key, descriptors, *_ = socket.recv_fds(self._place.inboxes[self._place.index][0], 8, 1)
            client_sockets = [socket.socket(fileno=each) for each in descriptors]
            threading.Thread(target=self._cancel, args=(key, client_sockets), daemon=True).start()

    def _cancel(self, key: bytes, client_sockets: list[socket.socket]) -> None:
        try:
            registered = self._sessions.get(key[:4])
            if registered is not None and hmac.compare_digest(registered[0], key):
                registered[1].cancel()
        finally:
            for each in client_sockets:
                each.close()
