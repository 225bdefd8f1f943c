"""A MySQL or MariaDB session that can move to another server.

Reading a session's state changes it and releases its locks, so that is done only before a planned
stop. After a crash, a session continues if its journal is complete.
"""

import asyncio
import re
import secrets
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Self, TypeVar

from primacy.errors import Corrupt
from primacy.model import NodeId
from primacy.net.network import Network
from primacy.net.tls import Tls, TlsSession
from primacy.routing.link import Link
from primacy.routing.moving.linked import AUXILIARY_S
from primacy.routing.moving.mode import SessionMode
from primacy.routing.moving.mysql import packets, questions, state
from primacy.routing.moving.mysql.channel import Channel, ServerError
from primacy.routing.moving.mysql.encryption import UnverifiedSession
from primacy.routing.moving.mysql.login import Login
from primacy.routing.moving.mysql.packets import Capability, Command, Greeting, Response
from primacy.routing.moving.mysql.questions import FindConnection, Whereabouts
from primacy.routing.moving.mysql.stored_code import StoredCode
from primacy.routing.moving.mysql.tracker import Tracker, kill_target
from primacy.routing.moving.reasons import Ended, Unmovable
from primacy.routing.moving.session import MovableSession
from primacy.routing.moving.shared import SharedReadings
from primacy.routing.mysql import MESSAGE_BYTES_MAX
from primacy.routing.pipe import ClientSide
from primacy.routing.proxyprotocol import Purpose
from primacy.routing.remote import protocol
from primacy.routing.remote.client import RemoteCluster
from primacy.routing.remote.protocol import ClusterSettings
from primacy.routing.route import Destination, Intent, ToPeer
from primacy.routing.session import Arrival, SessionContext

if TYPE_CHECKING:
    from primacy.routing.moving.mysql.inspector import Inspector

A = TypeVar("A", bound=questions.Answer)

FOLLOW_UP_S = 0.05
"""How long a drain waits for a question about the previous statement, from a client that asks."""
RECENT_S = 1.0
"""The age up to which sessions share what one of them has learnt about a server."""
FIRST_ID = 1 << 30
"""The router's connection IDs are random numbers from here to twice as much."""
USERS_KEPT = 10_000
READINGS_AT_ONCE = 32
"""Otherwise a crowd of sessions would finish together, and could all miss the end of a drain."""

_SHUTTING_DOWN, _TOO_MANY = 1053, (1040, 1203, 1226)
_BAD_HANDSHAKE = b"\xff\x13\x04#08S01"
_KILLED = b"\xff\x87\x07#08S01"
"""Error 1927, after which pools replace a connection."""
_STORED_HASH = re.compile(rb"'\*([0-9A-F]{40})'")


class MySqlMode(SessionMode):
    def __init__(self, inspector: "Inspector | None") -> None:
        super().__init__()
        self._inspector = inspector
        self.stored_hashes: dict[bytes, list[bytes]] = {}
        self.stored_code: SharedReadings[StoredCode] = SharedReadings()
        self.defaults: SharedReadings[Mapping[bytes, bytes]] = SharedReadings()
        self.unsettable: set[bytes] = set()
        self.readings = asyncio.Semaphore(READINGS_AT_ONCE)

    @classmethod
    def for_node(
        cls, secret: bytes, _network: Network, _custom: Collection[str] | None, state_dir: Path
    ) -> Self:
        from primacy.routing.moving.mysql import inspector  # Only a node has PyMySQL.

        return cls(inspector.Inspector(state_dir, secret))

    @classmethod
    def for_application(cls, _cluster: RemoteCluster, _settings: ClusterSettings) -> Self:
        return cls(None)

    async def read_verifier(self, _role: bytes, _context: SessionContext) -> bytes:
        raise ConnectionRefusedError("this engine's routers need no verifiers")

    def new_session(
        self, side: ClientSide, arrival: Arrival, context: SessionContext
    ) -> "MySqlMovableSession":
        return MySqlMovableSession(side, arrival, context, self)

    def find(self, question: FindConnection) -> Whereabouts | None:
        sessions = (each for each in self.sessions if isinstance(each, MySqlMovableSession))
        return next(filter(None, (each.whereabouts(question) for each in sessions)), None)

    async def answer(
        self, question: questions.Question, context: SessionContext
    ) -> questions.Answer:
        """Raises `ConnectionError`."""
        if isinstance(question, FindConnection):
            return self.find(question) or Whereabouts()
        if self._inspector is None:
            raise ConnectionRefusedError("this router has no database")
        return await self._inspector.answer(question, context.clock)


class MySqlMovableSession(MovableSession):
    """The client gets a connection ID from the router, so that it never names a wrong session."""

    reads_idle_state = announces_end = False

    _mode: MySqlMode
    _tracker: Tracker

    def __init__(
        self, side: ClientSide, arrival: Arrival, context: SessionContext, mode: MySqlMode
    ) -> None:
        super().__init__(side, arrival, context, mode, Tracker(self._map_kill))
        self._id = FIRST_ID + secrets.randbelow(FIRST_ID)
        self._outdated_id = 0
        """What CONNECTION_ID() last told the client, if that was on a former server."""
        self._found: dict[int, Whereabouts] = {}
        """What other routers have said about the next KILL."""
        self._channel: Channel
        self._greeting: Greeting
        self._login: Login
        self._state: state.State | None = None
        """The state with which the journal begins. None stands for that of a new session."""
        self._is_recalled = False

    def review(self) -> None:
        super().review()
        if self._is_leaving and self._tracker.is_replication and self._server is not None:
            self._can_move = False  # It would never become idle.
            self._server.abort()

    def _say_goodbye(self, server: Link) -> None:
        server.write(packets.command(Command.QUIT))

    def _ending_error(self, text: str) -> bytes:
        """It is numbered as the answer to the client's next command."""
        cut = text.encode()[:MESSAGE_BYTES_MAX].decode(errors="ignore")
        return packets.packet(1, _KILLED + cut.encode())

    def _login_error(self, text: str) -> bytes:
        return packets.packet(2, _BAD_HANDSHAKE + text.encode())

    async def _is_accepting(self, found: Destination) -> bool:
        try:
            await self._ask(found.node, questions.CheckServer(), questions.Running)
        except ConnectionError:
            return False
        return True

    # ---- questions between routers

    async def _ask(self, node: NodeId, question: questions.Question, kind: type[A]) -> A:
        """Raises `ConnectionError`."""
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

    async def _answer_router(self) -> None:
        client, limit = self._client, protocol.REQUEST_BYTES_MAX
        with suppress(OSError, Corrupt):
            async with asyncio.timeout(AUXILIARY_S):
                question = await protocol.receive(client, questions.QUESTIONS, limit)
                protocol.send(client, await self._mode.answer(question, self._context))

    async def _stored_code(self, found: Destination, *, age_s: float = 0.0) -> StoredCode:
        read = partial(self._ask, found.node, questions.ReadStoredCode(), StoredCode)
        return await self._mode.stored_code.get(found, read, self._context.clock, age_s=age_s)

    # ---- KILL

    def whereabouts(self, question: FindConnection) -> Whereabouts | None:
        if question.wanted == self._id and self._is_attached and self._destination:
            return Whereabouts(self._destination.node, self._greeting.connection_id)
        is_outdated = self._outdated_id and not self._tracker.has_asked_id
        if is_outdated and question == FindConnection(self._outdated_id, self._login.user):
            return Whereabouts(is_outdated=True)
        return None

    def _map_kill(self, wanted: int) -> int | None:
        """An ID that is not translated means what it does without a router."""
        found = self._found.pop(wanted, None)
        found = self._mode.find(FindConnection(wanted, self._login.user)) or found
        if found is None or self._destination is None:
            return wanted
        if found.is_outdated:
            return None
        return found.connection_id if found.node == self._destination.node else wanted

    def _from_client(self, data: bytes, *, is_held: bool = False) -> None:
        if is_held or kill_target(data) is None:
            return super()._from_client(data, is_held=is_held)
        self._client.receiver = None
        self._client.buffer += data
        return self.wake()

    async def _step(self) -> None:
        """Behind a load balancer, the session that a KILL names may be at any router."""
        wanted = kill_target(self._client.buffer) if self._is_attached else None
        if wanted is not None and not self._mode.find(FindConnection(wanted, self._login.user)):
            self._found.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as limit, asyncio.TaskGroup() as tasks:
                    for node in self._context.peer_addresses.keys() - {self._context.here}:
                        tasks.create_task(self._find_at(node, wanted, limit))
        await super()._step()

    async def _find_at(self, node: NodeId, wanted: int, limit: asyncio.Timeout) -> None:
        with suppress(ConnectionError):
            found = await self._ask(node, FindConnection(wanted, self._login.user), Whereabouts)
            if found != Whereabouts() and not self._found:
                self._found[wanted] = found
                limit.reschedule(0)  # A silent router need not be waited for.

    def _detach(self) -> None:
        if self._is_attached and self._tracker.has_asked_id:
            self._outdated_id, self._tracker.has_asked_id = self._greeting.connection_id, False
        super()._detach()

    # ---- login

    async def _greet(self) -> bool:
        if self._arrival.forwarded is not None:
            await self._answer_router()
        return self._arrival.forwarded is None

    async def _call(self, server: Link) -> None:
        self._channel = Channel(server)

    async def _log_in(self, found: Destination) -> None:
        client = Channel(self._client)
        try:
            self._greeting = packets.decode_greeting(await self._channel.read_answer())
            if not self._is_started:
                return await self._log_in_first(client)
            await self._encrypt()
            await self._login.repeat(self._channel, self._greeting)
        except ServerError as error:
            return self._on_refusal(client, error)
        return await self._restore(found)

    def _on_refusal(self, client: Channel, error: ServerError) -> None:
        if self._is_started and error.code not in (_SHUTTING_DOWN, *_TOO_MANY):
            raise Unmovable(Ended.LOGIN, f"that server refuses its login: {error}")
        if not self._is_started and (self._is_committed or error.code != _SHUTTING_DOWN):
            client.write(error.payload)
            self._client.close()
        raise error

    async def _log_in_first(self, client: Channel) -> None:
        """A client answers the greeting of one server, so no other can be tried afterwards."""
        has_tls = self._context.server_tls is not None or self._context.network.tls is None
        offered = self._greeting.offering(self._id, has_tls=has_tls)
        self._is_committed = True
        client.write(offered.payload)
        async with self._listening():
            response = await self._read_response(client, offered)
        self._login = Login(client, response, self._listening)
        await self._encrypt()
        accepted = await self._login.relay(self._channel, self._greeting)
        self._tracker.status = packets.decode_ok(accepted)[0]
        with suppress(ServerError):  # As with an expired password.
            await self._learn_key()
        client.write(accepted)

    async def _learn_key(self) -> None:
        """The native method needs the account's stored hash, which a dead server cannot give."""
        login, known = self._login, self._mode.stored_hashes
        if login.needs_stored_hash:
            login.learn(known.get(login.user, ()))
        if login.needs_stored_hash:
            account = (await self._channel.query(b"SHOW CREATE USER CURRENT_USER")).rows
            found = _STORED_HASH.findall(b"".join(each or b"" for row in account for each in row))
            if len(known) >= USERS_KEPT:
                known.clear()
            known[login.user] = [bytes.fromhex(each.decode()) for each in found]
            login.learn(known[login.user])

    async def _read_response(self, client: Channel, offered: Greeting) -> Response:
        payload = await client.read()
        if len(payload) == packets.SSL_REQUEST_BYTES and offered.capabilities & Capability.SSL:
            tls = self._context.server_tls
            own = tls and Tls(tls.ca_file, tls.cert_file, tls.key_file)
            self._client.start_tls(
                TlsSession(own, is_server=True) if own else UnverifiedSession(is_server=True)
            )
            payload = await client.read()
        response = packets.decode_response(payload).limited_to(offered.capabilities)
        is_remote = bool(self._context.app_name and self._context.network.tls)
        return response.encrypted(is_on=self._client.tls is not None or is_remote)

    async def _encrypt(self) -> None:
        """Use TLS if the client does, so that REQUIRE SSL applies, but never a certificate."""
        if not packets.number(self._login.head, 0, 4) & Capability.SSL:
            return
        tls, link = self._context.network.tls, self._channel.link
        self._channel.write(self._login.head)
        if tls is None or self._context.network.mode == "allow":  # It may have its own certificate.
            link.start_tls(UnverifiedSession(is_server=False))
        else:
            link.start_tls(TlsSession(Tls(tls.ca_file, cluster=tls.cluster), is_server=False))
        await link.until_encrypted()

    # ---- state

    async def _stays_for_next_request(self) -> bool:
        if self._tracker.expects_follow_up and not self._client.buffer:
            with suppress(TimeoutError, ConnectionError):
                async with asyncio.timeout(FOLLOW_UP_S):
                    await self._client.wait()
        return self._tracker.is_follow_up(bytes(self._client.buffer))

    async def _may_leave_early(self) -> bool:
        """Only a session in which the reading can find no obstacle, since it would have to end."""
        tracker, found = self._tracker, self._destination
        if tracker.asks_follow_ups or found is None or not tracker.journal.has_only_variables:
            return False
        with suppress(Unmovable, ConnectionError):
            tracker.check_movable()
            self._login.check_repeatable()
            return not (await self._stored_code(found, age_s=RECENT_S)).stateful
        return False

    def _check_journal(self) -> None:
        self._tracker.check_movable()
        self._login.check_repeatable()
        if not self._tracker.journal.is_complete:
            detail = "it has run a statement whose effect only its former server knew"
            raise Unmovable(Ended.UNKNOWN_STATE, detail)

    def _recall(self) -> bool:
        """A reader is not recalled, because it is not known how recent its data was."""
        if self.intent is Intent.RO:
            return False
        self._check_journal()
        self._is_recalled = self._tracker.has_lost_insert_id = True
        return True

    async def _save(self, _idle_since_s: float) -> bool:
        server, tracker, found = self._channel, self._tracker, self._destination
        tracker.check_movable()
        if found is None:
            return False
        try:
            if (await server.run(Command.PING, b"")).status & packets.IN_TRANSACTION:
                raise Unmovable(Ended.TRANSACTION, "a failed statement left a transaction open")
            if tracker.facts.has_called and (
                name := (await self._stored_code(found)).transactional
            ):
                raise Unmovable(Ended.OTHER_STATE, f"{name} may have left it a SET TRANSACTION")
            variables, is_mariadb = partial(self._variables, found), self._greeting.is_mariadb
            if is_mariadb and (name := (await self._stored_code(found, age_s=RECENT_S)).package):
                raise Unmovable(Ended.OTHER_STATE, f"it may have used the variables of {name}")
            async with self._mode.readings:
                read = await state.read_state(
                    server, tracker.facts, variables, is_mariadb=is_mariadb
                )
            read.defaults = await self._defaults(found)
        except Corrupt:
            raise Unmovable(Ended.OTHER_STATE, "its variables are too large") from None
        except (ServerError, LookupError, ValueError) as error:
            raise Unmovable(Ended.UNKNOWN_STATE, f"its state cannot be read: {error}") from None
        self._login.check_repeatable()
        self._state, self._is_recalled = read, False
        tracker.on_state_read()
        return True

    async def _defaults(self, found: Destination) -> Mapping[bytes, bytes]:
        read = partial(state.read_defaults, self._channel)
        return await self._mode.defaults.get(found, read, self._context.clock, age_s=RECENT_S)

    async def _variables(self, found: Destination, has_run_code: bool) -> list[bytes]:  # noqa: FBT001 - a callback.
        """MySQL lists user variables only in the performance schema, and not for every user."""
        question = questions.ListVariables(self._greeting.connection_id)
        names = (await self._ask(found.node, question, questions.Variables)).names
        if names is not None:
            return list(names)
        if has_run_code or (await self._stored_code(found)).assigning:
            detail = "stored code may have set a user variable, and the performance schema is off"
            raise Unmovable(Ended.SETTING, detail)
        return sorted(self._tracker.facts.variables)

    async def _restore(self, found: Destination) -> None:
        server, tracker = self._channel, self._tracker
        if self._is_recalled and (name := (await self._stored_code(found)).stateful):
            raise Unmovable(Ended.UNKNOWN_STATE, f"{name} may have changed its state")
        try:
            if self._state is not None:
                await self._restore_read_state(found, self._state)
            for payload in tracker.journal.commands:
                tracker.status = (await server.run(Command(payload[0]), payload[1:])).status
            if tracker.option:
                await server.run(Command.SET_OPTION, tracker.option)
            await state.restore_statements(server, tracker.facts)
            await server.query(state.CLEAR_WARNINGS)
        except ServerError as error:
            raise Unmovable(Ended.STATE_REFUSED, f"that server says: {error}") from None

    async def _restore_read_state(self, found: Destination, read: state.State) -> None:
        server, is_mariadb = self._channel, self._greeting.is_mariadb
        if found.epoch is None:
            await self._catch_up(
                partial(state.has_reached, server, read.position, is_mariadb=is_mariadb)
            )
        defaults = partial(self._defaults, found)
        result = await state.restore_state(server, read, defaults, self._mode.unsettable)
        self._tracker.status = result.status
