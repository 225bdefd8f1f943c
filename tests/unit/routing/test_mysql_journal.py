"""What the router knows about a MySQL session whose server cannot be asked any more."""

import pytest
from tests.unit.routing.mysql_packets import FAILURE, facts_of, moved, query, run

from primacy.routing.moving.mysql import stored_code
from primacy.routing.moving.mysql.effects import Value
from primacy.routing.moving.mysql.reading import check_reach
from primacy.routing.moving.mysql.stored_code import Inventory, Source
from primacy.routing.moving.mysql.tracker import Tracker
from primacy.routing.moving.reasons import Unmovable


def journal_of(*statements):
    journal = facts_of(*statements).journal
    return [each[1:].decode() for each in journal.commands] if journal.is_complete else None


@pytest.mark.parametrize(
    "statement",
    [
        "SELECT @a, @@sql_mode",
        "(SELECT 1) UNION (SELECT 2)",
        r"INSERT INTO t VALUES ('it\'s; SET @a := GET_LOCK()', @b) /* temporary; use x */",
        "/* comment */ COMMIT",
        "CREATE TABLE t (n int)",
        "CALL p()",
        "SET TRANSACTION READ ONLY; START TRANSACTION",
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
        "SET @@SESSION.sql_mode = CONCAT(CONCAT(@@sql_mode, ',A'), ',B'), @tenant := 'é'",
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
        *("DO `get_lock`('a', 0)", "CREATE TEMPORARY TABLE t (n int)", "CALL p(@a)"),
        *("SET insert_id = 1", "SET novelty = 1", "SET @a = NOW()", "SET @a = @b"),
        *("SET @a = CURRENT_DATE", "SET GLOBAL a = 1", "SET @@global.a = 1", "SET PASSWORD = 'x'"),
        *("SET old = 1, GLOBAL old = 2", "SET ROLE r"),
        *("BEGIN NOT ATOMIC SET time_zone = 'a'; END", "LOAD DATA INFILE 'f' INTO TABLE t (@a)"),
        *("EXECUTE IMMEDIATE @a", "a: LOOP DO 1; END LOOP", "NOVEL STATEMENT"),
    ],
)
def test_anything_else_makes_the_state_unknown(statement):
    assert journal_of("SET @a = 1", statement, "SET @b = 1") is None


def test_a_setting_replaces_its_former_value_unless_another_depended_on_it():
    assert journal_of(*(f"SET @a = {n}" for n in range(500))) == ["SET @a = 499"]
    assert journal_of("SET NAMES a", "SET old = 1", "SET NAMES c") == ["SET old = 1", "SET NAMES c"]
    for kept in (
        ["SET NAMES a", "SET @b = 'b'", "SET NAMES c"],
        ["SET sql_mode = 'A'", "SET sql_mode = CONCAT(@@sql_mode, ',B')"],
    ):
        assert journal_of(*kept) == kept
    assert journal_of(*(f"SET @a{n} = 1" for n in range(101))) is None


def test_a_failed_setting_makes_the_state_unknown():
    tracker = Tracker()
    tracker.from_client(query("SET time_zone = 1"))
    tracker.from_server(FAILURE)
    assert not tracker.commands.facts.journal.is_complete


def inventory_of(*objects, unknown=frozenset()):
    """Each object is its kind, its name or table, and its body."""
    sources = (
        Source(k, b"a", n.encode(), n.encode(), b"", body.encode()) for k, n, body in objects
    )
    code = stored_code.relevant((stored_code.code_of(each, "mariadb") for each in sources), unknown)
    return Inventory(code, unknown)


@pytest.mark.parametrize(
    ("kind", "body", "leaves_state"),
    [
        ("TRIGGER", "SET NEW.author = @user, NEW.time_zone = 1", False),
        ("TRIGGER", "INSERT INTO log SET timestamp = 1, who = @a, what = 'SET @a = 1'", False),
        ("FUNCTION", "BEGIN DECLARE n int; /* EXECUTE a */ SET n = 1; RETURN n; END", False),
        ("FUNCTION", "RETURN @`a b` := 1", True),
        ("TRIGGER", "SELECT 1, 2 INTO n, @a", True),
        ("FUNCTION", "IF 1 THEN SET n = 1, TIME_ZONE = 'UTC'; END IF", True),
        ("VIEW", "select get_lock('a',0)", True),
        ("PROCEDURE", "SET TRANSACTION READ ONLY", True),
        ("PROCEDURE", "BEGIN EXECUTE IMMEDIATE text; END", True),
        ("PACKAGE BODY", "AS /* */ FUNCTION f RETURN int AS BEGIN RETURN 1; END; END", False),
        ("PACKAGE BODY", "IS n int; PROCEDURE p AS BEGIN n := 1; END; END", True),
        ("PACKAGE BODY", "DECLARE n int; PROCEDURE p() SET n = 1; END", True),
    ],
)
def test_stored_code_that_can_change_a_session_is_found(kind, body, leaves_state):
    assert bool(inventory_of((kind, "b", body)).code) is leaves_state


@pytest.mark.parametrize(
    ("statement", "reached"),
    [
        ("SELECT marks, 'marks()', inner_one FROM a.audited FOR UPDATE", ""),
        ("UPDATE other.audited SET n = 1", ""),
        ("CREATE FUNCTION a.f() RETURNS int RETURN marks()", ""),
        ("DELETE FROM a.audited", "audited inner_one"),
        ("SELECT * FROM a.shown", "shown marks"),
        ("SELECT `a`.`MARKS` /* */ ()", "marks"),
        ("EXECUTE computed", "audited inner_one shown marks"),
    ],
)
def test_a_session_reaches_only_the_code_that_it_can_have_run(statement, reached):
    inventory = inventory_of(
        ("TRIGGER", "audited", "CALL inner_one()"),
        ("PROCEDURE", "inner_one", "SET @a = 1"),
        ("VIEW", "shown", "select marks()"),
        ("FUNCTION", "marks", "RETURN @b := 1"),
    )
    code = inventory.reach(facts_of(statement).possible).code
    assert {each.label.partition(".")[2] for each in code} == set(reached.split())


def test_computed_sql_reaches_no_procedure_if_the_server_has_counted_no_further_call():
    inventory = inventory_of(
        ("PROCEDURE", "computes", "EXECUTE IMMEDIATE text"),
        ("PROCEDURE", "unlogged", "SET sql_log_bin = 0"),
        ("FUNCTION", "marks", "RETURN @b := 1"),
    )
    facts = facts_of("CALL a.computes()")
    reach = inventory.reach(facts.possible)
    assert (facts.explained[b"call_procedure"], reach.possible.settings) == (1, {b"sql_log_bin"})
    labels = {each.label for each in reach.without_indirect_calls().code}
    assert labels == {"the procedure a.computes", "the function a.marks"}


@pytest.mark.parametrize(
    ("body", "asked"),
    [
        ("SELECT FOUND_ROWS()", "FOUND_ROWS()"),
        ("INSERT INTO lines VALUES (LAST_INSERT_ID())", "LAST_INSERT_ID()"),
        ("BEGIN SELECT 1; CALL last_key(); END", "LAST_INSERT_ID()"),
        ("BEGIN INSERT INTO t VALUES (); SELECT LAST_INSERT_ID(); END", None),
        ("BEGIN SELECT SQL_CALC_FOUND_ROWS 1; SELECT FOUND_ROWS(); END", None),
    ],
)
def test_stored_code_cannot_read_a_value_that_has_stayed_behind(body, asked):
    inventory = inventory_of(
        ("PROCEDURE", "p", body), ("PROCEDURE", "last_key", "SELECT @@last_insert_id")
    )
    tracker = moved(Value.FOUND_ROWS, Value.INSERT_ID)
    tracker.commands.previous.on_inventory(inventory)
    obstacle = run(tracker, "CALL a.p()").obstacle
    assert obstacle is None if asked is None else asked in str(obstacle)


@pytest.mark.parametrize("statement", ["SELECT novelty(1)", "SELECT a.wraps()"])
def test_a_function_that_the_catalog_lacks_ends_the_session(statement):
    inventory = inventory_of(
        ("FUNCTION", "wraps", "RETURN novelty(1)"), unknown=frozenset([b"novelty("])
    )
    check_reach(inventory.reach(facts_of("SELECT novelty FROM a.t").possible))
    with pytest.raises(Unmovable, match="novelty"):
        check_reach(inventory.reach(facts_of(statement).possible))
