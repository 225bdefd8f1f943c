"""What the router concludes from the packets of a MySQL session."""

import pytest
from tests.unit.routing.mysql_packets import FAILURE, OK, facts_of, moved, query, run

from primacy.routing.moving.mysql.commands import ConfirmSequences, PrepareAgain, TranslateKill
from primacy.routing.moving.mysql.effects import Name, Trait, Value
from primacy.routing.moving.mysql.facts import Origin
from primacy.routing.moving.mysql.packets import Command, command, packet
from primacy.routing.moving.mysql.previous import Expected
from primacy.routing.moving.mysql.tracker import KEPT_BYTES_MAX, Tracker
from primacy.routing.moving.reasons import Alarm, Unmovable


def prepare(tracker, text, number=5):
    tracker.from_client(command(Command.PREPARE, text))
    first = b"\0" + bytes([number]) + b"\0\0\0\0\0\1\0\0\0\0"
    tracker.from_server(packet(1, first) + packet(2, b"\xfe\0\0\2\0"))
    return tracker.commands.facts.statements.by_id[number]


def execute(number, types):
    return command(Command.EXECUTE, bytes([number]) + bytes(9) + types + b"\7")


@pytest.mark.parametrize(
    "statement",
    [
        r"INSERT INTO t VALUES ('It\'s from @josé', 'step one; set timestamp = now')",
        'SELECT row_count, error_count, "GET_LOCK(1); USE a" FROM t -- @a := 1',
        "SELECT 1.5 /* ; CREATE TEMPORARY TABLE t */, `a;'b`, 0xAB, execute FROM t # '",
        "UPDATE t SET timestamp = 1, time_zone = @a WHERE sql_mode = 2",
        "/*!80000 SET @a = 1 */ SELECT 1",
    ],
)
def test_data_comments_and_column_names_are_no_state(statement):
    tracker = run(moved(*Value), statement)
    assert tracker.alarm is None
    assert tracker.commands.previous.last.is_ordinary


def test_a_second_byte_of_gbk_is_no_backslash():
    facts = facts_of("SET NAMES gbk", b"SELECT '\xbf\\', @a := 1, '\xbf\\'")
    assert facts.possible.variables == {b"a"}


@pytest.mark.parametrize("size", [997, 65536])
def test_a_long_statement_is_read_across_its_parts(size):
    data = rb"\'; SET @a := GET_LOCK(\\" * (KEPT_BYTES_MAX // 20)
    text = b"INSERT INTO t VALUES ('%b', 0x%b /* %b */, @b := late())" % (data, b"F" * 9999, data)
    tracker, sent = Tracker(), query(text)
    parts = (sent[start : start + size] for start in range(0, len(sent), size))
    assert b"".join(map(tracker.from_client, parts)) == sent
    possible = tracker.commands.facts.possible
    assert (possible.variables, possible.traits) == ({b"b"}, {Trait.WRITES})
    assert b"late(" in possible.names


@pytest.mark.parametrize(
    ("statements", "chosen"),
    [
        (["SET a = 1, GLOBAL b = 2, c = 3, @@session.d = 4, @e = (SELECT 1, f = 2)"], "a d"),
        (["/*!40101 SET @@`Sql_Mode` := '' */", "SET a = 1", "SET a = DEFAULT"], "sql_mode"),
        (
            ["SET SESSION TRANSACTION READ ONLY", "SET TRANSACTION ISOLATION LEVEL X"],
            "tx_read_only",
        ),
        (
            ["SET STATEMENT a = 1 FOR SELECT 1", "CREATE PROCEDURE p() BEGIN DO 1; SET b = 1; END"],
            "",
        ),
        (["PREPARE p FROM 'SET a = ?'", "PREPARE q FROM 'SET b = 1'", "EXECUTE p USING @v"], "a"),
    ],
)
def test_the_variables_that_a_session_has_chosen_are_known(statements, chosen):
    assert facts_of(*statements).chosen == set(chosen.encode().split())


def test_a_variable_that_the_catalog_lacks_ends_the_session_only_if_the_server_has_it():
    tracker = Tracker()
    tracker.from_client(query("SET novelty = 1"))
    tracker.from_server(FAILURE)
    tracker.commands.facts.check_movable()
    with pytest.raises(Unmovable, match="novelty, which is not known"):
        run(tracker, "SET novelty = 1").commands.facts.check_movable()


@pytest.mark.parametrize(
    ("taking", "releasing"),
    [
        ("LOCK TABLES t READ", "BEGIN"),
        ("FLUSH TABLES WITH READ LOCK", "UNLOCK TABLES"),
        ("LOCK INSTANCE FOR BACKUP", "UNLOCK INSTANCE"),
        ("BACKUP STAGE START", "BACKUP STAGE END"),
        ("HANDLER a.t OPEN AS h", "HANDLER h CLOSE"),
    ],
)
def test_a_drain_serves_a_session_until_it_releases_what_it_holds(taking, releasing):
    tracker = run(Tracker(), taking)
    assert tracker.is_follow_up(query("SELECT 1"))
    with pytest.raises(Unmovable, match="it holds"):
        tracker.commands.facts.check_movable()
    run(tracker, releasing).commands.facts.check_movable()
    assert not tracker.is_follow_up(query("SELECT 1"))


@pytest.mark.parametrize(
    ("statements", "is_lost"),
    [
        (["DO 1", "SELECT FOUND_ROWS ()"], True),
        (["SELECT SQL_CALC_FOUND_ROWS 1; SELECT FOUND_ROWS()"], False),
        (["SELECT 1", "SELECT @@session.last_gtid"], True),
        (["INSERT INTO t VALUES ()", "SELECT @@last_gtid, ROW_COUNT()"], False),
        (["SELECT EXTRACT(YEAR FROM NOW())", "SHOW WARNINGS"], True),
        (["SELECT n FROM t", "SHOW COUNT(*) WARNINGS"], False),
    ],
)
def test_a_value_of_the_former_server_is_not_answered_by_the_new_one(statements, is_lost):
    assert run(moved(*Value), *statements).alarm is (Alarm.LEFT_BEHIND if is_lost else None)


@pytest.mark.parametrize(
    ("insert_id", "alarm"), [(0, Alarm.LEFT_BEHIND), (7, None), (72, Alarm.LEFT_BEHIND)]
)
def test_the_insert_id_is_known_again_after_the_next_one(insert_id, alarm):
    tracker = moved(Value.INSERT_ID)
    tracker.from_client(query("INSERT IGNORE INTO t VALUES (72)"))
    tracker.from_server(OK[:5] + b"\1" + bytes([insert_id]) + OK[7:])
    assert run(tracker, "SELECT LAST_INSERT_ID()").alarm is alarm


def test_each_sequence_has_its_own_previous_value():
    tracker = run(moved(), "USE a", "SELECT NEXTVAL(items)", "SELECT LASTVAL(a.items)")
    assert tracker.errand is None
    assert run(tracker, "SELECT orders.currval").errand == ConfirmSequences({Name(b"a", b"orders")})


def test_a_sequence_counts_as_unused_only_if_it_was_so_on_every_server():
    tracker, (items, orders) = run(Tracker(), "USE a"), (Name(b"a", n) for n in (b"i", b"o"))
    for unused in ({items}, {items, orders}):
        tracker.commands.previous.on_departure((), unused)
        tracker.on_new_server()
    assert run(tracker, "SELECT LASTVAL(i)").errand is None
    assert run(tracker, "SELECT LASTVAL(o)").errand == ConfirmSequences({orders})


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("SELECT SQL_CALC_FOUND_ROWS 1", Expected.ANNOUNCED),
        ("SELECT NEXT VALUE FOR s", Expected.ANNOUNCED),
        ("INSERT INTO t VALUES ()", Expected.POSSIBLY),
        ("SELECT 'SQL_CALC_FOUND_ROWS'", Expected.NO),
    ],
)
def test_a_statement_announces_the_question_that_follows_it(statement, expected):
    tracker = run(Tracker(), statement)
    assert tracker.commands.previous.expected(has_sequences=False) is expected
    assert tracker.is_follow_up(query("SELECT FOUND_ROWS()"))


def test_a_moved_statement_is_prepared_at_its_next_use_and_gets_its_types():
    tracker = Tracker()
    statement = prepare(tracker, b"DO ?")
    tracker.from_client(execute(5, b"\1\1\0"))
    tracker.from_server(OK)
    statement.server_id, request = 0, execute(5, b"\0")
    moved(tracker=tracker).commands.facts.statements.postponed.add(statement)
    assert tracker.from_client(request[:6]) + tracker.from_client(request[6:]) == b""
    assert tracker.errand == PrepareAgain((statement,), is_answered=True)
    assert tracker.held_bytes == len(request) - 6
    statement.server_id, statement.lacks_types = 9, True
    assert tracker.from_client(request[6:]) == execute(9, b"\1\1\0")
    assert tracker.from_client(request) == execute(9, b"\0")


def test_a_statement_keeps_the_context_in_which_it_was_prepared():
    tracker = run(Tracker(), "USE a", "SET sql_mode = CONCAT(@@sql_mode, ',ANSI')")
    statement, statements = prepare(tracker, b"DO ?"), tracker.commands.facts.statements
    run(tracker, "USE a", "SET time_zone = '+01:00'")
    assert statements.context == statement.context
    assert b"CONCAT ( @@global.sql_mode , ',ANSI' )" in dict(statement.context.clauses)[b"sql_mode"]
    run(tracker, "SET sql_mode = @saved")
    assert (statement.context.is_known, statements.context.is_known) == (True, False)


def test_the_id_of_a_kill_is_translated():
    tracker = run(Tracker(), "/* 1 */ KILL /*!50000 QUERY */ 77;")
    assert tracker.errand == TranslateKill(77)
    tracker.commands.kill_targets[77] = 1234
    assert tracker.from_client(query("KILL QUERY 77;")) == query("KILL SOFT QUERY 1234;")


@pytest.mark.parametrize(
    ("sent", "passed_on"),
    [
        ("kill hard query id 5", "kill SOFT query id 5"),
        ("KILL SOFT USER app", "KILL SOFT USER app"),
        ("/*!50000 KILL*/ /* HARD */ @id", "/*!50000 KILL SOFT*/ /* HARD */ @id"),
        ("KILL /*M!100000 HARD */(1 + 1)", "KILL /*M!100000 SOFT */(1 + 1)"),
        (
            "SELECT t.kill, ';KILL 1'; KILL 1; KILL 2",
            "SELECT t.kill, ';KILL 1'; KILL SOFT 1; KILL SOFT 2",
        ),
        ("SET STATEMENT sql_mode = '' FOR KILL 1", "SET STATEMENT sql_mode = '' FOR KILL SOFT 1"),
        ("IF @kill THEN KILL QUERY 1; END IF", "IF @kill THEN KILL SOFT QUERY 1; END IF"),
        ("BEGIN NOT ATOMIC KILL 1; END", "BEGIN NOT ATOMIC KILL SOFT 1; END"),
        ("CREATE PROCEDURE p() BEGIN DO 1; KILL 1; END", None),
        ("INSERT t SELECT 1 AS [it's], '; KILL 5'", None),
    ],
)
def test_every_kill_of_a_mariadb_client_is_soft(sent, passed_on):
    for kind in (Command.QUERY, Command.PREPARE):
        expected = command(kind, (passed_on or sent).encode())
        assert Tracker().from_client(command(kind, sent.encode())) == expected


@pytest.mark.parametrize(("engine", "text"), [("mariadb", "KILL SOFT 7"), ("mysql", "KILL 7")])
def test_kill_command_of_the_protocol_is_soft_where_the_server_allows_it(engine, text):
    tracker = Tracker()
    tracker.commands.begin(Origin(engine=engine), tracker.commands.status)
    tracker.commands.kill_targets[7] = 7
    assert tracker.from_client(command(Command.KILL, b"\7\0\0\0")) == query(text)


def test_only_a_write_without_the_binary_log_can_be_lost():
    quiet = ("SET sql_log_bin = 0", "SELECT 1", "SET sql_log_bin = ON", "DELETE FROM t")
    assert not facts_of(*quiet).has_unlogged_writes
    assert facts_of("SET sql_log_bin = 0; DELETE FROM t; SET sql_log_bin = 1").has_unlogged_writes
