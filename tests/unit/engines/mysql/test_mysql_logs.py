"""MySQL's GTID sets, and the transactions in its logs."""

import random
import struct
import uuid
from types import SimpleNamespace

import pytest

from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.observe import EpochRow
from primacy.engines.mariadb.settings import Layout
from primacy.engines.mysql.gtids import GtidNotes, parse_set, sequence_of
from primacy.engines.mysql.logs import logged_set, read_tail, relayed_epochs
from primacy.errors import Corrupt
from primacy.replication.gtid import GtidSet

OWN = "7072696d-0000-4000-8000-000000000001"
FOREIGN = "3e11fa47-71ca-11e1-9e33-c80aa9429562"


def test_sequence_counts_tags_and_waiting_commits_but_no_foreign_transactions():
    assert sequence_of(parse_set(f"{FOREIGN}:1-99,\n{OWN}:1-5:7:e7:1-2")) == 8
    assert parse_set(f"{OWN}:14#9:15#12") == parse_set(f"{OWN}:14-15")
    with pytest.raises(Corrupt):
        parse_set("0-1-42")


def test_random_sets_round_trip():
    rng = random.Random(1)
    for _ in range(200):
        numbers = {each: rng.sample(range(1, 20), 9) for each in (OWN, f"{OWN}:tag", FOREIGN)}
        gtids = GtidSet.of({source: [(n, n) for n in each] for source, each in numbers.items()})
        assert parse_set(str(gtids)) == gtids
        assert sequence_of(gtids) == 18


def event(kind, body=b""):
    return events.new_event(kind, body, b"\1" + bytes(4), 7)


def query(text):
    return event(events.QUERY, bytes(14) + text)


def head(*, last_before, created_s=0):
    previous = struct.pack("<Q16sQQQ", 1, uuid.UUID(OWN).bytes, 1, 1, last_before + 1)
    description = event(events.FORMAT_DESCRIPTION, struct.pack("<52xI41xB", created_s, 1))
    return events.MAGIC + description + event(events.MYSQL_PREVIOUS_GTIDS, previous)


def transaction(number, *rest):
    def gtid(size):
        fields = struct.pack("<x16sq24xBH", uuid.UUID(OWN).bytes, number, 252, size)
        return event(events.MYSQL_GTID, fields)

    return gtid(len(gtid(0)) + sum(map(len, rest))) + b"".join(rest)


def epoch_row(number):
    table = bytes(8) + b"\7primacy\0\6epochs\0" + bytes([3, 8, 15, 8, 2, 0, 1])
    row = struct.pack("<8xHBBxQHcQ", 2, 3, 0xFF, 2, 1, b"b", number)
    rows = event(events.TABLE_MAP, table), event(30, row)
    return transaction(number, query(b"BEGIN"), *rows, event(events.XID))


@pytest.fixture
def settings(tmp_path):
    layout = Layout(tmp_path)
    layout.data.mkdir()
    GtidNotes(uuid=OWN, base=f"{FOREIGN}:1-9").save(layout.data)
    return SimpleNamespace(layout=layout)


async def test_transaction_without_its_end_is_left_out(settings):
    log = head(last_before=4) + transaction(5, query(b"BEGIN"), query(b"AN UNKNOWN ENDING"))
    (settings.layout.data / "binlog.000002").touch()
    for size in range(len(last := epoch_row(6)) + 1):
        (settings.layout.data / "binlog.000001").write_bytes(log + last[:size])
        end = 6 if size == len(last) else 5
        assert await logged_set(settings) == parse_set(f"{FOREIGN}:1-9,{OWN}:1-{end}")


def test_tail_has_epoch_rows_idle_statements_and_starts(settings):
    files = [
        head(last_before=3) + transaction(4, query(b"DROP TABLE earlier")),
        head(last_before=4) + transaction(5, query(b"FLUSH PRIVILEGES")) + epoch_row(6),
        head(last_before=6, created_s=1),
        head(last_before=6) + transaction(7, query(b"DROP TABLE t")),
    ]
    paths = [settings.layout.data / f"binlog.00000{n + 1}" for n in range(len(files))]
    for path, content in zip(paths, files, strict=True):
        path.write_bytes(content)
    tail = read_tail(settings, lambda before: sequence_of(before) < 5, lambda _: True)
    assert (tail.files, sequence_of(tail.previous), tail.is_whole) == (paths[1:], 4, True)
    assert [each.is_own for each in tail.changes] == [True, True, False]
    assert (tail.epochs, tail.starts) == ([EpochRow(2, "b", 6)], {2})
    assert relayed_epochs(paths, parse_set(f"{OWN}:1-5")) == (EpochRow(2, "b", 6),)
    assert relayed_epochs(paths, parse_set(f"{OWN}:1-6")) == ()
