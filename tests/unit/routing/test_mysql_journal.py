"""What the router knows about a MySQL session whose server cannot be asked any more."""

import pytest
from tests.unit.routing.test_mysql_tracker import OK, run

from primacy.routing.moving.mysql.packets import Command, command, packet
from primacy.routing.moving.mysql.stored_code import StoredCode, analyse
from primacy.routing.moving.mysql.tracker import Tracker
from primacy.routing.moving.reasons import Alarm


def journal_of(*statements):
    tracker = Tracker(int)
    run(tracker, *statements)
    journal = tracker.journal
    return [each[1:].decode() for each in journal.commands] if journal.is_complete else None


@pytest.mark.parametrize(
    "statement",
    [
        "SELECT @a, @@sql_mode",
        "(SELECT 1) UNION (SELECT 2)",
        r"INSERT INTO t VALUES ('it\'s; SET @a := GET_LOCK()', @b) /* temporary; use x */",
        "/* comment */ COMMIT",
        "CREATE TABLE t (n int)",
    ],
)
def test_ordinary_statements_leave_the_state_known(statement):
    assert journal_of(statement) == []


@pytest.mark.parametrize(
    "statement",
    [
        "SET NAMES 'utf8mb4' COLLATE 'utf8mb4_bin'",
        "SET AUTOCOMMIT = 0",
        "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
        "SET @@SESSION.sql_mode = CONCAT(CONCAT(@@sql_mode, ',A'), ',B'), @tenant := 'é';",
        "USE `my db`",
        "/* app */ SET @a = 1 /* trace */",
    ],
)
def test_plain_settings_are_repeated(statement):
    assert journal_of(statement) == [statement]


@pytest.mark.parametrize(
    "statement",
    [
        *("SELECT @a := 1", "SELECT 1 INTO /* c */ @a", "SELECT 1 /*!50000 INTO @a */"),
        *("DO `get_lock`('a', 0)", "CREATE TEMPORARY TABLE t (n int)", "CALL p()"),
        *("SELECT 1; SET @a = 1", "SET @a = 1; DELETE FROM t", "SET @a = NOW()", "SET @a = @b"),
        *("SET @a = CURRENT_DATE", "SET GLOBAL a = 1", "SET @@global.a = 1", "SET PASSWORD = 'x'"),
        *("SET a = 1, GLOBAL b = 2", "SET @@tx_isolation = 'SERIALIZABLE'", "SET ROLE r"),
        *("BEGIN NOT ATOMIC SET time_zone = 'a'; END", "LOAD DATA INFILE 'f' INTO TABLE t (@a)"),
        *("EXECUTE IMMEDIATE 'DO 1'", "XA START 'x'", "a: LOOP", "HANDLER t OPEN"),
        "LOCK INSTANCE FOR BACKUP",
    ],
)
def test_anything_else_makes_the_state_unknown(statement):
    assert journal_of("SET a = 1", statement, "SET b = 1") is None


def test_a_setting_replaces_its_former_value_unless_another_depended_on_it():
    assert journal_of(*(f"SET @a = {n}" for n in range(500))) == ["SET @a = 499"]
    assert journal_of("SET NAMES a", "SET b = 1", "SET NAMES c") == ["SET b = 1", "SET NAMES c"]
    for kept in (
        ["SET NAMES a", "SET @b = 'b'", "SET NAMES c"],
        ["SET sql_mode = 'A'", "SET sql_mode = CONCAT(@@sql_mode, ',B')"],
    ):
        assert journal_of(*kept) == kept
    assert journal_of(*(f"SET @a{n} = 1" for n in range(101))) is None


@pytest.mark.parametrize(("text", "is_known"), [(b"DO 1", True), (b"DO @a := 1", False)])
def test_a_prepared_statement_still_counts_after_the_state_was_read(text, is_known):
    tracker = Tracker(int)
    run(tracker, "CALL p()")
    tracker.from_client(command(Command.PREPARE, text))
    tracker.from_server(packet(1, b"\0\5" + bytes(10)))
    tracker.on_state_read()
    assert tracker.journal.is_complete is is_known


@pytest.mark.parametrize(
    ("statement", "has_only_variables"),
    [
        *((each, True) for each in ("SELECT 1 INTO @a", "SET @a = NOW()", "SET @a = 'temporary'")),
        *((each, False) for each in ("CALL p()", "SET @a = GET_LOCK('a', 0)", "DO 1; CALL p()")),
    ],
)
def test_a_session_with_unknown_variables_can_still_leave_early(statement, has_only_variables):
    tracker = Tracker(int)
    run(tracker, "DO @b := 1", statement, "SELECT 1")
    assert tracker.journal.has_only_variables is has_only_variables


@pytest.mark.parametrize(
    ("between", "alarm"),
    [
        *((each, Alarm.LEFT_BEHIND) for each in (b"", b"COMMIT", b"SELECT 1")),
        *((each, None) for each in (b"SELECT n FROM t", b"UPDATE t SET n = 1")),
    ],
)
@pytest.mark.parametrize("is_before_move", [True, False])
def test_warnings_last_until_a_statement_uses_a_table(between, alarm, is_before_move):
    tracker = Tracker(int)
    tracker.from_client(command(Command.QUERY, b"INSERT IGNORE INTO t VALUES ('long')"))
    tracker.from_server(OK[:-2] + b"\1\0")
    assert tracker.expects_follow_up
    assert tracker.is_follow_up(command(Command.PING))
    if not is_before_move:
        tracker.on_new_server()
    tracker.from_client(command(Command.QUERY, between) if between else command(Command.PING))
    tracker.from_server(OK)
    if is_before_move:
        tracker.on_new_server()
    tracker.from_client(command(Command.QUERY, b"SHOW WARNINGS"))
    assert tracker.alarm is alarm


def test_a_failed_setting_makes_the_state_unknown():
    tracker = Tracker(int)
    tracker.from_client(command(Command.QUERY, b"SET a = 1"))
    tracker.from_server(packet(1, b"\xff\xa9\x04#HY000no"))
    assert not tracker.journal.is_complete


@pytest.mark.parametrize(
    ("insert_id", "alarm"), [(0, Alarm.LEFT_BEHIND), (7, None), (72, Alarm.LEFT_BEHIND)]
)
def test_the_insert_id_is_known_again_after_the_next_one(insert_id, alarm):
    tracker = Tracker(int)
    tracker.has_lost_insert_id = True
    tracker.from_client(command(Command.QUERY, b"INSERT IGNORE INTO t VALUES (72)"))
    tracker.from_server(OK[:6] + bytes([insert_id]) + OK[7:])
    run(tracker, "SELECT LAST_INSERT_ID()")
    assert tracker.alarm is alarm


@pytest.mark.parametrize(
    ("kind", "body", "fields"),
    [
        ("TRIGGER", "SET NEW.author = @user, NEW.time_zone = 1", ""),
        ("FUNCTION", "BEGIN DECLARE n int; SET n = 1; RETURN n; END", ""),
        ("FUNCTION", "RETURN @`a b` := 1", "stateful assigning"),
        ("TRIGGER", "SELECT 1, 2 INTO n, @a", "stateful assigning"),
        ("TRIGGER", "CALL p()", "stateful assigning"),
        ("FUNCTION", "SET n = 1, TIME_ZONE = 'UTC'", "stateful"),
        ("VIEW", "select get_lock('a',0)", "stateful"),
        ("PROCEDURE", "SET @a = 1; SET TRANSACTION READ ONLY; START TRANSACTION", ""),
        ("PROCEDURE", "SET TRANSACTION READ ONLY", "transactional"),
        ("PACKAGE", "AS FUNCTION f RETURN int; END", "stateful"),
        ("PACKAGE BODY", "AS /* */ FUNCTION f RETURN int AS BEGIN RETURN 1; END; END", "stateful"),
        ("PACKAGE BODY", "IS n int; PROCEDURE p AS BEGIN n := 1; END; END", "stateful package"),
        ("PACKAGE BODY", "DECLARE n int; PROCEDURE p() SET n = 1; END", "stateful package"),
    ],
)
def test_stored_code_that_can_change_a_session_is_found(kind, body, fields):
    expected = StoredCode(**dict.fromkeys(fields.split(), f"the {kind.lower()} a.b"))
    assert analyse([(kind, "a.b", body.encode())], {b"time_zone"}) == expected
