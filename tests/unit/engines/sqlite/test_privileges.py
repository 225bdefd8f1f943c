"""The SQLite server keeps the right to search directories exactly if it needs that."""

import os
import tempfile
from pathlib import Path

import pytest

from primacy.engines.sqlite.privileges import _closed_to

OTHER_USER = os.geteuid() + 1


@pytest.fixture
def top():
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        (top := Path(name)).chmod(0o755)
        for folder, mode in (("private", 0o700), ("python", 0o755), ("python/lib", 0o755)):
            (top / folder).mkdir()
            (top / folder).chmod(mode)
        (top / "private/link").symlink_to("../python")
        (top / "to_link").symlink_to(top / "private/link")
        (top / "to_python").symlink_to("python")
        yield top


@pytest.mark.parametrize("place", ["private/link/lib", "to_link/lib", "private/absent"])
def test_closed_directory_is_found_wherever_it_is_on_the_way(top, place):
    assert top / "private" in _closed_to(OTHER_USER, top / place)
    assert _closed_to(os.geteuid(), top / place) == []


def test_link_in_an_open_directory_needs_no_right(top):
    assert _closed_to(OTHER_USER, top / "to_python/lib") == []
