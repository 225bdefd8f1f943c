"""The transactions of a relay log are found wherever it rotates or ends."""

import random
import struct
import zlib

import pytest

from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.binlog.events import HEADER, MAGIC
from primacy.engines.mariadb.binlog.transactions import transactions
from primacy.engines.mariadb.recovery import log_correction

WRITE_ROWS, BINLOG_CHECKPOINT = 23, 161


def event(kind, body=b""):
    content = HEADER.pack(0, kind, 7, HEADER.size + len(body) + 4, 0, 0) + body
    return content + struct.pack("<I", zlib.crc32(content))


def query(text):
    return event(events.QUERY, bytes(14) + text)


def random_transaction(rng, sequence):
    is_standalone = rng.random() < 0.3
    gtid = event(events.MARIADB_GTID, struct.pack("<QIB", sequence, 0, is_standalone))
    if is_standalone:
        return [gtid, query(b"DROP TABLE t")]
    middle = [event(WRITE_ROWS, event(events.XID)), query(b"ROLLBACK TO s"), query(b"COMMITTEE")]
    endings = [event(events.XID, b"x"), event(events.XA_PREPARE, b"x"), query(b"COMMIT")]
    return [gtid, *rng.choices(middle, k=rng.randrange(5)), rng.choice(endings)]


def random_log(rng):
    """Return the files, and each transaction's events with the file and offset of its end."""
    head = MAGIC + event(events.FORMAT_DESCRIPTION, b"\1")
    files, written = [head], []
    for sequence in range(1, 12):
        for each in (parts := random_transaction(rng, sequence)):
            if rng.random() < 0.15 and files != [head]:
                files[-1] += event(events.ROTATE)
                files.append(head + event(events.GTID_LIST))
            files[-1] += each
        written.append((b"".join(parts), (len(files) - 1, len(files[-1]))))
    return files, written


@pytest.mark.parametrize("seed", range(3))
def test_exactly_the_transactions_before_a_cut_are_complete(tmp_path, seed):
    rng = random.Random(seed)
    for case in range(40):
        files, written = random_log(rng)
        number = rng.randrange(len(files))
        size = len(files[number])
        offset = rng.randrange(size - len(event(events.ROTATE)))
        files[number] = files[number][:offset]
        if rng.random() < 0.5:
            files[number:] = [files[number].ljust(size, b"\0")]
        paths = [tmp_path / f"{case}.{each}" for each in range(len(files))]
        for path, content in zip(paths, files, strict=True):
            path.write_bytes(content)
        applied = rng.randint(0, sum(end <= (number, offset) for _, end in written))
        read = list(transactions(paths, after={0: applied}))
        expected = [content for content, end in written[applied:] if end <= (number, offset)]
        assert [each.read() for each in read if each.is_complete] == expected
        assert all(each.is_complete for each in read[:-1])
        for index, each in enumerate(read):
            rest = transactions(paths, after={0: applied + index}, start=each.place)
            assert list(rest) == read[index:]


@pytest.mark.parametrize("count", [0, 2])
def test_what_a_power_cut_leaves_between_transactions_is_cut_off(tmp_path, monkeypatch, count):
    path, rng = tmp_path / "binlog.000001", random.Random(count)
    monkeypatch.setattr(log_correction, "has_crashed", lambda _: True)
    monkeypatch.setattr(log_correction, "binary_logs", lambda _: [path])
    *logged, later = (b"".join(random_transaction(rng, n + 1)) for n in range(count + 1))
    head = MAGIC + event(events.FORMAT_DESCRIPTION, b"\1") + event(events.GTID_LIST, bytes(4))
    whole = head + b"".join(logged) + event(BINLOG_CHECKPOINT, b"binlog.000001")

    def after_cut(content):
        path.write_bytes(content)
        log_correction.cut_torn_transaction(tmp_path)
        return path.read_bytes()

    for written in (0, 5, HEADER.size, 30):
        for zeros in (0, 3, 4000):
            assert after_cut(whole + later[:written] + bytes(zeros)) == whole
    assert after_cut(damaged := whole + bytes(50) + later) == damaged


def test_a_torn_file_that_the_server_has_forgotten_hides_no_later_ones(tmp_path):
    files, written = random_log(random.Random(1))
    paths = [tmp_path / str(each) for each in range(len(files) + 1)]
    for path, content in zip(paths, [files[0][:-30], *files], strict=True):
        path.write_bytes(content)
    assert [each.read() for each in transactions(paths)] == [content for content, _ in written]
