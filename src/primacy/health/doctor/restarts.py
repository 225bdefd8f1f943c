"""Findings about the processes that an agent has had to restart, from its events."""

from collections import deque
from typing import NamedTuple

from msgspec.structs import replace

from primacy.codes import FindingCode, ReasonCode
from primacy.health.doctor.results import HOUR_S
from primacy.model import Finding, NodeId
from primacy.runtime.processes import process_start_time
from primacy.telemetry import Event

HANGS_KEPT = 100
HANGS_PER_HOUR_MAX = 2
EXIT_WITHIN_S = 3.0
FAILED_STARTS = 5
FAILED_START_S = 10.0
"""A router that lasts longer than this has started."""


class _Hang(NamedTuple):
    at_s: float
    process: str
    reason: str
    pid: int
    started: int | None
    """The process's start time, which tells it from a later one with the same ID."""


class Restarts:
    """Remembers hangs and failed starts, and words them as findings.

    A hang that a restart has cured is shown for an hour. A lasting fault has `is_problem`, which
    makes `primacy status` fail.
    """

    def __init__(self, node: NodeId) -> None:
        self._node = node
        self._hangs: deque[_Hang] = deque(maxlen=HANGS_KEPT)
        self._server_hung_at_s = float("-inf")
        self._exits = 0
        self._exited_at_s = 0.0

    def note(self, event: Event, now_s: float) -> None:
        match event.name, event.fields:
            case "process-hung", {"process": str(process), "reason": str(reason), "pid": int(pid)}:
                self._hangs.append(_Hang(now_s, process, reason, pid, process_start_time(pid)))
            case "decided", {"code": ReasonCode.REPLICA_HUNG}:
                self._server_hung_at_s = now_s
            case "router-exited" | "router-not-started", _:
                self._exits = self._recent_exits(now_s) + 1
                self._exited_at_s = now_s
            case _:
                pass

    def findings(self, now_s: float) -> list[Finding]:
        findings = []
        recent = [each.process for each in self._hangs if now_s - each.at_s < HOUR_S]
        # Take the last hang of each process.
        for hang in {each.process: each for each in self._hangs}.values():
            message = f"its {hang.process} {hang.reason}"
            exists = hang.started is not None and process_start_time(hang.pid) == hang.started
            if exists and now_s - hang.at_s > EXIT_WITHIN_S:
                remedy = "Check the host for a hung disk or network file system, or reboot it."
                message += ", and cannot be killed"
                finding = self._finding(FindingCode.PROCESS_UNKILLABLE, message, remedy)
                findings.append(replace(finding, item=hang.process))
            elif count := recent.count(hang.process):
                message += f", and was restarted ({count} time(s) in the last hour)"
                remedy = "If nothing on that host explains it, send a `primacy report`."
                is_frequent = count > HANGS_PER_HOUR_MAX
                finding = self._finding(
                    FindingCode.PROCESS_RESTARTED, message, remedy, is_problem=is_frequent
                )
                findings.append(replace(finding, item=hang.process, count=count))
        if now_s - self._server_hung_at_s < HOUR_S:
            message = "its database stopped answering within the last hour, and was restarted"
            code, remedy = FindingCode.DATABASE_RESTARTED, "Read the server's log."
            findings.append(self._finding(code, message, remedy, is_problem=False))
        if self._recent_exits(now_s) >= FAILED_STARTS:
            remedy = "Its log has the reason. Check that no other program uses its ports."
            message = "its router fails to start"
            findings.append(self._finding(FindingCode.ROUTER_NOT_STARTING, message, remedy))
        return findings

    def _recent_exits(self, now_s: float) -> int:
        """Return how many times in a row the router has exited soon after its start."""
        return self._exits if now_s - self._exited_at_s < FAILED_START_S else 0

    def _finding(
        self, code: FindingCode, message: str, remedy: str, *, is_problem: bool = True
    ) -> Finding:
        return Finding("processes", "warning", f"{self._node}: {message}", remedy, is_problem, code)
