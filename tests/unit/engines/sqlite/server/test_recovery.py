"""Log retention and recovery after a power loss."""

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import apsw
import pytest
from tests.unit.engines.sqlite.storage.primary import SETTINGS, Primary

from primacy.engines.sqlite.server import recovery
from primacy.engines.sqlite.server.recovery import Replay, check_same_history, purge
from primacy.engines.sqlite.storage.applier import Applier
from primacy.engines.sqlite.undo import rewind
from primacy.errors import Rejected


@pytest.fixture
def primary(tmp_path: Path) -> Iterator[Primary]:
    made = Primary(tmp_path)
    made.run("CREATE TABLE t (n INTEGER PRIMARY KEY, b)")
    made.run("INSERT INTO t (b) VALUES ('common')")
    yield made
    made.close()


class Disk:
    """Keeps only the part of the WAL that primacy has synced.

    SQLite itself syncs only before a checkpoint, and each test runs its only checkpoint during
    setup.
    """

    def __init__(self, path: Path, patched: pytest.MonkeyPatch) -> None:
        self._path = path
        self._wal = path.with_name(path.name + "-wal")
        self._synced = b""
        self._fsync = os.fsync
        with closing(apsw.Connection(str(path))) as connection:
            connection.pragma("user_version")  # SQLite opens the WAL at the first read.
            connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
        patched.setattr(os, "fsync", self._sync)

    def _sync(self, fd: int) -> None:
        self._fsync(fd)
        if Path(f"/proc/self/fd/{fd}").readlink() == self._wal:
            self._synced = self._wal.read_bytes()

    def after_a_loss_of_power(self, folder: Path) -> Path:
        folder.mkdir()
        path = folder / self._path.name
        path.write_bytes(self._path.read_bytes())
        path.with_name(self._wal.name).write_bytes(self._synced)
        return path


def test_rewind_is_durable_before_log_is_truncated(
    primary: Primary, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    common = primary.writer.position
    primary.run("INSERT INTO t (b) VALUES ('alone')")
    disk = Disk(primary.path, monkeypatch)
    rewind(primary.log, SETTINGS, database_path=primary.path, to=common.index)
    with closing(Applier(disk.after_a_loss_of_power(tmp_path / "later"), SETTINGS)) as applier:
        check_same_history(applier.position, primary.log)
        assert applier.position == common


def test_purged_records_are_durable_in_database(
    primary: Primary, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = Disk(primary.path, monkeypatch)
    primary.run("INSERT INTO t (b) VALUES ('late')")
    primary.log.rotate()
    applied = primary.writer.position
    purge(primary.log, primary.path, applied=applied, keep_bytes=1 << 20)
    assert primary.log.first.index == 0
    purge(primary.log, primary.path, applied=applied, keep_bytes=0)
    assert primary.log.first == applied
    with closing(Applier(disk.after_a_loss_of_power(tmp_path / "later"), SETTINGS)) as applier:
        assert applier.position == applied


def test_database_older_than_its_log_is_unusable(primary: Primary, tmp_path: Path) -> None:
    """Only the database file was restored, and the log records that follow it are purged."""
    old = tmp_path / "old.sqlite"
    primary.copy(old)
    primary.log.release(old.name)
    primary.run("INSERT INTO t (b) VALUES ('purged')")
    primary.log.rotate()
    primary.run("INSERT INTO t (b) VALUES ('kept')")
    purge(primary.log, primary.path, applied=primary.writer.position, keep_bytes=0)
    with pytest.raises(Rejected, match="the database is at 1/3, but its log begins after 1/4"):
        Replay(old, primary.log, SETTINGS)


@pytest.mark.parametrize("free_bytes", [0, 1 << 40])
def test_log_is_retained_for_lagging_replica_until_disk_is_low(
    free_bytes: int, primary: Primary, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A clone's hold always applies, because its receiver would otherwise need another clone."""
    log = primary.log
    log.hold("receiver b", 1)
    for _ in range(3):
        primary.run("INSERT INTO t (b) VALUES (zeroblob(1000))")
        log.rotate()
    log.hold("clone-c", 4)
    monkeypatch.setattr(recovery, "free_bytes", lambda _directory: free_bytes)
    purge(log, primary.path, applied=primary.writer.position, keep_bytes=1)
    assert (log.first.index, len(log.holds)) == ((0, 2) if free_bytes else (4, 1))
