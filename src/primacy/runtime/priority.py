"""Give the process that renews the lease precedence over other work on the host."""

import os
from contextlib import suppress
from pathlib import Path

AGENT_NICENESS = -10


def raise_priority() -> None:
    """Raise the main thread's CPU priority if permitted, unless the operator has set one.

    Processes started afterwards, such as the database, get the normal priority. So do threads,
    until they call `share_priority`.
    """
    with suppress(OSError):
        if os.getpriority(os.PRIO_PROCESS, 0) == 0 and os.sched_getscheduler(0) == os.SCHED_OTHER:
            _raise_thread()
            if os.getsid(0) == os.getpid():
                # Where Linux shares processors equally among sessions, only this value has effect.
                Path("/proc/self/autogroup").write_text(str(AGENT_NICENESS))


def share_priority() -> None:
    """Give the calling thread the priority of the main thread, if `raise_priority` has raised it.

    Otherwise the main thread would wait for the GIL while its holder waits for a processor.
    """
    with suppress(OSError, AttributeError):  # Clients on other systems lack these calls.
        if os.sched_getscheduler(os.getpid()) & os.SCHED_RESET_ON_FORK and (
            os.getpriority(os.PRIO_PROCESS, os.getpid()) == AGENT_NICENESS
        ):
            _raise_thread()


def _raise_thread() -> None:
    """Raise the priority of the calling thread, for which these calls take the id 0.

    `SCHED_RESET_ON_FORK` keeps new processes and threads from inheriting it.
    """
    os.sched_setscheduler(0, os.SCHED_OTHER | os.SCHED_RESET_ON_FORK, os.sched_param(0))
    os.setpriority(os.PRIO_PROCESS, 0, AGENT_NICENESS)
