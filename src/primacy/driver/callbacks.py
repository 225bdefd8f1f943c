"""Runs the application's code while a request is outstanding: its functions and progress handler.

SQL runs on the server, but a function from `create_function` lives in the client. When a statement
needs it, the server sends a `Call` and waits for the `Return`. `Core` therefore sends such requests
through `Callbacks.ask`, which answers calls until the response arrives.

The client cannot count SQLite's instructions, so it calls the progress handler by the clock, and
sends `Cancel` if the handler returns true.

The module does no I/O. Its errors have the messages of Python's sqlite3.

A `Call` has one or more *invocations*. Each is a plain function's "call", or a method of an
aggregate's *instance*, of which each group has one. A `Progress` message only shows that the server
is still working, and has nothing to do with the progress handler.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from msgspec.msgpack import encode
from msgspec.structs import replace

from primacy.driver.channel import Channel, Clock
from primacy.driver.effects import Steps
from primacy.driver.exceptions import NOT_APPLIED, Error, ProgrammingError, raised_by
from primacy.sqlwire.protocol import (
    INTEGER_MAX,
    INTEGER_MIN,
    VALUE_BYTES_MAX,
    Branch,
    Call,
    Cancel,
    Done,
    Failure,
    Fetch,
    Function,
    Invocation,
    Progress,
    Return,
    Run,
    Value,
)

INSTRUCTION_S = 2e-8
"""About how long one instruction of SQLite's virtual machine takes."""
PROGRESS_MIN_S = 0.005
STATEMENT_INSTRUCTIONS = 10
"""Nearly every statement has this many, so a handler with a shorter interval sees each one."""

_INTERRUPT = 9
"""The result code SQLITE_INTERRUPT."""


@dataclass(frozen=True, slots=True, eq=False)
class ClientFunction:
    declaration: Function
    code: Any
    """A callable, or the class of an aggregate."""


class NestedUse(ProgrammingError):
    def __init__(self) -> None:
        super().__init__(
            "a SQL function or progress handler cannot use the connection that calls it",
            hint="Give it a second connection.",
        )


class Callbacks:
    """Belongs to one connection. The functions of a request also serve its later pages."""

    def __init__(self, now_s: Clock) -> None:
        self.is_running = False
        """Whether the application's code is being called right now."""
        self.is_needed = False
        """Whether the latest request has functions or a progress handler."""
        self.progress_handler: Callable[[], object] | None = None
        self.progress_instructions = 0
        self.error: Exception | None = None
        """What a function of the latest request has raised."""
        self._calls_digest = 0
        self.spent_s = 0.0
        """For how long the connection's functions have run in all."""
        self._now_s = now_s
        self._functions: tuple[ClientFunction, ...] = ()
        self._aggregates: dict[int, Any] = {}
        # The handler of the current request, which is usually `progress_handler`.
        self._handler: Callable[[], object] | None = None
        self._due_s = 0.0
        """When the progress handler is called next."""

    def begin(self, functions: tuple[ClientFunction, ...], *, reports_progress: bool) -> None:
        """Prepare for a request. The server refers to its functions by their index in the tuple."""
        self._functions = functions
        self._aggregates = {}
        self.error = None
        self._handler = self.progress_handler if reports_progress else None
        self.is_needed = bool(functions) or self._handler is not None
        is_due_at_once = self.progress_instructions <= STATEMENT_INSTRUCTIONS
        self._due_s = self._now_s() + (0.0 if is_due_at_once else self._interval_s)

    def begin_until(self, functions: tuple[ClientFunction, ...], cancel_at_s: float) -> None:
        """As `begin`, for a request of the driver's own that is interrupted at a given time."""
        self.begin(functions, reports_progress=False)
        # This is a progress handler that is first called at that time, and always interrupts.
        self._handler, self._due_s, self.is_needed = lambda: True, cancel_at_s, True

    def ask(
        self, channel: Channel, request: Run | Fetch, deadline_s: float
    ) -> Steps[Done | Failure]:
        """Send a request, answer the server's calls, and return its response.

        Each call starts the time limit again. If the progress handler asks for it, the request is
        cancelled, and its failure is reported as SQLite's "interrupted".
        """
        time_limit_s = deadline_s - self._now_s()
        is_interrupted = self._wants_interrupt()
        yield from channel.check_idle()
        # If the handler interrupts at once, `Cancel` goes first. The request is still sent, so that
        # the server answers it with the failure.
        if is_interrupted:
            yield from channel.send(Cancel(request.number), deadline_s=deadline_s)
        yield from channel.send(request, deadline_s=deadline_s)
        while True:
            has_handler = self._handler is not None and not is_interrupted
            if has_handler and self._due_s < deadline_s:
                message = yield from channel.poll(until_s=self._due_s)
            else:
                message = yield from channel.receive(deadline_s=deadline_s)
            if isinstance(message, Call):
                reply = self._answer(message)
                deadline_s = self._now_s() + time_limit_s
                yield from channel.send(reply, deadline_s=deadline_s)
            elif isinstance(message, Progress):
                channel.note_progress()
                deadline_s = channel.extended(deadline_s)
            elif message is not None:
                answer = channel.response_to(request, message)
                return _as_interrupted(answer) if is_interrupted else answer
            if has_handler and (is_interrupted := self._wants_interrupt()):
                yield from channel.send(Cancel(request.number), deadline_s=deadline_s)

    def error_for(self, failure: Failure) -> Error:
        """The exception for a response. Its cause is what the application's code has raised."""
        error = raised_by(failure)
        if self.error is not None:
            error.__cause__ = self.error
        return error

    @property
    def _interval_s(self) -> float:
        return max(PROGRESS_MIN_S, self.progress_instructions * INSTRUCTION_S)

    def _wants_interrupt(self) -> bool:
        """Call the progress handler if it is due, and return whether to cancel the request."""
        if self._handler is None or self._now_s() < self._due_s:
            return False
        self.is_running = True
        try:
            return bool(self._handler())
        except Exception as error:  # noqa: BLE001 - as in sqlite3, it interrupts the statement.
            self.error = error
            return True
        finally:
            self.is_running = False
            self._due_s = self._now_s() + self._interval_s

    def _answer(self, call: Call) -> Return:
        """Run the invocations in order, and return the last one's value or the first error."""
        value, method = None, "call"
        start_s = self._now_s()
        self.is_running = True
        try:
            for invocation in call.invocations:
                if invocation.method == "step" and invocation.instance not in self._aggregates:
                    method = "__init__"
                    aggregate = self._functions[invocation.function].code()
                    self._aggregates[invocation.instance] = aggregate
                method = invocation.method
                value = self._invoke(invocation)
        except Exception as error:  # noqa: BLE001 - it becomes the cause of the statement's error.
            self.error = error
            self._aggregates.clear()
            # The last field says that a result was too large.
            return Return(call.serial, None, _message(error, method), type(error) is OverflowError)
        finally:
            self.is_running = False
            self.spent_s += self._now_s() - start_s
        return Return(call.serial, value)

    def take_calls_digest(self) -> int:
        """Return and reset a digest of the calls and their arguments, which `ReadSet` compares."""
        digest, self._calls_digest = self._calls_digest, 0
        return digest

    def _invoke(self, invocation: Invocation) -> Value:
        method = invocation.method
        self._calls_digest += hash(encode((invocation.function, method, invocation.arguments)))
        if method == "call":
            return _value_of(self._functions[invocation.function].code(*invocation.arguments))
        if invocation.instance not in self._aggregates:  # Its group has no rows.
            return None
        result = getattr(self._aggregates[invocation.instance], method)(*invocation.arguments)
        if method == "finalize":
            del self._aggregates[invocation.instance]
        return None if method in ("step", "inverse") else _value_of(result)


def _value_of(result: Any) -> Value:
    """Convert a function's result to a SQL value. As in sqlite3, adapters are not applied."""
    if result is None:
        return None
    if isinstance(result, float):
        return float(result)
    if isinstance(result, int):
        if not INTEGER_MIN <= result <= INTEGER_MAX:
            raise OverflowError("the result is an integer of more than 64 bits")
        return int(result)
    data = result.encode() if isinstance(result, str) else memoryview(result).cast("B").tobytes()
    if len(data) > VALUE_BYTES_MAX:
        raise OverflowError(f"the result has more than {VALUE_BYTES_MAX >> 20} MiB")
    return data.decode() if isinstance(result, str) else data


def _message(error: Exception, method: str) -> str:
    """Return sqlite3's message for an error in a function or in an aggregate's `method`."""
    if isinstance(error, NestedUse):
        return str(error)
    if method == "call":
        return "user-defined function raised exception"
    is_missing = isinstance(error, AttributeError) and error.name == method
    problem = "not defined" if is_missing else "raised error"
    return f"user-defined aggregate's '{method}' method {problem}"


def _as_interrupted(answer: Done | Failure) -> Done | Failure:
    """Give a cancelled request SQLite's error message, unless it finished first."""
    if isinstance(answer, Done) or answer.branch is not Branch.UNAVAILABLE:
        return answer
    return replace(
        answer, what="interrupted", hint=NOT_APPLIED, code=_INTERRUPT, name="SQLITE_INTERRUPT"
    )
