"""What the transactions in a binary log have changed, and whether they can be reversed."""

import random
import struct
import zlib

import pytest

from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.binlog.changes import Change, Reading, read_changes
from primacy.engines.mariadb.binlog.row_events import WRITE
from primacy.engines.mariadb.gtid import Gtid
from primacy.engines.mariadb.observe import EpochRow
from primacy.engines.mariadb.rewind_checks import ROWS_MAX, TRANSACTIONS_MAX, obstacle
from primacy.errors import Corrupt

DESCRIPTION = events.new_event(events.FORMAT_DESCRIPTION, b"\1", b"\1" + bytes(4), 7)
BIGINT, VARCHAR, COMPRESSED_WRITE = 8, 15, 166


def event(kind, body=b""):
    return events.new_event(kind, body, DESCRIPTION, 7)


def compressed(data):
    return b"\x81" + bytes([len(data)]) + zlib.compress(data)


def query(text):
    return event(events.QUERY, bytes(14) + text)


def gtid(sequence, flags, domain=0):
    return event(events.MARIADB_GTID, struct.pack("<QIB", sequence, domain, flags))


def transaction(sequence, *middle, flags=events.TRANSACTIONAL, domain=0):
    return gtid(sequence, flags, domain) + b"".join(middle) + event(events.XID, bytes(8))


def insert(table, *values, kind=WRITE, bitmap=b"\xff"):
    """The values are numbers and short byte strings."""
    names = b"".join(bytes([len(each)]) + each + b"\0" for each in table.encode().split(b"."))
    types = bytes(BIGINT if isinstance(each, int) else VARCHAR for each in values)
    lengths = b"\x40\0" * types.count(VARCHAR)
    width = bytes([len(values)])
    image = b"\0" + b"".join(
        struct.pack("<Q", it) if isinstance(it, int) else bytes([len(it)]) + it for it in values
    )
    return event(
        events.TABLE_MAP, bytes(8) + names + width + types + bytes([len(lengths)]) + lengths
    ) + event(kind, bytes(8) + width + bitmap + (image if kind == WRITE else compressed(image)))


@pytest.fixture
def read(tmp_path):
    def read(*parts, is_open=False, first_sequence=0):
        content = bytearray(events.MAGIC + DESCRIPTION + event(events.GTID_LIST, bytes(4)))
        content[len(events.MAGIC) + events.FLAGS_OFFSET] = is_open
        (path := tmp_path / "binlog.000001").write_bytes(content + b"".join(parts))
        return read_changes([path], first_sequence, lambda _: True)

    return read


def test_a_transaction_is_read_with_its_tables_and_rows(read):
    reading = read(
        transaction(6, insert("shop.earlier", 1)),
        transaction(7, insert("shop.t", 1, b"x"), insert("shop.o`dd", 2)),
        transaction(9, insert("shop.elsewhere", 1), domain=3),
        transaction(8, insert("primacy.heartbeat", 1, 5)),
        first_sequence=7,
    )
    assert [(it.gtid, it.tables, it.rows, it.is_own) for it in reading.changes] == [
        (Gtid(0, 7, 7), {"`shop`.`t`", "`shop`.`o``dd`"}, 2, False),
        (Gtid(0, 7, 8), {"`primacy`.`heartbeat`"}, 1, True),
    ]
    assert reading.columns == {"`shop`.`t`": 2, "`shop`.`o``dd`": 1, "`primacy`.`heartbeat`": 2}
    assert obstacle(reading.changes, reading) == ""


def test_a_transaction_without_its_end_is_left_out_and_only_an_open_file_may_be_torn(read):
    whole = transaction(7, query(b"ROLLBACK TO s"), query(b"INSERT INTO t VALUES ('\nCOMMIT\n')"))
    assert read(whole).gtids == [Gtid(0, 7, 7)]
    for size in range(len(whole)):
        reading = read(whole[:size], is_open=True)
        assert (reading.changes, reading.is_whole) == ([], True)
    assert not read(whole[:-1]).is_whole


def test_any_damaged_byte_of_a_closed_file_is_noticed(read):
    rng = random.Random(1)
    log = transaction(7, insert("shop.t", 1, b"x")) + transaction(8, insert("primacy.t", 1))
    for at in range(len(log)):
        damaged = bytearray(log)
        damaged[at] ^= rng.randrange(1, 256)
        assert not read(damaged).is_whole


@pytest.mark.parametrize("kind", [WRITE, COMPRESSED_WRITE])
def test_an_epoch_row_is_read_and_a_changed_table_is_not_guessed(read, kind):
    reading = read(transaction(7, insert("primacy.epochs", 3, b"b", 7, kind=kind)))
    assert reading.epochs == [EpochRow(3, "b", 7)]
    with pytest.raises(Corrupt, match="epoch row"):
        read(transaction(7, insert("primacy.epochs", b"x", b"b", 7, kind=kind)))


def test_only_a_statement_on_its_own_is_idle(read):
    reading = read(
        gtid(1, events.STANDALONE) + query(b"flush privileges"),
        gtid(2, events.STANDALONE)
        + event(events.COMPRESSED_QUERY, bytes(14) + compressed(b"ANALYZE TABLE t")),
        transaction(3, query(b"ANALYZE DELETE FROM t")),
    )
    assert [each.is_idle for each in reading.changes] == [True, True, False]
    assert obstacle(reading.changes[:2], reading) == ""


NOT_REVERSIBLE = {
    "DDL": gtid(9, events.STANDALONE | events.DDL) + query(b"CREATE TABLE x (a INT)"),
    "kind Query": transaction(9, query(b"DELETE FROM u"), insert("shop.t", 1)),
    "outside of transactions": transaction(9, insert("shop.t", 1), flags=0),
    "no row": transaction(9),
    "compressed": transaction(9, insert("shop.t", 1, kind=COMPRESSED_WRITE)),
    "lacks some columns": transaction(9, insert("shop.t", 1, 2), insert("shop.t", 1)),
    "columns of `shop`.`t`": transaction(9, insert("shop.t", 1, 2, bitmap=b"\1")),
}


@pytest.mark.parametrize("why", NOT_REVERSIBLE)
def test_irreversible_transaction_is_reported_with_reason(read, why):
    reading = read(NOT_REVERSIBLE[why])
    assert len(reading.changes) == 1
    assert why in obstacle(reading.changes, reading)


def test_rewind_is_limited_in_transactions_rows_and_bytes():
    tables, reading = frozenset({"`s`.`t`"}), Reading(columns={"`s`.`t`": 1})
    many = [Change(Gtid(0, 1, n), tables, 1) for n in range(TRANSACTIONS_MAX + 1)]
    assert "at most 1000" in obstacle(many, reading)
    assert obstacle(many[:-1], reading) == ""
    assert "rows" in obstacle([Change(Gtid(0, 1, 1), tables, ROWS_MAX + 1)], reading)
    assert "MB" in obstacle([Change(Gtid(0, 1, 1), tables, 1, size_bytes=1 << 30)], reading)
    assert "end" in obstacle(many[:1], Reading(is_whole=False, columns=reading.columns))


def test_a_compressed_statement_is_read_as_far_as_it_was_passed():
    text = random.Random(1).randbytes(200)
    start = events.statement_text(events.COMPRESSED_QUERY, bytes(14) + compressed(text)[:100])
    assert len(start) > 50
    assert text.startswith(start)
