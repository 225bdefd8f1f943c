"""A PostgreSQL session that can move to another server.

This class supplies the hooks that `../hooks.py` describes, and `MovableSession` calls them. It logs
in, reads and restores the state, and delivers cancel requests.

The `Tracker` follows the messages. Its `requests` hold the prepared statements and the `activity`,
which is what the session's statements may have done. The *catalog* is the database's stored code,
through which they may have done more. The router prefers to read that on a separate connection, an
*inspection*. A `Probe` runs the router's own queries on either connection.

`found` is a server's destination, which has an `epoch` only if it is the primary. `_is_leaving`
means that the server is being drained, and `_is_released` that the session leaves ahead of that.

`_cut` is the reason, if any, for which the router has to close the server connection. `_is_started`
means that the client has been told that it is logged in. `_saved` says whether the last reading of
the state is still current, and its `position` changes when a request goes to the server. To
*borrow* the server connection is to hold the client's requests and keep the answers for the router.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Self

from primacy.errors import Corrupt
from primacy.net.network import Network
from primacy.net.tls import Tls
from primacy.routing.cancels import may_cancel
from primacy.routing.link import Link
from primacy.routing.moving.decisions import Succession
from primacy.routing.moving.hooks import Identity
from primacy.routing.moving.mode import AUXILIARY_S, POLL_S
from primacy.routing.moving.postgresql import inspector, preparing, restoring, shard_copy, traits
from primacy.routing.moving.postgresql.activity import text
from primacy.routing.moving.postgresql.catalog import Connect, Snapshot
from primacy.routing.moving.postgresql.login import ClientLogin
from primacy.routing.moving.postgresql.mode import SharedKnowledge
from primacy.routing.moving.postgresql.probe import POSITION, Probe, ProbeFailed, major_version
from primacy.routing.moving.postgresql.sql_text import Role
from primacy.routing.moving.postgresql.state import State, read_state
from primacy.routing.moving.postgresql.tracker import Tracker
from primacy.routing.moving.postgresql.verifiers import AgentVerifiers, RemoteVerifiers
from primacy.routing.moving.reasons import Alarm, Ended, Unmovable
from primacy.routing.moving.session import MovableSession
from primacy.routing.pgwire import messages
from primacy.routing.pgwire.backend import Backend, ServerError
from primacy.routing.pgwire.frontend import Frontend
from primacy.routing.pgwire.messages import Cancel, Startup
from primacy.routing.pipe import ClientSide
from primacy.routing.postgresql import REFUSAL_S
from primacy.routing.postgresql_wire import as_read_only
from primacy.routing.proxyprotocol import Purpose
from primacy.routing.remote.client import RemoteCluster
from primacy.routing.remote.protocol import ClusterSettings
from primacy.routing.route import Destination, ToPeer
from primacy.routing.session import Arrival, Outcome, SessionContext
from primacy.runtime.wait import wait_until
from primacy.sqlwire.shards import ONE_SHARD_OPTION

VIEW_LAG_S = 0.1
"""How long after a server's refusal the view may show that the server is changing its role."""
INSERTS_TO_LEARN = 3
"""A client that has made more inserts without asking for a key is not expected to ask."""
FORECAST_AGE_S = 0.5
"""How old the catalog may be for a prediction of whether the session would move."""
ROOM_S = 0.25
"""The pause before a new client's second attempt at a server that is full."""

_TRANSIENT = ("57P01", "57P02", "57P03")
"""The server is shutting down, has crashed, or does not accept connections yet."""
# `_NO_RULE` is a refusal by `pg_hba.conf` if it comes from one of `_RULE_ROUTINES`.
_NO_RULE, _TOO_MANY = "28000", "53300"
_RULE_ROUTINES = ("ClientAuthentication", "auth_failed")
_OPTION = re.compile(rb"(?:-c\s*|--)([^\s=]+)=(\S*)")
"""Matches `-c name=value` and `--name=value` in the startup parameter `options`."""
_REFUSAL_HINT = (
    "The superuser is admitted only by a rule that names it; `primacy sql --admin` needs none."
    " The server sees the address of primacy's router and no client certificate, and the router"
    " encrypts only if [tls] is configured. Change postgresql.hba, or set router.mode to tcp for"
    " the methods cert, gss, ident and oauth."
)


class PostgresMode(SharedKnowledge):
    """The session mode of one router."""

    @classmethod
    def for_node(
        cls,
        secret: bytes,
        network: Network,
        custom_settings: Collection[str] | None,
        _state_dir: Path,
    ) -> Self:
        """For a router on a node, which inspects the database as the node's agent."""
        agent = inspector.Agent.of_node(secret, network)
        return cls(AgentVerifiers(agent), custom_settings, agent)

    @classmethod
    def for_application(cls, cluster: RemoteCluster, settings: ClusterSettings) -> Self:
        """For a router on an application's host, which has no database role of its own."""
        return cls(RemoteVerifiers(cluster), settings.custom_settings)

    def new_session(
        self, side: ClientSide, arrival: Arrival, context: SessionContext
    ) -> PostgresMovableSession:
        return PostgresMovableSession(side, arrival, context, self)


class PostgresMovableSession(MovableSession):
    """The client keeps the process ID and cancel key that its first server gave it."""

    _mode: PostgresMode
    _tracker: Tracker

    def __init__(
        self, side: ClientSide, arrival: Arrival, context: SessionContext, mode: PostgresMode
    ) -> None:
        self._inspection: asyncio.Timeout | None = None
        """Ends the task's wait for the catalog."""
        super().__init__(side, arrival, context, mode, Tracker())
        self._frontend = Frontend(self._client, context.server_tls)
        self._login = ClientLogin(
            self._client, self._frontend, self._find_verifier, self._listening
        )
        self._startup: messages.Startup
        self._backend: Backend
        self._cancel_key = b""
        self._requests = self._tracker.requests
        self._state: State | None = None
        """None stands for the state that a login gives."""
        self._read_at = -1
        """The position of the requests at which the server last listed the state."""
        self._snapshot: Snapshot | None = None
        """The catalog as it was when the state was last saved."""
        self._may_inspect = True
        """False once the server has refused the client's login for an inspection."""
        self._is_preparing = self._has_waited_for_room = False

    async def run(self) -> Outcome:
        try:
            return await super().run()
        finally:
            self._mode.by_cancel_key.pop(self._cancel_key, None)
            self._share_habit()

    async def turn_away(self, error: bytes) -> None:
        """Read the client's startup packet, answer it with `error`, and close the connection."""
        self._login_deadline_s = asyncio.get_running_loop().time() + REFUSAL_S
        if await self._greet():
            self._client.write(error)
        self._client.close()

    def _say_goodbye(self, server: Link) -> None:
        server.write(messages.TERMINATE)

    def _ending_error(self, text: str) -> bytes:
        return messages.fatal("57P01", text)

    def _login_error(self, text: str) -> bytes:
        return messages.fatal("08P01", text)

    def _identity(self) -> Identity:
        application = self._tracker.parameters.get(b"application_name", b"")
        process = int.from_bytes(self._backend.cancel_key[:4])
        startup = self._startup
        return Identity(text(startup.user), text(startup.database), text(application), process)

    async def _interrupt(self, found: Destination) -> None:
        if await may_cancel(self._context, found):
            await self._cancel_at(found)

    # ---- login

    async def _greet(self) -> bool:
        """Read the opening request, and return whether it begins a session in this router."""
        try:
            async with self._listening():
                request = await self._frontend.accept()
        except ConnectionError:
            return False
        if isinstance(request, Cancel):
            await self._pass_on(request)
            return False
        # The read-only port can lead to the primary, where a write would not pass the reply gate.
        packet = as_read_only(request.packet) if self._is_reader else request.packet
        self._tracker.is_read_only = self._is_reader
        self._startup = Startup(packet, request.parameters)
        self._can_move = not request.is_replication
        return self._arrival.forwarded is None

    async def _call(self, server: Link) -> None:
        """Send the startup packet, without which a new server connection does not answer."""
        self._backend = await self._begin_login(server)

    async def _begin_login(self, server: Link, startup: Startup | None = None) -> Backend:
        """Use TLS if the client does, so that `hostssl` rules apply, but never a certificate."""
        backend = Backend(server)
        network = self._context.network
        if network.tls is not None and (self._client.tls is not None or self._context.app_name):
            anonymous = Tls(network.tls.ca_file, cluster=network.tls.cluster)
            await backend.encrypt(anonymous, is_required=network.requires_tls)
        backend.begin_login(startup or self._startup)
        return backend

    async def _find_verifier(self, is_right: Callable[[bytes], object]) -> bytes | None:
        """Look up the user's stored password hash. Returns None if it cannot be found."""
        if self._destination is None:
            return None
        connect = partial(self._auxiliary, self._destination)
        node = self._destination.node
        return await self._mode.verifiers.find(self._startup.user, is_right, node, connect)

    async def _log_in(self, found: Destination) -> None:
        """Log in to a server.

        Confirm the first login to the client; after a move, restore the state.
        """
        backend = self._backend
        self._login.greeting = backend.greeting
        try:
            await backend.log_in(self._login)
        except ServerError as error:
            await self._on_refusal(error)
            raise
        backend.greeting = []
        if self._is_started:
            await self._restore(found)
            return
        if ONE_SHARD_OPTION.encode() in self._startup.parameters.get(b"options", b""):
            # This tells the sharded driver that a router in session mode guards the shard.
            self._login.greeting.append(messages.Message(b"S", shard_copy.SETTING + b"\0on\0"))
        self._login.confirm()
        self._tracker.parameters.update(backend.parameters)
        self._requests.on_parameters(backend.parameters)
        self._note_startup(found)
        self._cancel_key = backend.cancel_key
        self._mode.by_cancel_key[self._cancel_key] = self

    def _note_startup(self, found: Destination) -> None:
        """Record the settings that the client has given in its startup packet."""
        activity, parameters = self._requests.activity, self._startup.parameters
        options = [*parameters.items(), *_OPTION.findall(parameters.get(b"options", b""))]
        given = {name.lower().replace(b"-", b"_"): value for name, value in options}
        activity.settings |= {name for name in given if b"." in name}
        activity.commits_wait = traits.commits_wait(given.get(b"synchronous_commit"))
        if latest := self._mode.catalog(found.node, self._startup.database).latest:
            activity.graph = latest.graph

    async def _on_refusal(self, error: ServerError) -> None:
        """Handle a server's refusal of the login. The caller raises `error` if this returns.

        - If the cause may pass, this only returns, and another attempt follows.
        - If the session is moving, it raises `Unmovable`.
        - Otherwise the client gets the error and is disconnected.
        """
        sqlstate = error.report.sqlstate
        if sqlstate == _NO_RULE:
            await self._context.clock.sleep(VIEW_LAG_S)
        is_full = sqlstate == _TOO_MANY and (self._is_started or await self._waits_for_room())
        if sqlstate in _TRANSIENT or is_full or self._cut or self._is_leaving:
            return
        if self._is_started:
            raise Unmovable(Ended.LOGIN, f"that server refuses its login: {error.report.text}")
        is_by_rule = sqlstate == _NO_RULE and error.report.routine in _RULE_ROUTINES
        hinted = messages.with_hint(error.message.body, _REFUSAL_HINT)
        self._client.write(hinted if is_by_rule else bytes(error.message))
        self._client.close()

    async def _waits_for_room(self) -> bool:
        """Try once more, since a router's brief look at the catalog may have the last place."""
        is_writer = self._destination is not None and self._destination.epoch is not None
        if self._has_waited_for_room or not is_writer or self._context.hold_s < 4 * ROOM_S:
            return False
        self._has_waited_for_room = True
        await self._context.clock.sleep(ROOM_S)
        return True

    async def _is_accepting(self, found: Destination) -> bool:
        """A server that is shutting down or changing its role refuses before it authenticates.

        Return whether the server takes new sessions, as judged by its first answer to a login.
        """
        try:
            async with self._auxiliary(found) as link:
                await self._begin_login(link)
                header = await link.read(messages.HEADER.size)
                length = messages.body_length(header, messages.LOGIN_MESSAGE_BYTES_MAX)
                report = messages.decode_report(await link.read(length))
        except OSError, Corrupt:
            return False
        return header[:1] != b"E" or report.sqlstate not in (*_TRANSIENT, _NO_RULE)

    # ---- state

    @asynccontextmanager
    async def _probing(self) -> AsyncIterator[Probe]:
        """Use the session's own server connection, which has to have been borrowed."""
        tracker = self._tracker
        self._backend.parameters = dict(tracker.parameters)
        try:
            yield Probe(self._backend, self._client.write)
        except ServerError as error:
            tracker.alarm, tracker.farewell = Alarm.SHUTDOWN, bytes(error.message)
            raise
        finally:
            if self._server is not None and self._is_sound(self._server):
                self._report_parameters()

    def _report_parameters(self) -> None:
        """Tell the client of each reported setting whose value it has not seen yet."""
        for name, value in self._backend.parameters.items():
            if self._tracker.parameters.get(name) != value:
                self._tracker.set_parameter(name, value)
                self._client.write(messages.parameter_status(name, value))

    async def _save(self, idle_since_s: float) -> bool:
        """Read the state. Return False if a later attempt may succeed. Raises `Unmovable`."""
        self._share_habit()
        try:
            await self._read_all(idle_since_s)
        except ProbeFailed as error:
            if error.is_transient:
                return False
            raise Unmovable(Ended.UNKNOWN_STATE, f"its state cannot be read: {error}") from None
        return True

    async def _read_all(self, idle_since_s: float) -> None:
        """Bring the account of the session's activity and its saved state up to date.

        Outside a move, the server is asked for the state only if that may have changed.
        """
        mode, requests, activity = self._mode, self._requests, self._requests.activity
        is_moving = self._is_leaving or self._is_released
        since_s = max(idle_since_s, self._context.clock.now_s() - FORECAST_AGE_S * 2)
        snapshot = await self._read_catalog(since_s if is_moving else idle_since_s)
        # `weak_roles` are those whose commits do not wait by default. The empty name is for all.
        if self._state is None and not snapshot.weak_roles.isdisjoint((b"", self._startup.user)):
            activity.commits_wait = False
        activity.account(snapshot)
        activity.check(knows_all_settings=mode.knows_all_settings)
        if activity.is_changed or (is_moving and self._read_at != self._saved.position):
            names = (
                mode.custom_settings | snapshot.settings | activity.settings | activity.mentioned
            )
            names |= {each.name for each in self._state.settings} if self._state else set()
            async with self._probing_idle() as server:
                self._state = await read_state(server, {n for n in names if b"." in n}, requests)
            self._read_at = self._saved.position
            activity.on_read(commits_wait=self._state.commits_wait)
        self._snapshot = snapshot
        if self._state is not None:
            obstacle = self._state.obstacle
            requests.has_cursor = obstacle is not None and obstacle[0] is Ended.CURSOR
            self._state.check()
        if is_moving:
            async with self._probing_idle() as server:
                await preparing.learn_results(server, requests.book)

    @asynccontextmanager
    async def _probing_idle(self) -> AsyncIterator[Probe]:
        """Like `_probing`, but first end with a Sync any batch that the client has left open."""
        async with self._probing() as server:
            if self._tracker.is_in_batch:
                await server.send(b"")
                self._tracker.on_synced()
            yield server

    async def _read_catalog(self, since_s: float) -> Snapshot:
        """Ask on another connection, or failing that on the session's own."""
        with suppress(OSError, Corrupt):
            try:
                async with asyncio.timeout(None) as self._inspection:
                    return await self._snapshot_from(self._inspecting, since_s)
            finally:
                self._inspection = None
        if self._has_other_work():
            raise ProbeFailed("the session has other work", is_transient=True)
        return await self._snapshot_from(self._probing_idle, since_s)

    def _has_other_work(self) -> bool:
        """Whether the session should not wait for the catalog. A move needs it in any case."""
        is_moving = self._is_leaving or self._is_released
        is_lost = self._server is None or not self._is_sound(self._server)
        return is_lost or not self._client.is_open or (bool(self._client.buffer) and not is_moving)

    def wake(self) -> None:
        """Also abandon the wait for an inspection if the session has other work."""
        super().wake()
        if self._inspection is not None and self._has_other_work():
            inspection, self._inspection = self._inspection, None
            inspection.reschedule(0)

    async def _snapshot_from(self, connect: Connect, since_s: float) -> Snapshot:
        if self._destination is None:
            raise ConnectionAbortedError("it has no server")
        catalog = self._mode.catalog(self._destination.node, self._startup.database)
        nodes = self._requests.activity.nodes()
        return await catalog.get(connect, nodes, self._context.clock, since_s=since_s)

    @asynccontextmanager
    async def _inspecting(self) -> AsyncIterator[Probe]:
        """Open a separate connection to the session's database.

        A router on an application's host has no role of its own, and repeats the client's login.
        """
        agent, startup, found = self._mode.agent, self._startup, self._destination
        if found is None:
            raise ConnectionAbortedError("it has no server")
        version = major_version(self._backend)
        if agent is not None:
            connect = partial(self._auxiliary, found)
            async with (
                self._mode.inspections,
                agent.session(connect, startup.database, version) as backend,
            ):
                yield Probe(backend, None)
            return
        if not self._may_inspect or not self._login.is_repeatable_at_will:
            raise ConnectionRefusedError("the client's login cannot be repeated")
        async with self._mode.inspections, self._auxiliary(found) as link:
            own = inspector.own_startup(startup.user, startup.database, version, is_agent=False)
            backend = await self._begin_login(link, own)
            try:
                await backend.log_in(self._login)
            except ServerError:
                self._may_inspect = False
                raise
            yield Probe(backend, None)
            link.write(messages.TERMINATE)

    async def _foresee(self) -> bool:
        """Predict a switchover: True if the session would move, and False if that is not known.

        Raises `Unmovable` if it would end.
        """
        activity = self._requests.activity
        if self._is_attached:
            try:
                since_s = self._context.clock.now_s() - FORECAST_AGE_S
                activity = activity.foresee(await self._snapshot_from(self._inspecting, since_s))
            except ProbeFailed, OSError, Corrupt:
                if not self._saved.is_current:
                    return False
        if self._saved.is_current:
            self._saved.check()
        activity.check(knows_all_settings=self._mode.knows_all_settings)
        if self._state is not None and not activity.is_changed:
            self._state.check()
        if activity.unlogged and self._is_attached:
            raise _emptied(activity.unlogged)
        return not activity.is_changed

    async def _stays_for_next_request(self) -> bool:
        """Stay during a drain for an open cursor, or if the client may ask for an inserted key.

        Only this server can answer a call such as `lastval()` after an insert. The client is
        expected to make one if its database role is an *asker*, which has done so before, or if it
        has made few inserts so far. `last_role` is unrelated to that role: it is the kind of the
        last statement.
        """
        tracker, requests = self._tracker, self._requests
        tracker.awaits_follow_up = False
        if requests.has_cursor:
            return True
        is_asker = self._mode.is_asker(self._startup.user, self._startup.database)
        is_new = requests.last_role is Role.INSERTS and requests.insert_count <= INSERTS_TO_LEARN
        if requests.last_role is Role.OTHER or not (is_asker or is_new):
            return False
        is_movable = self._saved.obstacle is None
        if not is_movable or not requests.activity.has_used_sequences:
            return False
        self.note_idle()
        now_s = self._context.clock.now_s()
        left_s = self._saved.idle_since_s(now_s) + self._context.policy.drain_s - now_s
        is_follow_up = tracker.is_follow_up(self._client.buffer)
        tracker.awaits_follow_up = is_follow_up or (is_follow_up is None and left_s > 0)
        if tracker.awaits_follow_up and left_s > 0:
            asyncio.get_running_loop().call_later(left_s, self.wake)
        return tracker.awaits_follow_up

    def _share_habit(self) -> None:
        """Tell the role's other sessions if this one has asked for a sequence's value."""
        if self._requests.has_asked_for_sequence:
            self._mode.note_asker(self._startup.user, self._startup.database)

    def _check_writes(self, succession: Succession) -> None:
        """Raise `Unmovable` if the change of primary may have lost what this session wrote."""
        activity = self._requests.activity
        if activity.has_weak_commits and not succession.keeps_commits:
            detail = "a crash may have lost what it committed without synchronous_commit"
            raise Unmovable(Ended.LOST_WRITES, detail)
        if activity.unlogged and not succession.keeps_local_data:
            raise _emptied(activity.unlogged)
        if self._destination is not None and self._destination.epoch is not None:
            activity.has_weak_commits = False  # A planned stop has sent them to the replicas.

    def _left_behind(self) -> Unmovable:
        """Explain why the session ends when it needs something that stayed on its former server."""
        if name := self._tracker.lacked_statement:
            detail = f"stored code has used its prepared statement {text(name)}, which is missing"
            return Unmovable(Ended.STATEMENT, detail)
        detail = "it asks for a sequence's value, which only its former server could have"
        return Unmovable(Ended.OTHER_STATE, detail)

    async def _restore(self, found: Destination) -> None:
        """Rebuild the state on a new server.

        A replica must first reach the former server's data.
        """
        backend, snapshot = self._backend, self._snapshot
        if found.epoch is None and snapshot is not None:
            await self._catch_up(partial(self._has_reached, snapshot.position))
        if self._state is not None and snapshot is not None:
            key = (found, self._startup.database, self._startup.user)
            read = partial(restoring.read_login, backend)
            login = await self._mode.logins.get(key, read, self._context.clock)
            roles = self._requests.activity.roles
            await restoring.restore_state(backend, self._state, login, snapshot.configured, roles)
        self._report_parameters()

    async def _has_reached(self, position: int) -> bool:
        batch = messages.parse(b"", b"SELECT " + POSITION) + messages.execute(b"")
        rows = (await self._backend.run(batch + messages.close(b""))).rows
        return bool(rows) and int(rows[0][0] or 0) >= position

    async def _assist(self, server: Link) -> bool:
        """Prepare the statements that the held request needs, once all before it are answered.

        Return whether they were prepared. If answers are outstanding, the tracker's `barrier` makes
        the server send them first.
        """
        tracker, wanted = self._tracker, self._requests.wanted
        if wanted is None:
            return tracker.copy is not None and await self._check_copy(server, tracker.copy)
        if not tracker.is_settled:
            server.write(tracker.barrier())
            return False
        self._borrow(server)
        self._is_preparing = True
        try:
            async with self._probing() as own:
                self._client.write(await preparing.prepare(own, tracker, wanted))
        except Unmovable:
            tracker.abandon()
            raise
        finally:
            self._is_preparing = False
        return True

    async def _check_copy(self, server: Link, copy: shard_copy.Copy) -> bool:
        """Decide about the held COPY TO, or return False if that has to wait.

        In a failed transaction, the server refuses it anyway. A replication connection cannot run
        the router's query, and copies a shard's rows as the start of that shard's change feed.
        """
        tracker, activity, refusal = self._tracker, self._requests.activity, b""
        if not self._can_move:  # Only a replication connection cannot.
            pass
        elif not copy.is_alone:
            if not activity.has_set(shard_copy.SETTING):
                with suppress(OSError):  # A server that is no shard must not be refused for this.
                    async with self._inspecting() as other:
                        refusal = await shard_copy.refusal(other, copy)
        elif not tracker.is_settled:
            return False
        elif tracker.status != b"E":
            self._borrow(server)
            async with self._probing() as own:
                refusal = await shard_copy.refusal(own, copy)
        tracker.copy_refusals = {copy: refusal}
        return True

    # ---- cancel requests

    async def _pass_on(self, request: Cancel) -> None:
        """Deliver a cancel request to its session, which may be in any process of any router."""
        siblings, within_s = self._context.siblings, self._context.hold_s + AUXILIARY_S
        if await self._mode.cancel(request.key):
            return
        is_here = await siblings.find(request.key, within_s=within_s)
        if not is_here and self._arrival.forwarded is None:
            async with asyncio.TaskGroup() as tasks:
                for node in self._context.peer_addresses.keys() - {self._context.here}:
                    peer = ToPeer(node, None)
                    tasks.create_task(self._send(bytes(request), peer, Purpose.QUESTION))

    async def cancel(self) -> None:
        """Cancel the current statement. One that is held never reaches a server.

        The request waits while only a part of the statement has arrived, and while commits are
        blocked, since it could end one's wait.
        """
        if self._is_preparing and self._destination is not None:
            await self._cancel_at(self._destination)
            return
        length = messages.first_request_length(bytes(self._client.buffer))
        if length and self._tracker.is_idle:
            self._client.take(length)
            cancelled = messages.error("57014", "canceling statement due to user request")
            self._client.write(cancelled + messages.READY)
            return
        context = self._context
        position = self._saved.position
        was_held = bool(self._client.buffer) and self._tracker.is_waiting

        def is_sent() -> bool:
            return self._saved.position != position

        if was_held:
            if not await wait_until(
                is_sent, context.clock, within_s=context.hold_s, every_s=POLL_S
            ):
                return
            await context.clock.sleep(POLL_S)
        found = self._destination
        # This is the wait while commits are blocked.
        if found is None or not await may_cancel(context, found):
            return
        if self._is_attached and self._destination == found and not self._tracker.is_waiting:
            await self._cancel_at(found)

    async def _cancel_at(self, found: Destination) -> None:
        await self._send(bytes(Cancel(self._backend.cancel_key)), found, Purpose.AUXILIARY)


def _emptied(tables: list[bytes]) -> Unmovable:
    detail = f"it may have used the unlogged table {text(tables[0])}, which a new primary empties"
    return Unmovable(Ended.LOST_WRITES, detail)
