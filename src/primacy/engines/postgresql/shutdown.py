"""Shuts a node's server down cleanly after its agent has exited.

`primacy stop` and `primacy down` call it, and the guard's systemd unit runs it as its stop command.

Nothing renews the lease by then, so the guard would kill a primary in the middle of a long shutdown
checkpoint. Its deadline is lifted once no session is left that could answer a client.
"""

import asyncio
import signal
import sys
from contextlib import suppress
from pathlib import Path

from primacy.clock import Clock, SystemClock
from primacy.engines.guard.supervisor import attach
from primacy.engines.postgresql import backends
from primacy.engines.postgresql.settings import PostgresLayout
from primacy.errors import PrimacyError
from primacy.runtime.activity import ProgressWatch

POLL_S = 0.01
STALL_S = 10.0


async def shut_down(state_dir: Path, clock: Clock) -> None:
    """Return once the server has exited or has stopped making progress."""
    layout = PostgresLayout(state_dir)
    with suppress(PrimacyError, OSError):
        # `version` is 0 without a data directory, and `attach` returns None without a guard.
        if not layout.version or (guarded := await attach(layout.guard)) is None:
            return
        try:
            pid = guarded.database.name.pid
            guarded.database.kill(signal.SIGINT)  # A fast shutdown.
            progress = ProgressWatch(pid, clock.now_s())
            is_lifted = False
            while not guarded.exited.is_set() and progress.idle_s(clock.now_s()) < STALL_S:
                if not is_lifted and layout.status == "stopping" and not backends.has_sessions(pid):
                    # Closing the guard's epoch removes its deadline.
                    await guarded.close((await guarded.status()).epoch)
                    is_lifted = True
                await clock.sleep(POLL_S)
        finally:
            guarded.detach()


# systemd runs a stop command also after the launcher has crashed, which must leave the server
# running. The last argument, $MAINPID, is then missing.
if __name__ == "__main__" and sys.argv[2:]:
    asyncio.run(shut_down(Path(sys.argv[1]), SystemClock()))
