"""MariaDB's commit times, measured on files that grow like a binary log."""

import math
import os

from primacy.engines.mariadb.backup.commit_times import CommitTimes


def test_samples_follow_a_rotation_and_end_with_a_reset(tmp_path, monkeypatch):
    monkeypatch.setattr(CommitTimes, "_poll", lambda _: None)
    monkeypatch.setattr("primacy.engines.mariadb.backup.commit_times.LATE_S", 0)
    times = CommitTimes(tmp_path)
    first, second = tmp_path / "binlog.000001", tmp_path / "binlog.000002"

    def resize(path, size, time_s):
        path.write_bytes(bytes(size))
        os.utime(path, (time_s, time_s))
        times.watch()
        times.watch()

    for change in [(first, 10, 1), (first, 30, 2), (second, 20, 3)]:
        resize(*change)
    found = [times.reached(first, size) for size in (10, 20, 30)]
    assert found == [(1, False), (2, False), (2, True)]
    assert [times.reached(second, size) for size in (20, 21)] == [(3, True), (math.inf, False)]
    second.unlink()
    resize(first, 40, 4)
    assert times.reached(first, 30) == (4, False)
