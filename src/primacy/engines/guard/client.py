"""The client of the guard's JSON-lines protocol (docs/contributors/protocols/guard.md).

Each request ends with the guard's answer or with `OutcomeUnknown`. The client never reconnects: a
lost connection means that the guard died or that a newer agent took over.
"""

import asyncio
import itertools
import socket
from pathlib import Path
from typing import cast

import msgspec

from primacy.clock import SystemClock
from primacy.errors import Conflict, OutcomeUnknown, Unavailable
from primacy.model import Epoch
from primacy.runtime.processes import ProcessName
from primacy.runtime.unixsockets import connect

ANSWER_WITHIN_S = 2.0
"""A guard answers within a millisecond; one that does not is frozen or starved."""
ANSWER_BYTES_MAX = 65536
CHECK_EVERY_S = 2.0


class GuardState(msgspec.Struct, frozen=True, kw_only=True):
    """The guard's reply: its status after it carried out or refused a request."""

    id: int = 0
    ok: bool
    reason: str = ""
    kind: str = ""
    """The class of a startup failure: `rejected`, `conflict` or `unavailable`."""
    state: str = "closed"
    """The state of the deadline page: `closed`, `armed` or `open`."""
    epoch: Epoch = Epoch(0)
    deadline_ns: int = 0
    guard: ProcessName = ProcessName(0, 0)
    database: ProcessName = ProcessName(0, 0)
    agent_pid: int = 0
    notes: list[str] = []
    """The precautions that the guard could not take."""


class Client(asyncio.Protocol):
    """Sends requests to the guard and matches the answers by ID."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._buffer = b""
        self._ids = itertools.count(1)
        self._waiting: dict[int, asyncio.Future[GuardState]] = {}
        self._clock = SystemClock()
        self._active_at_s = self._clock.now_s()
        """When the guard last answered, or was asked while it owed no answer."""
        self._decode = msgspec.json.Decoder(GuardState).decode

    @classmethod
    async def connect(cls, path: Path) -> Client:
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        try:
            connect(sock, path)
        except OSError as error:
            sock.close()
            raise Unavailable(
                f"the guard's socket {path} does not answer: {error}",
                hint="If the guard has exited, start another one.",
            ) from error
        loop = asyncio.get_running_loop()
        _, client = await loop.create_unix_connection(cls, sock=sock)
        return client

    def send(self, operation: str, fields: dict[str, int]) -> asyncio.Future[GuardState]:
        """Send a request. The future gets the answer, or fails with `OutcomeUnknown`."""
        number = next(self._ids)
        future: asyncio.Future[GuardState] = asyncio.get_running_loop().create_future()
        if self._transport is None or self._transport.is_closing():
            future.set_exception(unanswered())
            return future
        if not self._waiting:
            self._active_at_s = self._clock.now_s()
        self._waiting[number] = future
        message = {"id": number, "op": operation, **fields}
        self._transport.write(msgspec.json.encode(message) + b"\n")
        return future

    def silent_s(self) -> float:
        """Return how long the guard has owed an answer. An idle guard is asked for one."""
        quiet_s = self._clock.now_s() - self._active_at_s
        if self._waiting:
            return quiet_s
        if quiet_s >= CHECK_EVERY_S:
            # The callback retrieves any error, so that asyncio does not log it.
            self.send("status", {}).add_done_callback(asyncio.Future.exception)
        return 0.0

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Cast, because uvloop's transport does not inherit from `asyncio.Transport`.
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        *lines, self._buffer = (self._buffer + data).split(b"\n")
        if len(self._buffer) > ANSWER_BYTES_MAX:
            self.close()
        for line in lines:
            try:
                guard_state = self._decode(line)
            except msgspec.DecodeError:
                self.close()  # The peer is not a guard. Pending requests get `OutcomeUnknown`.
                return
            self._active_at_s = self._clock.now_s()
            future = self._waiting.pop(guard_state.id, None)
            if future is not None and not future.done():
                future.set_result(guard_state)

    def connection_lost(self, _error: Exception | None) -> None:
        waiting, self._waiting = self._waiting, {}
        for future in waiting.values():
            if not future.done():
                future.set_exception(unanswered())


async def confirmed_state(future: asyncio.Future[GuardState]) -> GuardState:
    """Await the answer to a request. Raises `Conflict` for a refusal, or `OutcomeUnknown`."""
    try:
        async with asyncio.timeout(ANSWER_WITHIN_S):
            guard_state = await future
    except TimeoutError as error:
        raise unanswered() from error
    if not guard_state.ok:
        raise Conflict(f"the guard refused: {guard_state.reason}", hint="Look at its status.")
    return guard_state


def unanswered() -> OutcomeUnknown:
    return OutcomeUnknown(
        "the guard did not answer",
        hint="The current deadline still applies. Stop renewing unless an extension is confirmed.",
    )
