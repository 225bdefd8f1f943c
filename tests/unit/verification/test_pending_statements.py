"""What a node's binary log leaves pending, and when a held reply may pass."""

import itertools
import struct
from types import SimpleNamespace

import pytest

from primacy.clock import SystemClock
from primacy.engines.mariadb.binlog import events
from primacy.engines.mariadb.binlog.tail import Cursor, LogTail
from primacy.engines.mariadb.settings import Layout
from primacy.model import Member
from primacy.replication.records import DurabilityRecord
from primacy.verification.statements import watch as watching
from primacy.verification.statements.pending import ALL, CRASH, ROWS, Entry, Subject
from primacy.verification.statements.primary import is_safe
from primacy.verification.statements.reports import Report
from primacy.verification.statements.watch import Watch, announcement

OWN, OTHER = 1, 2
SEQUENCES = itertools.count(1)


def event(kind, body=b"", server_id=OWN):
    return events.HEADER.pack(0, kind, server_id, events.HEADER.size + len(body), 0, 0) + body


def transaction(sql, server_id=OWN, connection_id=7):
    query = struct.pack("<I4xB2xH", connection_id, 1, 0) + b"d\0" + sql.encode()
    gtid = struct.pack("<Q11x", next(SEQUENCES))
    return event(events.MARIADB_GTID, gtid, server_id) + event(events.QUERY, query, server_id)


class Node:
    def __init__(self, root, **variables):
        self.layout, self.incarnation = Layout(root), "first"
        self.layout.data.mkdir(parents=True)
        self.layout.notes.mkdir()
        dialect = SimpleNamespace(engine="mariadb")
        self._settings = SimpleNamespace(layout=self.layout, further=variables, dialect=dialect)
        self.restart()
        self.begin_file(1)

    def restart(self):
        if hasattr(self, "watch"):
            self.watch.tail.close()
        self.watch = Watch(self._settings, SystemClock(), lambda: self.incarnation)

    def begin_file(self, number):
        self.path = self.layout.data / f"binlog.{number:06}"
        self.path.unlink(missing_ok=True)
        self.path.write_bytes(events.MAGIC + event(events.FORMAT_DESCRIPTION, bytes(100)))

    def log(self, *parts, server_id=OWN):
        """Append statements or events, and return the pending subjects. Binding ones have a `!`."""
        with self.path.open("ab") as file:
            file.writelines(
                transaction(it, server_id) if isinstance(it, str) else it for it in parts
            )
        self.watch.scan()
        entries = self.watch.entries()
        return {
            f"{it.subject.kind} {it.subject.name}{'!' * it.is_binding}".strip() for it in entries
        }

    def entry(self, kind, name):
        return self.watch.pending.entries[Subject(kind, "d", name)]


@pytest.fixture
def node(tmp_path):
    made = Node(tmp_path)
    yield made
    made.watch.tail.close()


MODIFY = "ALTER TABLE t MODIFY n bigint"


@pytest.mark.parametrize(
    ("statements", "expected"),
    [
        (["CREATE TABLE t (n int)", "ALTER TABLE t ADD INDEX (n)"], {"table t"}),
        ([MODIFY, "ALTER TABLE t ADD INDEX (n)"], {"table t", "rows t!"}),
        (["CREATE TABLE t LIKE u", "ALTER TABLE t ADD INDEX (n)"], {"table t!"}),
        ([MODIFY, "DROP TABLE t"], set()),
        ([MODIFY, "DROP DATABASE d"], set()),
        ([MODIFY, "RENAME TABLE t TO u, v TO t"], {"rows u!", "table t!", "table u!", "table v!"}),
        ([MODIFY, "RENAME TABLE t TO u, u TO v"], {"rows v!", "table t!", "table u!", "table v!"}),
        ([f"{MODIFY}, RENAME TO u"], {"rows u!", "table t!", "table u!"}),
        (
            [MODIFY, "ALTER TABLE p EXCHANGE PARTITION x WITH TABLE t"],
            {"rows p!", "rows t!", "table p!", "table t!"},
        ),
        (["ALTER TABLE mysql.user MODIFY n int", "DROP TABLE primacy.repair"], set()),
        (["ALTER TABLE primacy.checks COMMENT 'check 00'"], set()),
        ([announcement(Subject(ROWS, "d", "t"), "it", is_binding=True)], {"rows t!"}),
    ],
)
def test_statements_leave_their_subjects_pending(node, statements, expected):
    assert node.log(*statements) == expected


def test_a_statement_has_one_identity_on_all_nodes_and_keeps_it_in_a_rename(node, tmp_path):
    other = Node(tmp_path / "other")
    logged = transaction(MODIFY, OTHER)
    other.log("CREATE TABLE errant (n int)", logged, "RENAME TABLE t TO u")
    other.watch.tail.close()
    node.log(logged)
    ident = node.entry(ROWS, "t").ident
    assert other.entry(ROWS, "u").ident == ident
    node.log(MODIFY)
    assert node.entry(ROWS, "t").ident != ident


def test_an_outcome_does_not_count_for_a_later_statement(node):
    node.log(MODIFY, server_id=OTHER)
    earlier = node.watch.entries()
    node.log("RENAME TABLE parent TO mother", server_id=OTHER)
    node.watch.pending.conclude(earlier[0], "lasting", 0.0)
    assert node.entry("table", "t").state == "waiting"
    node.log(MODIFY, server_id=OTHER)
    for each in earlier:
        node.watch.pending.conclude(each, None, 0.0)
    assert {"table t", "rows t!"} <= node.log()


def test_names_are_folded_if_the_server_ignores_their_case(tmp_path):
    node = Node(tmp_path, lower_case_table_names="1")
    assert node.log("ALTER TABLE T MODIFY n int", "RENAME TABLE t TO U") >= {"rows u!"}
    node.watch.tail.close()


def test_only_own_binding_statements_hold_a_connection(node):
    node.log(transaction("CREATE TABLE s (n int)", OWN, 1), transaction(MODIFY, OTHER, 2))
    node.log(transaction("ALTER TABLE u MODIFY n int", OWN, 3))
    assert node.watch.unsettled == {3: {Subject(ROWS, "d", "u")}}


def test_the_subjects_outlast_the_agent_and_a_reset_of_the_log_but_not_a_clone(node):
    node.log(MODIFY)
    node.watch.save()
    node.restart()
    assert node.log("ALTER TABLE u MODIFY n int") >= {"rows t!", "rows u!"}
    with node.path.open("ab") as file:
        file.write(transaction("ALTER TABLE v MODIFY n int"))
    node.path.unlink()
    node.begin_file(3)
    assert node.log("ALTER TABLE w MODIFY n int") >= {"rows t!", "rows v!", "rows w!"}
    node.incarnation = "second"
    node.begin_file(3)
    assert node.log() == set()


def test_the_place_of_the_previous_release_is_taken_over(node):
    node.log(MODIFY)
    cursor = node.watch.tail.cursor
    earlier = f'{{"file": "{cursor.file}", "offset": {cursor.offset}, "is_primary": true}}'
    (node.layout.notes / watching.EARLIER_NOTE_NAME).write_text(earlier)
    node.restart()
    assert node.log("CREATE TABLE u (n int)") == {"table u"}


@pytest.mark.parametrize(
    ("server_id", "ending", "has_crashed"),
    [
        (OWN, b"", True),
        (OWN, event(events.STOP), False),
        (OWN, event(events.ROTATE, bytes(20)), False),
        (OTHER, event(events.CHECKPOINT, bytes(20)), False),
    ],
)
def test_all_definitions_are_pending_after_a_crash_as_primary(node, server_id, ending, has_crashed):
    node.log("DO 0", ending, server_id=server_id)
    node.begin_file(2)
    assert node.log() == ({"all"} if has_crashed else set())
    assert not has_crashed or node.watch.pending.entries[ALL].cause == CRASH


def test_a_log_that_recovery_has_truncated_is_not_read_again(node):
    node.log("CREATE TABLE t (n int)", server_id=OTHER)
    size = node.path.stat().st_size
    node.log("DO 0", server_id=OTHER)
    node.watch.pending.entries.clear()
    node.watch.save()
    node.restart()
    with node.path.open("r+b") as file:
        file.truncate(size)
    node.begin_file(2)
    assert node.log() == set()


def test_an_event_is_read_once_it_is_complete_wherever_the_file_ends(node):
    texts = [f"DROP TABLE t{'x' * size}" for size in (1, 70_000, 3)]
    log = b"".join(event(events.TABLE_MAP, bytes(99)) + transaction(each) for each in texts)
    tail, found = LogTail(node.layout.data, Cursor()), []
    with node.path.open("ab", buffering=0) as file:
        for start in range(0, len(log), 53):
            file.write(log[start : start + 53])
            found += [events.query_text(each.body).decode() for each in tail.read()]
    assert (found, tail.unread_bytes()) == (texts, 0)
    tail.close()


ROWS_OF_T = Subject(ROWS, "d", "t")


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, True),
        ({"entries": (Entry(subject=Subject(ROWS, "d", "u"), ident="", cause=""),)}, True),
        ({"entries": (Entry(subject=ROWS_OF_T, ident="", cause=""),)}, False),
        ({"examined": 9}, False),
        ({"epoch": 1}, False),
        ({"incarnation": "replaced"}, False),
    ],
)
def test_a_reply_passes_once_a_member_has_passed_the_check(changes, expected):
    members = (Member("b", "b1"), Member("c", "c1"))
    record = DurabilityRecord(epoch=2, primary=Member("a", "a1"), acks=1, members=members)
    fields = {"incarnation": "b1", "epoch": 2, "examined": 10, "entries": ()} | changes
    reports = {"b": Report(answers=0, doubt_count=0, **fields)}
    assert is_safe({ROWS_OF_T}, 10, record, reports) == expected
