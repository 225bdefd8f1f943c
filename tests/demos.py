"""Run `primacy demo` as a subprocess and check its results."""

import json
import subprocess
import sys
from collections.abc import Sequence

import pytest

OF_NO_SERVER = ("agent", "guard", "one-way", "store-cut", "store-leader", "replica-agent")
"""Faults that do not depend on the engine.

They are tested only on SQLite, which starts faster. All other faults also run on MariaDB.
"""

WITHIN_S = 900
"""About 20 s for each fault, and as much again for a busy machine."""
CLEANS_UP_WITHIN_S = 60

RESULT = {"fault", "outage_s", "acknowledged", "lost", "late", "primary", "healthy", "steps"}


def demo(*arguments: str) -> tuple[int, dict[str, object], str]:
    """Run the demo. On timeout, ask it to stop so that it cleans up and shows its progress."""
    with subprocess.Popen(
        [sys.executable, "-m", "primacy.cli.main", "demo", "--json", *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as running:
        try:
            answer, timeline = running.communicate(timeout=WITHIN_S)
        except subprocess.TimeoutExpired:
            running.terminate()
            _, timeline = running.communicate(timeout=CLEANS_UP_WITHIN_S)
            pytest.fail(f"not within {WITHIN_S} s: {timeline[-6000:]}")
    told: dict[str, object] = json.loads(answer)
    return running.returncode, told, timeline


def nothing_is_lost_by(engine: str, faults: Sequence[str], profile: str, *more: str) -> None:
    """Assert that the faults cause no lost or late write and leave the cluster healthy."""
    asked = ("--engine", engine, "--fault", ",".join(faults), "--profile", profile)
    code, told, timeline = demo(*asked, *more)
    results = told["results"]
    assert isinstance(results, list)
    wrong = [each for each in results if each["lost"] or each["late"] or not each["healthy"]]
    assert (code, wrong) == (0, []), _worst_first(wrong, timeline)
    assert (told["engine"], told["profile"], told["ok"]) == (engine, profile, True)
    assert [each["fault"] for each in results] == list(faults)
    for each in results:
        assert set(each) == RESULT
        assert (each["lost"], each["late"], each["healthy"]) == (0, 0, True)
        assert each["acknowledged"] > 0


def _worst_first(wrong: Sequence[dict[str, object]], timeline: str) -> str:
    """Put the first failed round, or else the last round, before the full timeline.

    Long failure messages are often truncated to their beginning.
    """
    opening, *rounds = timeline.split("--- fault: ")
    worst = next(
        (part for each in wrong for part in rounds if part.startswith(f"{each['fault']} ")), ""
    )
    return f"{wrong}\n{worst or (rounds or [opening])[-1]}\n--- all of it:\n{timeline}"


def a_promoted_laggard_fails(engine: str) -> None:
    """Assert that the demo can fail, as a negative control."""
    code, told, timeline = demo("--engine", engine, "--fault", "laggard", "--promote-laggard")
    assert code != 0, timeline[-3000:]
    assert told["ok"] is False
    results = told["results"]
    assert isinstance(results, list)
    assert results, timeline[-3000:]
    assert results[0]["lost"] > 0, timeline[-3000:]
