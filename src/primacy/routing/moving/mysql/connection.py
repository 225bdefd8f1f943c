"""The part of a MySQL session that logs in, and that puts questions to other routers.

`Connection` is the base of the class in `session.py`. It passes the first server's greeting to the
client, relays the login through `login.py`, and repeats it on later servers. `ConnectionMode` has
what the sessions of a router share, and answers the questions of `questions.py`.

The client is greeted with a connection ID that the router has chosen, because a session gets a new
ID on each server. Before a `KILL` with a literal ID, the router therefore asks the routers of all
nodes what that ID means now.

A session *moves* when the router connects it to another server and restores its state there.
`_is_started` means that its first login is complete, and `_is_leaving` that its server is being
vacated. In `Phase.BOUND`, a login can continue only on the current server. The `Tracker` follows
the packets, and its `commands` record what the client has done. A *sibling* is another process of
the same router. An `Inventory` lists a server's stored code.
"""

import asyncio
import re
import secrets
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from weakref import WeakValueDictionary

import msgspec

from primacy.errors import Corrupt, PrimacyError
from primacy.model import NodeId
from primacy.net.tls import Tls, TlsSession
from primacy.routing.link import Link
from primacy.routing.moving.decisions import Phase
from primacy.routing.moving.hooks import Identity
from primacy.routing.moving.mode import AUXILIARY_S, LOGIN_S, SessionMode
from primacy.routing.moving.mysql import encryption, packets, questions
from primacy.routing.moving.mysql.channel import Channel, ServerError
from primacy.routing.moving.mysql.encryption import UnverifiedSession
from primacy.routing.moving.mysql.facts import Origin
from primacy.routing.moving.mysql.login import Login
from primacy.routing.moving.mysql.packets import Capability, Command, Greeting, Response
from primacy.routing.moving.mysql.questions import FindConnection, Whereabouts
from primacy.routing.moving.mysql.shard_names import Listing
from primacy.routing.moving.mysql.stored_code import Inventory
from primacy.routing.moving.mysql.tracker import Tracker
from primacy.routing.moving.reasons import Ended, Unmovable
from primacy.routing.moving.session import MovableSession
from primacy.routing.moving.shared import SharedReadings
from primacy.routing.mysql import MESSAGE_BYTES_MAX
from primacy.routing.pipe import ClientSide
from primacy.routing.proxyprotocol import Purpose
from primacy.routing.remote import protocol
from primacy.routing.route import Destination, ToPeer
from primacy.routing.session import Arrival, SessionContext
lazy from primacy.routing.moving.mysql.inspector import Inspector

FIRST_ID = 1 << 30
"""The router's connection IDs are random numbers from here to twice as much."""
USERS_KEPT = 10_000
READINGS_AT_ONCE = 32
"""How many sessions may read their state at one time.

Without a limit, a crowd would finish together, and could all miss the end of a drain.
"""

_SHUTTING_DOWN, _ACCESS_DENIED, _TOO_MANY = 1053, 1045, (1040, 1203, 1226)
_BAD_HANDSHAKE = b"\xff\x13\x04#08S01"
"""The beginning of an error packet: its marker, the code 1043 and the SQLSTATE."""
_KILLED = b"\xff\x87\x07#08S01"
"""Error 1927, after which pools replace a connection."""
_STORED_HASH = re.compile(rb"'\*([0-9A-F]{40})'")
_USE_TCP = 'set router.mode = "tcp"'
_NO_COMPRESSION = (
    f"primacy: the router's session mode does not support compression. Turn it off, or {_USE_TCP}"
)
_NO_CERTIFICATE = (
    ". primacy: if the account requires a client certificate, the router's session mode cannot"
    f" pass it on. Use REQUIRE SSL, or {_USE_TCP}"
)


class ConnectionMode(SessionMode, ABC):
    def __init__(self, inspector: Inspector | None) -> None:
        super().__init__()
        self._inspector = inspector
        self._recording = asyncio.Lock()
        self.stored_hashes: dict[bytes, list[bytes]] = {}
        """For each user, the password hashes that SHOW CREATE USER has last shown."""
        self.logins: WeakValueDictionary[bytes, Login] = WeakValueDictionary()
        """For each user, the latest login, for as long as its session is open."""
        self.unanswered_s: dict[bytes, dict[str, float]] = defaultdict(dict)
        """For each user, when certain questions of a review last had no rows as their answer."""
        self.inventories: SharedReadings[Inventory] = SharedReadings()
        self.listings: dict[NodeId, Listing] = defaultdict(Listing)
        self.login_names: SharedReadings[bytes] = SharedReadings()
        self.readings = asyncio.Semaphore(READINGS_AT_ONCE)

    async def read_verifier(self, _role: bytes, _context: SessionContext) -> bytes:
        raise ConnectionRefusedError("this engine's routers need no verifiers")

    def _find_here(self, question: FindConnection) -> Whereabouts | None:
        sessions = (each for each in self.sessions if isinstance(each, Connection))
        return next(filter(None, (each.whereabouts(question) for each in sessions)), None)

    async def answer_sibling(self, question: bytes) -> bytes:
        place = self._find_here(msgspec.msgpack.decode(question, type=FindConnection))
        return b"" if place is None else msgspec.msgpack.encode(place)

    async def find(self, question: FindConnection, context: SessionContext) -> Whereabouts | None:
        """Look in all processes of this router."""
        if place := self._find_here(question):
            return place
        found = await context.siblings.find(msgspec.msgpack.encode(question), within_s=AUXILIARY_S)
        return msgspec.msgpack.decode(found, type=Whereabouts) if found else None

    async def answer(
        self, question: questions.Question, context: SessionContext
    ) -> questions.Answer:
        """Answer a question about this router's sessions or database. Raises `ConnectionError`."""
        if isinstance(question, FindConnection):
            return await self.find(question, context) or Whereabouts()
        if self._inspector is None:
            raise ConnectionRefusedError("this router has no database")
        if isinstance(question, questions.RecordUnlogged):
            return await self._record(question.detail)
        return await self._inspector.answer(question, context.clock)

    async def _record(self, detail: str) -> questions.Running:
        """Record in the store a change that will not be replicated. `Running` means success."""
        if self.record_unreplicated is None:
            raise ConnectionRefusedError("this router has no store")
        try:
            async with self._recording:  # The sessions of a parallel load update the same records.
                await self.record_unreplicated(detail)
        except PrimacyError as error:
            raise ConnectionRefusedError(error.what) from None
        return questions.Running()


class Connection(MovableSession):
    """A MySQL session's login to each of its servers.

    `found` is always the server's destination, which has an `epoch` only if it is the primary.
    """

    reads_idle_state = announces_end = False

    _mode: ConnectionMode
    _tracker: Tracker

    def __init__(
        self, side: ClientSide, arrival: Arrival, context: SessionContext, mode: ConnectionMode
    ) -> None:
        super().__init__(side, arrival, context, mode, Tracker())
        self._commands = self._tracker.commands
        self._id = FIRST_ID + secrets.randbelow(FIRST_ID)
        self._outdated_id = 0
        """What CONNECTION_ID() last told the client, if that was on a former server."""
        self._channel: Channel
        self._greeting: Greeting
        self._login: Login

    @abstractmethod
    async def _restore(self, found: Destination) -> None: ...

    @abstractmethod
    def _first_database(self) -> bytes:
        """Return the database with which to log in again."""

    def review(self) -> None:
        """React to a new view. A binary log stream is cut off if its server is being vacated."""
        super().review()
        is_on_primary = self._destination is not None and self._destination.epoch is not None
        self._tracker.is_primary_leaving = self._is_leaving and is_on_primary
        if self._is_leaving and self._commands.is_replication and self._server is not None:
            self._can_move = False  # It would never become idle.
            self._server.abort()

    def _say_goodbye(self, server: Link) -> None:
        server.write(packets.command(Command.QUIT))

    def _ending_error(self, text: str) -> bytes:
        """Return the error packet, numbered as the answer to the client's next or held command."""
        cut = text.encode()[:MESSAGE_BYTES_MAX].decode(errors="ignore")
        return packets.packet(self._tracker.answer_sequence, _KILLED + cut.encode())

    def _login_error(self, text: str) -> bytes:
        """Return the error packet that refuses a client's login."""
        # The greeting and the client's response are the packets 0 and 1.
        return packets.packet(2, _BAD_HANDSHAKE + text.encode())

    def _identity(self) -> Identity:
        names = (self._login.user, self._commands.facts.database, self._login.response.program_name)
        user, database, application = (each.decode(errors="replace") for each in names)
        return Identity(user, database, application, self._greeting.connection_id)

    async def _interrupt(self, found: Destination) -> None:
        await self._inspect(found, questions.EndConnection, questions.Running)

    async def _is_accepting(self, found: Destination) -> bool:
        return (
            await self._try_asking(found.node, questions.CheckServer(), questions.Running)
            is not None
        )

    # ---- questions between routers

    async def _ask[A: questions.Answer](
        self, node: NodeId, question: questions.Question, kind: type[A]
    ) -> A:
        """Ask a node's router, and return its answer of type `kind`. Raises `ConnectionError`."""
        try:
            if node == self._context.here:
                answer = await self._mode.answer(question, self._context)
            else:
                async with self._auxiliary(ToPeer(node, None), Purpose.QUESTION) as link:
                    protocol.send(link, question)
                    limit = protocol.REPLY_BYTES_MAX
                    answer = await protocol.receive(link, questions.ANSWERS, limit)
        except (OSError, Corrupt) as error:
            raise ConnectionRefusedError(f"its router did not answer: {error}") from None
        if not isinstance(answer, kind):
            raise ConnectionRefusedError("its router gave an unexpected answer")
        return answer

    async def _try_asking[A: questions.Answer](
        self, node: NodeId, question: questions.Question, kind: type[A]
    ) -> A | None:
        try:
            return await self._ask(node, question, kind)
        except ConnectionError:
            return None

    async def _inspect[A: questions.Answer](
        self, found: Destination, about: Callable[[int], questions.Question], kind: type[A]
    ) -> A | None:
        """Ask the router beside the server about this session's connection."""
        return await self._try_asking(found.node, about(self._greeting.connection_id), kind)

    async def _answer_router(self) -> None:
        """Read one question from the other router that has connected, and answer it."""
        client, limit = self._client, protocol.REQUEST_BYTES_MAX
        with suppress(OSError, Corrupt):
            async with asyncio.timeout(AUXILIARY_S):
                question = await protocol.receive(client, questions.QUESTIONS, limit)
                # An application's host must not be able to end the sessions of others.
                if not (self._arrival.app_router and isinstance(question, questions.EndConnection)):
                    protocol.send(client, await self._mode.answer(question, self._context))

    async def _inventory(self, found: Destination, *, age_s: float = 0.0) -> Inventory:
        """Return the server's stored code, from a reading that sessions share.

        Raises `ConnectionError`.
        """
        read = partial(self._ask, found.node, questions.ReadInventory(), Inventory)
        return await self._mode.inventories.get(found, read, self._context.clock, age_s=age_s)

    # ---- KILL

    def whereabouts(self, question: FindConnection) -> Whereabouts | None:
        """Answer the question if it is about this session, and otherwise return None."""
        if question.wanted == self._id and self._is_attached and self._destination:
            return Whereabouts(self._destination.node, self._greeting.connection_id)
        is_outdated = self._outdated_id and not self._commands.previous.has_asked_id
        if is_outdated and question == FindConnection(self._outdated_id, self._login.user):
            return Whereabouts(is_outdated=True)
        return None

    async def _translate_kill(self, wanted: int) -> int | None:
        """Return the ID that the server should get in a KILL for `wanted`.

        The router's ID of a session on the same server is translated. The result is None for an ID
        that a session had on a former server. Any other stays as it is.
        """
        question = FindConnection(wanted, self._login.user)
        place = await self._mode.find(question, self._context)
        place = place or await self._find_elsewhere(question)
        if place is None or self._destination is None:
            return wanted
        if place.is_outdated:
            return None
        return place.connection_id if place.node == self._destination.node else wanted

    async def _find_elsewhere(self, question: FindConnection) -> Whereabouts | None:
        """Ask all other routers, since behind a load balancer the session may be at any."""
        places: list[Whereabouts] = []

        async def ask(node: NodeId) -> None:
            place = await self._try_asking(node, question, Whereabouts)
            if place is not None and place != Whereabouts() and not places:
                places.append(place)
                limit.reschedule(0)  # A silent router need not be waited for.

        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit, asyncio.TaskGroup() as tasks:
                for node in self._context.peer_addresses.keys() - {self._context.here}:
                    tasks.create_task(ask(node))
        return places[0] if places else None

    def _detach(self) -> None:
        """Leave the server. If the client has learnt its ID there, remember that as outdated."""
        previous = self._commands.previous
        if self._is_attached and previous.has_asked_id:
            self._outdated_id, previous.has_asked_id = self._greeting.connection_id, False
        self._tracker.is_primary_leaving = False
        super()._detach()

    # ---- login

    async def _greet(self) -> bool:
        """Return True for a client. A connection from another router only brings a question."""
        if self._arrival.forwarded is not None:
            await self._answer_router()
        return self._arrival.forwarded is None

    async def _call(self, server: Link) -> None:
        """Take a new connection to a server. Nothing is sent, because the server speaks first."""
        self._channel = Channel(server)

    async def _log_in(self, found: Destination) -> None:
        """Relay a new client's login, or repeat a moving session's and restore its state."""
        client = Channel(self._client)
        try:
            self._greeting = packets.decode_greeting(await self._channel.read_answer())
            if not self._is_started:
                return await self._log_in_first(client, found)
            await self._encrypt()
            await self._login.repeat(self._channel, self._greeting, self._first_database())
        except ServerError as error:
            return self._on_refusal(client, error)
        return await self._restore(found)

    def _on_refusal(self, client: Channel, error: ServerError) -> None:
        """Raise `Unmovable` if a moving session is refused for good, and otherwise the error.

        A new client is sent the error and disconnected, unless another server can still be tried.
        """
        if self._is_started and error.code not in (_SHUTTING_DOWN, *_TOO_MANY):
            raise Unmovable(Ended.LOGIN, f"that server refuses its login: {error}")
        if self._phase is Phase.BOUND or (not self._is_started and error.code != _SHUTTING_DOWN):
            client.write(error.payload)
            self._client.close()
        raise error

    async def _log_in_first(self, client: Channel, found: Destination) -> None:
        """Pass the server's greeting to a new client, and relay its login.

        A client answers the greeting of one server, so no other can be tried afterwards.
        """
        has_tls = self._context.server_tls is not None or self._context.network.tls is None
        offered = self._greeting.offering(self._id, has_tls=has_tls)
        self._phase = Phase.BOUND
        client.write(offered.payload)
        async with self._listening():
            response = await self._read_response(client, offered)
        if response.capabilities & Capability.COMPRESS:  # PHP asks although it is not offered.
            raise ServerError(_BAD_HANDSHAKE + _NO_COMPRESSION.encode())
        is_remote = bool(self._context.app_name and self._context.network.tls)
        response = response.limited_to(offered.capabilities)
        response = response.encrypted(is_on=self._client.tls is not None or is_remote)
        self._login = Login(client, response, self._listening)
        await self._encrypt()
        self._channel.write(bytes(response))
        try:
            accepted = await self._authenticate(self._login)
        except ServerError as error:
            raise await self._explained(error, found) from None
        client.write(await self._vouched(accepted))

    async def _authenticate(self, login: Login) -> bytes:
        """Relay the exchange that has begun, and return the server's OK packet."""
        greeting, response, logins = self._greeting, login.response, self._mode.logins
        accepted = await login.relay(self._channel, greeting.scramble, logins.get(login.user))
        self._login = logins[login.user] = login
        engine = "mariadb" if greeting.is_mariadb else "mysql"
        # Byte 8 of the client's response is the ID of its collation.
        origin = Origin(engine, greeting.version, response.head[8], response.database)
        self._commands.begin(origin, packets.decode_ok(accepted)[0])
        with suppress(ServerError):  # As with an expired password.
            await self._learn_key()
        return accepted

    async def _explained(self, error: ServerError, found: Destination) -> ServerError:
        """Add a hint to "access denied" over TLS if any account requires a client certificate.

        The hint is the same for every user name, so that it does not show which exist.
        """
        if error.code == _ACCESS_DENIED and self._client.tls is not None:
            question = questions.CountCertifiedAccounts()
            count = await self._try_asking(found.node, question, questions.Count)
            if count is not None and count.at_least:
                return ServerError(error.payload + _NO_CERTIFICATE.encode())
        return error

    async def _vouched(self, accepted: bytes) -> bytes:
        """Return MariaDB's OK packet with a proof for the router's certificate.

        The server's proof is for its own certificate, which the client has not seen.
        """
        if self._client.tls is None or not packets.has_certificate_proof(accepted):
            return accepted
        with suppress(ServerError):
            account = await self._account() if self._login.has_public_key else b""
            own = encryption.fingerprint(self._context.server_tls)
            if proof := self._login.certificate_proof(account, self._greeting.scramble, own):
                return packets.with_certificate_proof(accepted, proof)
        return accepted

    async def _account(self) -> bytes:
        """Return the account's definition, and leave ROW_COUNT() as a login does."""
        show = bytes([Command.QUERY]) + b"SHOW CREATE USER CURRENT_USER"
        shown, _ = await self._channel.run_all([show, bytes([Command.PING])])
        return b"".join(each or b"" for row in shown.rows for each in row)

    async def _learn_key(self) -> None:
        """Derive the key with which `mysql_native_password` can log in again.

        That needs the account's stored hash, which has to be read now, while the server is alive.
        """
        login, known = self._login, self._mode.stored_hashes
        if login.needs_stored_hash:
            login.learn(known.get(login.user, ()))
        if login.needs_stored_hash:
            hashes = _STORED_HASH.findall(await self._account())
            if len(known) >= USERS_KEPT:
                known.clear()
            known[login.user] = [bytes.fromhex(each.decode()) for each in hashes]
            login.learn(known[login.user])

    async def _read_response(self, client: Channel, offered: Greeting) -> Response:
        """Read the client's answer to the greeting, starting TLS first if it asks for that."""
        payload = await client.read()
        if len(payload) == packets.SSL_REQUEST_BYTES and offered.capabilities & Capability.SSL:
            tls = self._context.server_tls
            own = tls and Tls(tls.ca_file, tls.cert_file, tls.key_file)
            self._client.start_tls(
                TlsSession(own, is_server=True) if own else UnverifiedSession(is_server=True)
            )
            payload = await client.read()
        return packets.decode_response(payload)

    async def _encrypt(self) -> None:
        """Use TLS if the client does, so that REQUIRE SSL applies, but never a certificate."""
        if not self._login.response.capabilities & Capability.SSL:
            return
        tls, link = self._context.network.tls, self._channel.link
        # The fixed first part of the response, sent alone, is the request for TLS.
        self._channel.write(self._login.response.head)
        if tls is None or self._context.network.mode == "allow":  # It may have its own certificate.
            link.start_tls(UnverifiedSession(is_server=False))
        else:
            anonymous = Tls(tls.ca_file, cluster=tls.cluster)
            link.start_tls(TlsSession(anonymous, is_server=False, is_to_database=True))
        await link.until_encrypted()

    async def _change_user(self, payload: bytes) -> bool:
        """Answer COM_CHANGE_USER, and return whether the server has accepted it.

        The client's proof rests on a scramble that may be a former server's, so the server is made
        to ask for a new one.
        """
        client, server = Channel(self._client), self._channel
        account = packets.decode_change_user(payload, self._login.response)
        if account.capabilities & Capability.PLUGIN_AUTH:
            payload, account = (
                packets.change_user_without_proof(account),
                replace(account, proof=b"?"),
            )
        elif self._commands.has_moved:
            raise Unmovable(Ended.LOGIN, "its client cannot change its user on another server")
        self._login_deadline_s = asyncio.get_running_loop().time() + LOGIN_S
        client.sequence, server.sequence = 1, 0
        server.write(payload)
        try:
            client.write(await self._authenticate(Login(client, account, self._listening)))
        except ServerError as error:
            client.write(error.payload)
            return False
        except ConnectionError, Corrupt:
            self._client.abort()
            raise
        return True
