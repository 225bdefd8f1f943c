"""Real processes contend for one lock while they are signalled and the service is restarted.

PRIMACY_SEED chooses the faults, and PRIMACY_TURNS how many holders to wait for.
"""

import os
import random
import re
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from tests.conformance.locks.support import PRIMACY, on, running
from tests.coordination_services import LEAKY_CLIENTS, SERVICES

import primacy
from primacy.errors import OutcomeUnknown, Unavailable
from primacy.runtime.process_tree import signal_each
from primacy.runtime.processes import children

pytestmark = [pytest.mark.integration, pytest.mark.soak, LEAKY_CLIENTS]

SEED = int(os.environ.get("PRIMACY_SEED", "1"))
TURNS = int(os.environ.get("PRIMACY_TURNS", "20"))
TTL_S = 4
STYLES = ("lock", "elect", "thread", "asyncio")
SIGNALS = [signal.Signals[f"SIG{each}"] for each in ("KILL", "TERM", "HUP", "INT", "USR1", "XCPU")]

JOB = """
append() { while echo "command $PRIMACY_TOKEN ${EPOCHREALTIME/,/.}" >> "$0"; do sleep 0.02; done; }
trap '' TERM HUP INT
(set -m; append &)
append &
sleep 1
"""
"""Appends from two processes that ignore SIGTERM, one of them an orphan in a group of its own."""


class Contenders:
    def __init__(self, service, name, ledger, stack):
        self.service, self.name, self.ledger, self.stack = service, name, ledger, stack
        self.rng = random.Random(SEED)
        self.processes, self.pauses = {}, []
        self.log = stack.enter_context(ledger.with_name("log").open("a"))

    def refill(self):
        for style in STYLES:
            if style not in self.processes or self.processes[style].poll() is not None:
                quiet = {"stdin": subprocess.DEVNULL, "stdout": self.log, "stderr": self.log}
                self.processes[style] = self.stack.enter_context(
                    running(*self._argv(style), **quiet)
                )

    def _argv(self, style):
        url = self.service.url
        if style in ("lock", "elect"):
            # The embedded store keeps elections apart from locks.
            command = "lock" if self.service.name == "embedded" else style
            options = (f"--store={url}", f"--ttl={TTL_S}", "--grace=0.3")
            return (*PRIMACY, command, self.name, *options, "--", "bash", "-c", JOB, self.ledger)
        program = Path(__file__).with_name("contender.py")
        return (
            sys.executable,
            program,
            url,
            self.name,
            TTL_S,
            self.ledger,
            style,
            self.rng.random(),
        )

    def wait(self, for_s):
        until_s = time.monotonic() + for_s
        while time.monotonic() < until_s:
            self.refill()
            time.sleep(0.1)

    def disturb(self):
        """Apply one fault, mostly to the current holder."""
        self.refill()
        holder = None
        with suppress(Unavailable, OutcomeUnknown):
            holder = primacy.lock(self.service.url, self.name).leader()
        holders = [
            p for p in self.processes.values() if holder and holder.value.endswith(f":{p.pid}")
        ]
        victim = (holders or [self.rng.choice([*self.processes.values()])])[0]
        match fault := self.rng.choice(["signal", "signal", "stop", "stop", "guard", "restart"]):
            case "signal":
                victim.send_signal(self.rng.choice(SIGNALS))
            case "stop":
                stopped_s = time.time()
                victim.send_signal(signal.SIGSTOP)
                self.wait(self.rng.choice([0.5, 1.5 * TTL_S, 3 * TTL_S]))
                victim.send_signal(signal.SIGCONT)
                self.pauses.append((stopped_s, time.time() + 1))
            case "guard":
                signal_each(children(victim.pid), signal.SIGKILL)
            case "restart" if self.service.is_durable and self.service.name != "azure":
                self.service.kill()
                self.wait(self.rng.choice([0, TTL_S]))
                self.service.start()
        return fault


def entries(ledger):
    lines = ledger.read_text().split("\n")[:-1]
    return [(kind, int(token), float(at_s)) for kind, token, at_s in map(str.split, lines)]


def overlaps(found, pauses=()):
    """Return what holders did, or were told, after a successor had started.

    A holder that was stopped can be told only when it runs again.
    """
    started_s = {}
    for kind, token, at_s in found:
        if kind != "told":
            started_s[token] = min(at_s, started_s.get(token, at_s))
    return [
        (kind, token, at_s)
        for kind, token, at_s in found
        if token and any(later > token and s < at_s for later, s in started_s.items())
        if kind != "told" or not any(start_s < at_s < end_s for start_s, end_s in pauses)
    ]


@on(SERVICES)
def test_holders_never_overlap(service, name, tmp_path):
    (ledger := tmp_path / "ledger").touch()
    faults, deadline_s = [], time.monotonic() + 60 * TURNS
    with ExitStack() as stack:
        contenders = Contenders(service, name, ledger, stack)
        while len({token for _, token, _ in entries(ledger)}) < TURNS or len(faults) < TURNS // 3:
            assert time.monotonic() < deadline_s, "the lock stopped changing hands"
            size = ledger.stat().st_size
            while ledger.stat().st_size == size and time.monotonic() < deadline_s:
                contenders.wait(0.1)
            faults.append(contenders.disturb())
            contenders.wait(contenders.rng.uniform(1, 4))
    found = entries(ledger)
    assert overlaps(found, contenders.pauses) == [], faults
    assert {"work", "command"} <= {kind for kind, _, _ in found}
    errors = re.findall(r"(?m)^[\w.]*(?:Error|Rejected)\b.*", ledger.with_name("log").read_text())
    assert errors == []


def test_overlap_is_detected():
    found = [("work", 1, 1.0), ("command", 2, 2.0), ("work", 1, 3.0), ("told", 1, 4.0)]
    assert overlaps(found) == found[2:]
    assert overlaps(found, [(1.5, 4.5)]) == found[2:3]
