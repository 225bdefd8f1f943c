"""The primary role of a SQLite server, for one epoch.

It owns the write pipeline and counts acknowledgements. Writes stay disabled until the agent enables
them. While they are disabled no commit is in flight, and only markers are logged. When the epoch
ends, all clients and replicas are notified once. Call it from the event loop.

The *pipeline* runs all writes on the *writer*, the only connection that writes. The `log_sender`
ships the log to replicas that *pull* it, and is None if the server has no replication port. A
*marker* is a log record without data, and the *epoch record* is the epoch's first. `state` is
shared with the clients' sessions.
"""

import asyncio
from collections.abc import Callable

from primacy.clock import Clock
from primacy.engines.sqlite.control import WriteAccess, Writes
from primacy.engines.sqlite.server.committer import Committer, Outside, State
from primacy.engines.sqlite.server.jobs import AGAIN, WRITES_DISABLED, Own
from primacy.engines.sqlite.server.log_sender import LogSender
from primacy.engines.sqlite.server.pipeline import Pipeline
from primacy.engines.sqlite.server.spec import Spec
from primacy.engines.sqlite.server.state import Permits, ServerState
from primacy.engines.sqlite.storage.writer import Writer
from primacy.errors import Conflict, PrimacyError, Rejected, Unavailable
from primacy.model import Epoch, NodeId
from primacy.replication.log.log import Log
from primacy.replication.log.record import Kind
from primacy.replication.pull.acks import Requirement
from primacy.replication.pull.server import PullServer
from primacy.replication.pull.source import SourceEpoch
from primacy.replication.topology import Hop
from primacy.sqlwire.protocol import Branch
from primacy.telemetry import Event, Sink

MARKER_WAIT_S = 0.1
"""How long a marker waits for the writer.

If a client's transaction holds it for longer, the log's last index is used instead.
"""

GRACE_S = 0.5
"""How long a switchover lets the open transaction go on."""

_WRITES = {
    State.TAKING: Writes.TAKING,
    State.CLOSED: Writes.NONE,
    State.IN_DOUBT: Writes.IN_DOUBT,
    State.BROKEN: Writes.BROKEN,
}

EndClients = Callable[[Branch, str, str], None]
"""Disconnects all clients with an error, given as its kind, its message and its hint."""


class PrimaryRole:
    """Has exclusive use of the log and the database until `end` and `join`."""

    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        spec: Spec,
        log: Log,
        state: ServerState,
        *,
        epoch: Epoch,
        writer: Writer,
        pull_server: PullServer | None,
        permits: Permits,
        on_broken: Callable[[str], None],
        end_clients: EndClients,
        clock: Clock,
        events: Sink,
    ) -> None:
        self.epoch = epoch
        self.write_access = WriteAccess.CLOSED
        self.why = ""
        """Why the epoch ended, or "" while it is active."""
        self.requirement: Requirement | None = None
        """The acknowledgements that a commit needs, or None until the agent has set them."""
        self._node = NodeId(spec.node)
        self._log = log
        self._state = state
        self._writer = writer
        self._pull_server = pull_server
        self._on_broken = on_broken
        self._end_clients = end_clients
        self._clock = clock
        self._events = events
        self._opened_or_ended = asyncio.Event()
        """Set once the epoch record is durable, or the epoch has ended."""
        self.row = 0
        """The log index of the epoch record (the *epoch row*), or 0 until it is durable."""
        self._last_acknowledged = 0
        self._pending_heartbeat: asyncio.Future[int] | None = None
        self._disabling: asyncio.Future[int] | None = None
        """The outcome of the call of `disable_writes` that is in progress, if any."""
        self.log_sender: LogSender | None = None
        if pull_server is not None:
            pull_server.admit_all()
            pull_server.serve(SourceEpoch(epoch, (Hop(self._node),)))
            self.log_sender = LogSender(epoch, durable=log.durable.index, pull_server=pull_server)
        committer = Committer(
            writer,
            log,
            node=self._node,
            epoch=epoch,
            limits=spec.limits,
            outside=self._outside(permits),
            clock=clock,
            events=events,
        )
        self.pipeline = Pipeline(committer)

    # Start and end of the epoch

    async def opened(self) -> int:
        """Wait until the epoch record is durable locally, and return its index."""
        await self._opened_or_ended.wait()
        if not self.row:
            raise self._ended_error()
        return self.row

    @property
    def writes(self) -> Writes:
        return _WRITES[self.pipeline.state]

    def end(self, reason: str) -> None:
        """End the epoch, leaving any waiting commits in doubt. Further calls do nothing.

        Clients are disconnected before the epoch is cleared, so that none keeps reading from a
        former primary.
        """
        if self.why:
            return
        self.why = reason or "it was ended"
        # The sessions have the pipeline only while writes are enabled.
        was_open = self._state.pipeline is not None
        self._state.pipeline = None
        self.write_access = WriteAccess.CLOSED
        self.pipeline.close(reason)
        if self.log_sender is not None:
            self.log_sender.close(reason)
        if self._pull_server is not None:
            self._pull_server.withdraw()
        self._end_clients(
            Branch.NOT_PRIMARY, f"{self._node} is no longer the primary: {reason}", AGAIN
        )
        self._state.epoch = Epoch(0)
        self._opened_or_ended.set()
        if was_open:
            self._events(Event("sql-doors-closed", {"epoch": self.epoch, "why": reason[:300]}))

    async def join(self) -> None:
        """After `end`, wait for the writer thread and close the database."""
        await self.pipeline.join()
        self._writer.close()

    # Enabling and disabling writes

    def require(self, to: Requirement, *, may_release: bool = False) -> None:
        """Set the acknowledgements that commits wait for.

        Lowering them while commits wait raises `Conflict`, unless `may_release` confirms that the
        durability record allows it.
        """
        self._check_not_ended()
        if to.acks or self.log_sender is not None:
            self._active_log_sender().require(to, may_release=may_release)
        self.requirement = to
        self.pipeline.acks = to.acks

    def enable_writes(self) -> None:
        """Enable writes, once the epoch record is replicated and the durability record stored."""
        self._check_not_ended()
        if self.requirement is None or not self.row:
            missing = "the epoch's record is not durable yet"
            if self.requirement is None:
                missing = "the number of required acknowledgements is not set"
            raise Conflict(
                f"writes cannot be enabled in epoch {self.epoch}: {missing}", hint=_BEGIN_FIRST
            )
        if self.write_access is WriteAccess.CLOSING:
            raise Conflict("writes are being disabled", hint="Wait for that to finish.")
        if self.write_access is WriteAccess.OPEN:
            return
        if self.log_sender is not None:
            self.log_sender.open()
        self._resume()
        self._state.leader = ""
        self._events(Event("sql-doors-opened", {"epoch": self.epoch}))

    async def disable_writes(self, *, within_s: float) -> int:
        """Disable writes, wait for commits in flight, and return the log's last index.

        After `within_s`, this restores the previous state and raises `Unavailable`. A concurrent
        call, such as the agent's retry, gets the same result.
        """
        self._check_not_ended()
        if self._disabling is not None:
            return await asyncio.shield(self._disabling)
        disabling = self._disabling = asyncio.get_running_loop().create_future()
        try:
            end = await self._disable_writes(within_s)
        except BaseException as error:
            is_known_error = isinstance(error, PrimacyError)
            disabling.set_exception(error if is_known_error else self._not_disabled_error())
            disabling.exception()  # Mark it as retrieved, since there may be no other caller.
            raise
        else:
            disabling.set_result(end)
            return end
        finally:
            self._disabling = None

    async def _disable_writes(self, within_s: float) -> int:
        was_open = self.write_access is WriteAccess.OPEN
        self.write_access = WriteAccess.CLOSING
        self._state.pipeline = None
        self.pipeline.pause(WRITES_DISABLED, grace_s=min(GRACE_S, within_s / 4))
        # This writes nothing, and is answered once all earlier work has finished.
        request, done = self._put_own(None)
        try:
            async with asyncio.timeout(within_s):
                end = await asyncio.shield(done)
        except (TimeoutError, asyncio.CancelledError) as error:
            if self.pipeline.inbox.withdraw(request):
                self._reopen(was_open=was_open)
                if isinstance(error, TimeoutError):
                    raise self._still_busy_error(within_s) from error
                raise
            self.write_access = WriteAccess.CLOSED  # The pipeline had just started the request.
            if isinstance(error, asyncio.CancelledError):
                raise
            end = await done
        self.write_access = WriteAccess.CLOSED
        if was_open:
            self._events(Event("sql-doors-paused", {"epoch": self.epoch, "end": end}))
        return end

    def _reopen(self, *, was_open: bool) -> None:
        """Return to the state from before an attempt to disable writes."""
        if was_open and not self.why:
            self._resume()
        else:
            self.write_access = WriteAccess.CLOSED

    def _resume(self) -> None:
        self._state.epoch = self.epoch  # Until writes are first enabled, it reads like a replica.
        self.write_access = WriteAccess.OPEN
        self.pipeline.resume()
        self._state.pipeline = self.pipeline

    def _not_disabled_error(self) -> Unavailable:
        return Unavailable(
            "writes were not disabled", hint="Check the server's status and try again."
        )

    def _still_busy_error(self, within_s: float) -> Unavailable:
        waits_at = self.log_sender.waits_at if self.log_sender is not None else 0
        what = f"record {waits_at} waits for acknowledgements" if waits_at else "the writer is busy"
        return Unavailable(
            f"writes could not be disabled within {within_s:.1f} s: {what}",
            hint="Nothing has changed. Check the replicas with `primacy status`.",
        )

    # Excluding replicas

    def exclude(self, node: NodeId) -> None:
        self._active_log_sender().exclude(node)

    def admit(self, node: NodeId) -> None:
        self._active_log_sender().admit(node)

    def _active_log_sender(self) -> LogSender:
        self._check_not_ended()
        if self.log_sender is None:
            raise Rejected(
                "this server has no replication port", hint="Give the server a pull address."
            )
        return self.log_sender

    # Internal records

    async def marker(self) -> int:
        """Write a record without data, and return its index without waiting for replicas.

        If a commit or an open transaction is in the way, the log's last index is returned instead.
        """
        self._check_not_ended()
        if self.log_sender is not None and self.log_sender.waiting_count:
            return self._log.end.index
        request, done = self._put_own(Kind.MARKER)
        try:
            async with asyncio.timeout(MARKER_WAIT_S):
                return await asyncio.shield(done)
        except TimeoutError:
            if self.pipeline.inbox.withdraw(request):
                return self._log.end.index
            return await done

    async def beat(self) -> int:
        """Write a heartbeat, or join the pending one, and return its number once acknowledged.

        While a client's transaction holds the writer, the heartbeat stays queued and the number of
        the previous one is returned.
        """
        self._check_not_ended()
        if self.write_access is not WriteAccess.OPEN:
            raise Conflict("writes are disabled", hint="Enable writes first.")
        if self._pending_heartbeat is None or self._pending_heartbeat.done():
            _, self._pending_heartbeat = self._put_own(Kind.HEARTBEAT)
        beat = self._pending_heartbeat
        await asyncio.wait([beat], timeout=MARKER_WAIT_S)
        if not beat.done() and self.pipeline.is_held:
            return self._state.heartbeat
        number = await asyncio.shield(beat)
        self._state.on_heartbeat(number)
        return number

    def _put_own(self, kind: Kind | None) -> tuple[Own, asyncio.Future[int]]:
        """Queue a record of the server's own. The future gets the log's last index after it.

        With a `kind` of None, nothing is written, and the future only waits for earlier work.
        """
        done: asyncio.Future[int] = asyncio.get_running_loop().create_future()

        def answer(result: int | PrimacyError) -> None:
            if done.done():
                return
            if isinstance(result, PrimacyError):
                done.set_exception(result)
                done.exception()  # Mark it as retrieved, since the caller may be gone.
            else:
                done.set_result(result)

        own = Own(kind, answer)
        if not self.pipeline.inbox.put_own(own):
            raise self._ended_error()
        return own, done

    def has_advanced(self) -> bool:
        """Whether waiting for the writer is worthwhile, judged by the time since the last call.

        The server process polls it every `WATCH_EVERY_S`. While it is True, clients that wait for
        the writer and have asked for progress reports get them, which extends their deadlines.
        False aborts nothing: the reports stop, so those requests can time out.

        A statement and an open transaction have limits of their own, and the agent judges the disk.
        Only a wait for replicas or for a prepared transaction could last forever.
        """
        pipeline, previously_acknowledged = self.pipeline, self._last_acknowledged
        self._last_acknowledged = self.log_sender.acknowledged_index if self.log_sender else 0
        if pipeline.committer.is_awaiting_replicas:
            return pipeline.is_committing and self._last_acknowledged > previously_acknowledged
        return not pipeline.committer.is_prepared

    # Helpers

    def _outside(self, permits: Permits) -> Outside:
        """Return the callbacks through which the committer reaches the rest of the server."""
        state, log_sender = self._state, self.log_sender
        return Outside(
            appended=None if log_sender is None else log_sender.appended,
            persisted=None if log_sender is None else log_sender.persisted,
            acknowledged=None if log_sender is None else log_sender.acknowledged,
            permits=permits,
            applied=lambda point: state.on_applied(point, has_data=False),
            opened=self._on_opened,
            has_one_client=state.has_one_client,
            ended=self._on_ended,
        )

    def _on_opened(self, index: int) -> None:
        if not self.why:
            self.row = index
            self._opened_or_ended.set()

    def _on_ended(self, state: State, reason: str) -> None:
        if self.why:
            return  # `end` caused this.
        self._events(Event("sql-writes-ended", {"state": state.value, "why": reason[:300]}))
        self.end(reason)
        if state is State.BROKEN:
            self._on_broken(reason)

    def _check_not_ended(self) -> None:
        if self.why:
            raise self._ended_error()

    def _ended_error(self) -> Conflict:
        return Conflict(
            f"epoch {self.epoch} has ended: {self.why}",
            hint="An epoch cannot be reopened. Begin a new one.",
        )


_BEGIN_FIRST = "Begin the epoch and set the acknowledgement policy first."
