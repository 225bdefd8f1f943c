"""Carries the calls of a client's functions from the thread that runs its statement to the client.

The thread blocks until the client answers or the request is aborted.

Each call is a round trip, so two kinds are saved: the steps of an aggregate are sent in batches,
and the result of a deterministic function is remembered for its arguments. The client's side is
`driver/callbacks.py`.
"""

import asyncio
from collections.abc import Callable, Iterator
from queue import SimpleQueue

import apsw
import msgspec

from primacy.clock import Clock
from primacy.engines.sqlite.storage.results import weight_of
from primacy.sqlwire.protocol import (
    PAGE_BYTES,
    PAGE_ROWS_MAX,
    Call,
    Function,
    Invocation,
    Return,
    Value,
    frame_of,
)

REMEMBERED_BYTES_MAX = 1 << 20
"""The limit on the arguments and results of deterministic functions that a request remembers."""


class ClientCalls:
    """The calls of one request and of its cursor. Only `invoke` runs outside the event loop."""

    def __init__(
        self,
        functions: tuple[Function, ...],
        send: Callable[[bytes], None],
        serials: Iterator[int],
        clock: Clock,
    ) -> None:
        """`serials` belongs to the session, so that a late answer matches no later call."""
        self.functions = functions
        self.aborted_by: Exception | None = None
        self.blocking_since_s: float | None = None
        """When the request first kept another client waiting for the writer."""
        self._send = send
        self._serials = serials
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._answers: SimpleQueue[Return | Exception] = SimpleQueue()
        """Passes the client's answer, or the reason for an abort, to the blocked thread."""
        self._awaited = 0
        """The serial number of the call whose answer is awaited, or 0."""
        self._sent_s = self._waited_s = 0.0
        self._batch: list[Invocation] = []
        self._batch_bytes = 0
        self._remembered: dict[bytes, Value] = {}
        self._remembered_bytes = 0

    @property
    def waited_s(self) -> float:
        """For how long the request has waited for its client in all."""
        return self._waited_s + (self._clock.now_s() - self._sent_s if self._awaited else 0.0)

    def on_return(self, answer: Return) -> None:
        """Pass the client's answer to the blocked thread, unless it is for an earlier call."""
        if self._awaited and answer.serial == self._awaited:
            self._waited_s = self.waited_s
            self._awaited = 0
            self._answers.put(answer)

    def abort(self, reason: Exception) -> None:
        """Make the current call and all later ones raise `reason`."""
        if self.aborted_by is None:
            self.aborted_by = reason
            self._answers.put(reason)

    def invoke(self, invocation: Invocation) -> Value:
        """Call a client's function and return its result. An aggregate's step returns None."""
        if invocation.method == "call" and self.functions[invocation.function].is_deterministic:
            return self._invoke_once(invocation)
        self._batch.append(invocation)
        if invocation.method in ("step", "inverse"):  # They have no result to wait for.
            self._batch_bytes += weight_of(invocation.arguments)
            if len(self._batch) < PAGE_ROWS_MAX and self._batch_bytes < PAGE_BYTES:
                return None
        return self._flush()

    def _invoke_once(self, invocation: Invocation) -> Value:
        """Call a deterministic function, unless its result for these arguments is remembered."""
        key = msgspec.msgpack.encode(invocation)  # Unlike a tuple, it tells 1 from 1.0.
        if key in self._remembered:
            return self._remembered[key]
        self._batch.append(invocation)
        value = self._flush()
        self._remembered_bytes += weight_of((key, value))
        if self._remembered_bytes <= REMEMBERED_BYTES_MAX:
            self._remembered[key] = value
        return value

    def _flush(self) -> Value:
        """Send the collected invocations, block until the answer, and return the last result."""
        call = Call(next(self._serials), self._batch)
        self._batch, self._batch_bytes = [], 0
        if self.aborted_by is not None:
            raise self.aborted_by
        self._loop.call_soon_threadsafe(self._send_call, call.serial, frame_of(call))
        answer = self._answers.get()
        if isinstance(answer, Exception):
            raise answer
        if answer.is_too_big:
            raise apsw.TooBigError("string or blob too big")
        if answer.error:
            error = apsw.SQLError(answer.error)
            vars(error).update(extendedresult=apsw.SQLITE_ERROR)  # As if SQLite had raised it.
            raise error
        return answer.value

    def _send_call(self, serial: int, frame: bytes) -> None:
        if self.aborted_by is None:
            self._awaited, self._sent_s = serial, self._clock.now_s()
            self._send(frame)
