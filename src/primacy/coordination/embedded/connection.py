"""The client's end of one connection to one member of the embedded store.

Each request and watch gets a number, which its responses repeat. A request waits on a future, and a
watch collects its messages in a queue. The first message, number 0, negotiates the protocol's
version.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import AsyncGenerator
from typing import cast

from primacy.coordination.embedded.access import ids_used
from primacy.coordination.embedded.commands import Answer, Failure, Refusal
from primacy.coordination.embedded.protocol import (
    NO_TLS,
    SILENCE_MAX_S,
    VERSIONS,
    CancelWatch,
    Negotiate,
    Request,
    Response,
    Watched,
    WatchKeys,
    payload_of,
    response_in,
)
from primacy.coordination.embedded.requests import RequestBody
from primacy.errors import MAY_STILL_APPLY, Corrupt, OutcomeUnknown, Unavailable, Untrusted
from primacy.model import Address
from primacy.net.batching import BatchWriter
from primacy.net.network import connect
from primacy.net.tcp import set_options
from primacy.net.tls import Tls, certificate_refusal
from primacy.runtime.loops import LAST_LOOK_S
from primacy.wire import FrameDecoder, encode_frame

WATCH_QUEUE_MAX = 256
"""The batches queued for a slow watcher.

At this limit, a dedicated connection stops reading, and a shared one ends the watch with `BEHIND`.
"""

BEHIND = Failure(
    Refusal.UNAVAILABLE, "its reader is behind", "Use a separate connection for the watch."
)


TICKETS_MAX = 65_536


class Credentials:
    """What the connections of one client share: its TLS files, and a user's tickets.

    A ticket comes with each session or lease that a user gets, and proves later that it is theirs.
    """

    def __init__(self, tls: Tls | None = None) -> None:
        self.tls = tls
        self._tickets: OrderedDict[int, str] = OrderedDict()

    def keep(self, tickets: dict[int, str]) -> None:
        self._tickets.update(tickets)
        while len(self._tickets) > TICKETS_MAX:
            self._tickets.popitem(last=False)

    def tickets_for(self, body: object) -> dict[int, str]:
        if not self._tickets:
            return {}
        found = {each: self._tickets[each] for each in ids_used(body) if each in self._tickets}
        for each in found:
            self._tickets.move_to_end(each)
        return found


class _Watch:
    """The messages that one watch has received and not yet consumed."""

    def __init__(self) -> None:
        self.queue: deque[Watched | Failure] = deque()
        self.has_items = asyncio.Event()

    def put(self, body: Watched | Failure) -> None:
        self.queue.append(body)
        self.has_items.set()


class Connection(asyncio.Protocol):
    """A connection made by `connected`. It cannot be reused once `is_lost` is set."""

    def __init__(self, *, is_shared: bool = False, credentials: Credentials | None = None) -> None:
        """Set `is_shared` if several watches use it, so that none can block the others."""
        self._is_shared = is_shared
        self._credentials = credentials or Credentials()
        self.version = VERSIONS.oldest
        self._transport: asyncio.Transport | None = None
        self._writer: BatchWriter
        self._reader = FrameDecoder()
        self._waiting: dict[int, asyncio.Future[Answer]] = {}
        self._watches: dict[int, _Watch] = {}
        self._last_number = 0
        self._heard_count = 0
        """How many times data has arrived. If it does not change, the member has been silent."""
        self._patient_count = 0
        """The number of open requests that were sent with `is_patient`."""
        self._refusal: Untrusted | None = None
        self.is_lost = False

    # ---- asyncio ---------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass.
        self._transport = transport
        self._writer = BatchWriter(transport)
        set_options(transport)
        if VERSIONS.newest > 1:
            offer = Request(0, Negotiate(VERSIONS.oldest, VERSIONS.newest))
            transport.write(encode_frame(payload_of(offer)))

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_lost = True
        self._transport = None
        for watch in self._watches.values():
            watch.has_items.set()
        if not self._heard_count:  # With TLS 1.3, a refusal arrives after the handshake.
            self._refusal = certificate_refusal(exc, "the store")
        waiting, self._waiting = self._waiting, {}
        for future in waiting.values():
            if not future.done():
                error = self._refusal or OutcomeUnknown(
                    f"the connection was lost before the answer came ({exc or 'closed'})",
                    hint=MAY_STILL_APPLY,
                )
                future.set_exception(error)

    def data_received(self, data: bytes) -> None:
        self._heard_count += 1
        try:
            for payload in self._reader.feed(data):
                self._on_response(response_in(payload))
        except Corrupt:
            self.close()  # Pending requests fail with `OutcomeUnknown`.

    def _on_response(self, response: Response) -> None:
        watch = self._watches.get(response.number)
        if response.tickets:
            self._credentials.keep(response.tickets)
        match response.body:
            case Negotiate(version):
                self.version = version
            # The member requires TLS, and this client has connected without it.
            case Failure() as body if body == NO_TLS:
                self._refusal = Untrusted(body.what, hint=body.hint)
                self.close()
            case Watched() | Failure() as body if watch is not None:
                watch.put(body)
                if len(watch.queue) >= WATCH_QUEUE_MAX:
                    self._hold_back(response.number, watch)
            case Watched():
                return  # The watch has ended in the meantime.
            case answer:
                future = self._waiting.pop(response.number, None)
                if future is not None and not future.done():
                    future.set_result(answer)

    def _hold_back(self, number: int, watch: _Watch) -> None:
        """Deal with a watch whose queue is full, as `WATCH_QUEUE_MAX` describes."""
        if self._is_shared:
            watch.put(BEHIND)
            self._end_watch(number)
        elif self._transport is not None:
            self._transport.pause_reading()

    # ---- the client ------------------------------------------------------------------------

    async def ask(self, body: RequestBody, *, within_s: float, is_patient: bool = False) -> Answer:
        """Send a request and wait for its reply.

        Raises `Unavailable` if it was not sent, and `OutcomeUnknown` if no reply came in time. A
        timeout closes the connection if nothing at all was received meanwhile. While a request with
        `is_patient` is open, as for a lease's renewal, only the timeout of such a request closes
        it, so that a shorter timeout cannot cut that request off.
        """
        number = self._send(body)
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Answer] = loop.create_future()
        self._waiting[number] = future
        heard_count = self._heard_count
        timer = loop.call_later(within_s, _time_out, future)  # Cheaper than `asyncio.timeout`.
        self._patient_count += is_patient
        try:
            return await future
        except TimeoutError as error:
            if heard_count == self._heard_count and (is_patient or not self._patient_count):
                self.close()
            raise OutcomeUnknown(
                f"no answer came within {within_s:.2f} s",
                hint=MAY_STILL_APPLY,
            ) from error
        finally:
            timer.cancel()
            self._patient_count -= is_patient
            self._waiting.pop(number, None)

    async def watch(self, asked: WatchKeys) -> AsyncGenerator[Watched | Failure]:
        """Yield a watch's messages until the connection is lost or idle for too long.

        The caller must stop after a `Failure`.
        """
        number = self._send(asked)
        watch = self._watches[number] = _Watch()
        try:
            while True:
                try:
                    async with asyncio.timeout(SILENCE_MAX_S):
                        await watch.has_items.wait()
                except TimeoutError:
                    return
                while watch.queue:
                    yield watch.queue.popleft()
                watch.has_items.clear()
                if self.is_lost:
                    return
                if self._transport is not None and not self._transport.is_reading():
                    self._transport.resume_reading()
        finally:
            self._end_watch(number)

    def _end_watch(self, number: int) -> None:
        if self._watches.pop(number, None) is not None and not self.is_lost:
            self._send(CancelWatch(number))

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()
        self.is_lost = True

    def _send(self, body: RequestBody | WatchKeys | CancelWatch) -> int:
        if self._transport is None or self.is_lost:
            raise self._refusal or Unavailable(
                "the connection to the member is lost", hint="Retry."
            )
        self._last_number += 1
        request = Request(self._last_number, body, self._credentials.tickets_for(body))
        self._writer.write(encode_frame(payload_of(request)))
        return self._last_number


def _time_out(future: asyncio.Future[Answer]) -> None:
    """Fail a request after a brief delay, in which the loop reads its sockets once more.

    If this process was stalled, the answer may be waiting there.
    """
    future.get_loop().call_later(LAST_LOOK_S, _fail, future)


def _fail(future: asyncio.Future[Answer]) -> None:
    if not future.done():
        future.set_exception(TimeoutError())


async def connected(
    address: Address,
    *,
    within_s: float,
    is_shared: bool = False,
    credentials: Credentials | None = None,
) -> Connection:
    """Connect to a member. Raises `Unavailable` on failure or timeout."""
    connection = Connection(is_shared=is_shared, credentials=credentials)
    tls = credentials.tls if credentials else None
    try:
        async with asyncio.timeout(within_s * (2 if tls else 1)):  # TLS adds a round trip.
            await connect(address, connection, tls)
    except (OSError, TimeoutError) as error:
        raise certificate_refusal(error, address) or Unavailable(
            f"no member of the store answers at {address} ({type(error).__name__}: {error})",
            hint="Is it running, and is the address right?",
        ) from error
    return connection
