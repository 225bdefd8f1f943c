"""Tells a hung process from a busy one by the kernel's statistics, while it owes an answer.

The caller asks a process for a sign of life once a second, and passes the outcome to `judge`.
Silence alone proves nothing on a loaded host. A process counts as hung only if, for long enough, it
is stopped by a signal, has no free descriptors, is blocked without doing any work, or uses the
processor without answering.

Checks are counted instead of seconds, so that a pause of the whole host, or of the process that
checks, is not held against it.
"""

import os
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

CHECK_EVERY_S = 1.0
STOPPED_CHECKS = 5
DROPPED_CHECKS = 8
IDLE_CPU_S = 0.025
"""A process that uses less processor time between two checks has done no work."""


class Reply(Enum):
    ANSWERED = auto()
    PENDING = auto()
    DROPPED = auto()
    """It closed the connection without an answer, for lack of file descriptors."""
    NO_SOCKET = auto()
    """It is starting or stopping, or its disk is full."""


class Usage(NamedTuple):
    """What the kernel says of a process."""

    states: str = ""
    """A letter for the state of each thread, as in `ps`: R is runnable, and T is stopped."""
    cpu_s: float = 0.0
    major_faults: int = 0


@dataclass(frozen=True, slots=True)
class HangLimits:
    """What a process may do without answering. Waiting for a processor has no limit."""

    blocked_checks: int
    cpu_s: float


class Unanswered:
    """The evidence against a process since its last answer. No I/O."""

    def __init__(self, limits: HangLimits) -> None:
        self._limits = limits
        self._previous: Usage | None = None
        self._stopped = self._blocked = self._dropped = 0
        self._cpu_s = 0.0

    def add(self, reply: Reply, usage: Usage) -> str:
        """Count one check. Return why the process counts as hung, or an empty string."""
        previous, self._previous = self._previous or usage, usage
        self._stopped = self._stopped + 1 if "T" in usage.states else 0
        self._dropped += reply is Reply.DROPPED
        if reply is Reply.PENDING:
            used_s = usage.cpu_s - previous.cpu_s
            is_paging = usage.major_faults > previous.major_faults
            self._cpu_s += used_s
            self._blocked += not ("R" in usage.states or is_paging or used_s > IDLE_CPU_S)
        if self._stopped >= STOPPED_CHECKS:
            return f"was stopped by a signal for {self._stopped} s"
        if self._dropped >= DROPPED_CHECKS:
            return f"had no free file descriptors for {self._dropped} s"
        if self._blocked >= self._limits.blocked_checks:
            return f"neither answered nor did any work for {self._blocked} s"
        if self._cpu_s >= self._limits.cpu_s:
            return f"used {self._cpu_s:.0f} s of processor time without answering"
        return ""


def judge(unanswered: Unanswered, reply: Reply, pid: int) -> str:
    """Read a process's statistics from /proc, and return the result of `Unanswered.add`."""
    folder = Path(f"/proc/{pid}")
    try:
        fields = _stat(folder)
        states = "".join(_stat(thread)[0] for thread in (folder / "task").iterdir())
        if reply is Reply.PENDING and _has_no_descriptors(folder):
            reply = Reply.DROPPED  # It cannot even accept the connection.
    except OSError:  # The process or one of its threads has just ended.
        return ""
    # Fields 11 and 12 are the clock ticks in user and in kernel mode.
    cpu_s = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return unanswered.add(reply, Usage(states, cpu_s, major_faults=int(fields[9])))


def _stat(folder: Path) -> list[str]:
    """Return the fields of `stat` that follow the command name. The first is the state."""
    return (folder / "stat").read_bytes().rpartition(b")")[2].decode().split()


def _has_no_descriptors(folder: Path) -> bool:
    limit = (folder / "limits").read_text().partition("Max open files")[2].split()[0]
    with suppress(PermissionError):
        return sum(1 for _ in (folder / "fd").iterdir()) >= int(limit)
    return False
