"""Signals a tree of processes, so that none of them can react to the death of another.

A PostgreSQL backend that sees the postmaster die stops waiting for synchronous replicas and goes
on as if they had answered. A shell script starts its next step when the current one is killed.
Therefore every process gets SIGSTOP before any gets SIGKILL.

The guard imports this module, so it uses only the standard library.
"""

import os
import signal
from collections.abc import Callable, Iterable
from contextlib import closing, suppress

from primacy.runtime.processes import ProcessName, family, own_name, watch

STOP_ROUNDS_MAX = 8
"""The limit on searches for new processes. Those that cannot be stopped may fork for ever."""


def descendants() -> list[ProcessName]:
    """Return the running descendants of this process, which should be a subreaper."""
    this_process = own_name()
    return [name for name in family(this_process, with_session=False) if name != this_process]


def signal_each(names: Iterable[ProcessName], number: int) -> list[ProcessName]:
    """Signal the processes in order, and return those that this user may not signal."""
    refused = []
    for name in names:
        if (process := watch(name.pid, started=name.started)) is not None:
            with closing(process):
                try:
                    process.kill(number)
                except PermissionError:
                    refused.append(name)
    return refused


def kill_together(find: Callable[[], Iterable[ProcessName]]) -> list[ProcessName]:
    """Stop all that `find` returns, then kill them, and return them without waiting for their exit.

    Parents are stopped first, because they are notified when a child stops. They are killed last,
    because the kernel resumes a stopped process group when it is orphaned.
    """
    stopped: dict[ProcessName, None] = {}
    try:
        for _ in range(STOP_ROUNDS_MAX):
            newcomers = sorted({*find()} - {*stopped}, key=lambda name: (name.started, name.pid))
            if not newcomers:
                break
            stopped |= dict.fromkeys(newcomers)
            signal_each(newcomers, signal.SIGSTOP)
    finally:
        signal_each(reversed(stopped), signal.SIGKILL)
    return [*stopped]


def reap_children(exit_codes: dict[int, int], *, of: int) -> bool:
    """Reap exited children, and return whether any remain. The code of child `of` is recorded."""
    with suppress(ChildProcessError):
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid == 0:
                return True
            if pid == of:
                exit_codes[pid] = os.waitstatus_to_exitcode(status)
    return False
