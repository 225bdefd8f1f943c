"""Files that root writes in directories where another user can create links."""

from collections.abc import Callable
from pathlib import Path

import pytest

from primacy.node.lifecycle import pid_file
from primacy.runtime.files import replace_file


def replaced(path: Path) -> None:
    replace_file(path, [b"ours"], mode=0o644)


def noted(path: Path) -> None:
    with pid_file(path) as is_written:
        assert is_written


@pytest.mark.parametrize("write", [replaced, noted])
@pytest.mark.parametrize("name", ["file", "file.new"])
def test_nothing_is_written_through_a_link(
    tmp_path: Path, write: Callable[[Path], None], name: str
) -> None:
    victim = tmp_path / "shadow"
    victim.touch(0o600)
    victim.write_text("root's")
    (tmp_path / name).symlink_to(victim)
    write(tmp_path / "file")
    assert victim.read_text() == "root's"
    assert victim.stat().st_mode & 0o777 == 0o600
    assert not (tmp_path / "file").is_symlink()
