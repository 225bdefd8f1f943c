"""Decides where a request goes and whether it may be retried, without doing I/O.

The blocking and asyncio drivers run the same generators (see `effects.py`). A request that could
take effect twice is never sent twice. When a response is lost:

    the request did not reach the session    reconnect and retry
    a read, or a request with a key          reconnect and retry
    the first request of a transaction       reconnect and retry
    a later request of a transaction         Unavailable; the transaction stays aborted
    COMMIT, or an autocommit write           OutcomeUnknown
    a request with a key, until the timeout  OutcomeUnknown; repeat it with the same key

After a write has lost its response, the next request outside a transaction is preceded by `Settle`.

`Session` calls `run`, `fetch` and `end`. Between calls, the core remembers:

- the connection's `state`, such as its pragmas, which it gives to each new server;
- the `token` of the newest transaction that it has seen, for which later reads wait;
- whether a transaction was *aborted*, that is, rolled back against the caller's will. Further
  writes are then refused until `rollback`, so that half a transaction cannot commit.

A request's *key* is an idempotency key, by which the server applies it only once. `Settle` has the
primary end the sessions whose writes lost their response, so that those cannot commit later. A
transport failure is `Lost`, or its subclass `NotSent` if the request cannot have arrived.
"""

from collections.abc import Callable, Sequence

import msgspec

from primacy.driver.abandoned import AbandonedWrites
from primacy.driver.callbacks import Callbacks, ClientFunction
from primacy.driver.channel import Channel, Clock, Lost, NotSent
from primacy.driver.direct import Shortcut
from primacy.driver.discovery import SILENCE
from primacy.driver.effects import Close, Pause, Steps
from primacy.driver.exceptions import (
    ConnectionClosed,
    DataError,
    Error,
    InterfaceError,
    OutcomeUnknown,
    TransactionAborted,
    Unavailable,
    misused,
    raised_by,
)
from primacy.driver.handshake import Connector
from primacy.driver.scope import current_scope
from primacy.driver.target import Target, Wanted
from primacy.driver.unread import UnreadResults
from primacy.errors import Rejected
from primacy.sqlwire.commands import is_repeatable_pragma
from primacy.sqlwire.protocol import (
    FOREIGN_KEYS,
    ROLLED_BACK,
    SMALLER_PARTS,
    TEMPORARY_LOST,
    Access,
    Branch,
    ConnectionState,
    Done,
    End,
    Failure,
    Fetch,
    Greeting,
    Request,
    Run,
    Settle,
    Statement,
    after_transaction,
    excess_of,
    raised_limit_s,
)
from primacy.sqlwire.tokens import later

SERVER_SHARE = 0.8
"""The share of the remaining time that the server may wait, so that its error arrives in time."""

RETRY_PAUSE_S = 0.02
"""The pause before retrying a request after a refusal or a lost connection."""

FROM_THE_BEGINNING = "Call rollback(), then run the transaction again from its beginning."


_NONE = Access.NONE


class RunRequest(msgspec.Struct, frozen=True, gc=False):
    """The statements and options of one request."""

    statements: Sequence[Statement]
    # The kind of transaction that this request begins, or `NONE` if it begins none.
    begin: Access = Access.NONE
    is_read: bool = False
    key: str = ""
    describe: bool = False
    is_deferred: bool = False
    is_internal: bool = False
    """The driver asks for itself, so the application sees neither the request nor its result."""
    functions: tuple[ClientFunction, ...] = ()
    cancel_at_s: float | None = None
    """When the driver interrupts the request, or the fetching of its rows."""


class Core:
    """A client's session with the cluster. It handles one call at a time."""

    is_closed = False
    has_lost_temporary = False
    """A statement has failed because a temporary table or view was lost."""

    def __init__(self, target: Target, *, now_s: Clock, nonce: Callable[[], bytes]) -> None:
        self.target = target
        self._now_s = now_s
        # Finds a server and logs in.
        self._joiner = Connector(target, now_s=now_s, nonce=nonce)
        self._channel: Channel | None = None
        # Moves a busy session to a direct connection that bypasses the router.
        self._shortcut = Shortcut(Channel(now_s), target, now_s)
        # The primary's address as a refusing server has named it, which is tried first.
        self._leader = ""
        self.callbacks = Callbacks(now_s)
        self.outstanding = 0
        """The number of the request that is awaiting its response, or 0."""
        self._last_number = 0
        self.generation = 0
        """Increases with each new connection. A cursor is valid only in its own generation."""
        self.is_in_transaction = False
        self.access = Access.NONE
        """How the latest transaction began."""
        self.is_deferred = False
        """A `DeferredTransaction` is open, so losing the server's transaction aborts nothing."""
        # How often the server's transaction was lost while `is_deferred` was set.
        self.deferred_loss_count = 0
        self.is_aborted = False
        """The transaction ended against the caller's will. Nothing may continue it."""
        self.abort_count = 0
        self._abort_reason = ""
        self._is_cut_short = False
        """The transaction was aborted by an interruption, and the caller has not been told yet."""
        # The error of a COMMIT with an unknown outcome, which a repeated commit raises again.
        self._unknown_commit: OutcomeUnknown | None = None
        # The writes whose response will never be read, and which have yet to be settled.
        self.abandoned = AbandonedWrites(target)
        self.state = ConnectionState()
        self._state_generation = 1
        """The `generation` whose server knows `state`, or 0 if none does."""
        if target.foreign_keys is not None:
            self.set_pragmas({FOREIGN_KEYS: int(target.foreign_keys)})
        self.cluster = ""
        self.trace: Callable[[Sequence[Statement]], None] | None = None
        self.token = ""
        """The token of the newest transaction that this session has written or seen."""
        self.is_beyond_token = False
        """`token` may be outdated, because the last request failed or was rolled back."""
        self.update_token: Callable[[], None] | None = None
        """Set by a local read, which finds out how far it has read only when that matters."""
        self.unread = UnreadResults()

    def newest_token(self) -> str:
        """Return `token`, after bringing it up to date with any local read."""
        if (update := self.update_token) is not None:
            self.update_token = None
            update()
        return self.token

    @property
    def greeting(self) -> Greeting | None:
        """The connected server's greeting, or None while disconnected."""
        return self._channel.greeting if self._channel is not None else None

    def open(self) -> Steps[None]:
        yield from self._connected(self._now_s() + self.target.connect_timeout_s)

    def close(self) -> Steps[None]:
        """Close the session, if it is open. The server rolls back any open transaction."""
        self.is_closed = True
        yield from self._drop()

    def adopt_state(self, state: ConnectionState) -> None:
        """Replace the connection's state. The server gets it with the next request."""
        if state != self.state:
            self.state = state
            self._state_generation = 0

    def set_pragmas(self, pragmas: dict[str, int]) -> None:
        """They reach the server with the next request."""
        self.adopt_state(msgspec.structs.replace(self.state, pragmas=self.state.pragmas | pragmas))

    def unset_pragma(self, name: str) -> None:
        """Return to the default, as if the connection had never set the pragma."""
        kept = {each: value for each, value in self.state.pragmas.items() if each != name}
        self.adopt_state(msgspec.structs.replace(self.state, pragmas=kept))

    def run(self, asked: RunRequest) -> Steps[Done]:
        if (scope := current_scope.get()) is not None:
            scope.join(self)
        if self.trace is not None and not asked.is_internal:
            begin = [] if asked.begin is _NONE else [Statement("BEGIN", [[]])]
            self.trace([*begin, *asked.statements])
        return self._run_with_key(asked) if asked.key else self._run(asked, [])

    def trace_sql(self, sql: str) -> None:
        if self.trace is not None:
            self.trace([Statement(sql, [[]])])

    def abort_by(self, error: BaseException) -> None:
        """Abort a deferred transaction whose first write was lost."""
        self.is_deferred = False
        self.access = Access.WRITE
        self._abort(error.what if isinstance(error, Error) else "")
        # Any other exception, such as KeyboardInterrupt, does not tell the caller of the abort.
        self._is_cut_short = not isinstance(error, Error)

    def _run_with_key(self, asked: RunRequest) -> Steps[Done]:
        """Once a response has been lost, a later `Unavailable` no longer means "not applied".

        Such an error is raised as `OutcomeUnknown` instead.
        """
        lost: list[Lost] = []
        try:
            return (yield from self._run(asked, lost))
        except Unavailable as error:
            if not lost:
                raise
            raise OutcomeUnknown(
                f"the answer was lost: {lost[-1]}; then: {error.what}",
                hint="Send it again with the same key.",
            ) from error

    def report_abort(self) -> None:
        """Raise if the transaction was rolled back and the caller has not been told."""
        if self._is_cut_short:
            self.check_not_aborted()

    def forget_abort(self) -> None:
        """The caller starts the transaction again, or gives it up."""
        self.is_aborted = self._is_cut_short = False
        self._unknown_commit = None

    def end(self, *, is_commit: bool) -> Steps[Done | None]:
        """Commit or roll back. Returns None if no transaction was open."""
        self.check_open()
        if is_commit:
            self.check_not_aborted()
            if self._unknown_commit is not None:
                raise self._unknown_commit
        try:
            done = yield from self._end(is_commit=is_commit)
        except OutcomeUnknown as error:
            self.is_aborted = False
            self._unknown_commit = error
            raise
        self.forget_abort()
        return done

    def _end(self, *, is_commit: bool) -> Steps[Done | None]:
        if not self.is_in_transaction:
            return None
        self.trace_sql("COMMIT" if is_commit else "ROLLBACK")
        channel = self._channel
        if channel is None:  # Unreachable: losing the connection clears `is_in_transaction`.
            return None
        deadline_s = self._now_s() + raised_limit_s(self.state, self.target.timeout_s)
        try:
            answer = yield from self._exchange(channel, End(self._number(), is_commit), deadline_s)
        except Lost as lost:
            yield from self._drop(resets=True)
            if not is_commit:
                return None  # The server rolls back when its client is gone.
            if isinstance(lost, NotSent):
                raise _transaction_lost(lost) from lost
            raise OutcomeUnknown(
                f"the answer to COMMIT was lost: {lost}", hint=self.abandoned.hint
            ) from lost
        if isinstance(answer, Done):
            return answer
        if not is_commit and not answer.is_in_transaction:
            return None  # The server has already rolled it back.
        raise raised_by(answer)

    def fetch(self, cursor: int, *, generation: int) -> Steps[Done]:
        self.check_open()
        channel = self._channel
        if channel is None or generation != self.generation:
            raise rows_lost("its connection was lost")
        deadline_s = self._now_s() + raised_limit_s(self.state, self.target.timeout_s)
        try:
            answer = yield from self._exchange(channel, Fetch(self._number(), cursor), deadline_s)
        except Lost as lost:
            was_in_transaction = self.is_in_transaction and not self.is_deferred
            yield from self._drop()
            raise (
                _transaction_lost(lost) if was_in_transaction else rows_lost(str(lost))
            ) from lost
        if isinstance(answer, Failure):
            raise self.callbacks.error_for(answer)
        return answer

    def forget_cursor(self, cursor: int, *, generation: int) -> Steps[None]:
        """Tell the server to discard the cursor's remaining rows."""
        channel = self._channel
        if channel is None or generation != self.generation:
            return
        try:
            yield from channel.forget_cursor(
                cursor, deadline_s=self._now_s() + self.target.timeout_s
            )
        except Lost:
            self._is_cut_short = self.is_in_transaction
            yield from self._drop()  # Closing the connection discards the cursor too.

    def see(self, token: str) -> None:
        """Make later reads wait for `token` too. An empty token clears the requirement."""
        try:
            known = self.newest_token()
            self.token = later(known, token) if token else ""
        except Rejected as error:
            raise misused(error) from None

    def busy(self, who: str) -> InterfaceError:
        """The error for concurrent use, which would mix the callers' transactions."""
        return InterfaceError(
            f"another {who} is using this connection", hint=f"Open a connection for each {who}."
        )

    def _run(self, asked: RunRequest, lost_attempts: list[Lost]) -> Steps[Done]:
        """Send a request, retrying if that is safe. Adds lost responses to `lost_attempts`."""
        self._admit(asked)
        deadline_s = self._now_s() + raised_limit_s(self.state, self.target.timeout_s)
        is_first = not self.is_in_transaction
        may_retry = is_first and (asked.is_read or asked.begin is not _NONE or bool(asked.key))
        while True:
            try:
                channel = self._channel or (yield from self._connected(deadline_s))
                must_settle = is_first and self.abandoned.must_settle
                refusal = (yield from self._settle(channel, deadline_s)) if must_settle else None
                answer = refusal or (
                    yield from self._exchange(channel, self._request(asked, deadline_s), deadline_s)
                )
            except Lost as lost:
                yield from self._drop(resets=True)
                if not is_first:
                    raise _transaction_lost(lost) from lost
                may_retry = may_retry or all(is_repeatable_pragma(s.sql) for s in asked.statements)
                if not (may_retry or isinstance(lost, NotSent)):
                    raise OutcomeUnknown(
                        f"the answer was lost: {lost}", hint=self.abandoned.hint
                    ) from lost
                if not isinstance(lost, NotSent):
                    lost_attempts.append(lost)
                if self._now_s() + RETRY_PAUSE_S >= deadline_s:
                    what = SILENCE if str(lost) == SILENCE else f"{SILENCE}: {lost}"
                    raise Unavailable(what, hint="Send it again.") from lost
                yield Pause(RETRY_PAUSE_S)
                continue
            if isinstance(answer, Done):
                return answer
            has_primary_moved = (
                answer.branch is Branch.NOT_PRIMARY
                and is_first
                and self.target.wanted is Wanted.PRIMARY
            )
            deadline_s = channel.extended(deadline_s)
            if not has_primary_moved or self._now_s() + RETRY_PAUSE_S >= deadline_s:
                raise self.callbacks.error_for(answer)
            self._leader = answer.leader
            yield from self._drop()
            yield Pause(RETRY_PAUSE_S)

    def _admit(self, asked: RunRequest) -> None:
        """After an abort, allow only what cannot be the rest of the lost transaction."""
        self.check_open()
        if self.is_aborted:
            # A request with a key is a transaction of its own, and a read cannot commit anything.
            is_harmless = asked.key or (asked.is_read and self.access is Access.WRITE)
            if self._is_cut_short or not is_harmless:
                self.check_not_aborted()
        if asked.begin is not _NONE:
            self.access = asked.begin
        self._unknown_commit = None

    def _settle(self, channel: Channel, deadline_s: float) -> Steps[Failure | None]:
        """Have the primary end the sessions whose writes lost their response. Return a refusal."""

        def ask(sessions: list[bytes]) -> Steps[Done | Failure]:
            within_ms = max(0, int(1000 * SERVER_SHARE * (deadline_s - self._now_s())))
            return self._exchange(channel, Settle(self._number(), sessions, within_ms), deadline_s)

        self.is_beyond_token = True  # Another connection of the pool may have settled them.
        try:
            return (yield from self.abandoned.settle(ask))
        except Lost as lost:
            # The caller's own request has not been sent yet.
            raise NotSent(str(lost)) from lost

    def _request(self, asked: RunRequest, deadline_s: float) -> Run:
        callbacks = self.callbacks
        if asked.cancel_at_s is not None:
            callbacks.begin_until(asked.functions, asked.cancel_at_s)
        elif asked.functions or callbacks.is_needed or callbacks.progress_handler is not None:
            is_visible = bool(asked.statements) and not asked.is_internal
            callbacks.begin(asked.functions, reports_progress=is_visible)
        self._last_number += 1
        left_s = deadline_s - self._now_s()
        is_in_transaction = self.is_in_transaction or self.is_deferred
        run = Run(
            self._last_number,
            list(asked.statements),
            asked.begin,
            asked.is_read,
            self.newest_token(),
            self.target.fresh_ms,
            int(1000 * SERVER_SHARE * left_s) if left_s > 0 else 0,
            asked.key,
            None if self._state_generation == self.generation else self.state,
            asked.describe,
            asked.is_deferred,
            tuple(each.declaration for each in asked.functions) if asked.functions else (),
            self.target.is_patient,
            None if asked.is_read else self.unread.read_at(is_in_transaction=is_in_transaction),
        )
        excess = excess_of(run)
        if excess is not None:
            raise DataError(excess, hint=SMALLER_PARTS)
        return run

    def _exchange(
        self, channel: Channel, request: Request, deadline_s: float
    ) -> Steps[Done | Failure]:
        """Send a request once, and update the state, token and transaction from its response."""
        self.outstanding, self.is_beyond_token = request.number, True
        try:
            if self._now_s() >= self._shortcut.due_s and not self.is_in_transaction:
                yield from self._shortcut.step()
            if self.callbacks.is_needed and isinstance(request, Run | Fetch):
                answer = yield from self.callbacks.ask(channel, request, deadline_s)
            else:
                answer = yield from channel.ask(request, deadline_s=deadline_s)
        except NotSent, Error:
            raise
        except Lost:
            self.abandoned.note(request, channel.greeting, is_in_transaction=self.is_in_transaction)
            raise
        except BaseException:
            self._give_up(request)
            yield Close(resets=True)
            raise
        finally:
            self.outstanding = 0
        if answer.state is not None:
            self._take_state(answer.state, request, is_in_transaction=answer.is_in_transaction)
        if isinstance(answer, Done):
            self.token = later(self.token, answer.token)
            self.unread.note(answer)
            self.is_beyond_token = type(request) is End and not request.is_commit
        else:
            self.has_lost_temporary |= answer.hint == TEMPORARY_LOST
            if self.is_in_transaction and not answer.is_in_transaction:
                self._abort(answer.what)
        self.is_in_transaction = answer.is_in_transaction
        return answer

    def _take_state(
        self, state: ConnectionState, request: Request, *, is_in_transaction: bool
    ) -> None:
        """Take the server's state, but keep pragmas that it lacks. Only a `Run` brings them."""
        if self._state_generation or type(request) is Run:
            self.state = state
            self._state_generation = self.generation
        else:
            state = msgspec.structs.replace(state, pragmas=self.state.pragmas)
            self.state = state if is_in_transaction else after_transaction(state)

    def _give_up(self, request: Request) -> None:
        """The caller was interrupted while it waited for the response."""
        self.abandoned.note(request, self.greeting, is_in_transaction=self.is_in_transaction)
        self._is_cut_short = self.is_in_transaction and not isinstance(request, End)
        self._forget()  # A response may still arrive, so the connection cannot be reused.
        # After an interrupted COMMIT or ROLLBACK, no rest of the transaction can follow.
        self.is_aborted &= not isinstance(request, End)
        if isinstance(request, End) and request.is_commit:
            hint = self.abandoned.hint
            self._unknown_commit = OutcomeUnknown("COMMIT was interrupted", hint=hint)

    def _connected(self, deadline_s: float) -> Steps[Channel]:
        self.check_open()
        if self._channel is None:
            leader, self._leader = self._leader, ""
            until_s = min(deadline_s, self._now_s() + self.target.connect_timeout_s)
            self._channel = yield from self._joiner.join(deadline_s=until_s, leader=leader)
            self._channel.patience_s = self.target.timeout_s
            self.generation += 1
            self.cluster = self._channel.greeting.cluster if self._channel.greeting else ""
            self._shortcut = Shortcut(self._channel, self.target, self._now_s)
        return self._channel

    def _drop(self, *, resets: bool = False) -> Steps[None]:
        """Close the connection, which aborts any transaction. `resets` discards unsent data."""
        if self._channel is not None:
            self._forget()
            yield Close(resets)

    def _forget(self) -> None:
        """Give up the channel without closing it, and abort any open transaction."""
        self._channel = None
        if self.is_in_transaction:
            self._abort("its connection was lost")
            self.state = after_transaction(self.state)

    def _abort(self, reason: str) -> None:
        """Note that the server's transaction is gone. A deferred one only counts the loss."""
        self.is_in_transaction = False
        if self.is_deferred:
            self.deferred_loss_count += 1
            self._is_cut_short = False
            return
        self.is_aborted = True
        self.abort_count += 1
        self._abort_reason = reason.removeprefix(f"{ROLLED_BACK}: ")

    def _number(self) -> int:
        self._last_number += 1
        return self._last_number

    def check_not_aborted(self) -> None:
        """Keep the rest of a rolled-back transaction from committing on its own."""
        was_cut, self._is_cut_short = self._is_cut_short, False
        if was_cut:
            raise Unavailable(
                "the transaction was rolled back: a call in it was interrupted",
                hint=FROM_THE_BEGINNING,
            )
        if self.is_aborted:
            reason = f" ({self._abort_reason})" if self._abort_reason else ""
            raise TransactionAborted(
                f"the transaction was rolled back and cannot be continued{reason}",
                hint=FROM_THE_BEGINNING,
            )

    def check_open(self) -> None:
        if self.is_closed:
            # SQLAlchemy's dialect for sqlite3 recognizes a closed connection by this message.
            raise ConnectionClosed("Cannot operate on a closed database", hint="Connect again.")


def is_refusal(error: BaseException) -> bool:
    """Whether a statement was invalid, which does not end its transaction."""
    return isinstance(error, Rejected) and not error.what.startswith(ROLLED_BACK)


def _transaction_lost(lost: Lost) -> Unavailable:
    return Unavailable(
        f"the transaction was rolled back, its connection was lost: {lost}",
        hint=FROM_THE_BEGINNING,
    )


def rows_lost(reason: str) -> Unavailable:
    return Unavailable(
        f"the rest of the rows cannot be read: {reason}", hint="Run the query again."
    )
