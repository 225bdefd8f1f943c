"""A disk that can lose power."""

import tempfile
from pathlib import Path

import pytest
from tests.loops import why_no_loop
from tests.power import Disk


@pytest.fixture
def disk():
    if reason := why_no_loop():
        pytest.skip(f"unavailable: {reason}")
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o755)  # The servers run as other users.
        with Disk(Path(name, "image"), Path(name, "disk")) as made:
            yield made
