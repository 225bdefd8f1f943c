"""Serves one authenticated client, answering its requests in order.

Queries go to a reader and everything else to the write pipeline. When the client disconnects, its
transaction is rolled back and its queued request is withdrawn. A primary checks the deadline page
before each response.

`_is_in` says which kind of transaction is open. In a read transaction the session keeps a reader's
snapshot, and in a write transaction it holds the server's only writer. A *deferred* transaction can
change between the two (`deferred.py`). A request ends in `_answer`, which starts the next one.

A *directive* is a pseudo-statement of a sharded client, such as `PRIMACY PREPARE`. Its *fence*
refuses an outdated shard map, and its *gate* holds back commits while snapshots are taken.

`state.pipeline` is None unless this server is a primary that accepts writes, and
`state.may_answer()` checks a primary's lease. In a `Done`, the arguments `0, -1, 0` mean that there
is no cursor, no count of changed rows and no inserted rowid.

A *job* is a request that has been queued for the writer, and a *task* runs one that needs no
writer. The pipeline's `inbox.put` queues a job behind other clients. `inbox.put_held` is for the
client that holds the writer, and `Left` there rolls its transaction back. `_own` has what the
client expects of a connection of its own: its pragmas, temporary tables and functions.
"""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol, assert_never

import apsw
from msgspec.structs import replace

from primacy.clock import Clock
from primacy.engines.sqlite.server import directives
from primacy.engines.sqlite.server.abandoned import OpenSessions
from primacy.engines.sqlite.server.client_state import ClientState
from primacy.engines.sqlite.server.cursors import Cursor
from primacy.engines.sqlite.server.deferred import DeferredSnapshot
from primacy.engines.sqlite.server.failures import ERRORS, cancelled, failure_of
from primacy.engines.sqlite.server.feed import FeedServer, is_feed_request
from primacy.engines.sqlite.server.gate import Gate
from primacy.engines.sqlite.server.jobs import Answer, Job, Left, withdrawn
from primacy.engines.sqlite.server.pipeline import Pipeline
from primacy.engines.sqlite.server.readers import Page, Readers
from primacy.engines.sqlite.server.request_queue import WAITING_MAX, RequestQueue
from primacy.engines.sqlite.server.requests import (
    check_begin,
    check_controls,
    check_whole,
    framed,
    may_read,
    not_primary,
    not_queued,
    quick_answer,
)
from primacy.engines.sqlite.server.spec import Limits
from primacy.engines.sqlite.server.state import ServerState
from primacy.engines.sqlite.users import FeedRight, User
from primacy.errors import Conflict, PrimacyError, Rejected
from primacy.sqlwire import shards
from primacy.sqlwire.gate import DIRECTIVES, LOCK, SNAPSHOT, UNLOCK
from primacy.sqlwire.protocol import (
    LOCK_RELEASED,
    Access,
    Branch,
    Cancel,
    CloseCursor,
    Done,
    End,
    Failure,
    Fetch,
    Progress,
    Request,
    Return,
    Row,
    Run,
    Settle,
    affects_queries,
    frame_of,
)


class Client(Protocol):
    """The part of a connection that a session uses."""

    def send(self, frame: bytes) -> None: ...

    def close(self) -> None:
        """Close after buffered data has been sent."""
        ...

    def cut(self, reason: str) -> None:
        """Close immediately and discard unsent data."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionContext:
    """What all sessions of a server share."""

    state: ServerState
    readers: Readers
    limits: Limits
    clock: Clock
    spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]
    """Starts a task that the server owns."""
    feed: FeedServer | None = None
    sessions: OpenSessions = field(default_factory=OpenSessions)


_NONE, _WRITE, _READ = Access.NONE, Access.WRITE, Access.READ
"""Looking up an enum member is slower than looking up a global."""


class Session:
    """A client's transaction, cursor and connection state. Call it from the event loop."""

    def __init__(
        self,
        client: Client,
        context: SessionContext,
        nonce: bytes,
        *,
        user: User | None = None,
    ) -> None:
        self._is_read_only = user is not None and user.is_read_only
        self._feed_right: FeedRight = user.feed if user else "all"
        self.client = client
        self._context = context
        self._queue = RequestQueue()
        self._own = ClientState(context.state, context.clock, self._send_interim)
        self._is_in = _NONE
        self._pipeline: Pipeline | None = None
        """The pipeline of the open write transaction."""
        self._job: Job | None = None
        self._task: asyncio.Task[None] | None = None
        self._cursor = Cursor(context.readers, context.limits)
        self._deferred: DeferredSnapshot | None = None
        """Set while every request of the transaction has been deferred."""
        self._map_version = self._lock_timeout_ms = 0
        """The arguments of the current request's FENCE directive, or 0 if it has none."""
        self._gate: Gate | None = None
        """The gate that it holds or waits for."""
        self._lock_timer: asyncio.TimerHandle | None = None
        self._wants_progress = False
        # By this, a client that has reconnected names the session that it has abandoned.
        self._nonce = nonce
        context.sessions.add(nonce, self._end_as_abandoned)

    # Called by the connection

    def on_message(self, message: Request | CloseCursor | Cancel | Return) -> None:
        if self._context.state.last_client is not self:
            self._context.state.turn_to(self)
        if type(message) is Run and self._queue.admit_at_once(message):
            if not (message.is_read and self._read_quickly(message)):
                self._begin(message)
        else:
            self._on_other_message(message)

    def _on_other_message(self, message: Request | CloseCursor | Cancel | Return) -> None:
        match message:
            case Run() | End() | Fetch() | Settle():
                if self._queue.put(message):
                    self._next()
                else:
                    self.client.cut(f"more than {WAITING_MAX} requests wait for their answers")
            case Return():
                if self._own.calls is not None:
                    self._own.calls.on_return(message)
            case Cancel():
                self._cancel(message.number)
            case CloseCursor() if self._queue.current is None and not self._queue.pending:
                if message.cursor == self._cursor.number:
                    self._close_cursor()
            case CloseCursor():
                pass  # The next request closes it as well.
            case _:
                assert_never(message)

    def wait_for_client(self, *, is_slow: bool) -> None:
        """Suspend requests while the client is not reading its responses, or resume them."""
        self._queue.is_suspended = is_slow
        if not is_slow:
            self._next()

    @property
    def last_received(self) -> int:
        """The highest number of any request so far."""
        return self._queue.newest_number

    def report_progress(self, *, is_writer_advancing: bool) -> None:
        """Let a client that has asked for it keep waiting, while its request is not stuck."""
        if not self._wants_progress or self._queue.current is None or self._queue.is_closed:
            return
        job, reader = self._job, self._cursor.reader
        is_reading = reader is not None and reader.work is not None and reader.work.running()
        # A query is alive while its reader runs, and a job while the writer advances.
        if is_reading if job is None else is_writer_advancing:
            if job is not None and isinstance(job.request, Run):
                job.deadline_s = self._context.clock.now_s() + job.request.within_ms / 1000
            self._send_interim(frame_of(Progress()))

    def leave(self) -> None:
        """Cancel all work after the client has disconnected."""
        self._queue.close()
        self._own.leave()
        if self._job is not None:
            self._job.is_withdrawn = True
        else:
            self._context.sessions.remove(self._nonce)
        if self._pipeline is not None:
            self._pipeline.inbox.put_held(Left(self))
        if self._gate is not None:
            self._gate.unlock(self)
        if self._cursor.reader is not None:
            self._cursor.reader.interrupt(cancelled())
        if self._task is not None:
            self._task.cancel()
        self._end_deferral()
        self._cursor.leave()

    def _end_as_abandoned(self) -> None:
        self.leave()
        self._withdraw_job()
        self.client.cut("its client has given it up")

    # Dispatching

    def _next(self) -> None:
        if (request := self._queue.take()) is not None:
            self._begin(request)

    def _read_quickly(self, run: Run) -> bool:
        """Answer a short query on the event loop. Returns False if it needs a reader."""
        if self._is_in is not _NONE or run.begin is not _NONE or self._cursor.number:
            return False
        if affects_queries(self._own.state):
            return False
        done = quick_answer(run, self._context.readers, self._context.state, self._own.state)
        if done is not None:
            self.client.send(framed(done))
        return done is not None

    def _begin(self, request: Request) -> None:
        self._queue.current = request
        self._map_version = self._lock_timeout_ms = 0
        self._cursor.stop_timer()
        try:
            self._queue.check_wanted(request.number)
            self._dispatch(request)
        except PrimacyError as error:
            self._fail(error)

    def _dispatch(self, request: Request) -> None:
        if isinstance(request, Run):
            self._wants_progress = request.wants_progress
            self._own.on_request(request, is_in_transaction=self._is_in is not _NONE)
            if request.statements and request.statements[0].sql.startswith(shards.DIRECTIVE):
                self._run_directive(request)
            else:
                self._run(request)
        elif isinstance(request, End):
            self._end(request)
        elif isinstance(request, Settle):
            self._start(self._settle(request))
        else:
            self._start(self._fetch(request))

    def _run_directive(self, run: Run) -> None:
        """Run a request that begins with a directive.

        FENCE sets the map version for the statements after it. `DIRECTIVES` are those of the gate.
        ACKS asks how many acknowledgements a commit needs. The rest are steps of two-phase commit,
        which go to the writer.
        """
        directive = run.statements[0].sql
        pipeline = self._context.state.pipeline
        if directive == shards.FENCE:
            self._map_version, self._lock_timeout_ms = directives.fence_arguments(run)
            self._run(replace(run, statements=run.statements[1:]))
            return
        if directive in DIRECTIVES:
            self._run_barrier_step(run, directive)
        elif directive != shards.ACKS:
            name = directives.transaction_name(run, is_in=self._is_in)
            is_prepare = directive == shards.PREPARE
            self._submit(End(run.number, is_commit=True) if is_prepare else run, directive, name)
        elif pipeline := self._pipeline or pipeline:
            is_in = self._is_in is not _NONE
            self._answer(Done(run.number, ["acks"], [(pipeline.acks,)], 0, -1, 0, "", is_in))
        else:
            self._answer(not_primary(self._context.state, run.number))

    def _run_barrier_step(self, run: Run, directive: str) -> None:
        """Run a directive with which a client takes matching snapshots of shards (`gate.py`).

        LOCK closes the gate, and SNAPSHOT opens a read transaction and returns the names of the
        prepared transactions. The others return a value and the gate's stamp. UNLOCK also opens the
        gate, and returns no row if this session no longer held it.
        """
        directives.check_alone(run, is_in=self._is_in)
        self._cursor.close()
        pipeline = self._context.state.pipeline

        def answer(rows: list[Row]) -> None:
            columns = ["name"] if directive == SNAPSHOT else ["value", "stamp"]
            self._answer(Done(run.number, columns, rows, 0, -1, 0, "", self._is_in is _READ))

        def on_locked(is_locked: bool) -> None:  # noqa: FBT001 - a callback has no keywords.
            return answer([]) if is_locked else self._answer(directives.lock_timeout(run.number))

        if pipeline is None:
            self._answer(not_primary(self._context.state, run.number))
        elif directive == LOCK:
            self._gate = pipeline.committer.gate
            pipeline.committer.gate.lock(self, on_locked)
        elif directive == SNAPSHOT:
            reader = self._cursor.take_reader()
            self._own.data_version()
            try:
                prepared = directives.open_snapshot(reader.connection)
            except ERRORS as error:
                self._cursor.close()
                self._fail(error)
            else:
                self._is_in = _READ
                answer(prepared)
        else:
            stamp = pipeline.committer.gate.stamp
            is_lost = directive == UNLOCK and not pipeline.committer.gate.unlock(self)
            answer([] if is_lost else [(self._context.readers.fence.read(directive), stamp)])

    def _is_stale(self) -> bool:
        """Whether the request's shard map is outdated.

        This is checked after a query has its snapshot, which is then no newer than the fence.
        """
        fence, version = self._context.readers.fence, self._map_version
        is_checked = version != 0 and self._is_in is _NONE
        return is_checked and not fence.admits(version, self._context.state.applied)

    def _run(self, run: Run) -> None:
        check_whole(run)
        if (run.is_deferred or self._deferred is not None) and self._run_deferred(run):
            return
        if self._is_read_only and run.begin is _WRITE and (run.is_read or may_read(run)):
            run = replace(run, begin=_READ)  # BEGIN gives this user a snapshot.
        check_controls(run, is_in_write=self._is_in is _WRITE)
        if self._is_in is _NONE and run.begin is _NONE:
            self._run_alone(run)
            return
        check_begin(run, is_in=self._is_in)
        if _READ in (self._is_in, run.begin):
            self._start(self._read(run))
        else:
            self._submit(run)

    def _run_alone(self, run: Run) -> None:
        """Run a request outside any transaction: on the change feed, a reader or the writer."""
        if self._context.feed is not None and is_feed_request(run):
            self._start(self._read_feed(self._context.feed, run))
        elif run.is_read or run.describe or (not run.key and may_read(run)):
            self._start(self._read(run))
        else:
            self._submit(run)

    def _end(self, end: End) -> None:
        if self._is_in is _NONE:
            raise Rejected("no transaction is open", hint="Run BEGIN first.")
        if self._is_in is not _WRITE:
            self._end_read(end.number)
        else:
            self._submit(end)

    async def _settle(self, settle: Settle) -> None:
        """End the sessions that a client has abandoned, and wait for the outcome of their writes.

        Only a primary that takes writes knows what has become of the writes of earlier epochs.
        """
        state = self._context.state
        if self._is_in is not _NONE:
            raise Rejected("a transaction cannot wait for other sessions", hint="End it first.")
        if state.pipeline is not None:
            await self._context.sessions.settle(settle.sessions, within_s=settle.within_ms / 1000)
        if state.pipeline is None:
            self._answer(not_primary(state, settle.number))
        else:
            token = state.token()
            self._answer(Done(settle.number, None, [], 0, -1, 0, token, is_in_transaction=False))

    # Deferred transactions

    def _run_deferred(self, run: Run) -> bool:
        """Handle a request of a deferred transaction, if it moves that to or from the writer.

        Returns False for any other request, which the caller then runs as usual.
        """
        if not run.is_deferred:
            if self._is_in is _READ:
                raise Conflict(LOCK_RELEASED, hint="Take it, and check the earlier reads.")
            self._end_deferral()
            return False
        if self._deferred is None:
            context = self._context
            self._deferred = DeferredSnapshot(self._cursor, context.readers, context.state)
            self._deferred.count_commits()
        # A move is a request without statements that begins the other kind of transaction.
        if run.statements or {self._is_in, run.begin} != {_READ, _WRITE}:
            return False
        if run.begin is _WRITE and not self._is_read_only:
            self._deferred.keep()
            self._is_in = _NONE
        self._submit(run)
        return True

    def _release_writer(self, last: Run) -> None:
        """Move a deferred transaction that has lost the writer to a snapshot.

        Any other transaction would be rolled back. `last` is its last request on the writer.
        """
        if self._deferred is None or self._is_in is not _WRITE or self._job is not None:
            return
        self._is_in, self._pipeline = _READ, None
        if last.begin is _READ and self._deferred.restore():
            self._cursor.start_timer(self._expire_read, is_deferred=True)
        else:
            self._open_snapshot(self._deferred)

    def _open_snapshot(self, deferred: DeferredSnapshot) -> None:
        try:
            deferred.open()
        except ERRORS as error:
            self.client.cut(f"a snapshot could not be opened: {error}")
        else:
            self._cursor.start_timer(self._expire_read, is_deferred=True)

    def _deferred_answer(self, deferred: DeferredSnapshot, answer: Answer) -> Answer:
        """Update a deferred transaction for an answer, and return the answer to send.

        One that has asked for the writer in vain stays on its snapshot.
        """
        wanted_writer = isinstance(self._queue.current, Run) and self._queue.current.begin is _WRITE
        is_turned_away = isinstance(answer, Failure) and answer.branch is Branch.UNAVAILABLE
        if wanted_writer and is_turned_away and self._is_in is _NONE and deferred.restore():
            self._is_in = _READ
            return replace(answer, is_in_transaction=True)
        if self._is_in is _NONE:
            self._end_deferral()
        elif self._is_in is _WRITE and wanted_writer:
            deferred.count_commits()
        if isinstance(answer, Done):
            return replace(answer, commit_count=deferred.commit_count)
        return answer

    def _end_deferral(self) -> None:
        if self._deferred is not None:
            self._deferred.discard_kept()
            self._deferred = None

    # Writes

    def _submit(self, request: Run | End, directive: str = "", name: str = "") -> None:
        """Queue a request for the writer. `name` is the transaction that a directive concerns."""
        if self._is_read_only:
            raise Rejected("this user is read-only", hint="Connect as a user that may write.")
        self._cursor.close()
        state = self._context.state
        pipeline = self._pipeline if self._is_in is _WRITE else state.pipeline
        if pipeline is None or not state.may_answer():
            self._abandon_transaction()
            self._answer(not_primary(self._context.state, request.number))
            return
        # COMMIT and ROLLBACK have no time limit of their own.
        within_s = request.within_ms / 1000 if isinstance(request, Run) else 86_400.0
        deadline_s = self._context.clock.now_s() + within_s
        job = Job(request, deadline_s, self._answered, self)
        job.map_version = self._map_version
        job.directive = directive
        job.transaction = name
        self._own.equip(job)
        job.begins = type(request) is Run and request.begin is _WRITE
        if self._deferred is not None and type(request) is Run:
            job.on_release = partial(self._release_writer, request)
        if self._is_in is _WRITE:
            is_taken = pipeline.inbox.put_held(job)
        else:
            is_taken = pipeline.inbox.put(job)
        if not is_taken:
            self._abandon_transaction()
            self._answer(not_queued(state, pipeline.inbox, request.number))
            return
        self._job = job
        if job.begins:
            self._pipeline = pipeline
        if self._lock_timeout_ms:
            expire = pipeline.inbox.fail_if_waiting
            failure = directives.lock_timeout(request.number)
            wait_s = min(self._lock_timeout_ms / 1000, within_s)
            self._lock_timer = asyncio.get_running_loop().call_later(wait_s, expire, job, failure)

    def _abandon_transaction(self) -> None:
        """Roll back any open transaction after the writer has become unavailable."""
        if self._pipeline is not None:
            self._pipeline.inbox.put_held(Left(self))
        self._is_in = _NONE
        self._pipeline = None

    def _answered(self, answer: Answer) -> None:
        """Handle the pipeline's response, on the event loop."""
        self._own.on_answer(self._job, answer)
        if self._lock_timer is not None:
            self._lock_timer.cancel()
        self._job = self._lock_timer = None
        if self._queue.is_closed:
            self._context.sessions.remove(self._nonce)
        is_in = answer.is_in_transaction
        self._is_in = _WRITE if is_in else _NONE
        if not is_in:
            self._pipeline = None
        if isinstance(answer, Done) and answer.rows:
            rows = self._cursor.first_page_of(answer.rows)
            token = answer.token or self._context.state.token()
            answer = replace(answer, rows=rows, cursor=self._cursor.number, token=token)
        self._answer(answer)

    # Reads

    def _start(self, work: Coroutine[Any, Any, None]) -> None:  # Any: as in `SessionContext.spawn`.
        self._task = self._context.spawn(self._carry(work))

    async def _carry(
        self, work: Coroutine[Any, Any, None]
    ) -> None:  # Any: as in `SessionContext.spawn`.
        """Await the work of a read, and turn its error into the response."""
        try:
            await work
        except ERRORS as error:
            self._close_cursor()
            self._fail(error)
        finally:
            if self._task is asyncio.current_task():
                self._task = None

    async def _read(self, run: Run) -> None:
        """Run a request on a reader. If it turns out to write, pass it on to the writer."""
        number, state = run.number, self._context.state
        deadline_s = self._context.clock.now_s() + run.within_ms / 1000
        self._close_cursor()
        if self._is_in is not _READ:
            state.check_fresh(run.fresh_ms)
            await state.wait_for(run.after, deadline_s=deadline_s)
        reader = self._cursor.take_reader()
        token = self._deferred.token if self._deferred and self._is_in is _READ else state.token()
        own = self._own
        version = own.data_version(is_on_snapshot=self._is_in is _READ)
        self._queue.check_wanted(number)
        if run.begin is _READ:
            self._is_in = _READ
        reader.enter(own.state, version, own.calls, is_in_transaction=self._is_in is _READ)
        try:
            page = await self._context.readers.call(
                reader, partial(reader.run, run, own.temporary), within_s=run.within_ms / 1000
            )
        except apsw.ReadOnlyError as error:
            if run.is_read or self._is_in is _READ:
                raise Rejected(
                    "cannot write in a read-only transaction or request",
                    hint="Send it outside of a read-only transaction.",
                ) from error
            self._queue.check_wanted(number)
            self._submit(run)
            return
        if reader.client.state != own.state:
            own.state = reader.client.state
        self._send_page(number, page, token)

    async def _read_feed(self, feed: FeedServer, run: Run) -> None:
        if self._context.state.pipeline is None:
            self._answer(not_primary(self._context.state, run.number))
            return
        page = await feed.answer(run, self._feed_right)
        self._send_page(run.number, Page([(page,)], columns=["page"]), "")

    def _end_read(self, number: int) -> None:
        self._cursor.close()
        self._is_in = _NONE
        self._answer(Done(number, None, [], 0, -1, 0, "", is_in_transaction=False))

    def _send_page(self, number: int, page: Page, token: str) -> None:
        if self._is_stale():
            self._close_cursor()
            self._answer(directives.stale_map(number))
            return
        if page.is_last:
            self._close_cursor()
        else:
            self._cursor.open()
        cursor = self._cursor.number
        is_in = self._is_in is not _NONE
        done = Done(number, page.columns, page.rows, cursor, -1, 0, token, is_in)
        self._answer(replace(done, types=page.types, description=page.description))

    async def _fetch(self, fetch: Fetch) -> None:
        self._queue.check_wanted(fetch.number)
        self._send_page(fetch.number, await self._cursor.fetch(fetch), "")

    def _close_cursor(self) -> None:
        self._cursor.close(keep_snapshot=self._is_in is _READ)

    # Responses and limits

    def _fail(self, error: BaseException) -> None:
        if self._queue.current is None:
            return
        is_in = self._is_in is not _NONE
        failure = failure_of(error, self._queue.current.number, is_in_transaction=is_in)
        self._answer(directives.stale_map(failure.number) if self._is_stale() else failure)

    def _answer(self, answer: Answer) -> None:
        if self._deferred is not None:
            answer = self._deferred_answer(self._deferred, answer)
        self._queue.current = None
        if self._queue.is_closed:
            return
        is_refusal = isinstance(answer, Failure) and answer.branch is Branch.NOT_PRIMARY
        if not is_refusal and not self._context.state.may_answer():
            self.client.cut("the primary's lease may have expired")
            return
        self.client.send(framed(self._own.reported_in(answer)))
        # The number 0 marks an error that ends the connection.
        if answer.number == 0:
            self.client.close()
            return
        if self._cursor.reader is not None:
            self._cursor.start_timer(self._expire_read, is_deferred=self._deferred is not None)
        if self._queue.pending:  # Not at once: the pipeline may be in the middle of a step.
            asyncio.get_running_loop().call_soon(self._next)

    def _send_interim(self, frame: bytes) -> None:
        """Send a message that is not a response, such as progress or a call of a function."""
        if self._context.state.may_answer():
            self.client.send(frame)
        else:
            self.client.cut("the primary's lease may have expired")

    def _expire_read(self) -> None:
        """Close a reader whose time is up.

        A deferred transaction gets a new snapshot if that has the same data. Any other read
        transaction loses its connection.
        """
        self._cursor.close()
        if self._deferred is not None and self._deferred.is_current:
            self._open_snapshot(self._deferred)
        elif self._is_in is _READ:
            self.client.cut("a read-only transaction was idle or open for too long")

    def _cancel(self, number: int) -> None:
        if not self._queue.cancel(number):
            return
        if self._job is not None:
            self._withdraw_job()
        elif isinstance(self._queue.current, Settle) and self._task is not None:
            self._task.cancel()
            self._fail(cancelled())
        elif self._cursor.reader is not None:
            self._cursor.reader.interrupt(cancelled())

    def _withdraw_job(self) -> None:
        job, pipeline = self._job, self._pipeline or self._context.state.pipeline
        if job is not None and pipeline is not None:
            pipeline.committer.interrupt(job)
            pipeline.inbox.fail_if_waiting(job, withdrawn(job))
