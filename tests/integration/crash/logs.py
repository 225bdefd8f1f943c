"""Follows the nodes' logs, and keeps copies that a power cut does not shorten."""

import re
import time
from collections import Counter
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from primacy.telemetry import log_time

FILES = ("agent.log", "guard/guard.log", "guard/server.out", "server.log")
DECISION = re.compile(r" decided action=(\w+) reason=(.*?)(?: code=([a-z-]+))?$")
TIME = re.compile(r"(\d{4}-[\d-]{5}T[\d:.]+Z) \S+ decided ")
ALARM = re.compile(
    r"PANIC|Traceback \(most|got signal (6|11)\b|by signal (6|11)\b|Assertion.*fail|\[FATAL\]"
    r"|decided action=Report(Damage|Mismatch)|router-session-failed|or sync its relay log"
    r"| relay-bypassed | process-hung "
)
UNSAFE_MOMENT = re.compile(r"just after (a TRUNCATE|a change of partitions)|\.par is lost")
"""The crashes of MariaDB after which the guarantees have the node copied anew."""
DIFFERING = re.compile(r"(differs from the primary's: .* rows of|event on table) \w+\.computed_")
"""Why a replica is copied anew if a row was updated before its number had been repaired."""


class Decision(NamedTuple):
    node: str
    action: str
    reason: str
    code: str | None
    at_s: float = 0.0


class Logs:
    """Only the thread that causes the faults calls `follow`."""

    def __init__(self, state_dirs: Mapping[str, Path], copies: Path) -> None:
        self.decisions: list[Decision] = []
        """What the agents have decided since the last check."""
        self.alarms: list[str] = []
        self.recovered_ddl: set[str] = set()
        """The MariaDB nodes that have finished or undone a schema change since the last check."""
        self.truncated_too_far: set[str] = set()
        """The MariaDB nodes whose truncation has crossed its limit since the last check."""
        self.has_incomplete_log = False
        """Whether a single node has reported a crash at an unsafe moment since the last check."""
        """The agents' reports of commits that were confirmed without a replica."""
        self.may_differ = False
        """Whether a client has done what no repair can follow, since the last check."""
        self.repair_count = 0
        """How many tables were repaired through the log since the last check."""
        self.primary = ""
        """The node that has last enabled writes."""
        self.state_dirs = dict(state_dirs)
        self._copies = copies
        self._offsets: Counter[Path] = Counter()
        copies.mkdir()

    def note(self, text: str) -> None:
        """Add a line to the test's own timeline."""
        with (self._copies / "test.log").open("a") as file:
            file.write(f"{log_time(time.time())} test {text}\n")

    def follow(self) -> None:
        lines = [
            (line, node)
            for node in self.state_dirs
            for name in FILES
            for line in self._read(node, name)
        ]
        commands = self._copies / "commands.log"
        if commands.exists() and b"Traceback (most" in commands.read_bytes():
            self.alarms.append("a command has printed a traceback; see commands.log")
        for line, node in sorted(lines, key=lambda each: each[0].partition(" ")[0]):
            is_foreseen = UNSAFE_MOMENT.search(line) or (self.may_differ and DIFFERING.search(line))
            self.repair_count += " table-repaired " in line
            if ALARM.search(line) and not (is_foreseen and "ReportDamage" in line):
                self.alarms.append(f"{node} logged: {line}")
            if "DDL_LOG: Crash recovery executed" in line:
                self.recovered_ddl.add(node)
            if " truncated-too-far " in line:
                self.truncated_too_far.add(node)
            if " log-incomplete " in line and UNSAFE_MOMENT.search(line):
                self.has_incomplete_log = True
            if decided := DECISION.search(line):
                at_s = datetime.fromisoformat(TIME.findall(line)[-1]).timestamp()
                self.decisions.append(Decision(node, *decided.groups(), at_s))
                self.primary = node if decided[1] == "Open" else self.primary

    def forget(self, node: str) -> None:
        """Continue after whatever a power cut has left of a node's logs."""
        for name in FILES:
            path = self.state_dirs[node] / name
            self._offsets[path] = path.stat().st_size if path.exists() else 0

    def forget_removed(self, state_dir: Path) -> None:
        for name in FILES:
            del self._offsets[state_dir / name]

    def _read(self, node: str, name: str) -> list[str]:
        path = self.state_dirs[node] / name
        try:
            if path.stat().st_size < self._offsets[path]:
                self._offsets[path] = 0
            with path.open("rb") as file:
                file.seek(self._offsets[path])
                text = file.read()
        except FileNotFoundError:
            return []
        if text := text[: text.rfind(b"\n") + 1]:
            self._offsets[path] += len(text)
            with (self._copies / f"{node}-{path.name}").open("ab") as copy:
                copy.write(text)
        return text.decode(errors="replace").splitlines()
