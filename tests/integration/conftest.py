"""Fixtures shared by the integration tests."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.loops import FailingDisk


@pytest.fixture
def failing_disk(tmp_path: Path) -> Iterator[FailingDisk]:
    below, place = tmp_path / "below", tmp_path / "disk"
    below.mkdir()
    place.mkdir()
    made = FailingDisk(below, place)
    yield made
    made.close()
