"""Shuts a primary down cleanly for a switchover, so that it rejoins without crash recovery.

The successor must receive the shutdown checkpoint, so the shutdown comes before the offer. Once the
checkpoint is on disk the data directory is clean, although the server may still be archiving or
serving a slow standby. Nothing waits for that.

A first checkpoint is written while clients still work. Once the routers have taken their sessions
away, the remaining ones are ended and the shutdown begins. If the target fails in that moment, an
election follows.

1. `prepare` writes a checkpoint in advance.
2. `close` disables writes, and waits until the successor has flushed them. A failure up to here
   enables writes again.
3. `shut_down` requests a fast shutdown, and returns the end of the WAL. The planner then offers the
   primary role to the successor.
"""

import asyncio
import signal
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

from primacy.engines.postgresql import backends, catalog
from primacy.engines.postgresql.primary import CLOSE_S, Primary
from primacy.engines.postgresql.server import POLL_FIRST_S, Server
from primacy.errors import Unavailable
from primacy.model import NodeId
from primacy.runtime.activity import ProgressWatch
from primacy.runtime.wait import wait_until

CHECKPOINT_WAIT_S = 5.0
"""How long one call waits for the checkpoint, which goes on in the background."""
SHUTDOWN_STALL_S = 3.0
ARCHIVER_S = 10.0
ARCHIVER_WHILE_NEEDED_S = 1.0
"""The wait for the archiver if the successor cannot commit until this server is back."""
EXIT_S = 30.0

# A standby's application name is its node's name, or `NODE:ack:EPOCH`. Subtracting '0/0' turns an
# LSN into a number.
_HAS_FLUSHED = """
SELECT EXISTS (SELECT FROM pg_stat_get_wal_senders() JOIN pg_stat_get_activity(NULL) USING (pid)
  WHERE split_part(application_name, ':', 1) = %s AND flush_lsn - '0/0' >= %s)
"""
# A condition for the WAL senders, other than those of the given nodes, that have not sent the WAL
# up to an LSN.
_IS_BEHIND = """
split_part(application_name, ':', 1) <> ALL(%s::text[]) AND pid IN (
  SELECT pid FROM pg_stat_get_wal_senders()
  WHERE state <> 'startup' AND NOT (state = 'streaming' AND sent_lsn - '0/0' >= %s))
"""


class Handover:
    """The steps with which a primary shuts down for a switchover or an upgrade."""

    def __init__(self, server: Server, primary: Primary) -> None:
        self._server = server
        self._primary = primary
        self._checkpoint: asyncio.Task[float] | None = None
        """The checkpoint that `prepare` has started. Its result is the time at which it ended."""
        self._is_needed_for_acks = False
        """The successor will have too few standbys to commit until this server is back."""

    async def prepare(self) -> None:
        """Write a checkpoint while clients still work, so that the shutdown has little to write."""
        server = self._server

        async def checkpoint() -> float:
            with suppress(Unavailable):
                await server.sql.value("CHECKPOINT", within_s=None)
            return server.clock.now_s()

        task = self._checkpoint
        # Start a checkpoint, unless an earlier call's is still running or has only just ended.
        if task is None or (
            task.done() and server.clock.now_s() - task.result() > CHECKPOINT_WAIT_S
        ):
            task = self._checkpoint = asyncio.get_running_loop().create_task(checkpoint())
        await asyncio.wait([task], timeout=CHECKPOINT_WAIT_S)
        if not task.done():
            raise Unavailable("a checkpoint is still running", hint="Writes are not interrupted.")
        self._checkpoint = None

    async def stop(self, target: NodeId, check: Callable[[], Awaitable[None]] | None) -> int:
        """Disable writes, shut down, and return the end of the WAL. `check` is that of `close`."""
        sample = await self._server.sample()
        self._is_needed_for_acks = len(sample.senders) <= sample.role.acks
        await self.close([target], check)
        return await self.shut_down()

    async def close(
        self, targets: Sequence[NodeId], check: Callable[[], Awaitable[None]] | None = None
    ) -> int:
        """Disable writes, and return an LSN that covers them and that `targets` have flushed.

        Writes are enabled again if that fails, or if `check` raises `Unavailable`.
        """
        server = self._server
        was_open = server.role.is_open
        try:
            end = await self._primary.close()
            if check is not None:
                await check()
            for target in targets:
                await self._until_flushed(target, end)
            # A WAL sender that cannot send would delay the checkpoint until it times out.
            await catalog.disconnect(server.sql, _IS_BEHIND, list(targets), end)
        except Unavailable:
            if was_open:
                await self._primary.open()
            raise
        return end

    async def shut_down(self) -> int:
        """Request a fast shutdown, wait for its checkpoint, and return the end of the WAL."""
        server = self._server
        server.has_handed_over = True
        server.close_connections()
        server.signal(signal.SIGINT)
        progress = ProgressWatch(server.pid, server.clock.now_s())
        while server.process.is_alive() and not server.wal.is_shut_down:
            if progress.idle_s(server.clock.now_s()) >= SHUTDOWN_STALL_S:
                break
            await server.clock.sleep(POLL_FIRST_S)
        if not server.wal.is_shut_down:
            await server.kill()
            raise Unavailable("the server did not shut down", hint="An election follows.")
        server.wal_end = await server.wal.end()
        return server.wal_end

    async def _until_flushed(self, target: NodeId, end: int) -> None:
        probe = partial(self._server.sql.value, _HAS_FLUSHED, target, end)
        if not await wait_until(probe, self._server.clock, within_s=CLOSE_S, every_s=POLL_FIRST_S):
            raise Unavailable(f"{target} has not received all WAL", hint="Check its network.")

    async def wait_for_exit(self) -> None:
        """Let the server send the rest of its WAL and archive it, and then make sure it is gone."""
        server = self._server
        await wait_until(
            lambda: not server.process.is_alive(),
            server.clock,
            within_s=EXIT_S,
            every_s=POLL_FIRST_S,
        )
        await server.process.kill()
        await backends.kill_backends(server.settings)
        (server.layout.pgdata / "postmaster.pid").unlink(missing_ok=True)

    async def finish_archiving(self) -> None:
        """Let `archive_command` complete its current file. The successor queues the rest."""
        server = self._server
        if not (pid := server.pid) or not backends.child_titled(pid, b"archiver"):
            return
        for path in (server.wal.directory / "archive_status").glob("*.ready"):
            path.unlink(missing_ok=True)
        within_s = ARCHIVER_WHILE_NEEDED_S if self._is_needed_for_acks else ARCHIVER_S
        deadline_s = server.clock.now_s() + within_s
        while backends.child_titled(pid, b"archiver") and server.clock.now_s() < deadline_s:
            await server.clock.sleep(5 * POLL_FIRST_S)
