"""A file of an earlier timeline that the archive refuses never blocks the queue, and is kept."""

import asyncio
import os
from types import SimpleNamespace

import msgspec
import pytest

from primacy.clock import SystemClock
from primacy.cluster.left_behind import left_behind, refused
from primacy.engines.postgresql import archive_gaps, archive_queue
from primacy.engines.postgresql.archive_queue import ArchiveQueue, Archiver, Record
from primacy.engines.postgresql.notices import Notices
from primacy.engines.postgresql.settings import ARCHIVE_RECORD
from primacy.engines.postgresql.timelines import History
from primacy.replication.records import NodeStatus

SIZE = 1 << 20
FORK = 5 * SIZE + 160
BEFORE_RECORD = "000000020000000000000001"
AFTER_RECORD = "000000020000000000000004"
PARTIAL = "000000020000000000000005.partial"
OWN = "000000030000000000000005"


class Successor:
    """The files of a server just promoted to timeline 3, and a command that never overwrites."""

    def __init__(self, pgdata):
        self.wal = pgdata / "pg_wal"
        self.status = self.wal / "archive_status"
        self.status.mkdir(parents=True)
        record = Record(lsn=4 * SIZE, timeline=2, writer=2)
        self.record = pgdata / ARCHIVE_RECORD
        self.record.write_bytes(msgspec.json.encode(record))
        history = History(((1, 0), (2, SIZE), (3, FORK)), {2: 1, 3: 2})
        self.server = SimpleNamespace(
            layout=SimpleNamespace(root=pgdata, pgdata=pgdata),
            clock=SystemClock(),
            sql=self,
            signal=lambda *_, **__: None,
            settings=SimpleNamespace(owner=None),
            wal=SimpleNamespace(directory=self.wal, segment_bytes=SIZE, history=lambda: history),
        )
        self.queue = ArchiveQueue(self.server)
        self.archive = set()
        self.unwritable = set()
        self.archiver = Archiver("on", archived=0, failed=0)

    def add(self, name):
        (self.wal / name).write_text(name)
        (self.status / f"{name}.ready").touch()

    def archive_oldest(self):
        if (ready := min(self.status.glob("*.ready"), default=None)) is None:
            return
        archived, failed = self.archiver.archived, self.archiver.failed
        if ready.stem in self.archive | self.unwritable:
            self.archiver = Archiver("on", archived, failed + 1, failing=ready.stem)
        else:
            self.archive.add(ready.stem)
            ready.rename(ready.with_suffix(".done"))
            self.archiver = Archiver("on", archived + 1, failed)

    def maintain(self):
        asyncio.run(self.queue.maintain(6 * SIZE))
        return msgspec.json.decode(self.record.read_bytes(), type=Record)

    async def value(self, statement, *_):
        return msgspec.json.encode(self.archiver) if "pg_stat_get_archiver" in statement else None

    def notices_after_restart(self):
        self.server.notices = Notices(SystemClock(), lambda _: None)
        asyncio.run(ArchiveQueue(self.server).gaps.report())
        return [each.message for each in self.server.notices.current()]

    def settle(self):
        for _ in range(10):
            self.archive_oldest()
            record = self.maintain()
        return record


@pytest.fixture
def successor(tmp_path):
    return Successor(tmp_path)


def test_a_segment_that_a_checkpoint_queues_after_the_handover_is_marked_as_archived(successor):
    successor.maintain()
    successor.archive.add(BEFORE_RECORD)
    successor.add(BEFORE_RECORD)
    successor.add(OWN)
    assert successor.settle().inherited == set()
    assert OWN in successor.archive
    assert (successor.status / f"{BEFORE_RECORD}.done").exists()


@pytest.mark.parametrize("name", [AFTER_RECORD, PARTIAL])
def test_a_file_that_is_archived_just_as_it_is_inherited_does_not_block_the_queue(
    successor, monkeypatch, name
):
    write = archive_queue.write_owned

    def archive_and_write(*arguments):
        monkeypatch.undo()
        successor.archive_oldest()
        write(*arguments)

    monkeypatch.setattr(archive_queue, "write_owned", archive_and_write)
    successor.add(name)
    successor.add(OWN)
    successor.maintain()
    assert successor.settle().inherited == set()
    assert successor.archive == {name, OWN}


def test_an_inherited_segment_is_kept_until_the_archive_has_it(successor):
    successor.add(AFTER_RECORD)
    successor.add(PARTIAL)
    for _ in range(3):
        assert successor.maintain().inherited == {AFTER_RECORD, PARTIAL}
    successor.settle()
    assert successor.archive == {AFTER_RECORD, PARTIAL}
    assert successor.notices_after_restart() == []


def test_a_segment_whose_retry_succeeds_after_it_was_put_aside_is_not_offered_again(successor):
    successor.add(AFTER_RECORD)
    successor.maintain()
    successor.archiver = Archiver("on", archived=0, failed=1, failing=AFTER_RECORD)
    successor.maintain()
    successor.archive.add(AFTER_RECORD)
    successor.archiver = Archiver("on", archived=1, failed=1, latest=AFTER_RECORD)
    assert successor.maintain().inherited == set()
    assert [each.name for each in successor.status.iterdir()] == [f"{AFTER_RECORD}.done"]


def test_a_segment_that_is_given_up_is_kept_and_reported_until_it_is_deleted(successor, tmp_path):
    successor.add(AFTER_RECORD)
    successor.add(OWN)
    successor.unwritable.add(AFTER_RECORD)
    successor.maintain()
    assert successor.settle().inherited == set()
    assert successor.archive == {OWN}
    copy = tmp_path / "unarchived" / AFTER_RECORD
    assert copy.read_text() == AFTER_RECORD
    [message] = successor.notices_after_restart()
    assert str(copy.parent) in message
    os.utime(copy, (0, 0))
    assert successor.notices_after_restart() == [message]
    successor.queue.gaps.read()
    assert [str(each) for each in successor.queue.local_objects] == [
        f"the unarchived WAL in {copy.parent}"
    ]
    copy.unlink()
    assert successor.notices_after_restart() == successor.queue.gaps.read() == []
    assert successor.queue.local_objects == ()


def test_a_segment_stays_in_the_queue_once_the_copies_have_reached_their_limit(successor, tmp_path):
    (tmp_path / "unarchived").mkdir()
    with (tmp_path / "unarchived" / BEFORE_RECORD).open("wb") as earlier:
        earlier.truncate(archive_gaps.KEPT_BYTES_MAX)
    successor.unwritable.add(AFTER_RECORD)
    successor.add(AFTER_RECORD)
    successor.add(OWN)
    successor.maintain()
    assert (successor.settle().inherited, successor.archive) == ({AFTER_RECORD}, {OWN})
    assert [each.name for each in (tmp_path / "unarchived").iterdir()] == [BEFORE_RECORD]


@pytest.mark.parametrize(("oldest", "is_refused"), [(AFTER_RECORD, False), (OWN, True)])
def test_a_stuck_queue_is_left_behind_unless_the_standby_has_its_start(
    successor, tmp_path, monkeypatch, oldest, is_refused
):
    async def upstream_value(*_):
        return successor.record.read_text()

    monkeypatch.setattr(archive_queue, "FAILING_AFTER_S", 0.0)
    monkeypatch.setattr(archive_queue.slots, "hold", upstream_value)
    successor.add(AFTER_RECORD)
    successor.archiver = Archiver("on", archived=0, failed=1, failing=AFTER_RECORD)
    successor.maintain()
    standby = Successor(tmp_path / "standby")
    standby.server.role = SimpleNamespace(is_primary=False)
    standby.add(oldest)
    asyncio.run(standby.queue.mirror(SimpleNamespace(value=upstream_value)))
    nodes = {
        name: NodeStatus(node=name, local_objects=each.queue.local_objects)
        for name, each in (("a", successor), ("b", standby))
    }
    assert bool(refused(left_behind(nodes, {}, "a", "b"), refuses_stranding=False)) == is_refused


def test_a_segment_that_cannot_be_kept_is_neither_given_up_nor_blocks(successor, tmp_path):
    (tmp_path / "unarchived").touch()
    successor.unwritable.add(AFTER_RECORD)
    for name in (AFTER_RECORD, OWN, "000000030000000000000006"):
        successor.add(name)
    successor.maintain()
    assert successor.settle().inherited == {AFTER_RECORD}
    assert successor.archive == {OWN, "000000030000000000000006"}


def test_a_segment_that_the_successor_lacks_is_reported_after_a_restart(successor):
    successor.maintain()
    [message] = successor.notices_after_restart()
    assert "the WAL from 0/400000 to 0/500000 may be missing" in message


def test_a_refused_segment_of_the_current_timeline_is_never_given_up(successor):
    successor.maintain()
    successor.archive.add(OWN)
    successor.add(OWN)
    successor.add("000000030000000000000006")
    assert successor.settle().lsn == 5 * SIZE
    assert (successor.status / f"{OWN}.ready").exists()
