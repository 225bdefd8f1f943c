"""The point at which a log diverges, and the readable form of its transactions."""

import pytest

from primacy.engines.api import Branch
from primacy.engines.histories import parting
from primacy.engines.mariadb.binlog.text import BinlogText
from primacy.engines.mariadb.gtid import before
from primacy.engines.mariadb.rewind_checks import parts_of
from primacy.model import Epoch, NodeId

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")


def event(words: str) -> bytes:
    return (
        b"#261125 21:17:41 server id 30000001  end_log_pos 515 CRC32 0x265c98a3 \t" + words.encode()
    )


def transaction(sequence: int, *lines: bytes, flags: str = " trans") -> list[bytes]:
    return [
        event(f"GTID 0-30000001-{sequence}{flags}"),
        b"/*M!100001 SET @@session.gtid_seq_no=1*//*!*/;",
        b"START TRANSACTION",
        *lines,
        event("Xid = 68"),
        b"COMMIT/*!*/;",
    ]


def insert(table: str, *values: str) -> list[bytes]:
    return [
        event("Annotate_rows:"),
        f"#Q> INSERT INTO t VALUES ({', '.join(values)})".encode(),
        event(f"Table_map: {table} mapped to number 18"),
        event("Write_rows: table id 18 flags: STMT_END_F"),
        f"### INSERT INTO {table}".encode(),
        b"### SET",
        *[f"###   @{place}={text}".encode() for place, text in enumerate(values, 1)],
        b"# Number of rows: 1",
    ]


# ---- the point of divergence


def branch(epoch: int, node: NodeId, first_sequence: int) -> Branch:
    return Branch(epoch=Epoch(epoch), node=node, first_sequence=first_sequence)


TWO_AND_THREE = [branch(2, B, 101), branch(3, C, 301)]

PARTINGS = {
    "at the epoch after the own one, not at the newest": (TWO_AND_THREE, [], 400, 101),
    "after an epoch whose row stands here": (TWO_AND_THREE, [branch(2, B, 101)], 400, 301),
    "nowhere: the newest row stands here": (TWO_AND_THREE, [branch(3, C, 301)], 400, None),
    "nowhere: the log ends before": (TWO_AND_THREE, [], 100, None),
    "an epoch that nobody took over is passed by": (
        [branch(2, B, 101), branch(3, C, 106)],
        [branch(3, C, 106)],
        120,
        None,
    ),
    "the same place written by another": (TWO_AND_THREE, [branch(2, A, 101)], 120, 101),
    "nothing is known of later epochs": ([], [], 120, None),
}


@pytest.mark.parametrize(("branches", "held", "end", "at"), PARTINGS.values(), ids=PARTINGS)
def test_divergence_point_is_found(
    branches: list[Branch], held: list[Branch], end: int, at: int | None
) -> None:
    found = parting(branches, held, end)
    assert (found.first_sequence if found else None) == at


def test_position_before_sequence_and_name_splitting() -> None:
    assert before(101) == "0-1-100"
    assert before(1) == ""
    assert parts_of("`shop`.`odd``name`") == ("shop", "odd`name")


# ---- readable output


def test_a_schema_change_that_crash_recovery_has_logged_gets_no_date():
    line = b"#700101  0:00:00 server id 7  end_log_pos 385 CRC32 0x1 \tGTID 0-7-42 ddl"
    assert BinlogText().feed(line)[-1] == b"\n-- transaction 0-7-42, time unknown, server 7\n"


def test_log_is_rendered_as_statements_and_rows() -> None:
    told = BinlogText()
    text = b"".join(
        line
        for each in [
            b"# at 4",
            *transaction(7, *insert("`shop`.`t`", "1", "'x'")),
            event("GTID 0-1-9 ddl"),
            b"/*M!100001 SET @@session.gtid_seq_no=9*//*!*/;",
            event("Query\tthread_id=23\texec_time=0"),
            b"SET TIMESTAMP=1700000000/*!*/;",
            b"CREATE TABLE x (a INT)",
            b"/*!*/;",
            b"# at 99",
        ]
        for line in told.feed(each)
    ).decode()
    assert "transaction 0-30000001-7, 2026-11-25 21:17:41, server 30000001" in text
    assert "--   as sent: INSERT INTO t VALUES (1, 'x')" in text
    assert "INSERT INTO `shop`.`t`\nSET\n  @1=1\n  @2='x'" in text
    assert "CREATE TABLE x (a INT)" in text
    assert "TIMESTAMP=" not in text
    assert text.count("docs/manual/damage.md") == 1
