"""Pages of the change feed, read from a real log."""

import asyncio
from contextlib import closing, suppress
from types import SimpleNamespace

import msgspec
import pytest

from primacy.engines.sqlite.server.feed import FeedServer, read_page
from primacy.engines.sqlite.storage.schema import Schema
from primacy.engines.sqlite.users import UserEntry
from primacy.errors import Rejected
from primacy.replication.log.log import Log, LogLimits
from primacy.replication.log.record import PART_PREFIX, Entry, Kind, epoch_entry
from primacy.sqlwire.feed import NOW, OLDEST, READ, Request, parse_position
from primacy.sqlwire.protocol import Run, Statement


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


@pytest.mark.parametrize("cause", ["", "import", "purge"])
def test_a_reader_of_everything_is_told_if_the_log_lacks_the_beginning(tmp_path, cause):
    limits, schema_hash = LogLimits(file_bytes=1), 7 if cause == "import" else Schema().hash
    with closing(Log.open(tmp_path / "log", limits=limits, events=lambda _: None)) as log:
        first = epoch_entry("a", schema_hash=schema_hash, commit_time_us=0)
        log.append([first], epoch=1, source="a")
        append(log, Kind.ROWS, b"first")
        append(log, Kind.ROWS, b"second")
        if cause == "purge":
            log.purge(keep_bytes=0, before_index=3)
        page = read_page(log, Request(OLDEST, needs_all=True), 3)
    assert page.is_purged if cause else payloads(page) == [b"first", b"second"]


@pytest.mark.parametrize(
    ("entry", "allowed"),
    [
        ({}, {"rows", "position", "link"}),
        ({"is_read_only": True}, {"position", "link"}),
        ({"is_read_only": True, "feed": "all"}, {"rows", "position", "link"}),
        ({"feed": "none"}, set()),
    ],
)
def test_a_stored_user_makes_only_the_requests_of_its_right(log, entry, allowed):
    state = SimpleNamespace(epoch=1, applied=log.end)
    server, right = FeedServer(log, state, None, None), UserEntry("", **entry).feed_right
    requests = {"rows": Request(OLDEST), "position": Request(NOW), "link": Request(OLDEST, 0, "b")}
    log.sync()
    answered = set()
    for name, request in requests.items():
        with suppress(Rejected):
            run = Run(1, [Statement(READ, [[msgspec.msgpack.encode(request)]])])
            asyncio.run(server.answer(run, right))
            answered.add(name)
    assert answered == allowed
