"""Prepares the clean shutdown of a MariaDB or MySQL server.

Such a shutdown can report waiting commits as successful. MySQL stops waiting for replicas. MariaDB
ends one session after another, and ending the one that waits for a group of commits releases the
others, which may still be connected. The guard therefore kills a primary that begins a shutdown
without permission. The permission is given here, once no commit can wait.
"""

from contextlib import suppress
from pathlib import Path

from primacy.engines.guard.supervisor import GuardSupervisor, attach
from primacy.engines.mariadb.accounts import Login, agent_user
from primacy.engines.mariadb.connection import Connection, Session, Target, rows
from primacy.engines.mariadb.observe import semi_sync_counters
from primacy.engines.mariadb.settings import Layout, Timing
from primacy.errors import PrimacyError


def end_commits(connection: Connection) -> bool:
    """Stop further commits, and return whether none is waiting for a replica.

    The setting takes effect only once every commit has ended, and then no account can begin
    another, except one with MariaDB's READ_ONLY ADMIN. Without semi-synchronous replication,
    nothing has to be stopped.
    """
    if semi_sync_counters(connection).get("source_status") != "ON":
        return True
    if _has_waiting_commits(connection):
        return False
    rows(connection, "SET SESSION lock_wait_timeout = 1")
    has_super = rows(connection, "SHOW GLOBAL VARIABLES LIKE 'super_read_only'")
    rows(connection, f"SET GLOBAL {'super_read_only' if has_super else 'read_only'} = ON")
    return not _has_waiting_commits(connection)


def _has_waiting_commits(connection: Connection) -> bool:
    return int(semi_sync_counters(connection).get("source_wait_sessions", 0)) > 0


async def allow_shutdown(guarded: GuardSupervisor | None) -> None:
    if guarded is not None:
        with suppress(PrimacyError):  # At worst, the shutdown becomes a kill.
            await guarded.allow_shutdown()


async def prepare_without_agent(state_dir: Path) -> None:
    """Allow a shutdown if it is safe, after the node's agent has exited."""
    layout, timing = Layout(state_dir), Timing()
    # The agent's operating-system user logs in through the socket, without a password.
    target = Target(
        login=Login(agent_user(), ""),
        where=layout.socket,
        connect_s=timing.command_s,
        read_s=timing.command_s,
    )
    session = Session("shutdown", target)
    with suppress(PrimacyError, OSError):
        try:
            is_safe = await session.run(end_commits, within_s=timing.command_s)
        finally:
            session.reset()
        if is_safe and (guarded := await attach(layout.guard)) is not None:
            async with guarded:
                await allow_shutdown(guarded)
