"""The standby role: attaching to an upstream, detaching from it, and replaying what was received.

A standby attaches only after the upstream's history has been compared with its own WAL. Left to
itself, PostgreSQL would retry forever after a fork, or silently skip WAL that it has not replayed.

The *fork* is the LSN at which the upstream's timeline leaves this node's. A `Sample` is one reading
of the server, whose *startup* process replays WAL. A server `lacks_sql` if it runs but refuses
connections. To follow a new upstream:

1. `detach` stops the receiver, and finds the end of the last complete record.
2. `_attach` waits until the upstream is in the expected epoch, and `_compare` checks the histories.
3. `_prepare_fork` has any part of a record beyond the fork erased (`wal_tail.py`).
4. The upstream is written to the configuration.

`follow` tries this for a short time, and `repair` goes on from step 2 until the standby streams.

The first commit of a new primary waits for a standby, which therefore does not zero-fill its first
segment of the new timeline (`wal_init_zero`). Its agent stores the new timeline's history file
before the standby connects, so that the standby does not first fetch the same segment of the old
timeline.

In a failover, a standby ends the transactions that hold up replay, and resumes a paused replay. A
replica with a purpose leaves its queries alone.

`server.role` is the standby's stored configuration, which `server.configure` changes. In it,
`is_repairing` means that the server streams only to become consistent after pg_rewind, and
`is_attaching` that it does not zero-fill segments yet. A sample's `flushed` and `replayed` are the
LSNs up to which WAL has been received and applied.
"""

import asyncio
import re
import signal
from contextlib import suppress
from dataclasses import dataclass

from primacy.engines.postgresql import catalog, slots
from primacy.engines.postgresql.connection import peer_pool
from primacy.engines.postgresql.sample import Sample
from primacy.engines.postgresql.server import POLL_FIRST_S, Server
from primacy.engines.postgresql.server_log import is_removed_wal
from primacy.engines.postgresql.settings import node_role
from primacy.engines.postgresql.timelines import History, format_lsn
from primacy.engines.postgresql.upstream import UpstreamState, read_stream, read_upstream
from primacy.errors import Conflict, Unavailable
from primacy.model import Epoch, NodeId

ATTACH_S = 2.0
"""How long `follow` waits for streaming to begin. After that, `repair` keeps trying."""
BUSY_REPLAY_S = 0.2
"""How long a standby that is still replaying must be without a receiver to count as detached."""
REFUSALS_MAX = 20
"""How often `repair` may find streaming failed at one position before that counts as an error."""

_REFUSED_POSITION = re.compile("requested (starting point|WAL segment|timeline)")
_ENDED_BY_RECOVERY = "terminating walreceiver process"


@dataclass(slots=True, kw_only=True)
class Target:
    """The upstream that this node was told to follow, and why it cannot, if so."""

    upstream: NodeId
    epoch: Epoch
    acknowledges: bool
    is_cascaded: bool
    error: str | None = None
    is_diverged: bool = False
    is_purged: bool = False
    """Whether the upstream has removed WAL that this node needs."""
    obstacle: str = ""
    """Why the last attempt to attach failed, if the cause is not in the data."""
    failures: int = 0
    refusals: int = 0
    """The failures that were caused by the WAL, since replay reached `replayed`."""
    replayed: int = 0

    @property
    def lacks_receiver(self) -> bool:
        """Whether the server cannot load the library with which it receives WAL."""
        return "libpqwalreceiver" in self.obstacle


class Standby:
    """The operations of a node that follows another."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self.target: Target | None = None
        self.is_reconnecting = False
        """A healthy receiver is being restarted only to change its application name."""
        self._is_following = False
        """`follow` is running, so `repair` would only repeat its work."""

    def resume(self) -> None:
        """Continue with the upstream that a previous agent configured."""
        role = self._server.role
        if role.upstream is not None and not role.is_repairing:
            self.target = Target(
                upstream=role.upstream,
                epoch=role.epoch,
                acknowledges=role.acknowledges,
                is_cascaded=role.is_cascaded,
            )

    async def find_end_if_detached(self) -> None:
        """Find the position at which a previous agent detached the server.

        The server's own figure can lie within a record that it has received only in part.
        """
        role = self._server.role
        if role.upstream is None and not (role.is_primary or role.is_repairing):
            await self.detach()

    async def detach(self) -> int:
        """Stop the WAL receiver, and return the end of the last complete record."""
        server = self._server
        self.target = None
        server.require_running()
        if server.is_detached:
            return server.wal_end
        sample = await server.configure(upstream=None, acknowledges=False, is_repairing=False)
        if server.lacks_sql:
            await server.kill()  # Without SQL, nothing else proves that the receiver has stopped.
            raise Unavailable("the server was stopped to detach it", hint="Start it again.")
        server.signal(signal.SIGHUP, child=sample.startup.pid)
        quiet_since_s = server.clock.now_s()

        def has_stopped(sample: Sample) -> bool:
            """End any receiver, and return whether recovery has stopped asking for one."""
            nonlocal quiet_since_s
            if sample.receiver is not None:
                server.signal(signal.SIGTERM, child=sample.receiver.pid)
            if sample.receiver is not None or sample.startup.wait == "RecoveryWalStream":
                quiet_since_s = server.clock.now_s()
                return False
            is_idle = sample.startup.is_out_of_wal
            return is_idle or server.clock.now_s() - quiet_since_s > BUSY_REPLAY_S

        await server.until(has_stopped, "stop its WAL receiver")
        sample = await server.sample()  # A sample reads the positions before the receiver's state.
        # Unless all received WAL has been replayed, the end has to be read from the files.
        is_replayed = 0 < sample.flushed <= sample.replayed
        end = sample.replayed if is_replayed else await server.wal.end(known=sample.replayed)
        server.wal_end = end
        server.is_detached = True
        return end

    async def drain(self) -> None:
        """Detach, and wait until all received WAL has been replayed."""
        server = self._server
        end = await self.detach()

        async def hasten(sample: Sample) -> None:
            await server.check_replay(sample)
            await self._unblock(sample)

        await server.until(
            lambda latest: latest.replayed >= end, "replay its WAL", None, otherwise=hasten
        )

    async def _unblock(self, sample: Sample) -> None:
        """Resume replay, and end the transactions that hold it up whatever the delay settings."""
        server = self._server
        try:
            if sample.startup.is_blocked:
                await catalog.disconnect(server.sql, f"{catalog.CLIENTS} AND state <> 'idle'")
            elif sample.startup.wait == "RecoveryPause":
                await server.sql.value("SELECT pg_wal_replay_resume()")
        except Unavailable:
            await server.kill()  # A new server has neither sessions nor a pause.
            raise

    def is_held_back(self, sample: Sample) -> bool:
        """Whether replay waits on purpose: for the delay, or for a query that is left alone."""
        is_yielding = sample.startup.is_blocked and self._server.settings.keeps_readers
        return is_yielding or sample.startup.wait == "RecoveryApplyDelay"

    async def _speed_up_replay(self, sample: Sample) -> None:
        """Unblock the replay of a standby that has no receiver yet.

        It connects only after it has replayed the WAL that it has.
        """
        server, target = self._server, self.target
        if target is None or server.settings.keeps_readers or sample.receiver is not None:
            return
        # A pause is deliberate, so only a change of primary ends it.
        if sample.startup.is_blocked or server.wal.position(sample.replayed).epoch < target.epoch:
            await self._unblock(sample)

    async def follow(self, target: Target) -> None:
        """Make `target` the upstream, and wait briefly for streaming.

        Raises `Conflict` if diverged.
        """
        server = self._server
        sample = await server.sample()
        is_same = (server.role.upstream, server.role.epoch) == (target.upstream, target.epoch)
        self._is_following = True
        try:
            if is_same:
                self.target = target
                self.is_reconnecting = sample.is_streaming
                await server.configure(acknowledges=target.acknowledges, is_attaching=False)
            else:
                await self.detach()
                self.target = target
            with suppress(TimeoutError):
                async with asyncio.timeout(ATTACH_S):
                    if not is_same:
                        await self._attach(target)
                    if target.error is None and (self.is_reconnecting or not is_same):
                        await self._until_streaming(target)
        finally:
            self.is_reconnecting = self._is_following = False
        if target.is_diverged:
            raise Conflict(str(target.error), hint="The node will be rewound or copied.")

    async def repair(self) -> None:
        """Find out why a standby is not streaming, and attach it if that has become possible."""
        server, target = self._server, self.target
        if target is None or target.is_diverged or self._is_following:
            return
        if server.lacks_sql:
            await self.ask_upstream(node_role(server.settings.node))
        history = server.wal.history()
        if self._is_known_to_stream(target, history):
            return
        sample = await server.sample()
        # A hole is the start of a timeline whose first segment is missing here.
        if self.target is target and server.wal.hole(history, sample.replayed) is not None:
            await self._restart("it has skipped the segment in which a timeline begins")
        if sample.replayed != target.replayed:
            target.replayed = sample.replayed
            target.refusals = 0
        if sample.is_streaming:
            if target.refusals < REFUSALS_MAX:  # A receiver also streams just before it is refused.
                target.error = None
                target.is_purged = False
                target.obstacle = ""
                target.failures = 0
            if server.role.is_attaching:
                await server.configure(is_attaching=False)
            return
        target.failures += 1
        await self._speed_up_replay(sample)
        try:
            await self._attach(target)
        except (Unavailable, OSError) as error:
            target.obstacle = error.what if isinstance(error, Unavailable) else str(error)
            target.refusals = 0
            raise
        self._record_failure(target, sample)

    def _is_known_to_stream(self, target: Target, history: History) -> bool:
        """Whether the last health check shows that there is nothing to repair or to forget."""
        server, latest = self._server, self._server.latest_sample
        has_failed = target.failures or target.refusals or target.error or target.obstacle
        if latest is None or has_failed or server.role.is_attaching:
            return False
        return latest.is_streaming and server.wal.hole(history, latest.replayed) is None

    def _record_failure(self, target: Target, sample: Sample) -> None:
        """Take the reason for a failure to stream from the server's log, and store it in `target`.

        A *refusal* is a failure that a new copy would cure: the upstream rejects the requested
        position, or the received WAL cannot be read. Refusals in a row are counted.
        """
        server = self._server
        is_waiting = sample.startup.is_out_of_wal or server.lacks_sql
        error = server.log.receiver_error() if server.role.upstream is not None else ""
        # Recovery itself ended the receiver. That counts only if replay is stuck in received WAL.
        if error.startswith(_ENDED_BY_RECOVERY):
            if not is_waiting:
                return
            error = server.log.end_of_wal()
            is_refusal = bool(error) and sample.replayed < sample.flushed
        else:
            is_refusal = bool(_REFUSED_POSITION.search(error))
        target.obstacle = error
        if not is_refusal or target.is_cascaded:  # A cascading replica tries another upstream.
            target.refusals = 0
        elif is_waiting:
            target.refusals += 1

    async def ask_upstream(self, role: str) -> None:
        """Learn the positions of a server that refuses SQL from the node that it streams from."""
        server, stream = self._server, None
        pid, upstream = server.pid, server.role.upstream
        if upstream is not None:
            with suppress(Unavailable), peer_pool(server.settings, upstream) as sql:
                stream = await read_stream(sql, server.settings.node, role)
        if (pid, upstream) == (server.pid, server.role.upstream):
            server.stream = stream
            server.wal_end = max(server.wal_end, stream.replayed if stream else 0)

    async def _restart(self, why: str) -> None:
        """Kill the server and raise `Unavailable`. The agent then starts it again."""
        await self._server.kill()
        raise Unavailable(f"the server was stopped because {why}", hint="It is started again.")

    async def _until_streaming(self, target: Target) -> None:
        """Wait for the receiver to stream under the right name. Wake sleeping recovery once."""
        has_woken = False

        def is_streaming(sample: Sample) -> bool:
            nonlocal has_woken
            if sample.startup.is_out_of_wal and not has_woken:
                has_woken = True
                self._server.signal(signal.SIGHUP, child=sample.startup.pid)
            return sample.is_streaming and sample.is_acknowledging == target.acknowledges

        await self._server.until(is_streaming, "start streaming", otherwise=self._speed_up_replay)

    async def _attach(self, target: Target) -> None:
        """Take steps 2 to 4. Returns without attaching if the upstream is not ready, or unsuitable.

        `self.target is not target` means that another call has changed the target meanwhile.
        """
        server = self._server
        with peer_pool(server.settings, target.upstream) as sql:
            pause_s = POLL_FIRST_S
            while True:
                state = await read_upstream(sql)
                is_ready = target.is_cascaded or not state.in_recovery
                if is_ready and state.history.epoch == target.epoch:
                    break
                if self.target is not target or pause_s > 1:
                    return
                await server.clock.sleep(pause_s := 1.2 * pause_s)
            await self._compare(target, state)
            if target.error is not None:
                return
            has_slot = await slots.claim(sql, node_role(server.settings.node))
        # Nothing is awaited between a check of the target and the server's queue of changes, so a
        # later `detach` always takes effect after the change.
        if self.target is not target or not await self._prepare_fork(target, state):
            return
        password_version = server.settings.password_version(target.upstream)
        configured = (server.role.has_slot, server.role.password_version)
        # Write the configuration if it names no upstream, or if the slot or password has changed.
        is_due = server.role.upstream is None or configured != (has_slot, password_version)
        if self.target is target and is_due:
            server.is_detached = False
            await server.configure(
                upstream=target.upstream,
                epoch=target.epoch,
                acknowledges=target.acknowledges,
                is_cascaded=target.is_cascaded,
                has_slot=has_slot,
                is_attaching=True,
                password_version=password_version,
            )

    async def _prepare_fork(self, target: Target, state: UpstreamState) -> bool:
        """Prepare recovery for the upstream's timeline, and return whether the server may attach.

        It may once it would ask for that timeline from its fork. The *tail* is the part of a record
        that this node has beyond the fork, and `may_await_tail` says that recovery may still be
        waiting for the rest of it.
        """
        server = self._server
        timeline = server.wal.history().timeline
        tail = server.wal.tail(timeline, state.history)
        if server.role.upstream is not None:
            if tail is not None:
                await self._restart("it was attached with WAL beyond the fork")
            return True
        if state.history.timeline > timeline:
            # This also keeps the receiver from fetching the old timeline's last segment again.
            server.is_detached = False
            await server.choose_timeline(state.history, state.history_text, tail)
        if not server.may_await_tail or self.target is not target:
            return True
        if server.lacks_sql:
            await self._restart("nothing else proves that it has given up a torn record")

        def has_come_to_rest(sample: Sample) -> bool:
            is_resting = sample.startup.is_out_of_wal or self.is_held_back(sample)
            return is_resting or self.target is not target

        sample = await server.until(
            has_come_to_rest, "replay its WAL", None, otherwise=self._speed_up_replay
        )
        if sample.startup.is_out_of_wal and self.target is target:
            server.may_await_tail = False  # It reads the files before it next starts a receiver.
        return not server.may_await_tail

    async def _compare(self, target: Target, state: UpstreamState) -> None:
        """Record in `target` why this node cannot follow the upstream, if there is a reason.

        It has diverged if it has another database system, or a complete record beyond the fork. It
        is purged if the upstream has removed the WAL that it needs. Repeated refusals at one
        position are an error too.
        """
        server, upstream = self._server, target.upstream
        sample = await server.sample()
        end = max(server.wal_end, sample.replayed)
        own_history = server.wal.history()
        # Streaming resumes at the end of the received WAL, or at the fork if that is earlier.
        needed_lsn = max(end, sample.flushed)
        needed_lsn = min(needed_lsn, state.history.end_of(own_history.timeline) or needed_lsn)
        target.error = None
        target.is_purged = False
        if state.system != server.wal.system_identifier:
            target.error = f"{upstream} holds a different database system"
            target.is_diverged = True
        elif (fork := own_history.fork_from(state.history, end)) is not None:
            target.error = f"the WAL after {format_lsn(fork)} is not in the history of {upstream}"
            target.is_diverged = True
        elif state.has_removed(needed_lsn):
            target.error = f"{upstream} no longer has the WAL at {format_lsn(end)}"
            target.is_purged = True
        elif target.refusals >= REFUSALS_MAX:
            target.error = f"it cannot get past {format_lsn(end)}: {target.obstacle}"
            target.is_purged = is_removed_wal(target.obstacle)
