"""The scanner of the binary log keeps its place, and notices the crash of a primary."""

import struct

import pytest

from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.schema_watch import Cursor, LogScanner
from primacy.sqlwire.volatile_defaults import EMPTY_MARK

OWN, OTHER = 1, 2


def event(kind, body=b"", server_id=OWN):
    return events.HEADER.pack(0, kind, server_id, events.HEADER.size + len(body), 0, 0) + body


def transaction(sql, server_id=OWN):
    query = struct.pack("<8xB2xH", 1, 0) + b"d\0" + sql.encode()
    return event(events.MARIADB_GTID, bytes(19), server_id) + event(events.QUERY, query, server_id)


def write(data, number, *parts):
    start = events.MAGIC + event(events.FORMAT_DESCRIPTION, bytes(100))
    (data / f"binlog.{number:06}").write_bytes(start + b"".join(parts))


def found(scanner):
    scanner.scan()
    return [each.named.name if each.named else "all" for each in scanner.unrecorded]


@pytest.mark.parametrize("is_copy", [True, False])
def test_the_rows_of_a_new_table_are_due_if_it_was_created_with_them(tmp_path, is_copy):
    rows = event(events.TABLE_MAP, bytes(8) + b"\1d\0\1t\0")
    between = b"" if is_copy else transaction("BEGIN")
    write(tmp_path, 1, transaction("CREATE TABLE t (n int)"), between, rows)
    scanner = LogScanner(tmp_path, "mariadb", Cursor())
    scanner.scan()
    assert any(each.named.may_change_rows for each in scanner.unrecorded) == is_copy


@pytest.mark.parametrize("has_row", [True, False])
def test_a_row_after_the_routers_mark_makes_a_volatile_default_count(tmp_path, has_row):
    mark = transaction(f"ALTER TABLE `T` {EMPTY_MARK.decode()}")
    row = event(events.TABLE_MAP, bytes(8) + b"\1d\0\1t\0") if has_row else b""
    write(tmp_path, 1, mark, row, transaction("ALTER TABLE T ADD u text DEFAULT UUID()"))
    scanner = LogScanner(tmp_path, "mariadb", Cursor())
    scanner.scan()
    assert bool(scanner.unreported) == has_row


def test_a_log_that_is_reset_within_a_second_is_read_from_its_beginning(tmp_path):
    write(tmp_path, 1, event(events.GTID_LIST, bytes(4)))
    scanner = LogScanner(tmp_path, "mariadb", None)
    assert found(scanner) == []
    write(tmp_path, 1, event(events.GTID_LIST, bytes(20)), transaction("DROP TABLE t"))
    assert found(scanner) == ["t"]


@pytest.mark.parametrize(
    ("server_id", "ending", "expected"),
    [
        (OWN, b"", ["all"]),
        (OWN, event(events.STOP), []),
        (OWN, event(events.ROTATE, bytes(20)), []),
        (OTHER, event(events.CHECKPOINT, bytes(20)), []),
    ],
)
def test_all_definitions_are_due_only_after_a_crash_as_primary(
    tmp_path, server_id, ending, expected
):
    write(tmp_path, 1, transaction("DO 0", server_id), ending)
    before = LogScanner(tmp_path, "mariadb", None)
    before.scan()
    write(tmp_path, 2, event(events.GTID_LIST, bytes(4)))
    assert found(LogScanner(tmp_path, "mariadb", before.cursor)) == expected


def test_a_log_that_recovery_has_truncated_is_not_read_again(tmp_path):
    write(tmp_path, 1, transaction("DROP TABLE t"), transaction("DO 0"))
    scanner = LogScanner(tmp_path, "mariadb", None)
    scanner.scan()
    write(tmp_path, 1, transaction("DROP TABLE t"))
    write(tmp_path, 2, event(events.GTID_LIST, bytes(4)))
    assert found(scanner) == ["all"]
