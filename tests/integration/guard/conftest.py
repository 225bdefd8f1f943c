"""A stubborn database: ignores SIGTERM, and has a child of its own."""

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from primacy.engines.guard import client as guardclient
from primacy.engines.guard import supervisor as guard_supervisor
from primacy.engines.guard.child import GuardSpec
from primacy.engines.guard.supervisor import guard_spec

STUBBORN = ("/bin/sh", "-c", "trap '' TERM HUP; sleep 100000 & wait; sleep 100000")
"""Uses /bin/sh, because other users may not be able to run the virtual environment's Python."""


PATIENT_S = 20.0


@pytest.fixture(autouse=True)
def patient_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lengthen the agent's timeout for the guard, which may be starved of CPU in tests."""
    monkeypatch.setattr(guardclient, "ANSWER_WITHIN_S", PATIENT_S)
    monkeypatch.setattr(guard_supervisor, "GUARD_LEAVES_WITHIN_S", PATIENT_S)


@pytest.fixture
def page_path() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="primacy-test-", dir="/dev/shm") as directory:
        yield Path(directory) / "page"


@pytest.fixture
def stubborn_spec(tmp_path: Path, page_path: Path) -> GuardSpec:
    return guard_spec(
        STUBBORN,
        state_dir=tmp_path,
        page_path=page_path,
        log_path=tmp_path / "database.log",
        user="nobody" if os.geteuid() == 0 else None,
        environment={"PATH": "/usr/bin:/bin"},
    )
