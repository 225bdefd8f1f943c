"""The TCP client of the embedded store. It finds the leader and caches nothing.

A write is resent under the same session and sequence number, so it takes effect at most once. After
`within_s` it raises `OutcomeUnknown` if it may have been applied and `Unavailable` if it was not. A
renewal is never resent. Watches move between members without gaps or repeats.

Use a client from one event loop.

A *member* is a node that keeps a copy of the store. A *serializable* read is answered by any member
from its own copy, and so may be outdated.
"""

import asyncio
import random
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping
from contextlib import aclosing, asynccontextmanager
from types import TracebackType

from primacy.clock import Clock
from primacy.coordination.api import (
    Lease,
    LeaseId,
    Range,
    RangeResult,
    StoreStatus,
    Txn,
    TxnResult,
    WatchBatch,
)
from primacy.coordination.embedded.client_pool import InTurn, WatchConnections, address_of
from primacy.coordination.embedded.commands import (
    Answer,
    Body,
    Commit,
    Committed,
    Failure,
    Grant,
    Granted,
    OpenSession,
    Refusal,
    Renewed,
    Revoke,
    Revoked,
    SessionId,
    SessionOpened,
    StatusRead,
    Write,
)
from primacy.coordination.embedded.connection import BEHIND, Connection, Credentials, connected
from primacy.coordination.embedded.failures import NO_CONNECTIONS, raised_by
from primacy.coordination.embedded.protocol import WatchKeys
from primacy.coordination.embedded.requests import Read, ReadStatus, RenewLease, RequestBody
from primacy.coordination.guarantees import ALL, Guarantee
from primacy.errors import (
    MAY_STILL_APPLY,
    InvariantBroken,
    NotLeader,
    OutcomeUnknown,
    PrimacyError,
    Rejected,
    Unavailable,
    Untrusted,
)
from primacy.model import Address, NodeId, Revision
from primacy.net.tls import Tls
from primacy.runtime.features import NEWEST_LEVEL

WITHIN_S = 5.0
"""The total time allowed for a call, including retries. It exceeds a store election."""

ATTEMPT_S = 1.0
"""How long to wait for one member before trying another."""

CONNECT_S = 0.5

WRITES_MAX = 32
"""The limit on concurrent writes: half the number of replies that a session retains."""

RETRY_MIN_S = 0.01
RETRY_MAX_S = 0.1
"""Bounds of the retry delay, which doubles each time and has up to 50% jitter."""

CUT_OFF = "This machine may be cut off from the nodes. Otherwise, start a majority of them."


class _Session:
    """Tracks the sequence numbers of unfinished writes, for exactly-once execution."""

    def __init__(self, name: SessionId) -> None:
        self.name = name
        self._last_sequence = 0
        self._open: dict[int, None] = {}
        """The sequence numbers of the unfinished writes, as a set in ascending order."""

    def begin(self) -> int:
        self._last_sequence += 1
        self._open[self._last_sequence] = None
        return self._last_sequence

    def end(self, sequence: int) -> None:
        self._open.pop(sequence, None)

    @property
    def done_below(self) -> int:
        """The lowest sequence number that may still be sent. The store can drop earlier replies."""
        return next(iter(self._open), self._last_sequence + 1)


class _Attempts:
    """Attempts with growing pauses between them, until `within_s` has passed.

    They end early if `is_futile` returns true for the number of attempts made so far.
    """

    def __init__(
        self,
        clock: Clock,
        delays_s: Iterator[float],
        within_s: float,
        is_futile: Callable[[int], bool],
    ) -> None:
        self._is_futile = is_futile
        self._clock = clock
        self._delays_s = delays_s
        self._until_s = clock.now_s() + within_s
        self._count = 0

    def __aiter__(self) -> _Attempts:
        return self

    async def __anext__(self) -> None:
        self._count += 1
        if self._count == 1:
            return
        delay_s = next(self._delays_s)
        if self._clock.now_s() + delay_s >= self._until_s or self._is_futile(self._count - 1):
            raise StopAsyncIteration
        await self._clock.sleep(delay_s)


class StoreClient:
    """A `Store` over TCP. Use it as an async context manager, shared by the tasks of a loop."""

    def __init__(  # noqa: PLR0913 - the options are keywords with defaults.
        self,
        addresses: Mapping[NodeId, Address],
        clock: Clock,
        chance: random.Random,
        *,
        within_s: float = WITHIN_S,
        attempt_s: float = ATTEMPT_S,
        renewal_s: float = 0.0,
        near: NodeId | None = None,
        cluster_id: str | None = None,
        tls: Tls | None = None,
    ) -> None:
        """Create a client.

        `chance` only spreads retries and watches. Watches start at `near`, the member on this host,
        where a network fault cannot silently stall them.

        A renewal waits `renewal_s` for its answer if that exceeds `attempt_s`, because a late
        answer still extends the lease. Later requests try another member meanwhile.
        """
        if not addresses:
            raise Rejected("a store client was given no address", hint="Name at least one member.")
        self._addresses = addresses  # Not copied: the members may change.
        self._cluster_id = cluster_id
        self._clock = clock
        self._rng = chance
        self._within_s = within_s
        self._attempt_s = attempt_s
        self._renewal_s = max(renewal_s, attempt_s)
        self._near = near
        # The member to which requests go. It is only a guess until a member names the leader.
        self._leader = chance.choice(self._nodes)
        self._connections: dict[NodeId, Connection] = {}
        self._connecting: dict[NodeId, InTurn] = defaultdict(InTurn)
        self._credentials = Credentials(tls)
        self._untrusted: dict[NodeId, Untrusted] = {}
        """The members with which the last connection failed because of TLS."""
        self._watching = WatchConnections(
            self._addresses, within_s=CONNECT_S, credentials=self._credentials
        )
        self._session: _Session | None = None
        self._opening = InTurn()
        self._writes = asyncio.Semaphore(WRITES_MAX)

    @property
    def _nodes(self) -> list[NodeId]:
        return list(self._addresses)

    @property
    def guarantees(self) -> frozenset[Guarantee]:
        return ALL

    async def __aenter__(self) -> StoreClient:
        return self

    async def __aexit__(
        self,
        _kind: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        for connection in self._connections.values():
            connection.close()
        self._connections.clear()

    def led_by(self, leader: NodeId) -> None:
        """Switch to a leader learned elsewhere, such as from the member on this host.

        Pending requests are retried there, since the previous leader may never respond.
        """
        old_leader = self._leader
        if leader == old_leader or leader not in self._addresses:
            return
        self._leader = leader
        connection = self._connections.pop(old_leader, None)
        if connection is not None:
            connection.close()

    # ---- reads -----------------------------------------------------------------------------

    async def range(
        self, key: str, *, is_prefix: bool = False, is_serializable: bool = False
    ) -> RangeResult:
        body = Read(Range(key, is_prefix), is_serializable, self._cluster_id)
        answer = await (self._ask_any(body) if is_serializable else self._ask_leader(body))
        if isinstance(answer, RangeResult):
            return answer
        raise _unexpected_answer(answer)

    async def status(self, node: NodeId | None = None) -> StoreStatus:
        """Return the status of `node`, or of any member that responds."""
        answer = await self._ask_any(ReadStatus(), node)
        if isinstance(answer, StatusRead):
            return answer.status
        raise _unexpected_answer(answer)

    async def _ask_any(self, body: RequestBody, node: NodeId | None = None) -> Answer:
        """Ask `node`, or try each member once, starting with the last known leader."""
        others = [each for each in self._nodes if each != self._leader]
        last_problem = "no member was tried"
        for each in [self._leader, *others] if node is None else [node]:
            try:
                answer = await self._ask(each, body)
            except (Unavailable, OutcomeUnknown) as error:  # A read is safe to retry.
                last_problem = error.what
            else:
                return _unless_failure(answer)
        if last_problem == NO_CONNECTIONS.what:
            raise raised_by(NO_CONNECTIONS)
        raise self._tls_failure() or Unavailable(
            f"no member of the store answers: {last_problem}", hint=CUT_OFF
        )

    async def _ask_leader(self, body: RequestBody) -> Answer:
        """Send a request to the leader, with retries. It must be safe to repeat."""
        last_error: PrimacyError | None = None
        async for _ in self._attempts():
            node = self._leader
            try:
                return _unless_failure(await self._ask(node, body))
            except NotLeader as error:
                last_error = error
                self._follow(error.leader, instead_of=node)
            except (Unavailable, OutcomeUnknown) as error:
                last_error = error
                self._try_next(node)
        raise self._final_error(last_error)

    # ---- leases ----------------------------------------------------------------------------

    async def grant(self, ttl_s: float) -> Lease:
        answer = await self._write(Grant(ttl_s))
        if isinstance(answer, Granted):
            return answer.lease
        raise _unexpected_answer(answer)

    async def renew(self, lease: LeaseId) -> Lease:
        """Renew a lease, retrying only after a failure that certainly had no effect."""
        last_error: PrimacyError | None = None
        async for _ in self._attempts():
            node = self._leader
            try:
                answer = _unless_failure(await self._ask(node, RenewLease(lease)))
            except NotLeader as error:
                last_error = error
                self._follow(error.leader, instead_of=node)
            except Unavailable as error:
                last_error = error
                self._try_next(node)
            except OutcomeUnknown:
                self._try_next(node)  # The caller's next renewal goes to another member.
                raise
            else:
                if isinstance(answer, Renewed):
                    return answer.lease
                raise _unexpected_answer(answer)
        raise self._final_error(last_error)

    async def revoke(self, lease: LeaseId) -> None:
        answer = await self._write(Revoke(lease))
        if not isinstance(answer, Revoked):
            raise _unexpected_answer(answer)

    # ---- writes ----------------------------------------------------------------------------

    async def txn(self, txn: Txn) -> TxnResult:
        answer = await self._write(Commit(txn))
        if isinstance(answer, Committed):
            return answer.result
        raise _unexpected_answer(answer)

    async def _write(self, body: Body) -> Answer:
        async with self._writes:
            # If the store has evicted the session, try once more in a new one.
            for _ in range(2):
                session = self._session or await self._open_session()
                sequence = session.begin()
                try:
                    answer = await self._write_once(session, sequence, body)
                finally:
                    session.end(sequence)
                if answer is not None:
                    return answer
            raise Unavailable("the store evicted two sessions in a row", hint="Retry shortly.")

    async def _write_once(self, session: _Session, sequence: int, body: Body) -> Answer | None:
        """Send one write, with retries. Return None if its session is gone and it had no effect."""
        last_error: PrimacyError | None = None
        # This becomes true once an attempt may have been applied without an answer.
        may_be_applied = False
        async for _ in self._attempts():
            node = self._leader
            write = Write(session.name, sequence, session.done_below, body)
            try:
                answer = await self._ask(node, write)
            except Unavailable as error:
                last_error = error
                self._try_next(node)
                continue
            except OutcomeUnknown as error:
                last_error, may_be_applied = error, True
                self._try_next(node)
                continue
            match answer:
                case Failure(Refusal.NOT_LEADER, leader=leader):
                    last_error = raised_by(answer)
                    self._follow(leader, instead_of=node)
                case Failure(Refusal.UNAVAILABLE):
                    last_error = raised_by(answer)
                case Failure(Refusal.UNKNOWN):
                    last_error = raised_by(answer)
                    may_be_applied = True
                    self._try_next(node)
                case Failure(Refusal.SESSION_UNKNOWN) if not may_be_applied:
                    if self._session is session:
                        self._session = None
                    return None
                case _:
                    return _unless_failure(answer)
        if may_be_applied and last_error is not None:
            raise OutcomeUnknown(
                f"a write had no answer within {self._within_s:.1f} s ({last_error.what})",
                hint=MAY_STILL_APPLY,
            )
        raise self._final_error(last_error)

    async def _open_session(self) -> _Session:
        """Return the session, which only one of the waiting writes opens."""
        async with self._opening.turn():
            if self._session is None:
                answer = await self._ask_leader(OpenSession(self._cluster_id))
                if not isinstance(answer, SessionOpened):
                    raise _unexpected_answer(answer)
                self._session = _Session(answer.session)
            return self._session

    # ---- watches ---------------------------------------------------------------------------

    @asynccontextmanager
    async def watch(
        self, key: str, *, is_prefix: bool = False, from_revision: Revision
    ) -> AsyncIterator[AsyncIterator[WatchBatch]]:
        async with aclosing(
            self._batches(WatchKeys(key, is_prefix, from_revision, NEWEST_LEVEL))
        ) as batches:
            yield batches

    async def _batches(self, asked: WatchKeys) -> AsyncGenerator[WatchBatch]:
        """Yield a watch's batches, moving to the next member whenever one fails.

        A watch that falls behind on a shared connection continues on a connection of its own.
        """
        next_revision = asked.from_revision
        delays = self._delays_s()
        node = self._near or self._rng.choice(self._nodes)
        is_shared = True
        while True:
            asked = WatchKeys(asked.key, asked.is_prefix, next_revision, asked.level)
            next_node = self._member_after(node)
            try:
                async with (
                    self._watching.connection(node, is_shared=is_shared) as connection,
                    aclosing(connection.watch(asked)) as answers,
                ):
                    async for answer in answers:
                        if isinstance(answer, Failure):
                            if answer.refusal in (Refusal.COMPACTED, Refusal.REJECTED):
                                raise raised_by(answer)
                            if answer is BEHIND:
                                is_shared, next_node = False, node
                            break
                        delays = self._delays_s()
                        batch = answer.batch
                        if batch.changes and batch.revision < next_revision:
                            continue  # Another member already delivered this batch.
                        next_revision = Revision(max(next_revision, batch.revision + 1))
                        yield batch
            except Unavailable:
                pass  # Try the next member.
            node = next_node
            await self._clock.sleep(next(delays))

    # ---- members ---------------------------------------------------------------------------

    async def _ask(self, node: NodeId, body: RequestBody) -> Answer:
        """Send a request to one member once. The answer may be a `Failure`.

        Raises `Unavailable` if the request had no effect, and `OutcomeUnknown` if it may have had
        one.
        """
        try:
            connection = self._connections.get(node)
            if connection is None or connection.is_lost:
                connection = await self._connection(node)
            if type(body) is RenewLease and self._renewal_s > self._attempt_s:
                answer = await self._ask_patiently(node, connection, body)
            else:
                answer = await connection.ask(body, within_s=self._attempt_s)
        except Untrusted as error:
            self._untrusted[node] = error
            raise
        except Unavailable:
            self._untrusted.pop(node, None)
            raise
        except asyncio.CancelledError:
            self._try_next(node)  # The caller may have timed out because of this member.
            raise
        self._untrusted.pop(node, None)
        # Another member has answered and named `node` as the leader, so the two have exchanged
        # their addresses. The next connection uses the address that the name has by then.
        if isinstance(answer, Failure) and answer.leader == node:
            connection.close()
        if answer == NO_CONNECTIONS:  # Another member may have room.
            connection.close()
            raise raised_by(NO_CONNECTIONS)
        return answer

    async def _ask_patiently(
        self, node: NodeId, connection: Connection, body: RequestBody
    ) -> Answer:
        """Wait for a renewal's answer beyond `attempt_s`, while new requests go elsewhere."""
        timer = asyncio.get_running_loop().call_later(self._attempt_s, self._try_next, node)
        try:
            return await connection.ask(body, within_s=self._renewal_s, is_patient=True)
        finally:
            timer.cancel()

    async def _connection(self, node: NodeId) -> Connection:
        async with self._connecting[node].turn():
            connection = self._connections.get(node)
            if connection is None or connection.is_lost:
                within_s = min(CONNECT_S, self._attempt_s)
                was_leader = node == self._leader
                connection = await connected(
                    address_of(self._addresses, node),
                    within_s=within_s,
                    credentials=self._credentials,
                )
                if was_leader and node != self._leader:  # See `led_by`.
                    connection.close()
                    raise Unavailable(f"{node} no longer leads the store", hint="Ask the leader.")
                self._connections[node] = connection
            return connection

    def _follow(self, leader: str | None, *, instead_of: NodeId) -> None:
        """Send further requests to the leader that was named, or else to the next member."""
        if leader is not None and NodeId(leader) in self._addresses:
            self._leader = NodeId(leader)
        else:
            self._try_next(instead_of)

    def _try_next(self, failed: NodeId) -> None:
        """Move on to the next member, unless another request has already done so."""
        if self._leader == failed:
            self._leader = self._member_after(failed)

    def _member_after(self, node: NodeId) -> NodeId:
        nodes = self._nodes
        return nodes[(nodes.index(node) + 1) % len(nodes)] if node in nodes else nodes[0]

    def _attempts(self) -> _Attempts:
        return _Attempts(self._clock, self._delays_s(), self._within_s, self._is_futile)

    def _is_futile(self, attempts: int) -> bool:
        """Whether TLS has failed with every member, and this call has had time to try them all."""
        nodes = self._nodes
        return attempts >= len(nodes) and all(each in self._untrusted for each in nodes)

    def _tls_failure(self) -> Untrusted | None:
        """The error, if TLS fails with so many members that it explains the lack of an answer."""
        errors = [self._untrusted[each] for each in self._nodes if each in self._untrusted]
        if 2 * len(errors) < len(self._addresses):
            return None
        return Untrusted(errors[0].what, hint=errors[0].hint)

    def _delays_s(self) -> Iterator[float]:
        delay_s = RETRY_MIN_S
        while True:
            yield delay_s * (0.5 + 0.5 * self._rng.random())
            delay_s = min(RETRY_MAX_S, delay_s * 2)

    def _final_error(self, last_error: PrimacyError | None) -> Unavailable:
        why = "no attempt was made" if last_error is None else last_error.what
        if why == NO_CONNECTIONS.what:
            return Unavailable(why, hint=NO_CONNECTIONS.hint)
        is_connected = any(not each.is_lost for each in self._connections.values())
        return self._tls_failure() or Unavailable(
            f"the store did not answer within {self._within_s:.1f} s ({why})",
            hint="A majority of its members must run and reach each other."
            if is_connected
            else CUT_OFF,
        )


def _unless_failure(answer: Answer) -> Answer:
    """Return the answer, or raise the exception for a `Failure`."""
    if isinstance(answer, Failure):
        raise raised_by(answer)
    return answer


def _unexpected_answer(answer: Answer) -> InvariantBroken:
    return InvariantBroken("a-reply-fits-its-request", repr(answer))
