"""The standby role: attaching to an upstream, detaching from it, and replaying what was received.

A standby attaches only after the upstream's history has been compared with its own WAL. Left to
itself, PostgreSQL would retry forever after a fork, or silently skip WAL that it has not replayed.
"""

import asyncio
import re
import signal
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from primacy.engines.postgresql import catalog, slots
from primacy.engines.postgresql.connection import Pool, peer_pool
from primacy.engines.postgresql.sample import Sample
from primacy.engines.postgresql.server import POLL_FIRST_S, Server
from primacy.engines.postgresql.settings import node_role
from primacy.engines.postgresql.timelines import History, format_lsn, segment_name
from primacy.errors import Conflict, Unavailable
from primacy.model import Epoch, NodeId

ATTACH_S = 2.0
"""How long `follow` waits for streaming to begin. After that, `repair` keeps trying."""
BUSY_REPLAY_S = 0.2
"""How long a standby that is still replaying must be without a receiver to count as detached."""

_RECEIVER_ERROR = re.compile(
    "could not (connect to the primary|start WAL streaming|receive data from WAL stream"
    '|load library|access file "(\\$libdir/)?libpqwalreceiver)|.*libpqwalreceiver'
)
_UPSTREAM = """
WITH newest AS (
  SELECT coalesce(max(name COLLATE "C"), '00000001.history') AS name FROM pg_ls_waldir()
  WHERE name ~ '^[0-9A-F]{8}.history$' AND size > 0)
SELECT json_build_object(
  'system', (SELECT system_identifier::text FROM pg_control_system()),
  'segment_bytes', (SELECT bytes_per_wal_segment FROM pg_control_init()),
  'in_recovery', pg_is_in_recovery(),
  'history_name', newest.name,
  'history_text', coalesce(pg_read_file('pg_wal/' || newest.name, 0, 16777216, true), ''),
  'oldest', (SELECT min(substr(name, 9) COLLATE "C") FROM pg_ls_dir('pg_wal') name
             WHERE name ~ '^[0-9A-F]{24}$'))::text
FROM newest
"""


class UpstreamState(msgspec.Struct, frozen=True):
    system: str
    segment_bytes: int
    in_recovery: bool
    history_name: str
    history_text: str
    oldest: str
    """The name of its oldest segment, without the timeline."""

    @property
    def history(self) -> History:
        return History.parse(int(self.history_name[:8], 16), self.history_text)


async def read_upstream(sql: Pool) -> UpstreamState:
    text = await sql.value(_UPSTREAM)
    return msgspec.json.decode(text, type=UpstreamState)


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
    obstacle: str = ""
    """Why the last attempt to attach failed, if the cause is not in the data."""
    failures: int = 0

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
            nonlocal quiet_since_s
            if sample.receiver is not None:
                server.signal(signal.SIGTERM, child=sample.receiver.pid)
            if sample.receiver is not None or sample.startup.wait == "RecoveryWalStream":
                quiet_since_s = server.clock.now_s()
                return False
            is_idle = sample.startup.wait == "RecoveryRetrieveRetryInterval"
            return is_idle or server.clock.now_s() - quiet_since_s > BUSY_REPLAY_S

        await server.until(has_stopped, "stop its WAL receiver")
        sample = await server.sample()  # A sample reads the positions before the receiver's state.
        is_replayed = 0 < sample.flushed <= sample.replayed
        end = sample.replayed if is_replayed else await server.wal.end(known=sample.replayed)
        server.wal_end = end
        server.is_detached = True
        return end

    async def drain(self) -> None:
        server = self._server
        end = await self.detach()
        if (await server.sample()).replayed < end:
            server.signal(signal.SIGHUP)  # This ends the pause between attempts to read WAL.
            await server.until(
                lambda now: now.replayed >= end,
                "replay its WAL",
                None,
                otherwise=self._unblock,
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

    async def _speed_up_replay(self, sample: Sample) -> None:
        """A standby connects only after it has replayed the WAL that it has."""
        server, target = self._server, self.target
        if target is None or server.settings.keeps_readers or sample.receiver is not None:
            return
        # A pause is deliberate, so only a change of primary ends it.
        if sample.startup.is_blocked or server.wal.position(sample.replayed).epoch < target.epoch:
            await self._unblock(sample)

    async def follow(self, target: Target) -> None:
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
        target = self.target
        if target is None or target.is_diverged or self._is_following:
            return
        if (sample := await self._server.sample()).is_streaming:
            target.error = None
            target.is_purged = False
            target.obstacle = ""
            target.failures = 0
            if self._server.role.is_attaching:
                await self._server.configure(is_attaching=False)
            return
        target.failures += 1
        await self._speed_up_replay(sample)
        try:
            await self._attach(target)
        except Unavailable as error:
            target.obstacle = error.what
            raise
        errors = [each for each in self._server.log.errors() if _RECEIVER_ERROR.match(each)]
        target.obstacle = errors[-1] if errors else ""

    async def _until_streaming(self, target: Target) -> None:
        has_woken = False

        def is_streaming(sample: Sample) -> bool:
            nonlocal has_woken
            if sample.startup.wait == "RecoveryRetrieveRetryInterval" and not has_woken:
                has_woken = True
                self._server.signal(signal.SIGHUP, child=sample.startup.pid)
            return sample.is_streaming and sample.is_acknowledging == target.acknowledges

        await self._server.until(is_streaming, "start streaming", otherwise=self._speed_up_replay)

    async def _attach(self, target: Target) -> None:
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
        is_next = state.history.timeline == server.wal.history().timeline + 1
        if self.target is target and server.role.upstream is None and is_next:
            # Otherwise the receiver would first fetch the old timeline's last segment again.
            server.is_detached = False
            await server.add_history(state.history_name, state.history_text)
        version = server.settings.password_version(target.upstream)
        written = (server.role.has_slot, server.role.password_version)
        is_due = server.role.upstream is None or written != (has_slot, version)
        if self.target is target and is_due:
            server.is_detached = False
            await server.configure(
                upstream=target.upstream,
                epoch=target.epoch,
                acknowledges=target.acknowledges,
                is_cascaded=target.is_cascaded,
                has_slot=has_slot,
                is_attaching=True,
                password_version=version,
            )

    async def _compare(self, target: Target, state: UpstreamState) -> None:
        server, name = self._server, target.upstream
        sample = await server.sample()
        end = max(server.wal_end, sample.replayed)
        needed = segment_name(0, max(end, sample.flushed), state.segment_bytes)[8:]
        target.error = None
        target.is_purged = False
        if state.system != server.wal.system_identifier:
            target.error = f"{name} holds a different database system"
            target.is_diverged = True
        elif (fork := server.wal.history().fork_from(state.history, end)) is not None:
            target.error = f"the WAL after {format_lsn(fork)} is not in the history of {name}"
            target.is_diverged = True
        elif needed < state.oldest:
            target.error = f"{name} no longer has the WAL at {format_lsn(end)}"
            target.is_purged = True
