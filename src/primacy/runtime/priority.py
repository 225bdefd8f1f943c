"""Give the thread that renews the lease precedence over other work on the host."""

import contextlib
import os

AGENT_NICENESS = -10


def raise_priority() -> None:
    """Raise the calling thread's CPU priority if permitted, unless the operator has set one.

    Threads and processes started afterwards, such as the database, get the normal priority.
    """
    with contextlib.suppress(OSError):
        if os.getpriority(os.PRIO_PROCESS, 0) == 0 and os.sched_getscheduler(0) == os.SCHED_OTHER:
            os.sched_setscheduler(0, os.SCHED_OTHER | os.SCHED_RESET_ON_FORK, os.sched_param(0))
            os.setpriority(os.PRIO_PROCESS, 0, AGENT_NICENESS)
