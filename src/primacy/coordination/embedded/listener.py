"""The port on which a store member serves requests and watches.

A watch receives every change that this member applies, in order and once, and a progress message
every `PROGRESS_S` while the member knows a leader. A client that stops reading is disconnected and
resumes by revision. Requests of store users are checked by `access`.

Not thread-safe: use it from the member's event loop.

A request has two numbers: the client's `number`, which its response repeats, and the id under which
the member knows it. Its `cost` is an estimate of its work. Requests with a cost wait in a queue, so
that applications cannot delay the cluster's own, whose cost is 0.

A *user* is a client whose certificate limits it to the keys that it has been granted. The
*cluster's keys* are those with which primacy runs the cluster, and all others belong to
applications. The member's `kv` is its copy of all keys, with their recent history.
"""

import asyncio
import secrets
from collections.abc import Callable
from types import TracebackType
from typing import cast

from msgspec.structs import replace

from primacy.clock import Clock
from primacy.coordination.api import Quota, WatchBatch
from primacy.coordination.embedded import quota
from primacy.coordination.embedded.access import CLUSTER_PREFIX, NO_CERTIFICATE, UserAccess
from primacy.coordination.embedded.commands import Failure, Refusal, StatusRead, Write, rejected
from primacy.coordination.embedded.failures import NO_CONNECTIONS
from primacy.coordination.embedded.keyspace import matches
from primacy.coordination.embedded.member import BUSY, StoreMember
from primacy.coordination.embedded.protocol import (
    NO_TLS,
    PROGRESS_S,
    VERSIONS,
    CancelWatch,
    Negotiate,
    Request,
    Response,
    Watched,
    WatchKeys,
    payload_of,
    request_in,
)
from primacy.coordination.embedded.requests import (
    ClientRequest,
    Read,
    ReadStatus,
    Reply,
    RequestBody,
)
from primacy.errors import Compacted, Corrupt, Rejected
from primacy.model import Address, Revision
from primacy.net.batching import BatchWriter
from primacy.net.network import PLAIN, Admit, Network
from primacy.net.tcp import set_options
from primacy.net.tls import Kind
from primacy.net.tls_transport import identity_of
from primacy.net.unix_users import GONE, UNIX_USERS_HINT
from primacy.telemetry import Event, Sink
from primacy.wire import FrameDecoder, encode_frame

CONNECTIONS_MAX = 1000
"""The connection limit of one member.

At the limit, the longest idle connection is closed, and its client reconnects when needed. If none
is idle, the new one is refused.
"""

REFUSED_S = 2.0
"""How long a refused client has to send the request whose answer tells it why."""

WATCHES_MAX = 4000
"""The watch limit of one member. A client that is refused tries another member."""

OUTSTANDING_MAX = 256
"""The limit on unanswered requests per connection."""

UNREAD_BYTES_MAX = 64 << 20
"""The limit on buffered responses per connection. Beyond it, the connection is closed."""

STALLED_REVISIONS_MAX = 1000
"""How far a watch may fall behind while its client is not reading."""

DISK_WAIT_MAX_S = 1.0
"""If the member has waited longer for its disk, its watches are ended.

It applies only what it has synced, so their clients get changes sooner from another member.
"""

PROGRESS_REVISIONS = 1000
"""A watch gets a progress message after this many revisions without a matching change."""


class _Watch:
    """One watch. `sent_revision` is that of its last message, or 0 before the first.

    `number` is that of the request that began it, and `next_revision` the first revision that has
    not been examined for it.
    """

    __slots__ = ("is_prefix", "key", "level", "next_revision", "number", "sent_revision")

    def __init__(self, number: int, asked: WatchKeys) -> None:
        self.number = number
        self.key = asked.key
        self.is_prefix = asked.is_prefix
        self.level = asked.level
        self.next_revision = asked.from_revision
        self.sent_revision = 0


class Connection(asyncio.Protocol):
    """One client's connection, with its requests and watches."""

    def __init__(self, listener: StoreListener) -> None:
        self._listener = listener
        self._transport: asyncio.Transport | None = None
        self._writer: BatchWriter
        self._reader = FrameDecoder()
        self.watches: dict[int, _Watch] = {}
        self.outstanding_count = 0
        self.is_writable = True
        self.uses_cluster_keys = False
        """Whether it has sent a request for cluster keys only, and so belongs to the cluster."""
        self.user: UserAccess | None = None
        """None for a client with all rights."""

    @property
    def is_idle(self) -> bool:
        return not self.watches and self.outstanding_count == 0

    @property
    def host(self) -> str:
        peer = self._transport and self._transport.get_extra_info("peername")
        return peer[0] if peer else "an unknown host"

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass.
        self._transport = transport
        self._writer = BatchWriter(transport)
        set_options(transport)
        holder = identity_of(transport)
        if holder is not None and holder.kind is Kind.USER:
            self.user = self._listener.access_of(holder.name)
        if holder is None and self._listener.network.requires_tls:
            transport.set_protocol(_Refused(transport, NO_CERTIFICATE))
        elif (reason := self._listener.network.unix_users.refusal(transport)) == GONE:
            transport.set_protocol(asyncio.Protocol())
            transport.abort()
        elif reason:
            refusal = Failure(Refusal.REJECTED, reason, UNIX_USERS_HINT)
            transport.set_protocol(_Refused(transport, refusal))
        elif not self._listener.admit(self):
            transport.set_protocol(_Refused(transport, NO_CONNECTIONS))

    def connection_lost(self, exc: Exception | None) -> None:
        self.watches.clear()
        self._transport = None
        self._listener.forget(self, exc)

    def data_received(self, data: bytes) -> None:
        try:
            for payload in self._reader.feed(data):
                match request_in(payload):
                    case Request() as request:
                        self._listener.on_request(self, request)
                    case refusal:
                        self.send(refusal)
        except Corrupt as error:
            self._listener.emit("store-client-corrupt", error.what)
            self.cut()

    def pause_writing(self) -> None:
        self.is_writable = False

    def resume_writing(self) -> None:
        self.is_writable = True
        self._listener.catch_up(self)

    def send(self, response: Response) -> None:
        if self._transport is None or self._transport.is_closing():
            return
        self._writer.write(encode_frame(payload_of(response)))
        unread_bytes = self._transport.get_write_buffer_size()
        if unread_bytes > UNREAD_BYTES_MAX:
            self._listener.emit("store-client-lost", f"{unread_bytes} bytes were not read")
            self.cut()

    def cut(self) -> None:
        """Close the connection at once, discarding unsent responses."""
        if self._transport is not None:
            self._transport.abort()


class _Refused(asyncio.Protocol):
    """Tells a client why it is refused. It takes no connection slot."""

    def __init__(self, transport: asyncio.Transport, refusal: Failure) -> None:
        self._transport = transport
        self._refusal = refusal
        self._timer = asyncio.get_running_loop().call_later(REFUSED_S, transport.abort)

    def data_received(self, _data: bytes) -> None:
        # A client numbers its requests from 1, so this answers the first.
        self._transport.write(encode_frame(payload_of(Response(1, self._refusal))))
        self._transport.close()

    def connection_lost(self, _error: Exception | None) -> None:
        self._timer.cancel()


class StoreListener:
    """Passes requests to the member through `post`, and receives its replies in `on_reply`."""

    def __init__(  # noqa: PLR0913 - keyword options
        self,
        member: StoreMember,
        address: Address,
        clock: Clock,
        *,
        post: Callable[[ClientRequest], bool],
        events: Sink,
        network: Network = PLAIN,
        secret: bytes = b"",
        disk_wait_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """Create the listener.

        `post` returns False if the member has no room for a request. `secret` signs the tickets by
        which users prove that a session or lease is theirs. `disk_wait_s` says how long the member
        has been waiting for its disk.
        """
        self._disk_wait_s = disk_wait_s
        self.network = network
        self._secret = secret or secrets.token_bytes(32)
        self._member = member
        self._address = address
        self._clock = clock
        self._post = post
        self._events = events
        self._connections: dict[Connection, None] = {}
        """Ordered from least to most recently used."""
        self._pending: dict[int, tuple[Connection, int, int]] = {}
        """The connection, the client's number and the cost of each request that the member has."""
        self._queue: quota.WorkQueue[tuple[Connection, int, RequestBody]] = quota.WorkQueue()
        self._last_id = 0
        self._server: asyncio.Server | None = None
        self.cut_count = 0
        """The number of connections closed for not reading their watches."""

    async def __aenter__(self) -> StoreListener:
        """Start listening. Raises `Rejected` if the address is in use."""
        self._server = await self.network.listen(
            self._address,
            lambda: Connection(self),
            name="store",
            admit=Admit.CLIENTS,
            tls_required=encode_frame(payload_of(Response(1, NO_TLS))),
            events=self._events,
        )
        return self

    async def __aexit__(
        self,
        _kind: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        if self._server is not None:
            self._server.close()
        for connection in tuple(self._connections):
            connection.cut()

    async def run(self) -> None:
        """Send periodic progress messages to the watches until cancelled."""
        while True:
            await self._clock.sleep(PROGRESS_S)
            self._send_progress_to_all()

    # ---- effects from the member -----------------------------------------------------------

    def on_reply(self, reply: Reply) -> None:
        """Send the member's reply to the client, and let queued requests take its place."""
        pending = self._pending.pop(reply.request_id, None)
        if pending is None:
            return  # The request is no longer pending.
        connection, number, cost = pending
        self._queue.finish(cost)
        if self._queue.has_ready:  # Not at once: renewals may be waiting in the sockets.
            asyncio.get_running_loop().call_soon(self._start_queued)
        connection.outstanding_count -= 1
        tickets = connection.user.tickets_for(reply.body) if connection.user else {}
        body = reply.body
        if isinstance(body, StatusRead) and connection.user is None:  # Users may not see all keys.
            body = StatusRead(replace(body.status, quotas=self._quotas()))
        connection.send(Response(number, body, tickets))

    def _quotas(self) -> dict[str, Quota]:
        """Idle connections do not count, because they make way for new ones."""
        busy_connections = [each for each in self._connections if not each.is_idle]
        return quota.quotas_of(self._member.kv) | {
            "connections": Quota(len(busy_connections), CONNECTIONS_MAX),
            "watches": Quota(sum(len(each.watches) for each in busy_connections), WATCHES_MAX),
        }

    def watchers_below(self, level: int, key: str) -> list[str]:
        """The hosts of the clients that watch `key`, and do not support a feature level."""
        watches = ((it.host, each) for it in self._connections for each in it.watches.values())
        return sorted({host for host, each in watches if each.key == key and each.level < level})

    def on_changes(self, batch: WatchBatch) -> None:
        """Send the changes of a newly applied revision to the watches that they match."""
        for connection in self._connections:
            if connection.watches:
                self._send_to_connection(connection, batch)

    def on_replaced(self) -> None:
        """After a snapshot is installed, end the watches that missed changes with `COMPACTED`."""
        for connection in tuple(self._connections):
            self.catch_up(connection)

    # ---- connections -----------------------------------------------------------------------

    def access_of(self, user: str) -> UserAccess:
        # A snapshot replaces `kv`, so it is looked up for each request.
        return UserAccess(user, self._secret, lambda op: self._member.kv.range(op))

    def admit(self, connection: Connection) -> bool:
        """Register a connection, closing an idle one if necessary.

        Return False if there is no room.
        """
        if len(self._connections) >= CONNECTIONS_MAX:
            idle = next((each for each in self._connections if each.is_idle), None)
            if idle is None:
                self.emit("store-client-refused", f"{CONNECTIONS_MAX} connections are open")
                return False
            del self._connections[idle]
            idle.cut()
        self._connections[connection] = None
        return True

    def forget(self, connection: Connection, error: Exception | None) -> None:
        """Remove a closed connection. A reset is normal when a client exits with unread data."""
        self._connections.pop(connection, None)
        if error is not None and not isinstance(error, ConnectionResetError):
            self.emit("store-client-lost", str(error))

    def emit(self, name: str, reason: str) -> None:
        self._events(Event(name, {"reason": reason}))

    def on_request(self, connection: Connection, request: Request) -> None:
        """Mark the connection as recently used, check a user's rights, and handle the request."""
        if connection in self._connections:
            del self._connections[connection]
            self._connections[connection] = None
        if connection.user and (refusal := connection.user.refusal(request)):
            connection.send(Response(request.number, self._refusal_or_redirect(request, refusal)))
        else:
            self._dispatch(connection, request)

    def _refusal_or_redirect(self, request: Request, refusal: Failure) -> Failure:
        """Return the refusal of a user's request, or else a redirection to the leader.

        A follower may not have applied a new grant yet, so only the leader refuses for good. A
        request that any member may serve is refused by one that knows a leader.
        """
        leader = self._member.raft.leader
        match request.body:
            case WatchKeys() | ReadStatus() | Read(is_serializable=True):
                is_final = leader is not None
            case _:
                is_final = self._member.is_ready_leader
        return refusal if is_final else Failure(Refusal.NOT_LEADER, leader=leader)

    def _dispatch(self, connection: Connection, request: Request) -> None:
        match request.body:
            case Negotiate():
                connection.send(Response(request.number, _negotiate(request.body)))
            case WatchKeys():
                self._begin_watch(connection, request.number, request.body)
            case CancelWatch(number):
                if connection.watches.pop(number, None) is not None:
                    failure = Failure(Refusal.UNAVAILABLE, "the watch was cancelled", "")
                    connection.send(Response(number, failure))
            case body:
                if connection.outstanding_count >= OUTSTANDING_MAX:
                    full = f"this connection has {OUTSTANDING_MAX} pending requests"
                    failure = Failure(Refusal.UNAVAILABLE, full, "Wait for some answers first.")
                    connection.send(Response(request.number, failure))
                    return
                connection.outstanding_count += 1
                self._schedule(connection, request.number, body)

    def _schedule(self, connection: Connection, number: int, body: RequestBody) -> None:
        """Start the cluster's own requests at once, and queue those of applications."""
        cost = quota.cost_of(body)  # It is 0 if all keys are the cluster's.
        if cost is None:
            # The request names no key. Only an application's grant or revocation of a lease waits.
            is_exempt = connection.uses_cluster_keys or not isinstance(body, Write)
            cost = 0 if is_exempt else quota.OPERATION_COST
        elif cost == 0 and connection.user is not None:
            cost = quota.PREFIX_COST  # A user waits even to read the cluster's keys.
        elif cost == 0:
            connection.uses_cluster_keys = True
        if cost == 0:
            self._start(connection, number, body, 0)
        elif self._queue.add((connection, number, body), cost):
            self._start_queued()
        else:
            connection.outstanding_count -= 1
            connection.send(Response(number, quota.QUEUE_FULL))

    def _start_queued(self) -> None:
        while self._queue.has_ready:
            (connection, number, body), cost = self._queue.start()
            if connection in self._connections:
                self._start(connection, number, body, cost)
            else:
                self._queue.finish(cost)

    def _start(self, connection: Connection, number: int, body: RequestBody, cost: int) -> None:
        """Pass a request to the member, unless it would exceed the applications' quotas."""
        self._last_id += 1
        self._pending[self._last_id] = (connection, number, cost)
        is_limited = cost and self._member.is_ready_leader
        refusal = quota.exhausted(body, self._member.kv) if is_limited else None
        if refusal is not None or not self._post(ClientRequest(self._last_id, body)):
            self.on_reply(Reply(self._last_id, refusal or BUSY))

    # ---- watches ---------------------------------------------------------------------------

    def _begin_watch(self, connection: Connection, number: int, asked: WatchKeys) -> None:
        is_cluster = connection.user is None and asked.key.startswith(CLUSTER_PREFIX)
        limit = WATCHES_MAX + (quota.RESERVED_WATCHES if is_cluster else 0)
        if sum(len(each.watches) for each in self._connections) >= limit:
            full = f"this member serves {WATCHES_MAX} watches"
            failure = Failure(Refusal.UNAVAILABLE, full, "Ask another member.")
            connection.send(Response(number, failure))
            return
        watch = _Watch(number, asked)
        connection.watches[number] = watch
        self._catch_up_watch(connection, watch)
        if number in connection.watches and watch.sent_revision == 0:
            self._send_progress(connection, watch)

    def catch_up(self, connection: Connection) -> None:
        """Send each of the connection's watches the changes that it has not received yet."""
        for watch in tuple(connection.watches.values()):
            self._catch_up_watch(connection, watch)

    def _catch_up_watch(self, connection: Connection, watch: _Watch) -> None:
        if watch.next_revision > self._member.kv.revision:
            return  # The watch is up to date, or ahead of this member.
        try:
            batches = self._member.kv.history.since(watch.next_revision)
        except Compacted as error:
            del connection.watches[watch.number]
            failure = Failure(Refusal.COMPACTED, asked=error.asked, oldest=error.oldest)
            connection.send(Response(watch.number, failure))
            return
        for batch in batches:
            if not connection.is_writable:
                return  # `resume_writing` continues from here.
            self._send_to_watch(connection, watch, batch)

    def _send_to_connection(self, connection: Connection, batch: WatchBatch) -> None:
        """Pass a new revision to a connection's watches, or close it if it has stalled too long."""
        for watch in tuple(connection.watches.values()):
            if not connection.is_writable:
                revisions_behind = batch.revision - watch.next_revision
                if revisions_behind > STALLED_REVISIONS_MAX:
                    self.cut_count += 1
                    self.emit("store-watch-cut", f"{revisions_behind} revisions were not read")
                    connection.cut()
                    return
            elif watch.next_revision == batch.revision:
                self._send_to_watch(connection, watch, batch)
            elif watch.next_revision < batch.revision:
                self._catch_up_watch(connection, watch)

    def _send_to_watch(self, connection: Connection, watch: _Watch, batch: WatchBatch) -> None:
        matching = matches(batch, watch.key, is_prefix=watch.is_prefix)
        watch.next_revision = Revision(batch.revision + 1)
        if matching is not None:
            self._send(connection, watch, matching)
        elif batch.revision - watch.sent_revision >= PROGRESS_REVISIONS:
            self._send(connection, watch, WatchBatch(batch.revision, ()))

    def _send(self, connection: Connection, watch: _Watch, batch: WatchBatch) -> None:
        if connection.user is not None:  # A watch must not outlive its grant.
            asked = WatchKeys(watch.key, watch.is_prefix, watch.next_revision)
            if refusal := connection.user.refusal(Request(watch.number, asked)):
                connection.watches.pop(watch.number, None)
                connection.send(Response(watch.number, refusal))
                return
        watch.sent_revision = batch.revision
        connection.send(Response(watch.number, Watched(batch)))

    def _send_progress(self, connection: Connection, watch: _Watch) -> None:
        """Send a progress message, never beyond a change that the watch has yet to receive."""
        revision = min(watch.next_revision - 1, self._member.kv.revision)
        self._send(connection, watch, WatchBatch(Revision(revision), ()))

    def _send_progress_to_all(self) -> None:
        """Report progress to all watches, or end them if this member cannot keep up to date."""
        obstacle = ""
        if self._member.raft.leader is None:
            obstacle = "this member knows no leader"
        elif self._disk_wait_s() > DISK_WAIT_MAX_S:
            obstacle = "this member is waiting for its disk"
        for connection in tuple(self._connections):
            for watch in tuple(connection.watches.values()):
                if obstacle:
                    del connection.watches[watch.number]
                    failure = Failure(Refusal.UNAVAILABLE, obstacle, "Retry.")
                    connection.send(Response(watch.number, failure))
                elif connection.is_writable:
                    self._catch_up_watch(connection, watch)
                    if watch.number in connection.watches:
                        self._send_progress(connection, watch)


def _negotiate(offer: Negotiate) -> Negotiate | Failure:
    """Answer the client's range of protocol versions with the one that both sides will use."""
    try:
        version = VERSIONS.agree(offer.oldest, offer.newest)
    except Rejected as error:
        return rejected(error.what, error.hint)
    return Negotiate(version, version)
