"""The logs of a state directory are bounded while their writers keep them open."""

import pytest

from primacy.runtime import log_rotation
from primacy.runtime.log_rotation import rotate_logs


@pytest.fixture(autouse=True)
def small_logs(tmp_path, monkeypatch):
    monkeypatch.setattr(log_rotation, "LOG_BYTES_MAX", 100)
    (tmp_path / "guard").mkdir()


@pytest.mark.parametrize("name", ["server.log", "guard/server.out", "guard/guard.log", "agent.log"])
def test_open_log_goes_on_after_a_unique_line(tmp_path, name):
    log, markers = tmp_path / name, set()
    with log.open("ab", buffering=0) as writer:
        for _ in range(3):
            writer.write(b"x" * 101)
            before = log.read_bytes()
            rotate_logs(tmp_path)
            writer.write(b"next\n")
            rotate_logs(tmp_path)
            marker, line = log.read_text().splitlines()
            markers.add(marker)
            assert line == "next"
            assert (tmp_path / f"{name}.1").read_bytes() == before
    assert len(markers) == 3


def test_only_the_end_of_a_huge_log_is_kept(tmp_path):
    (tmp_path / "server.log").write_text("x" * 1000 + "y" * 200)
    rotate_logs(tmp_path)
    assert (tmp_path / "server.log.1").read_text() == "y" * 200


def test_log_is_truncated_even_if_it_cannot_be_copied(tmp_path):
    (tmp_path / "server.log").write_text("x" * 101)
    (tmp_path / "server.log.1").mkdir()
    rotate_logs(tmp_path)
    assert (tmp_path / "server.log").read_text().startswith("primacy rotated")


@pytest.mark.parametrize("link", ["symlink_to", "hardlink_to"])
@pytest.mark.parametrize("name", ["server.log", "server.log.1"])
def test_linked_file_is_left_alone(tmp_path, name, link):
    other = tmp_path / "other"
    other.write_text("y" * 101)
    (tmp_path / "server.log").write_text("x" * 101)
    (tmp_path / name).unlink(missing_ok=True)
    getattr(tmp_path / name, link)(other)
    rotate_logs(tmp_path)
    assert other.read_text() == "y" * 101
