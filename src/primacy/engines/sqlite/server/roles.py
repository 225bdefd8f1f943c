"""Switches a server between its roles: idle (RESTING), replica (FOLLOWING), primary.

    RESTING --follow--> FOLLOWING --rest--> RESTING --become_primary--> PRIMARY
       ^                                                          |
       +------------------- demote or abdicate -------------------+

One change runs at a time, and completes even if its caller is cancelled. A call that does not fit
the role raises `Conflict` and changes nothing. Before it asks for a role in an epoch, the agent
must have recorded durably that the node refuses earlier ones.

An *index* numbers a record of the log, and a `Point` is a place in the log with its epoch and
index. The *pull server* sends this node's log to other nodes, until it is told to `withdraw`.
"""

import asyncio
import random
import secrets
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from primacy.clock import Clock
from primacy.engines.sqlite import undo
from primacy.engines.sqlite.control import RoleNow, WriteAccess, Writes
from primacy.engines.sqlite.server.log_sender import LogSender
from primacy.engines.sqlite.server.pipeline import Pipeline
from primacy.engines.sqlite.server.primary import EndClients, PrimaryRole
from primacy.engines.sqlite.server.recovery import Replay
from primacy.engines.sqlite.server.replica import Replica
from primacy.engines.sqlite.server.spec import Spec
from primacy.engines.sqlite.server.state import Permits, ServerState
from primacy.engines.sqlite.storage.failures import opening
from primacy.engines.sqlite.storage.writer import Writer
from primacy.errors import Conflict, Rejected, Unavailable
from primacy.model import Address, Epoch, Member, NodeId
from primacy.replication.log.log import Log
from primacy.replication.log.record import Point
from primacy.replication.pull.acks import Requirement
from primacy.replication.pull.follower import Receiver
from primacy.replication.pull.messages import Report
from primacy.replication.pull.receiver import Following
from primacy.replication.pull.server import PullServer
from primacy.replication.pull.source import SourceEpoch
from primacy.telemetry import Event, Sink


class Roles:
    """The current role and its transitions. Call it from the event loop."""

    def __init__(  # noqa: PLR0913 - one argument per dependency.
        self,
        spec: Spec,
        log: Log,
        state: ServerState,
        *,
        permits: Permits,
        on_broken: Callable[[str], None],
        end_clients: EndClients,
        tasks: asyncio.TaskGroup,
        clock: Clock,
        events: Sink,
    ) -> None:
        self.primary_role: PrimaryRole | None = None
        self.replica: Replica | None = None
        """Kept while idle until another operation needs the database, so that a slow batch delays
        neither reporting the log's position nor receiving again.
        """
        self.pull_server: PullServer | None = None
        """The server to which replicas connect, or None if this node serves no log."""
        self.unfit = ""
        """Why the database does not match its log. A truncation or rewind clears it."""
        self._unfit_error: Exception | None = None
        self.under_way = ""
        """The name of the change in progress, or ""."""
        self.log = log
        self.delay_s = spec.limits.apply_delay_s
        self._spec = spec
        self._state = state
        self._permits = permits
        self._on_broken = on_broken
        self._end_clients = end_clients
        self._tasks = tasks
        self._clock = clock
        self._events = events
        self._node = NodeId(spec.node)
        self._known_epoch = log.end.epoch
        """The highest epoch followed or led. Older ones are refused."""
        self._ended_epoch = Epoch(0)
        """The last epoch from which this server stepped down."""
        self._task: asyncio.Task[Any] | None = None
        self._is_stopping = False
        self._is_replay_cancelled = False
        """Once this is set, the replay in progress ends after its current step."""

    @property
    def now(self) -> RoleNow:
        if self.primary_role is not None:
            return RoleNow.PRIMARY
        is_following = self.replica is not None and not self.replica.is_halted
        return RoleNow.FOLLOWING if is_following else RoleNow.RESTING

    @property
    def trouble(self) -> str:
        """Why applying has stopped, or ""."""
        return self.unfit or (self.replica.trouble if self.replica is not None else "")

    @property
    def must_clone(self) -> bool:
        """Whether the database does not match its log. All other errors are temporary."""
        return bool(self.unfit) or (self.replica is not None and self.replica.must_clone)

    @property
    def failure(self) -> Exception | None:
        """The error behind `must_clone`."""
        return self._unfit_error if self.unfit or self.replica is None else self.replica.failure

    @property
    def pipeline(self) -> Pipeline | None:
        """The primary's pipeline until its thread ends, even while writes are disabled."""
        return self.primary_role.pipeline if self.primary_role is not None else None

    @property
    def log_sender(self) -> LogSender | None:
        return self.primary_role.log_sender if self.primary_role is not None else None

    # Primary

    async def become_primary(self, epoch: Epoch) -> int:
        """Apply the whole log and become the primary of `epoch`, with writes disabled.

        Returns the epoch record's index once it is durable. Replicas may attach earlier.
        """
        if (
            self.primary_role is not None
            and self.primary_role.epoch == epoch
            and not self.under_way
        ):
            return await self.primary_role.opened()
        return await self._exclusively("promote", self._become_primary(epoch))

    async def _become_primary(self, epoch: Epoch) -> int:
        self._require_role(RoleNow.RESTING)
        self._check_epoch(epoch)
        if epoch <= self._ended_epoch:
            raise Conflict(
                f"{self._node} has stepped down from epoch {self._ended_epoch}",
                hint="An epoch cannot be reopened. Begin a new one.",
            )
        owner = self.log.node_of(epoch)
        if owner not in (None, self._node):
            raise Conflict(
                f"epoch {epoch} belongs to {owner}: the log has its record",
                hint="An epoch has one primary. Check `primacy history`.",
            )
        await self._release_replica()
        await self._replay(within_s=None)
        path, settings = self._spec.database_path, self._spec.storage
        seeds = random.Random(secrets.randbits(64))
        with self._recording_mismatch(), opening(path):
            writer = Writer(path, settings, clock=self._clock, seeds=seeds)
        self._known_epoch = epoch
        self.primary_role = PrimaryRole(
            self._spec,
            self.log,
            self._state,
            epoch=epoch,
            writer=writer,
            pull_server=self.pull_server,
            permits=self._permits,
            on_broken=self._on_broken,
            end_clients=self._end_clients,
            clock=self._clock,
            events=self._events,
        )
        return await self.primary_role.opened()

    def lead(self) -> PrimaryRole:
        """Return the primary role, or raise `Conflict` if this server is not a primary."""
        self._require_role(RoleNow.PRIMARY)
        if self.primary_role is None:  # Unreachable after the check.
            raise self._wrong_role(RoleNow.PRIMARY)
        return self.primary_role

    def require(self, to: Requirement, *, may_release: bool = False) -> None:
        """Set the acknowledgements that commits wait for."""
        self.lead().require(to, may_release=may_release)

    def enable_writes(self) -> None:
        self.lead().enable_writes()

    async def demote(self, index: int) -> None:
        """Step down cleanly. Writes must be disabled, and the log must end at `index`."""
        if self.now is RoleNow.RESTING and self.log.end.index == index:
            return
        await self._exclusively("demote", self._demote(index))

    async def _demote(self, index: int) -> None:
        primary_role = self.lead()
        waiting_commits = (
            primary_role.log_sender.waiting_count if primary_role.log_sender is not None else 0
        )
        end = self.log.end.index
        problem = ""
        if primary_role.write_access is not WriteAccess.CLOSED:
            problem = f"write access is {primary_role.write_access.value}"
        elif primary_role.writes is not Writes.TAKING:
            problem = f"its writes are {primary_role.writes.value}: {primary_role.why}"
        elif end != index or waiting_commits:
            problem = f"the log ends at {end}, not at {index}, and {waiting_commits} commits wait"
        if problem:
            raise Conflict(
                f"{self._node} cannot step down cleanly from epoch {primary_role.epoch}: {problem}",
                hint="Kill the server, so that it acknowledges nothing more.",
            )
        await self._step_down("it was demoted")

    async def stop(self, reason: str) -> None:
        """End the current role and refuse any new one."""
        self._is_stopping = True
        await self.abdicate(reason)
        await self.rest()
        await self._release_replica()

    async def abdicate(self, why: str) -> None:
        """Step down unconditionally, leaving any waiting commits in doubt."""
        await self._wait_until_unchanging()
        await self._exclusively("abdicate", self._step_down(why))

    async def _step_down(self, reason: str) -> None:
        primary_role = self.primary_role
        if primary_role is not None:
            primary_role.end(reason)
            await primary_role.join()
            self._ended_epoch = primary_role.epoch
            self.primary_role = None

    def report(self, member: Member, epoch: Epoch, report: Report) -> None:
        """Pass on a replica's report from the pull server."""
        if self.log_sender is not None:
            self.log_sender.report(member, epoch, report)

    # Replica

    async def follow(
        self,
        following: Following,
        address: Address,
        *,
        leader: str = "",
        acknowledge: bool,
        apply_until: int = 0,
    ) -> None:
        """Start replicating, or change the upstream. Clients are redirected to `leader`.

        `following` names the epoch and the upstream's node. With `acknowledge`, this replica's
        reports count as acknowledgements. `apply_until` is the last index to apply, or 0 for no
        limit.
        """
        work = self._follow(
            following, address, leader, acknowledge=acknowledge, apply_until=apply_until
        )
        await self._exclusively("follow", work)

    async def _follow(
        self,
        following: Following,
        address: Address,
        leader: str,
        *,
        acknowledge: bool,
        apply_until: int,
    ) -> None:
        if self.primary_role is not None:
            raise self._wrong_role(RoleNow.RESTING)
        if self.must_clone:
            raise Conflict(
                f"the replica has stopped applying the log: {self.trouble}", hint="Clone this node."
            )
        self._check_epoch(following.epoch)
        if self.pull_server is not None:
            if following.epoch > self._known_epoch:
                self.pull_server.withdraw()  # Until the new upstream has confirmed this log.
            self.pull_server.admit_all()
        self._known_epoch = following.epoch
        self._state.leader = leader
        if self.replica is not None and self.replica.is_halted and not self.replica.is_applying:
            await self._release_replica()  # A new `Replica` checks the file again.
        if self.replica is None:
            with self._recording_mismatch():
                self.replica = await self._new_replica()
            self._state.staleness_s = self.replica.staleness_s
            self._state.apply_promptly = self.replica.apply_promptly
        self.replica.limit(apply_until)
        await self.replica.follow(following, address, acknowledge=acknowledge)

    def acknowledge(self, *, wanted: bool) -> None:
        """Set whether this replica's reports count as acknowledgements."""
        self._require_role(RoleNow.FOLLOWING)
        if self.replica is not None:
            self.replica.acknowledge(wanted=wanted)

    def set_delay(self, delay_s: int) -> None:
        self.delay_s = delay_s
        if self.replica is not None:
            self.replica.set_delay(delay_s)

    async def rest(self) -> Point:
        """Stop replication, cancel any replay, and return the log's durable end.

        An election waits for this, so it does not wait for the replica's current batch.
        """
        await self._wait_until_unchanging()
        return await self._exclusively("rest", self._rest())

    async def _rest(self) -> Point:
        if self.primary_role is not None:
            raise self._wrong_role(RoleNow.RESTING)
        return self.log.durable if self.replica is None else await self.replica.halt()

    # Operations on an idle server

    async def _release_replica(self) -> None:
        """Wait for the replica's current batch, and close its database connection."""
        self._require_role(RoleNow.RESTING)
        replica, self.replica = self.replica, None
        if replica is None:
            return
        try:
            await replica.stop()
        finally:
            self._state.staleness_s = None
            if replica.must_clone:
                self.unfit, self._unfit_error = replica.trouble, replica.failure

    async def drain(self, *, within_s: float) -> Point:
        """Apply the whole log, or raise `Unavailable` after `within_s` and keep the progress.

        A concurrent call, such as the agent's retry, gets the same result.
        """
        if self._task is not None and self.under_way == "drain":
            reached: Point = await asyncio.shield(self._task)
            return reached
        return await self._exclusively("drain", self._drain(within_s))

    async def _drain(self, within_s: float) -> Point:
        await self._release_replica()
        return await self._replay(within_s=within_s)

    async def cut(self, after: int) -> Point:
        """Remove the records after `after`, none of which may have been applied."""
        return await self._exclusively("cut", self._cut(after))

    async def _cut(self, after: int) -> Point:
        await self._release_replica()
        applied = self._state.applied
        if applied.index > after:
            raise Conflict(
                f"the log cannot be truncated after {after}: {applied.position} is applied",
                hint="Rewind the node first, or clone it.",
            )
        if self.pull_server is not None:
            self.pull_server.withdraw()
        await asyncio.to_thread(self.log.cut, after)
        self.unfit = ""
        return self.log.end

    async def rewind(self, to: int) -> Point:
        """Undo the transactions after `to`, and then truncate the log there."""
        return await self._exclusively("rewind", self._rewind(to))

    async def _rewind(self, to: int) -> Point:
        await self._release_replica()
        path, settings = self._spec.database_path, self._spec.storage
        if self.pull_server is not None:
            self.pull_server.withdraw()
        self._state.before_rewinding()
        before = self._state.applied
        try:
            end = await asyncio.to_thread(
                undo.rewind, self.log, settings, database_path=path, to=to
            )
        except Rejected as error:  # There is no inverse, or rows do not match the log.
            raise Conflict(
                f"it cannot be rewound to {to}: {error.what}", hint=error.hint
            ) from error
        self.unfit = ""
        if before.index > to:
            self._state.on_applied(end)
        return end

    async def _replay(self, *, within_s: float | None) -> Point:
        """Apply the log in steps, so that progress is visible and it can be cancelled."""
        path = self._spec.database_path
        settings = self._spec.storage
        state = self._state
        deadline_s = None if within_s is None else self._clock.now_s() + within_s
        with self._recording_mismatch():
            replay = await asyncio.to_thread(Replay, path, self.log, settings)
            start = replay.applied
            try:
                while not replay.is_done:
                    if self._is_replay_cancelled:
                        raise Conflict(
                            f"log replay was cancelled at {replay.applied.position}",
                            hint="Another request took precedence. The applied records are kept.",
                        )
                    if deadline_s is not None and self._clock.now_s() >= deadline_s:
                        raise Unavailable(
                            f"after {within_s:.1f} s replay has reached {replay.applied.position} "
                            f"of {self.log.durable.position}",
                            hint="Repeat the request to continue.",
                        )
                    state.on_applied(await asyncio.to_thread(replay.step))
                    state.on_heartbeat(replay.heartbeat)
            finally:
                replay.close()
        records = replay.applied.index - start.index
        if records:
            at = str(replay.applied.position)
            self._events(Event("sql-replayed", {"records": records, "position": at}))
        return replay.applied

    # Helpers

    async def _exclusively[T](self, name: str, work: Coroutine[Any, Any, T]) -> T:
        """Run a change exclusively. It completes even if the caller is cancelled."""
        if self._is_stopping and name not in ("abdicate", "rest"):
            work.close()
            raise Unavailable("the server is stopping", hint="Start it again.")
        if self._task is not None:
            work.close()
            raise Conflict(
                f"{self._node} is busy: {self.under_way}",
                hint="Wait for that to finish.",
            )
        self.under_way = name
        self._is_replay_cancelled = False
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._task = task
        task.add_done_callback(self._on_change_done)
        return await asyncio.shield(task)

    def _on_change_done(self, task: asyncio.Task[Any]) -> None:
        self.under_way = ""
        self._task = None
        if not task.cancelled():
            task.exception()  # Mark it as retrieved, since the caller may be gone.

    async def _wait_until_unchanging(self) -> None:
        """Cancel any replay, and wait until no change is in progress."""
        while self._task is not None:
            self._is_replay_cancelled = True
            await asyncio.wait([self._task])

    @contextmanager
    def _recording_mismatch(self) -> Iterator[None]:
        """Mark the database as unusable if opening it or applying the log raises `Rejected`."""
        try:
            yield
        except Rejected as error:
            self.unfit, self._unfit_error = error.what, error
            raise

    async def _new_replica(self) -> Replica:
        """Start a replica. It applies and serves its log once an upstream has confirmed it."""
        pull_server = self.pull_server

        def on_source_epoch(served: SourceEpoch) -> None:
            replica.confirm(served.epoch)
            if pull_server is not None:
                pull_server.serve(served)

        def on_durable(point: Point) -> None:
            replica.more(point)

        receiver = Receiver(
            self.log,
            network=self._spec.network,
            clock=self._clock,
            chance=random.Random(secrets.randbits(64)),
            growth=pull_server,
            on_durable=on_durable,
            on_reign=on_source_epoch,
            may_block=lambda: not self._state.connection_count(),
            events=self._events,
        )
        replica = Replica(
            receiver,
            self.log,
            delay_s=self.delay_s,
            on_applied=self._state.on_applied,
            on_heartbeat=self._state.on_heartbeat,
            on_broken=self._on_broken,
            clock=self._clock,
            events=self._events,
        )
        await replica.start(Path(self._spec.database_path), self._spec.storage, self._tasks)
        return replica

    def _check_epoch(self, epoch: Epoch) -> None:
        newest_epoch = max(self._known_epoch, self.log.end.epoch)
        if epoch < newest_epoch:
            raise Conflict(
                f"epoch {epoch} is over: {self._node} knows of epoch {newest_epoch}",
                hint="An epoch cannot be reopened. `primacy status` shows the current one.",
            )

    def _require_role(self, wanted: RoleNow) -> None:
        if self.now is not wanted:
            raise self._wrong_role(wanted)

    def _wrong_role(self, wanted: RoleNow) -> Conflict:
        return Conflict(
            f"{self._node} is {self.now.name.lower()}, not {wanted.name.lower()}",
            hint="End its current role first.",
        )
