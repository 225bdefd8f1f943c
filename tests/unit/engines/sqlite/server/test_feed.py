"""Pages of the change feed, read from a real log."""

from contextlib import closing

import pytest

from primacy.engines.sqlite.server.feed import read_page
from primacy.replication.log.log import Log, LogLimits
from primacy.replication.log.record import PART_PREFIX, Entry, Kind, epoch_entry
from primacy.sqlwire.feed import NOW, OLDEST, Request, parse_position


@pytest.fixture
def log(tmp_path):
    limits = LogLimits(file_bytes=1)
    with closing(Log.open(tmp_path / "log", limits=limits, events=lambda _: None)) as opened:
        opened.append([epoch_entry("a", schema_hash=0, commit_time_us=0)], epoch=1, source="a")
        yield opened


def append(log, kind, payload=b""):
    log.append([Entry(kind, payload, 0, 0)], epoch=1, source="a")
    log.sync()


def payloads(page):
    return [piece.payload for piece in page.pieces]


def test_feed_leaves_out_what_is_not_acknowledged(log):
    append(log, Kind.PART, PART_PREFIX.pack(0, 2) + b"abandoned")
    append(log, Kind.ROWS, b"acknowledged")
    append(log, Kind.MARKER)
    append(log, Kind.ROWS, b"waiting")

    assert payloads(read_page(log, Request(OLDEST), 4)) == [b"acknowledged"]
    assert parse_position(read_page(log, Request(NOW), 4).position).record == 3


def test_purge_is_reported_and_never_yields_half_a_transaction(log):
    start = read_page(log, Request(NOW), 1).position
    for number in range(2):
        append(log, Kind.PART, PART_PREFIX.pack(number, 2) + b"half")
    append(log, Kind.ROWS, b"whole")
    log.purge(keep_bytes=0, before_index=3)

    assert log.first.index == 2
    assert read_page(log, Request(start), 4).is_purged
    assert payloads(read_page(log, Request(OLDEST), 4)) == [b"whole"]
