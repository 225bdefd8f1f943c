"""Starts and stops the components of a SQLite server, and runs its periodic tasks.

The server has up to three listeners: the *pull server* from which replicas read the log, the SQL
port, and the control socket for the agent, which changes its `Roles`. `Spec` is its configuration.
The `LocalPublisher` keeps a status file for drivers that read the database file themselves. The
*pipeline* runs a primary's writes, and its `committer` executes one `job` at a time.
"""

import asyncio
import random
import secrets
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

from primacy.clock import Clock
from primacy.engines.sqlite.server.control_handler import ControlHandler
from primacy.engines.sqlite.server.control_listener import ControlListener
from primacy.engines.sqlite.server.feed import FeedServer
from primacy.engines.sqlite.server.listener import SqlListener
from primacy.engines.sqlite.server.local_publisher import LocalPublisher
from primacy.engines.sqlite.server.readers import Readers
from primacy.engines.sqlite.server.recovery import check_same_history, purge
from primacy.engines.sqlite.server.roles import Roles
from primacy.engines.sqlite.server.session import SessionContext
from primacy.engines.sqlite.server.spec import BARRED_FILE, PullSpec, Spec
from primacy.engines.sqlite.server.state import ServerState
from primacy.engines.sqlite.server.status import StatusReporter
from primacy.engines.sqlite.storage.failures import opening
from primacy.engines.sqlite.storage.writer import Writer
from primacy.engines.sqlite.users import users_in
from primacy.errors import Rejected, Unavailable
from primacy.model import Address, Epoch, NodeId
from primacy.replication.log.log import Log, LogLimits
from primacy.replication.log.record import VERSION as LOG_VERSION
from primacy.replication.log.record import Point
from primacy.replication.pull.acks import Requirement
from primacy.replication.pull.server import PullServer
from primacy.replication.pull.source import Identity
from primacy.replication.suspicion import refusal_by
from primacy.runtime.page import PageReader
from primacy.sqlwire.protocol import Branch, raised_limit_s
from primacy.sqlwire.scram import Verifier
from primacy.telemetry import Event, Sink

WATCH_EVERY_S = 0.5
"""How often running statements are checked against their time limits."""

PURGE_EVERY_S = 10.0
"""A purge first syncs the database. This interval keeps that sync too small to delay commits."""

SECRET_BYTES_MIN = 16
SECRET_BYTES_MAX = 4096


class SqliteServer:
    """Serves inside `async with`. Sets `ended` and `why` when the process must exit."""

    def __init__(self, spec: Spec, *, clock: Clock, events: Sink) -> None:
        self.spec = spec
        self.ended = asyncio.Event()
        self.why = ""
        self._clock = clock
        self._events = events
        self._node = NodeId(spec.node)
        self._resources = AsyncExitStack()
        self._tasks = asyncio.TaskGroup()
        self._log: Log | None = None
        self._state: ServerState | None = None
        self._roles: Roles | None = None
        self._listener: SqlListener | None = None

    async def __aenter__(self) -> SqliteServer:
        try:
            await self._start()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *exception: object) -> None:
        try:
            if self._roles is not None:
                await self._roles.stop("the server is stopping")
        finally:
            await self._resources.aclose()

    async def _start(self) -> None:
        spec, resources = self.spec, self._resources
        log = await asyncio.to_thread(_open_log, spec, self._events)
        resources.callback(log.close)
        self._log = log
        applied = self._position()
        check_same_history(applied, log)
        state = ServerState(
            self._node,
            applied=applied,
            gtid_of=log.gtid_of,
            permits=self._permits(),
            clock=self._clock,
        )
        state.leader = spec.leader
        self._state = state
        await resources.enter_async_context(self._tasks)
        roles = Roles(
            spec,
            log,
            state,
            permits=self._permits(),
            on_broken=self._on_broken,
            end_clients=self._end_clients,
            tasks=self._tasks,
            clock=self._clock,
            events=self._events,
        )
        self._roles = roles
        secret = None
        if spec.pull is not None:
            secret = read_secret(Path(spec.pull.secret_path))
            listener = self._pull_server(spec.pull, secret, log, roles)
            roles.pull_server = await resources.enter_async_context(listener)
        # A server that runs without an agent is the primary from the start.
        if spec.epoch:
            await roles.become_primary(Epoch(spec.epoch))
            roles.lead().require(Requirement(acks=0))
            roles.lead().enable_writes()
        await self._open_sql_listener(spec, log, state)
        if spec.control_path:
            await resources.enter_async_context(self._control_listener(spec, roles, state, secret))

    async def _open_sql_listener(self, spec: Spec, log: Log, state: ServerState) -> None:
        resources = self._resources
        readers = Readers(spec.database_path, spec.storage, count=spec.limits.readers)
        resources.callback(readers.close)
        publisher = LocalPublisher(Path(spec.directory), spec.cluster, state)
        resources.callback(publisher.close)
        if readers.quick.replaces_builtins:  # A local reader would call SQLite's own version.
            publisher.close()
        state.after_applying = publisher.publish_soon
        state.before_rewinding = publisher.withdraw
        self._follow_bar(state)
        for work in (self._watch_statements(state, readers, publisher), self._purge(state, log)):
            resources.callback(self._tasks.create_task(work).cancel)
        context = SessionContext(
            state=state,
            readers=readers,
            limits=spec.limits,
            clock=self._clock,
            spawn=self._tasks.create_task,
            feed=FeedServer(log, state, self._clock, spec.storage.state_dir),
        )
        self._listener = SqlListener(
            spec, self._users(), context, nonce=secrets.token_bytes, events=self._events
        )
        await resources.enter_async_context(self._listener)
        state.connection_count = self._listener.connection_count

    def _control_listener(
        self, spec: Spec, roles: Roles, state: ServerState, secret: bytes | None
    ) -> ControlListener:
        """Open this last, so that a reply to the agent implies that the server is ready."""
        status_reporter = StatusReporter(spec, roles, state, clock=self._clock)
        handler = ControlHandler(spec, roles, status_reporter, secret=secret)
        path = Path(spec.control_path)
        return ControlListener(path, handler, on_broken=self._on_broken, events=self._events)

    def _pull_server(self, pull: PullSpec, secret: bytes, log: Log, roles: Roles) -> PullServer:
        identity = Identity(
            cluster=self.spec.cluster, node=self._node, secret=secret, log_version=LOG_VERSION
        )
        return PullServer(
            identity,
            log,
            listen=Address(pull.host, pull.port),
            network=self.spec.network,
            clock=self._clock,
            on_report=roles.report,
            events=self._events,
        )

    def _on_broken(self, reason: str) -> None:
        self.why = reason
        self.ended.set()

    def _end_clients(self, branch: Branch, what: str, hint: str) -> None:
        if self._listener is not None:
            self._listener.end_all(branch, what, hint)

    @property
    def roles(self) -> Roles:
        """Available once the server has started."""
        if self._roles is None:
            raise Unavailable("the server has not started", hint="Enter it first.")
        return self._roles

    def _position(self) -> Point:
        """Read the applied position, creating the database file if necessary."""
        path = self.spec.database_path
        seeds = random.Random(secrets.randbits(64))
        with opening(path):
            writer = Writer(path, self.spec.storage, clock=self._clock, seeds=seeds)
        try:
            return writer.position
        finally:
            writer.close()

    def _permits(self) -> Callable[[int], bool]:
        """Return a function that says whether the lease allows a response in a given epoch.

        It reads the deadline page. Each thread needs its own, because it is not thread-safe.
        """
        if not self.spec.page_path:
            return lambda _epoch: True
        page = PageReader(Path(self.spec.page_path))
        self._resources.callback(page.close)
        return page.permits

    def _users(self) -> dict[str, Verifier] | None:
        if not self.spec.users_path:
            return None
        return users_in(Path(self.spec.users_path))

    async def _purge(self, state: ServerState, log: Log) -> None:
        """Purge the log periodically, subject to the replicas' holds.

        If syncing the database fails, its contents are uncertain, so the server exits and later
        replays the log.
        """
        path, keep_bytes = self.spec.database_path, self.spec.limits.log_keep_bytes
        while True:
            await self._clock.sleep(PURGE_EVERY_S)
            try:
                await asyncio.to_thread(
                    purge, log, path, applied=state.applied, keep_bytes=keep_bytes
                )
            except Unavailable as error:  # Retry later. The writer handles a failed log.
                self._events(Event("sql-purge-failed", {"why": error.what}))
            except OSError as error:
                self._on_broken(f"{path} cannot be synced: {error}")
                return

    def _follow_bar(self, state: ServerState) -> None:
        """Disconnect and refuse all clients while the agent says that the data is wrong."""
        is_barred = (Path(self.spec.directory).parent / BARRED_FILE).exists()
        state.refusal = refusal_by(state.node) if is_barred else ""
        if is_barred and self._listener is not None:
            self._listener.end_all(Branch.UNAVAILABLE, state.refusal, "Connect again.")

    async def _watch_statements(
        self, state: ServerState, readers: Readers, publisher: LocalPublisher
    ) -> None:
        """Report progress, and interrupt statements that have timed out or been cancelled.

        An interrupt between two statements is lost, so the next check repeats it.
        """
        while True:
            await self._clock.sleep(WATCH_EVERY_S)
            self._follow_bar(state)
            publisher.publish()
            readers.interrupt_older(self.spec.limits.read_total_s)
            primary, pipeline = self.roles.primary_role, self.roles.pipeline
            if self._listener is not None:
                is_advancing = primary is not None and primary.has_advanced()
                self._listener.report_progress(is_writer_advancing=is_advancing)
            if pipeline is not None:
                pipeline.reject_late(self._clock.now_s() + WATCH_EVERY_S)
                pipeline.abort_slow_calls(WATCH_EVERY_S)
            job = pipeline.committer.running if pipeline is not None else None
            if pipeline is None or job is None:
                continue
            took_s = self._clock.now_s() - pipeline.committer.running_since_s
            is_unwanted = job.is_withdrawn or pipeline.inbox.is_aborting
            if is_unwanted or took_s > raised_limit_s(job.state, self.spec.limits.statement_s):
                job.has_timed_out |= not is_unwanted
                pipeline.committer.interrupt(job)
                self._events(Event("sql-statement-interrupted", {"after_s": took_s}))


def _open_log(spec: Spec, events: Sink) -> Log:
    Path(spec.directory).mkdir(mode=0o700, parents=True, exist_ok=True)
    return Log.open(spec.log_path, limits=LogLimits(), events=events)


def read_secret(path: Path) -> bytes:
    """Read the cluster secret, without surrounding whitespace."""
    with path.open("rb") as file:
        raw = file.read(SECRET_BYTES_MAX + 1)
    secret = raw.strip()
    if not SECRET_BYTES_MIN <= len(secret) <= SECRET_BYTES_MAX:
        raise Rejected(
            f"{path} holds a secret of {len(secret)} bytes, but it must have "
            f"{SECRET_BYTES_MIN} to {SECRET_BYTES_MAX}",
            hint="Make one with `openssl rand -hex 32`.",
        )
    return secret
