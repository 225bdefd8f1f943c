"""etcd's Watch service.

A watch is a position in the mirror's history, so a slow client needs no queue. One that falls out
of the history is cancelled as compacted. The changes of a revision are never split.

The *mirror* is this process's copy of the store, with its recent changes (`mirror.py`).

A `Span` is a range of keys. The history no longer has the changes up to revision `trimmed`, and
clients have given up those below `compacted`. A *progress notification* is a response without
events, which says up to which revision a watch is complete.

A client whose node stops or crashes resumes its watch on any node, from the last revision that it
has heard of. Three things keep that revision within reach:

1. A quiet watch gets a progress notification, even unasked, before the history drops it.
2. A node that has restarted takes the history from the other nodes, and watches wait for that.
3. A watch of one key needs no history if the key has not changed. Locks and elections wait so.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import count, groupby

from grpclib import GRPCError

from primacy.gateway.etcd.failures import Failure
from primacy.gateway.etcd.history import Update
from primacy.gateway.etcd.keys import Span
from primacy.gateway.etcd.messages import Message, pb
from primacy.gateway.etcd.mirror import RETRY_S, Caller

Send = Callable[[Message], Awaitable[None]]

WATCHES_MAX = 1000
"""Per stream."""
PROGRESS_S = 5.0
BATCH_BYTES = 1 << 20
NO_WATCH = -1
"""The watch id of a response that concerns no single watch."""


@dataclass(slots=True)
class _Watch:
    options: Message
    """The request that created the watch."""
    span: Span
    next_revision: int
    heard_revision: int
    """The last revision of which the client knows that it has all changes."""


class WatchStream:
    """The watches of one client stream."""

    def __init__(self, caller: Caller, send: Send) -> None:
        self._caller = caller
        self._mirror = caller.mirror
        self._send = send
        self._watches: dict[int, _Watch] = {}
        self._ids = count()
        self._wake = asyncio.Event()
        self._sending = asyncio.Lock()

    async def run(self, requests: AsyncIterator[Message]) -> None:
        """Serve until cancelled. Watches continue after the client's last request."""
        self._mirror.watchers.add(self._wake)
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._follow())
                async for request in requests:
                    async with self._sending:
                        await self._handle(request)
        except ExceptionGroup as group:
            raise group.exceptions[0] from None
        finally:
            self._mirror.watchers.discard(self._wake)

    async def _follow(self) -> None:
        """Deliver changes as they arrive, and progress notifications every `PROGRESS_S`."""
        clock = self._mirror.clock
        due_s = clock.now_s() + PROGRESS_S
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(due_s - clock.now_s()):
                    await self._wake.wait()
            self._wake.clear()
            async with self._sending:
                revision = await self._deliver_all()
                if is_due := clock.now_s() >= due_s:
                    due_s = clock.now_s() + PROGRESS_S
                await self._report_progress(revision, is_due=is_due)

    async def _report_progress(self, revision: int, *, is_due: bool) -> None:
        for watch_id, watch in self._watches.items():
            is_wanted = is_due and (watch.options.progress_notify or self._mirror.is_ending)
            is_needed = watch.heard_revision < min(self._mirror.history.aging, revision)
            if (is_wanted or is_needed) and watch.next_revision == revision + 1:
                watch.heard_revision = revision
                await self._reply(watch_id, header={"revision": revision})

    async def _handle(self, request: Message) -> None:
        match request.WhichOneof("kind"):
            case "create_request":
                await self._create(request.create_request)
            case "cancel_request":
                await self._cancel(request.cancel_request.watch_id)
            case "progress_request":
                await self._reply(NO_WATCH, header={"revision": await self._deliver_all()})
            case _:
                pass

    async def _create(self, options: Message) -> None:
        # As in etcd, a watch needs no leader. That error would end a client's wait for a lock.
        mirror = self._mirror
        if not mirror.leaderless.is_set():
            await mirror.try_sync()
        while not mirror.sync_count:
            await mirror.clock.sleep(RETRY_S)
        span = Span.of(options.key or b"\0", options.range_end)
        reason = self._denial(span)
        if not span.has(span.start):
            reason = "mvcc: watcher range is empty"
        elif options.watch_id and options.watch_id in self._watches:
            reason = "mvcc: duplicate watch ID provided on the WatchStream"
        elif len(self._watches) >= WATCHES_MAX:
            reason = Failure.BUSY.error().message
        if reason:
            await self._reply(NO_WATCH, created=True, canceled=True, cancel_reason=reason)
            return
        watch_id = options.watch_id or next(n for n in self._ids if n not in self._watches)
        revision = self._mirror.history.revision
        start = options.start_revision or revision + 1
        self._watches[watch_id] = _Watch(options, span, start, start - 1)
        await self._reply(watch_id, created=True, header={"revision": revision})
        self._wake.set()

    def _denial(self, span: Span) -> str | None:
        """Return why the client may not read these keys, or None if it may."""
        try:
            self._caller.check(span)
        except GRPCError as error:
            return error.message
        return None

    async def _deliver_all(self) -> int:
        """Bring all watches to one revision, and return it."""
        revision = self._mirror.history.revision
        for watch_id, watch in list(self._watches.items()):
            while watch_id in self._watches and watch.next_revision <= revision:
                await self._deliver(watch_id, watch, revision)
        return revision

    async def _deliver(self, watch_id: int, watch: _Watch, until: int) -> None:
        """Send a watch its next changes up to revision `until`, or cancel it if it cannot go on."""
        history = self._mirror.history
        # A client's compaction stops only a watch that has yet to start. Lost history stops any.
        start = watch.next_revision
        is_compacted = start == watch.options.start_revision and start < history.compacted
        is_lost = start <= history.trimmed and not history.is_unchanged(watch.span, start)
        if is_lost and not self._mirror.restored.is_set():
            await self._mirror.restored.wait()
            return
        if is_compacted or is_lost:
            oldest = max(history.trimmed + 1, history.compacted)
            await self._cancel(watch_id, compact_revision=oldest)
            return
        if reason := self._denial(watch.span):
            await self._cancel(watch_id, cancel_reason=reason)
            return
        events, until = _batch(history.updates(watch.span, watch.next_revision), watch, until)
        watch.next_revision = until + 1
        if events:
            watch.heard_revision = events[-1].kv.mod_revision
            await self._reply(watch_id, events=events, header={"revision": until})

    async def _cancel(self, watch_id: int, **fields: object) -> None:
        if self._watches.pop(watch_id, None) is not None:
            await self._reply(watch_id, canceled=True, **fields)

    async def _reply(self, watch_id: int, **fields: object) -> None:
        await self._send(pb.WatchResponse(watch_id=watch_id, **fields))


def _batch(updates: list[Update], watch: _Watch, until: int) -> tuple[list[Message], int]:
    """Return the events of one response and the last revision that it covers."""
    events: list[Message] = []
    size = 0
    for revision, group in groupby(updates, lambda each: each.after.mod_revision):
        if revision > until or size > BATCH_BYTES:
            return events, min(until, revision - 1)
        for before, after in group:
            # A deleted key has version 0.
            kind = pb.Event.PUT if after.version else pb.Event.DELETE
            if kind not in watch.options.filters:  # A filter has the number of the type it drops.
                previous = before._asdict() if before and watch.options.prev_kv else None
                events.append(pb.Event(type=kind, kv=after._asdict(), prev_kv=previous))
                size += events[-1].ByteSize()
    return events, until
