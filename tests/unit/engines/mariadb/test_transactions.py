"""The transactions of a relay log are found wherever it rotates or ends."""

import random
import struct
import zlib

import pytest

from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.binlog.events import HEADER, MAGIC
from primacy.engines.mariadb.binlog.transactions import transactions

WRITE_ROWS = 23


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


def test_a_torn_file_that_the_server_has_forgotten_hides_no_later_ones(tmp_path):
    files, written = random_log(random.Random(1))
    paths = [tmp_path / str(each) for each in range(len(files) + 1)]
    for path, content in zip(paths, [files[0][:-30], *files], strict=True):
        path.write_bytes(content)
    assert [each.read() for each in transactions(paths)] == [content for content, _ in written]
