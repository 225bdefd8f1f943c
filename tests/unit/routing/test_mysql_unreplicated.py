"""Which requests the router holds, because replicas would not reproduce their effect."""

import pytest

from primacy.routing.moving.mysql import sql_text
from primacy.routing.moving.mysql.code import reader_for
from primacy.routing.moving.mysql.unreplicated import ReplicationGuard, Review, describe_write

READER = reader_for("mariadb", 101100)
REPLICATED = [
    "CREATE TABLE t (id UUID DEFAULT UUID())",
    "INSERT INTO t VALUES ('ALTER TABLE t DISCARD TABLESPACE')",
    "SET sql_log_bin = 0; SELECT 1; SET sql_log_bin = ON; DELETE FROM t",
    "SET STATEMENT sql_log_bin = 1 FOR DELETE FROM t",
    "CREATE OR REPLACE VIEW v AS SELECT 1",
]


def passes(guard, text, reader=READER):
    return guard.lets_pass(sql_text.read(text.encode(), reader))


@pytest.mark.parametrize(
    ("text", "harmless", "hazardous"),
    [
        ("EXECUTE IMMEDIATE '{}'", "SELECT 1", "ALTER TABLE t DISCARD TABLESPACE"),
        ("CREATE PROCEDURE p() PREPARE q FROM '{}'", "DO 1", "ALTER TABLE t DISCARD TABLESPACE"),
        ("INSERT /*+ {} */ INTO t VALUES (1)", "", "SET_VAR(div_precision_increment = 9)"),
    ],
)
def test_requests_that_differ_in_a_literal_or_a_hint_share_no_hazards(text, harmless, hazardous):
    reader = reader_for("mysql", 80400)
    for _ in range(2):
        assert passes(ReplicationGuard(), text.format(harmless), reader)
        assert not passes(ReplicationGuard(), text.format(hazardous), reader)


@pytest.mark.parametrize("text", REPLICATED)
def test_a_replicated_request_passes(text):
    assert passes(ReplicationGuard(), text)


@pytest.mark.parametrize(
    "text",
    [
        "SET @@SESSION.SQL_LOG_BIN= 0; DELETE FROM t; SET sql_log_bin = 1",
        "SET STATEMENT sql_log_bin = 0 FOR INSERT INTO t VALUES (1)",
        "BEGIN NOT ATOMIC SET sql_log_bin = 0; DELETE FROM t; END",
    ],
)
def test_a_request_that_turns_the_log_off_and_writes_is_held(text):
    assert not passes(ReplicationGuard(), text)


def test_after_an_assignment_only_writes_are_held():
    guard = ReplicationGuard()
    assert passes(guard, "/*!40101 SET SQL_LOG_BIN=0 */")
    for text in ("SELECT * FROM t FOR UPDATE", "SHOW CREATE TABLE t", "OPTIMIZE TABLE t", "BEGIN"):
        assert passes(guard, text), text
    for text in ("TRUNCATE t", "CALL p()", "SET PASSWORD = 'x'", "GRANT ALL ON a.* TO b"):
        assert not passes(guard, text), text


@pytest.mark.parametrize(
    ("text", "subject"),
    [
        (b"INSERT INTO `t` VALUES ('secret')", "app.t was"),
        (b"CREATE TABLE IF NOT EXISTS shop.t (n int)", "shop.t was"),
        (b"LOAD DATA INFILE 'f' INTO TABLE t", "app.t was"),
        (b"UPDATE IGNORE t SET n = 1", "app.t was"),
        (b"GRANT UPDATE ON a.* TO b", "a session"),
        (b"INSERT t SELECT * FROM u", "a session"),
    ],
)
def test_the_written_table_is_named_where_it_is_known(text, subject):
    review = Review(sql_text.read(text, READER), None, b"\3" + text)
    assert describe_write(review, READER.syntax, b"app").startswith(subject)
