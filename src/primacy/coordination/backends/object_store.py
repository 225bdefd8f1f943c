"""A `Store` on any service that can read and compare-and-swap one value linearizably.

The value holds the whole store, as a snapshot and a *log* of the latest requests. Each client
applies that log to its own copy of the keys, `_log.kv`, and writes by swapping in a longer log.

A write takes effect when its swap succeeds, and a read uses a value fetched after it was called.
A request is proposed only on top of a log that does not contain its id, so it is applied once.

Any client may end a lease after seeing the same renewal for a whole TTL on its own clock. It saw
that renewal after the holder sent it, so the holder's deadline has passed by then.

Leases do not expire while no client is running. If a reply is lost and the log has moved on too far
to show the request's id, the outcome is unknown. A watch polls every 0.2 s, and raises `Compacted`
if it falls behind the log.
"""

import asyncio
import random
import secrets
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Protocol, cast

import msgspec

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
from primacy.coordination.backends.object_log import (
    ENTRY_OVERHEAD_BYTES,
    SEGMENT_BYTES,
    ObjectLog,
    Request,
)
from primacy.coordination.backends.requests import check_request, external_status
from primacy.coordination.embedded.commands import (
    Commit,
    Committed,
    Expire,
    Failure,
    Grant,
    Granted,
    Renew,
    Renewed,
    Revoke,
)
from primacy.coordination.embedded.failures import raised_by
from primacy.coordination.embedded.keyspace import matches
from primacy.coordination.guarantees import ALL
from primacy.coordination.holding import in_background
from primacy.errors import MAY_STILL_APPLY, OutcomeUnknown, PrimacyError, Rejected, Unavailable
from primacy.model import Revision

OBJECT_NAME = "primacy-state"
WITHIN_S = 8.0
"""How long a call waits for its reply."""
WATCH_POLL_S = 0.2
BACKOFF_S = 0.02
ID_BYTES = 12


class Register(Protocol):
    """One value in an outside service."""

    async def read(self) -> tuple[bytes | None, str | None]:
        """Return the latest value and its version, or two Nones if it does not exist."""
        ...

    async def swap(self, version: str | None, data: bytes) -> bool:
        """Store `data` if the value still has this version."""
        ...


@dataclass(slots=True)
class _Call:
    request: Request | None
    """None for a read."""
    size_bytes: int
    reply: asyncio.Future[object]
    was_sent: bool = False


@asynccontextmanager
async def object_store(
    register: Register, service: str, clock: Clock
) -> AsyncIterator[ObjectStore]:
    store = ObjectStore(register, service, clock)
    async with in_background(store.run()):
        yield store


class ObjectStore:
    """Queues calls for `run`, which serves each batch with one read and at most one swap."""

    guarantees = ALL

    def __init__(self, register: Register, service: str, clock: Clock) -> None:
        self._register = register
        self._service = service
        self._clock = clock
        self._log = ObjectLog(secrets.token_bytes(ID_BYTES))
        self._calls: dict[bytes, _Call] = {}
        self._expiries: dict[Expire, float] = {}
        """For the last renewal of each lease, the command that ends it and when that may be sent.
        """
        self._watch_count = 0
        self._wake = asyncio.Event()
        self._refreshed = asyncio.Event()
        self._error: PrimacyError | None = None

    async def range(
        self,
        key: str,
        *,
        is_prefix: bool = False,
        is_serializable: bool = False,  # noqa: ARG002 - every read is linearizable.
    ) -> RangeResult:
        check_request(op := Range(key, is_prefix))
        await self._call(None)
        return self._log.kv.range(op)

    async def txn(self, txn: Txn) -> TxnResult:
        check_request(Commit(txn))
        match txn:
            case Txn((), (Range() as page,), ()):  # In the log, its reply would enlarge the object.
                await self._call(None)
                found = self._log.kv.range(page)
                return TxnResult(is_success=True, revision=found.revision, results=(found,))
            case _:
                return cast(Committed, await self._call(Commit(txn))).result

    async def grant(self, ttl_s: float) -> Lease:
        check_request(Grant(ttl_s))
        return cast(Granted, await self._call(Grant(ttl_s))).lease

    async def renew(self, lease: LeaseId) -> Lease:
        return cast(Renewed, await self._call(Renew((lease,)))).lease

    async def revoke(self, lease: LeaseId) -> None:
        await self._call(Revoke(lease))

    async def status(self) -> StoreStatus:
        await self._call(None)
        status = external_status(self._service, self._log.kv.revision)
        return msgspec.structs.replace(status, quotas={"bytes": self._log.quota()})

    def watch(
        self, key: str, *, is_prefix: bool = False, from_revision: Revision
    ) -> aclosing[AsyncGenerator[WatchBatch]]:
        return aclosing(self._batches(Range(key, is_prefix), from_revision))

    async def _batches(self, keys: Range, start: Revision) -> AsyncGenerator[WatchBatch]:
        """Yield a watch's batches. One without matching keys is yielded empty, to show progress."""
        self._watch_count += 1
        self._wake.set()
        try:
            while True:
                refreshed = self._refreshed
                for batch in self._log.kv.history.since(start):
                    start = Revision(batch.revision + 1)
                    seen = matches(batch, keys.key, is_prefix=keys.is_prefix)
                    yield seen or WatchBatch(batch.revision, ())
                await refreshed.wait()
                if isinstance(self._error, Rejected):
                    raise self._error
        finally:
            self._watch_count -= 1

    async def _call(self, request: Request | None) -> object:
        """Queue a write, or with None a read of the latest value, and wait for its reply.

        After `WITHIN_S`, this raises `OutcomeUnknown` if the write was sent, and else
        `Unavailable`.
        """
        size_bytes = len(msgspec.msgpack.encode(request)) + ENTRY_OVERHEAD_BYTES
        if size_bytes > SEGMENT_BYTES:
            raise Rejected(
                f"a transaction has {size_bytes} bytes",
                hint=f"The limit on {self._service} is {SEGMENT_BYTES}.",
            )
        request_id = secrets.token_bytes(ID_BYTES)
        call = self._calls[request_id] = _Call(request, size_bytes, asyncio.Future())
        self._wake.set()
        try:
            await asyncio.wait([call.reply], timeout=WITHIN_S)
        finally:
            self._calls.pop(request_id, None)
        if not call.reply.done():
            what = self._error.what if self._error else f"{self._service} did not answer in time"
            if call.was_sent:
                raise OutcomeUnknown(what, hint=MAY_STILL_APPLY)
            raise Unavailable(what, hint="Check the URL and that the service is running.")
        reply = call.reply.result()
        # `Renew` has one reply for each lease, and this store renews one at a time.
        reply = reply[0] if isinstance(reply, tuple) else reply
        if isinstance(reply, Failure):
            raise raised_by(reply)
        if isinstance(reply, PrimacyError):
            raise reply
        return reply

    async def run(self) -> None:
        """Serve calls and watches until cancelled."""
        jitter = random.Random()
        while True:
            self._wake.clear()
            if not self._calls:
                with suppress(TimeoutError):
                    async with asyncio.timeout(WATCH_POLL_S if self._watch_count else None):
                        await self._wake.wait()
            try:
                if not await self._exchange():
                    await self._clock.sleep(jitter.random() * BACKOFF_S)
                self._error = None
            except PrimacyError as error:
                self._error = error
                if isinstance(error, Rejected):
                    self._abandon_sent(error.what)
                    self._answer(dict.fromkeys(self._calls, error))
                    self._notify_watches()
                await self._clock.sleep(WATCH_POLL_S)

    async def _exchange(self) -> bool:
        """Read the value and append the waiting requests. Return False if another writer won."""
        # Only reads that were called before the value is fetched may be answered from it.
        reads = [key for key, call in self._calls.items() if call.request is None]
        data, version = await self._register.read()
        self._follow(data)
        if batch := self._next_batch():
            data = self._log.extended(batch)
            if not await self._register.swap(version, data):
                self._answer(dict.fromkeys(reads))
                return False
            self._follow(data)
        self._answer(dict.fromkeys(reads))
        return True

    def _next_batch(self) -> list[tuple[bytes, Request]]:
        """Return the expiries that are due and the waiting writes that fit, each with its id.

        An expiry has an empty id, since no call waits for it.
        """
        now_s = self._clock.now_s()
        due = [expire for expire, at_s in self._expiries.items() if at_s <= now_s]
        batch: list[tuple[bytes, Request]] = [(b"", expire) for expire in due]
        size_bytes = 0
        for request_id, call in list(self._calls.items()):
            if call.request is None or size_bytes + call.size_bytes > SEGMENT_BYTES:
                continue
            # A request that was sent may still take effect, so it cannot be rejected any more.
            if call.was_sent or self._log.has_space_for(call.request):
                size_bytes += call.size_bytes
                call.was_sent = True
                batch.append((request_id, call.request))
            else:
                self._answer({request_id: Rejected("the store is full", hint="Delete keys first.")})
        return batch

    def _follow(self, data: bytes | None) -> None:
        """Apply the stored value, answer the calls whose requests it has, and time new renewals."""
        replies = self._log.follow(data)
        if replies is None:
            self._abandon_sent("the outcome of a write is no longer in the store's log")
        self._answer(replies or {})
        now_s = self._clock.now_s()
        ttls = {Expire(each.lease, each.renewal): each.ttl_s for each in self._log.kv.leases}
        self._expiries = {each: self._expiries.get(each, now_s + ttls[each]) for each in ttls}
        self._notify_watches()

    def _notify_watches(self) -> None:
        self._refreshed.set()
        self._refreshed = asyncio.Event()

    def _abandon_sent(self, reason: str) -> None:
        """Fail with `OutcomeUnknown` the writes that may have reached the service."""
        sent = [key for key, call in self._calls.items() if call.was_sent]
        self._answer({key: OutcomeUnknown(reason, hint=MAY_STILL_APPLY) for key in sent})

    def _answer(self, replies: dict[bytes, object]) -> None:
        """Complete the calls with these ids. A read gets None, and then reads the local copy."""
        for request_id, reply in replies.items():
            if call := self._calls.pop(request_id, None):
                call.reply.set_result(reply)
