"""Nothing leaves the replica through the relay before the relay log is on disk."""

import os
import queue
import select
import socket
import threading
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from primacy.engines.guard.ack_relay import Link, RelayLog
from primacy.engines.mariadb.binlog.files import RelayLogSyncer

WITHIN_S = 30.0


class HeldLog:
    """Each sync waits until the test lets it finish."""

    def __init__(self):
        self.begun = queue.SimpleQueue()

    def sync(self):
        self.begun.put(finish := threading.Event())
        assert finish.wait(WITHIN_S)
        return False

    def next_sync(self):
        return self.begun.get(timeout=WITHIN_S)


@contextmanager
def linked(log):
    (replica, inner), (outer, primary) = socket.socketpair(), socket.socketpair()
    thread = threading.Thread(target=Link(inner, outer, log).run, daemon=True)
    with replica, inner, outer, primary:
        primary.settimeout(WITHIN_S)
        replica.settimeout(WITHIN_S)
        thread.start()
        yield replica, primary
        replica.close()
        while thread.is_alive():
            thread.join(0.005)
            if not log.begun.empty():
                log.next_sync().set()


def has_nothing(connection):
    return not select.select([connection], [], [], 0)[0]


def test_acknowledgements_that_arrive_during_a_sync_share_the_next_one():
    log = HeldLog()
    with linked(log) as (replica, primary):
        replica.sendall(b"1")
        first = log.next_sync()
        replica.sendall(b"2")
        replica.sendall(b"3")
        assert has_nothing(primary)
        first.set()
        second = log.next_sync()
        assert primary.recv(10) == b"1"
        assert has_nothing(primary)
        second.set()
        assert primary.recv(10) == b"23"


def test_events_pass_during_a_sync():
    log = HeldLog()
    with linked(log) as (replica, primary):
        replica.sendall(b"1")
        syncing = log.next_sync()
        primary.sendall(b"event")
        assert replica.recv(10) == b"event"
        syncing.set()


def test_a_held_acknowledgement_outlives_the_receiver():
    log = HeldLog()
    with linked(log) as (replica, primary):
        replica.sendall(b"1")
        syncing = log.next_sync()
        replica.close()
        syncing.set()
        assert primary.recv(10) == b"1"
        assert primary.recv(10) == b""


def test_events_that_are_not_acknowledged_are_synced_too():
    log = HeldLog()
    with linked(log) as (_, primary):
        assert log.begun.empty()
        primary.sendall(b"the beginning of a transaction")
        log.next_sync().set()  # This raises if no sync begins.
        assert has_nothing(primary)


@pytest.fixture
def synced(monkeypatch):
    """The name and the size of each file at its syncs."""
    calls = []

    def note(fd):
        calls.append((Path(f"/proc/self/fd/{fd}").readlink().name, os.fstat(fd).st_size))

    monkeypatch.setattr(os, "fdatasync", note)
    return calls


def append(path, count=1):
    with path.open("ab") as file:
        file.write(bytes(count))


def test_only_a_log_that_has_grown_is_synced(tmp_path, synced):
    for name in ("relay.000001", "relay.000002", "relay.index", "relay-other.000003"):
        append(tmp_path / name)
    with closing(RelayLog(tmp_path / "relay")) as log:
        assert (log.sync(), log.sync()) == (True, False)
        append(tmp_path / "relay.000002")
        assert (log.sync(), log.sync()) == (True, False)
    assert synced == [("relay.000001", 1), ("relay.000002", 1), ("relay.000002", 2)]


def test_all_files_of_several_rotations_are_synced(tmp_path, synced):
    append(tmp_path / "relay.999998")
    with closing(RelayLog(tmp_path / "relay")) as log:
        log.sync()
        for number in (999998, 999999, 1000000):
            append(tmp_path / f"relay.{number}", 4)
        log.sync()
    assert synced[1:] == [("relay.999998", 5), ("relay.999999", 4), ("relay.1000000", 4)]


@pytest.mark.parametrize("newest", ["relay.000001", "relay.000005", "relay.000009"])
def test_the_newest_file_is_found_after_a_purge_or_a_reset(tmp_path, synced, newest):
    append(tmp_path / "relay.000005")
    with closing(RelayLog(tmp_path / "relay")) as log:
        log.sync()
        (tmp_path / "relay.000005").unlink()
        append(tmp_path / newest, 7)
        log.sync()
    assert synced[-1] == (newest, 7)


def test_a_purged_file_is_released(tmp_path, synced):
    append(tmp_path / "relay.000001")
    with closing(RelayLog(tmp_path / "relay")) as log:
        log.sync()
        (tmp_path / "relay.000001").unlink()
        log.release_purged()
        held = [os.path.realpath(each) for each in Path("/proc/self/fd").iterdir()]
        assert not [each for each in held if each.startswith(str(tmp_path))]
        append(tmp_path / "relay.000002")
        log.sync()
    assert synced[-1] == ("relay.000002", 1)


def test_a_health_check_syncs_only_the_files_that_have_changed(tmp_path, synced):
    """A long backlog would otherwise make every check miss its deadline."""
    for number in range(1, 100):
        append(tmp_path / f"relay.{number:06}")
    syncer = RelayLogSyncer(tmp_path)
    syncer.sync()
    assert len(synced) == 99
    append(tmp_path / "relay.000099")
    append(tmp_path / "relay.000100")
    syncer.sync()
    assert synced[99:] == [("relay.000099", 2), ("relay.000100", 1)]
