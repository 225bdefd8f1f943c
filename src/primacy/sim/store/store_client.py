"""A `Store` client on the simulated network.

Like the real client, it finds the leader, retries a write with the same session and sequence
number, never repeats a renewal, and raises the same errors. Watches use the local member while it
is available, and another member otherwise.

The simulator's checks see what the client does through `history`, `on_asked` and `on_watched`. A
process's `generation` changes when it restarts.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial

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
    SessionId,
    SessionOpened,
    StatusRead,
    Write,
)
from primacy.coordination.embedded.keyspace import matches
from primacy.coordination.embedded.requests import Read, ReadStatus, RenewLease, RequestBody
from primacy.errors import (
    MAY_STILL_APPLY,
    Compacted,
    InvariantBroken,
    LeaseLost,
    OutcomeUnknown,
    Unavailable,
)
from primacy.model import NodeId, Revision
from primacy.sim.checks.history import StoreHistory
from primacy.sim.core.loop import SimClock
from primacy.sim.core.network import Network
from primacy.sim.core.world import Process, World
from primacy.sim.store.member_host import MemberHost

ATTEMPT_S = 0.4
"""How long one attempt waits for its answer before the next member is asked."""

WATCH_LOOK_S = 1.0
"""How often an idle watch checks that its member is still available."""

PAUSE_S = 0.03

NOTHING_APPENDED = {Refusal.NOT_LEADER, Refusal.UNAVAILABLE}
"""The refusals after which a request has certainly had no effect."""


class SimStore:
    """One store client with its own session."""

    def __init__(  # noqa: PLR0913  # One argument per dependency.
        self,
        node: NodeId,
        world: World,
        network: Network,
        members: dict[NodeId, MemberHost],
        *,
        process: Process,
        history: StoreHistory,
        on_asked: Callable[[NodeId, Txn], None],
        on_watched: Callable[[NodeId, str, int, WatchBatch], None],
        timeout_s: float,
    ) -> None:
        self._node = node
        self._world = world
        self._network = network
        self._members = members
        self._member_names = sorted(members)
        self._process = process
        self._history = history
        self._on_asked = on_asked
        self._on_watched = on_watched
        self._timeout_s = timeout_s
        self._clock = SimClock(world, process)
        self._target = node if node in members else self._member_names[0]
        self._session: SessionId | None = None
        self._sequence = 0
        self._open_sequences: set[int] = set()
        """The sequence numbers of the writes that are still in progress."""

    # ---- the `Store` interface

    async def range(
        self, key: str, *, is_prefix: bool = False, is_serializable: bool = False
    ) -> RangeResult:
        body = Read(Range(key, is_prefix=is_prefix), is_serializable)
        oldest_allowed = self._history.begin()
        answer = await self._retry_until_answered(body, is_write=False)
        if not isinstance(answer, RangeResult):
            raise self._error(answer)
        if not is_serializable:
            self._history.read(oldest_allowed, key, answer)
        return answer

    async def txn(self, txn: Txn) -> TxnResult:
        self._on_asked(self._node, txn)
        oldest_allowed = self._history.begin()
        answer = await self._write(Commit(txn))
        if not isinstance(answer, Committed):
            raise self._error(answer)
        self._history.wrote(oldest_allowed, answer.result.revision)
        return answer.result

    async def grant(self, ttl_s: float) -> Lease:
        answer = await self._write(Grant(ttl_s))
        if not isinstance(answer, Granted):
            raise self._error(answer)
        return answer.lease

    async def renew(self, lease: LeaseId) -> Lease:
        """Renew a lease. Only a member's answer that it is not the leader leads to a retry."""
        answer = await self._attempt(RenewLease(lease))
        if isinstance(answer, Renewed):
            return answer.lease
        if isinstance(answer, Failure) and answer.refusal is Refusal.NOT_LEADER:
            self._switch_member(answer)
            answer = await self._attempt(RenewLease(lease))
            if isinstance(answer, Renewed):
                return answer.lease
        if answer is None or (isinstance(answer, Failure) and answer.refusal is Refusal.NOT_LEADER):
            self._switch_member(answer)
        raise self._error(answer)

    async def revoke(self, lease: LeaseId) -> None:
        answer = await self._write(Revoke(lease))
        if isinstance(answer, Failure):
            raise self._error(answer)

    async def status(self) -> StoreStatus:
        answer = await self._attempt(ReadStatus())
        if not isinstance(answer, StatusRead):
            raise self._error(answer)
        return answer.status

    @asynccontextmanager
    async def watch(
        self, key: str, *, is_prefix: bool = False, from_revision: Revision
    ) -> AsyncIterator[AsyncIterator[WatchBatch]]:
        """Watch the local member if it is available, or else another, until that member fails."""
        host = self._watched_member()
        queue: asyncio.Queue[WatchBatch | None] = asyncio.Queue()
        if host.member is None:
            raise Unavailable("no member can be watched", hint="Retry shortly.")
        if from_revision <= host.member.kv.revision:
            for batch in host.member.kv.history.since(from_revision):
                self._deliver(host, queue, batch)
        watcher = partial(self._deliver, host, queue)
        host.watchers.append(watcher)
        try:
            batches = self._batches(
                host,
                queue,
                key,
                is_prefix=is_prefix,
                from_revision=from_revision,
                generation=host.process.generation,
            )
            yield self._checked_for_gaps(batches, key, int(from_revision) - 1)
        finally:
            if watcher in host.watchers:
                host.watchers.remove(watcher)

    async def _checked_for_gaps(
        self, batches: AsyncIterator[WatchBatch], key: str, after: int
    ) -> AsyncIterator[WatchBatch]:
        """Pass the batches on, and have each checked for a gap since the one before."""
        async for batch in batches:
            self._on_watched(self._node, key, after, batch)
            after = batch.revision
            yield batch

    def _watched_member(self) -> MemberHost:
        """Prefer this node's member, then a reachable one. If none is fit, return any."""
        local = self._members.get(self._node)
        if local is not None and local.can_be_watched:
            return local
        others = [self._members[name] for name in self._member_names if name != self._node]
        usable = [each for each in others if each.can_be_watched and self._is_linked(each)]
        return usable[0] if usable else local or others[0]

    def _is_linked(self, host: MemberHost) -> bool:
        network, node = self._network, self._node
        return not network.is_cut(node, host.node, "watch") and not network.is_cut(
            host.node, node, "watch"
        )

    def _deliver(
        self, host: MemberHost, queue: asyncio.Queue[WatchBatch | None], batch: WatchBatch | None
    ) -> None:
        """Deliver a batch to a watch. None means that a snapshot has replaced the history."""
        if host.node == self._node:
            queue.put_nowait(batch)
        else:
            self._network.stream(host.node, self._process, "watch", queue.put_nowait, batch)

    async def _next_batch(
        self, host: MemberHost, queue: asyncio.Queue[WatchBatch | None], generation: int
    ) -> WatchBatch | None:
        """Wait for the next batch.

        Raises `Unavailable` if the member is down, partitioned or without a leader, or has
        restarted and so lost the watch.
        """
        while True:
            if not queue.empty():
                return queue.get_nowait()
            try:
                async with asyncio.timeout(WATCH_LOOK_S):
                    return await queue.get()
            except TimeoutError:
                is_local = host.node == self._node
                is_fit = host.can_be_watched and host.process.generation == generation
                if not is_fit or not (is_local or self._is_linked(host)):
                    raise Unavailable(f"{host.node} is silent", hint="Watch another.") from None

    async def _batches(
        self,
        host: MemberHost,
        queue: asyncio.Queue[WatchBatch | None],
        key: str,
        *,
        is_prefix: bool,
        from_revision: Revision,
        generation: int,
    ) -> AsyncIterator[WatchBatch]:
        """Yield the matching changes in order, and raise if a revision is missing."""
        next_revision = int(from_revision)
        while True:
            batch = await self._next_batch(host, queue, generation)
            if batch is None:
                raise Compacted(asked=next_revision, oldest=next_revision)
            if batch.revision < next_revision:
                continue
            if batch.revision > next_revision:
                raise Unavailable(f"{host.node} was cut off meanwhile", hint="List again.")
            next_revision = batch.revision + 1
            matching = matches(batch, key, is_prefix=is_prefix)
            if matching is not None:
                yield matching

    # ---- writing exactly once

    async def _write(self, body: Body) -> Answer | None:
        """Send a write under the next sequence number, by which the store recognises retries."""
        session = await self._session_id()
        self._sequence += 1
        sequence = self._sequence
        self._open_sequences.add(sequence)
        try:
            # The lowest open sequence tells the store which replies it may forget.
            command = Write(session, sequence, min(self._open_sequences), body)
            answer = await self._retry_until_answered(command, is_write=True)
        finally:
            self._open_sequences.discard(sequence)
        if isinstance(answer, Failure) and answer.refusal is Refusal.SESSION_UNKNOWN:
            self._session = None
        return answer

    async def _session_id(self) -> SessionId:
        if self._session is not None:
            return self._session
        answer = await self._retry_until_answered(OpenSession(), is_write=False)
        if not isinstance(answer, SessionOpened):
            raise self._error(answer)
        if self._session is None:
            self._session = answer.session
        return self._session

    async def _retry_until_answered(self, body: RequestBody, *, is_write: bool) -> Answer | None:
        """Retry until there is a final answer. Return None for a write of unknown outcome."""
        began_s = self._clock.now_s()
        may_have_applied = False
        while self._clock.now_s() - began_s < self._timeout_s:
            answer = await self._attempt(body)
            match answer:
                case None:
                    may_have_applied = True
                    self._switch_member(None)
                case Failure(refusal=Refusal.NOT_LEADER):
                    names_other_leader = answer.leader is not None and answer.leader != self._target
                    self._switch_member(answer)
                    if not names_other_leader:
                        await self._clock.sleep(PAUSE_S)
                case Failure(refusal=Refusal.UNKNOWN):
                    may_have_applied = True
                    await self._clock.sleep(PAUSE_S)
                case Failure(refusal=Refusal.UNAVAILABLE):
                    await self._clock.sleep(PAUSE_S)
                case _:
                    return answer
        if is_write and may_have_applied:
            return None
        return Failure(Refusal.UNAVAILABLE, "no leader answered in time", "Retry shortly.")

    def _switch_member(self, answer: Answer | None) -> None:
        """Switch to the leader that the answer names, or else to the next member."""
        if isinstance(answer, Failure) and answer.leader is not None:
            self._target = answer.leader
            return
        place = self._member_names.index(self._target)
        self._target = self._member_names[(place + 1) % len(self._member_names)]

    async def _attempt(self, body: RequestBody) -> Answer | None:
        """Send one request to the current member. Return None on a timeout."""
        done: asyncio.Future[Answer | None] = asyncio.get_running_loop().create_future()
        host = self._members[self._target]

        def answered(answer: Answer) -> None:
            if not done.done():
                done.set_result(answer)

        is_refused = False

        def ask() -> None:
            # The simulated network can duplicate a message, so this may run twice, whereas a real
            # connection delivers a request once. After a refusal the client believes that nothing
            # was written, so the copy must not be executed. Only a member that leads by now could
            # append it to the log, so the copy is still delivered to a member that does not.
            if not (is_refused and host.is_leading):
                host.request(body, reply)

        def reply(answer: Answer) -> None:
            nonlocal is_refused
            is_refused = isinstance(answer, Failure) and answer.refusal in NOTHING_APPENDED
            self._network.send(host.node, self._process, "store", answered, answer)

        def give_up() -> None:
            if not done.done():
                done.set_result(None)

        self._network.send(self._node, host.process, "store", ask)
        self._world.after(ATTEMPT_S / self._process.clock.rate, self._process, give_up)
        return await done

    def _error(self, answer: Answer | None) -> Exception:
        """Return the exception for a failure, or for None, which means no answer."""
        if answer is None:
            return OutcomeUnknown("no answer came in time", hint=MAY_STILL_APPLY)
        if not isinstance(answer, Failure):
            return InvariantBroken("an-answer-fits-its-request", str(answer))
        match answer.refusal:
            case Refusal.LEASE_LOST:
                return LeaseLost(answer.what, hint=answer.hint)
            case Refusal.SESSION_UNKNOWN | Refusal.ANSWER_GONE | Refusal.UNKNOWN:
                return OutcomeUnknown(answer.what, hint=answer.hint)
            case _:
                return Unavailable(answer.what or str(answer.refusal), hint=answer.hint)
