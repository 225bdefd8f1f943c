"""Encodes requests for one server connection and matches them with their responses, without I/O.

Any failure of the connection raises `Lost`, after which the request's outcome is unknown.

A method that returns `Steps` is a generator. It yields effects such as `Send`, which the blocking
or the asyncio runner performs, and gets their results back.
"""

import math
from collections import deque
from collections.abc import Callable, Generator
from contextlib import suppress

from primacy.driver.discovery import SILENCE
from primacy.driver.effects import Effect, Exchange, Receive, Send, Steps, Unsolicited
from primacy.driver.exceptions import DataError
from primacy.errors import Corrupt, Rejected
from primacy.sqlwire.protocol import (
    ANSWER_BYTES_MAX,
    REQUEST_BYTES_MAX,
    VALUE_BYTES_MAX,
    CloseCursor,
    Done,
    Failure,
    FromClient,
    FromServer,
    Greeting,
    Progress,
    Request,
    Welcome,
    frame_of,
    from_server,
)
from primacy.wire import FrameDecoder

Clock = Callable[[], float]


class Lost(Exception):
    """The connection has ended or can no longer be used."""


class NotSent(Lost):
    """The connection was lost before the request could reach the server's session."""


class Channel:
    """The protocol state of one socket. Discard it after it raises `Lost`."""

    def __init__(self, now_s: Clock) -> None:
        self._now_s = now_s
        self._decoder = FrameDecoder(size_max=ANSWER_BYTES_MAX)
        self._inbox: deque[FromServer] = deque()
        self.greeting: Greeting | None = None
        """Set when the login is done."""
        self.welcome = Welcome(b"")
        self.patience_s = 0.0
        """For how long to keep waiting after the server has reported progress."""
        self._progress_at_s = -math.inf

    def extended(self, deadline_s: float) -> float:
        """A request's deadline, as far as the server's reports of progress have postponed it."""
        return max(deadline_s, self._progress_at_s + self.patience_s)

    def send(self, message: FromClient, *, deadline_s: float) -> Steps[None]:
        """Send a message. If it is too large, raise `DataError` without sending anything."""
        try:
            yield Send(_frame_of(message), self._remaining_s(deadline_s))
        except OSError as error:
            raise Lost(f"sending failed: {error}") from error

    def receive(self, *, deadline_s: float) -> Steps[FromServer]:
        """Return the next message. Raises `Lost` on a timeout or a connection failure."""
        while not self._inbox:
            try:
                data = yield Receive(self._remaining_s(deadline_s))
            except TimeoutError as error:
                raise Lost(SILENCE) from error
            except OSError as error:
                raise Lost(f"the connection failed: {error}") from error
            self._decode(data)
        return self._inbox.popleft()

    def poll(self, *, until_s: float) -> Steps[FromServer | None]:
        """Return the next message, or None if it has not arrived in time."""
        try:
            return (yield from self.receive(deadline_s=until_s))
        except Lost as lost:
            # Our own time limit has no errno, unlike the kernel's timeout of a dead connection.
            if isinstance(lost.__cause__, TimeoutError) and lost.__cause__.errno is None:
                return None
            raise

    def check_idle(self) -> Steps[None]:
        """Raise `NotSent` if the server has ended the connection. `ask` does this by itself."""
        # A healthy idle connection has nothing to read, so a timeout is the good outcome.
        try:
            data = b"" if self._inbox else (yield Receive(0))
        except OSError as error:
            if isinstance(error, TimeoutError) and error.errno is None:
                return
            raise NotSent(f"the connection failed: {error}") from error
        raise NotSent(self._final_message(data))

    def expect[M](
        self, kind: type[M], *, deadline_s: float
    ) -> Generator[Effect, bytes, M | Failure]:
        """Receive a message of type `kind` or a `Failure`. Any other raises `Lost`."""
        message = yield from self.receive(deadline_s=deadline_s)
        if isinstance(message, kind | Failure):
            return message
        raise Lost(f"the server sent {type(message).__name__} instead of {kind.__name__}")

    def ask(self, request: Request, *, deadline_s: float) -> Steps[Done | Failure]:
        """Send a request and return its response. Reports of progress extend the deadline.

        Raises `NotSent` if the server is known not to have received it, and `Lost` after any other
        failure of the connection.
        """
        if self._inbox:
            raise NotSent(self._final_message(b""))
        try:
            data = yield Exchange(_frame_of(request), self._remaining_s(deadline_s))
        except Unsolicited as unsolicited:
            raise NotSent(unsolicited.__cause__ or self._final_message(unsolicited.data)) from None
        except TimeoutError as error:
            raise Lost(SILENCE) from error
        except OSError as error:
            raise Lost(f"the connection failed: {error}") from error
        self._decode(data)
        inbox = self._inbox
        message = inbox.popleft() if inbox else (yield from self.receive(deadline_s=deadline_s))
        if type(message) is Done and message.number == request.number:
            return message
        while type(message) is Progress:
            self.note_progress()
            message = yield from self.receive(deadline_s=self.extended(deadline_s))
        return self.response_to(request, message)

    def note_progress(self) -> None:
        self._progress_at_s = self._now_s()

    def response_to(self, request: Request, message: FromServer) -> Done | Failure:
        """Return the message if it answers the request, and otherwise raise `Lost`.

        A `Failure` with number 0 ends the session. If it shows that the server had not received the
        request, the error is `NotSent`.
        """
        if (type(message) is Done or type(message) is Failure) and message.number == request.number:
            return message
        if isinstance(message, Failure) and message.number == 0:
            last = message.last_received
            raise (NotSent if last is not None and last < request.number else Lost)(message.what)
        raise Lost(f"the server sent an unexpected {type(message).__name__}")

    def forget_cursor(self, cursor: int, *, deadline_s: float) -> Steps[None]:
        yield from self.send(CloseCursor(cursor), deadline_s=deadline_s)

    def _final_message(self, data: bytes) -> str:
        """Why the server ended an idle connection."""
        with suppress(Lost):
            self._decode(data)
        message = self._inbox.popleft() if self._inbox else None
        return message.what if isinstance(message, Failure) else "the server closed the connection"

    def _decode(self, data: bytes) -> None:
        if not data:
            raise Lost("the server closed the connection")
        try:
            self._inbox.extend(map(from_server, self._decoder.feed(data)))
        except Corrupt as error:
            raise Lost(error.what) from error

    def _remaining_s(self, deadline_s: float) -> float:
        left_s = deadline_s - self._now_s()
        # Never 0 or less, which would not wait at all.
        return left_s if left_s > 0.001 else 0.001


def _frame_of(message: FromClient) -> bytes:
    try:
        return frame_of(message, size_max=REQUEST_BYTES_MAX)
    except Rejected as error:
        limit = f"A value above {VALUE_BYTES_MAX >> 20} MiB is not supported"
        raise DataError(f"{error.what}. {limit}", hint=error.hint) from error
    except UnicodeEncodeError as error:
        raise DataError(
            f"text that is not UTF-8 cannot be sent: {error}", hint="Pass it as bytes."
        ) from error
