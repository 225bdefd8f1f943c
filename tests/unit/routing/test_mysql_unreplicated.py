"""Which requests the router holds, because replicas would not reproduce their effect."""

import random

import pytest

from primacy.routing.moving.mysql import sql_text
from primacy.routing.moving.mysql.code import reader_for
from primacy.routing.moving.mysql.refusals.unreplicated import (
    ReplicationGuard,
    Review,
    describe_write,
)
from primacy.sqlwire.volatile_defaults import tables_with_volatile_defaults

READER = reader_for("mariadb", 101100)
VOLATILE = {
    "ALTER TABLE users ADD public_id UUID NOT NULL DEFAULT UUID()": "users",
    "alter online table if exists a.`b``c` wait 1 add column x int default (1 + rand ())": "a.b`c",
    "ALTER TABLE t ADD (a int DEFAULT 1, b decimal(9, 0) DEFAULT NEXT VALUE FOR s)": "t",
    "ALTER TABLE t ADD c text, ALTER COLUMN `C` SET DEFAULT (uuid())": "t",
    "DO 1; ALTER TABLE t DROP b, ADD IF NOT EXISTS c text /*! DEFAULT @@hostname */": "t",
    "SET STATEMENT lock_wait_timeout = 1 FOR ALTER TABLE t ADD c text DEFAULT CURRENT_USER": "t",
    "BEGIN NOT ATOMIC ALTER TABLE t ADD c text DEFAULT SYS_GUID(); END": "t",
}
REPLICATED = [
    "CREATE TABLE t (id UUID DEFAULT UUID())",
    "ALTER TABLE t ADD c text, ALTER d SET DEFAULT UUID(), MODIFY e text DEFAULT UUID()",
    "ALTER TABLE t ADD uuid UUID DEFAULT NULL COMMENT 'DEFAULT UUID()' AFTER nextval",
    "ALTER TABLE t ADD at timestamp DEFAULT NOW(), ADD KEY uuid (uuid(8))",
    "ALTER TABLE t ADD owner int DEFAULT 0 REFERENCES user(id)",
    "INSERT INTO t VALUES ('ALTER TABLE t ADD c text DEFAULT UUID()')",
    "CREATE PROCEDURE p() ALTER TABLE t ADD c text DEFAULT UUID()",
    "SET sql_log_bin = 0; SELECT 1; SET sql_log_bin = ON; DELETE FROM t",
    "SET STATEMENT sql_log_bin = 1 FOR DELETE FROM t",
    "CREATE TABLE t SELECT REPLACE(a, 'CREATE OR REPLACE TABLE', ' SELECT ') FROM u",
    "CREATE OR REPLACE TEMPORARY TABLE t SELECT 1",
    "CREATE OR REPLACE VIEW v AS SELECT 1",
    "CREATE OR REPLACE TABLE t (`select` int COMMENT ' SELECT '); SELECT 1",
    "CREATE OR REPLACE TABLE t (a int) PARTITION BY LIST (a) (PARTITION p VALUES IN (1))",
]
REPLACING = [
    "create or replace table t select*from u",
    "CREATE /* */ OR REPLACE TABLE a.t (KEY (n)) AS (WITH c AS (SELECT 1 n) SELECT n FROM c)",
    "DO 1; CREATE /*M! OR REPLACE */ TABLE t VALUES (1), (2)",
    "SET STATEMENT lock_wait_timeout = 1 FOR CREATE OR REPLACE TABLE t SELECT 1",
    "BEGIN NOT ATOMIC CREATE OR REPLACE TABLE t SELECT 1; END",
]


def passes(guard, text):
    return guard.lets_pass(sql_text.read(text.encode(), READER))


@pytest.mark.parametrize(("text", "table"), VOLATILE.items())
def test_an_added_column_with_a_volatile_default_is_found(text, table):
    assert list(map(str, tables_with_volatile_defaults(text, "mariadb"))) == [table]
    assert not passes(ReplicationGuard(), text)
    assert not passes(ReplicationGuard(), f"EXECUTE IMMEDIATE '{text}'")


@pytest.mark.parametrize("text", REPLACING)
def test_replacing_a_table_with_the_rows_of_a_query_is_held(text):
    assert not passes(ReplicationGuard(), text)
    assert not passes(ReplicationGuard(), f"EXECUTE IMMEDIATE '{text}'")


@pytest.mark.parametrize("text", REPLICATED)
def test_a_replicated_request_passes(text):
    assert passes(ReplicationGuard(), text)


def test_no_other_text_hides_a_later_statement_or_is_read_inside_a_string():
    rng = random.Random(1)
    words = "ALTER TABLE ADD DEFAULT UUID ( ) , . ; IF COLUMN `a` @ t".split()  # noqa: SIM905 - easier to read.
    for _ in range(1000):
        noise = "ALTER TABLE " + " ".join(rng.choices(words, k=rng.randrange(12)))
        text = f"{noise}; ALTER TABLE last ADD c text DEFAULT UUID(); SELECT '{noise}'"
        assert tables_with_volatile_defaults(text, "mariadb")[-1].name == "last"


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
