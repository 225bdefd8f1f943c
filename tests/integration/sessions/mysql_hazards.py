"""Statements that replicas would not reproduce, each with the steps that its refusal advises."""

from typing import NamedTuple


class Case(NamedTuple):
    before: list[str]
    refused: str
    says: str
    advised: list[str]
    question: str = "SHOW TABLES"
    """Every node must answer it alike afterwards."""
    only_on: str = ""


KEYLESS = ["CREATE TABLE t (n int, name text)", "INSERT INTO t VALUES (NULL, 'a'), (NULL, 'b')"]
SWAP = ["RENAME TABLE t TO old, new TO t", "DROP TABLE old"]
BANDS = ["CREATE TABLE t (id int PRIMARY KEY, name text)", "INSERT INTO t VALUES (1, 'The Who')"]
INDEX = "CREATE FULLTEXT INDEX words ON t (name)"
STOP_WORDS = "SET innodb_ft_enable_stopword = {}"
SEARCH = "SELECT id FROM t WHERE MATCH (name) AGAINST ('who')"
WEEK = "ALTER TABLE t ADD week int DEFAULT (WEEK('2021-01-02'))"
WEEKLY = "CREATE TABLE t (id int PRIMARY KEY, day date, week int DEFAULT (WEEK(day)))"
WEEKLY_VIEW = "CREATE SQL SECURITY INVOKER VIEW v AS SELECT WEEK('2021-01-02') AS week"
FRACTIONS = "CREATE UNIQUE INDEX fractions ON t ((1 / id))"
PARTITIONED = "CREATE TABLE t (id int PRIMARY KEY) PARTITION BY HASH (id) PARTITIONS 2"
PLACES = "CREATE TABLE t (id int {}, spot point NOT NULL, SPATIAL INDEX (spot))"
TWO_PLACES = ["INSERT INTO t VALUES (1, POINT(1, 1)), (2, POINT(2, 2))", "DELETE FROM t LIMIT 1"]
XA_WRITE = ["XA START 'x'", "UPDATE t SET n = LENGTH(name)", "XA END 'x'"]
READ_COMMITTED = "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED"
ROWS = "SELECT * FROM t ORDER BY 1, 2"

CASES = {
    "added-numbers": Case(
        KEYLESS,
        "ALTER TABLE t ADD id int AUTO_INCREMENT PRIMARY KEY",
        "t has no primary key",
        [
            "CREATE TABLE new (n int, name text, id int AUTO_INCREMENT PRIMARY KEY)",
            "INSERT INTO new (n, name) SELECT * FROM t",
            *SWAP,
        ],
        ROWS,
    ),
    "filled-numbers": Case(
        KEYLESS,
        "ALTER TABLE t CHANGE n n serial",
        "swap the two",
        ["CREATE TABLE new (n serial, name text)", "INSERT INTO new SELECT * FROM t", *SWAP],
        ROWS,
    ),
    "dropped-duplicates": Case(
        [*KEYLESS, "UPDATE t SET n = 1"],
        "ALTER IGNORE TABLE t ADD UNIQUE (n)",
        "swap the two",
        [
            "CREATE TABLE new (n int UNIQUE, name text)",
            "INSERT IGNORE INTO new SELECT * FROM t",
            *SWAP,
        ],
        ROWS,
        "mariadb",
    ),
    "renamed-temporary": Case(
        [*BANDS, "CREATE TEMPORARY TABLE t (id int)"],
        "RENAME TABLE t TO other",
        "t is a temporary table",
        ["ALTER TABLE t RENAME TO other"],
        only_on="mariadb",
    ),
    "like-temporary": Case(
        ["CREATE TEMPORARY TABLE model (name text) COLLATE utf8mb4_bin"],
        "CREATE TABLE t LIKE model",
        "write its definition out",
        ["CREATE TABLE t (name text) COLLATE utf8mb4_bin"],
        "SHOW FULL COLUMNS FROM t",
    ),
    "stop-words": Case(
        [*BANDS, STOP_WORDS.format("OFF")],
        INDEX,
        "SET innodb_ft_enable_stopword = DEFAULT",
        [STOP_WORDS.format("DEFAULT"), INDEX],
        SEARCH,
    ),
    "stop-words-in-a-rebuild": Case(
        [*BANDS, INDEX, "SET @off = 0", STOP_WORDS.format("@off")],
        "OPTIMIZE TABLE t",
        "SET innodb_ft_enable_stopword = DEFAULT",
        [STOP_WORDS.format("DEFAULT"), "OPTIMIZE TABLE t"],
        SEARCH,
    ),
    "weeks": Case(
        [*BANDS, "SET default_week_format = 3"],
        WEEK,
        "SET default_week_format = DEFAULT",
        ["SET default_week_format = DEFAULT", WEEK],
        ROWS,
    ),
    "weeks-in-a-new-table": Case(
        ["SET default_week_format = 3"],
        WEEKLY,
        "SET default_week_format = DEFAULT",
        ["SET default_week_format = DEFAULT", WEEKLY],
        "SHOW CREATE TABLE t",
        "mysql",
    ),
    "weeks-in-a-view": Case(
        ["SET default_week_format = 3"],
        WEEKLY_VIEW,
        "SET default_week_format = DEFAULT",
        ["SET default_week_format = DEFAULT", WEEKLY_VIEW],
        "SELECT * FROM v",
        "mysql",
    ),
    "indexed-division": Case(
        [*BANDS, "SET div_precision_increment = 9"],
        FRACTIONS,
        "SET div_precision_increment = DEFAULT",
        ["SET div_precision_increment = DEFAULT", FRACTIONS],
        "SHOW EXTENDED COLUMNS FROM t",
        "mysql",
    ),
    "partitions": Case(
        ["SET default_storage_engine = MyISAM"],
        PARTITIONED,
        "SET default_storage_engine = DEFAULT",
        ["SET default_storage_engine = DEFAULT", PARTITIONED],
        "SHOW CREATE TABLE t",
    ),
    "spatial-index": Case(
        [],
        PLACES.format(""),
        "Give t a primary key",
        [PLACES.format("PRIMARY KEY"), *TWO_PLACES],
        ROWS,
        "mariadb",
    ),
    "volatile-column": Case(
        KEYLESS,
        "ALTER TABLE t ADD luck double AS (RAND())",
        "Give t a primary key",
        ["ALTER TABLE t ADD luck double AS (RAND()), ADD PRIMARY KEY (name(9))", "DELETE FROM t"],
        "SELECT name FROM t",
        "mariadb",
    ),
    "writing-function": Case(
        [
            *KEYLESS,
            "CREATE FUNCTION note() RETURNS int BEGIN INSERT INTO t SET n = 1; RETURN 1; END",
            "CREATE FUNCTION outer_note() RETURNS int RETURN note()",
        ],
        "CREATE TABLE report SELECT outer_note() AS n",
        "the function hazards.note writes",
        ["CREATE TABLE report (n int)", "INSERT INTO report SELECT outer_note()"],
        ROWS,
        "mariadb",
    ),
    "directory": Case(
        ["SET sql_mode = NO_DIR_IN_CREATE"],
        "CREATE TABLE t (id int) DATA DIRECTORY = '/nonexistent'",
        "Leave DATA DIRECTORY out",
        ["CREATE TABLE t (id int)"],
    ),
    "tablespace": Case(BANDS, "ALTER TABLE t DISCARD TABLESPACE", "TRUNCATE", ["TRUNCATE t"], ROWS),
    "own-role": Case(
        ["CREATE OR REPLACE ROLE reader"],
        "GRANT reader TO CURRENT_USER()",
        "Write the name",
        ["GRANT reader TO 'app'@'127.%'"],
        "SHOW GRANTS FOR 'app'@'127.%'",
        "mariadb",
    ),
    "prepared-xa": Case(
        [*KEYLESS, READ_COMMITTED, *XA_WRITE],
        "XA PREPARE 'x'",
        "t has no primary key",
        [
            "XA ROLLBACK 'x'",
            "ALTER TABLE t ADD PRIMARY KEY (name(9))",
            *XA_WRITE,
            "XA PREPARE 'x'",
            "XA COMMIT 'x'",
        ],
        ROWS,
    ),
    "one-phase-xa": Case(
        [*KEYLESS, "ALTER TABLE t ADD INDEX (n), ADD INDEX (name(9))", *XA_WRITE],
        "XA PREPARE 'x'",
        "ONE PHASE",
        ["XA COMMIT 'x' ONE PHASE"],
        ROWS,
    ),
}

HARMLESS = [
    "CREATE TABLE few (name text)",
    "INSERT INTO few VALUES ('a')",
    "ALTER TABLE few ADD id int AUTO_INCREMENT PRIMARY KEY",
    "CREATE TABLE named (name char(9) NOT NULL UNIQUE)",
    "INSERT INTO named VALUES ('a'), ('b')",
    "ALTER TABLE named ADD id int AUTO_INCREMENT PRIMARY KEY",
    "CREATE TABLE numbered (id int, serial int)",
    "INSERT INTO numbered VALUES (2, 0), (1, 0)",
    "ALTER TABLE numbered ADD INDEX serial (serial), AUTO_INCREMENT = 5",
    "ALTER TABLE numbered MODIFY id int AUTO_INCREMENT PRIMARY KEY",
    "CREATE TABLE rekeyed (n int PRIMARY KEY)",
    "INSERT INTO rekeyed VALUES (2), (1)",
    "ALTER TABLE rekeyed DROP PRIMARY KEY",
    "ALTER TABLE rekeyed ADD id int AUTO_INCREMENT PRIMARY KEY",
    "CREATE TEMPORARY TABLE scratch SELECT name FROM named",
    "ALTER TABLE scratch ADD id int AUTO_INCREMENT PRIMARY KEY",
    "CREATE TEMPORARY TABLE second LIKE scratch",
    "CREATE TABLE copy LIKE few",
    "RENAME TABLE copy TO renamed",
    "CREATE FUNCTION total() RETURNS int RETURN (SELECT COUNT(*) FROM few)",
    "CREATE TABLE report SELECT total() AS n",
    "SET innodb_ft_enable_stopword = ON, default_storage_engine = INNODB, default_week_format = 3",
    "CREATE TABLE texts (id int PRIMARY KEY, body text, FULLTEXT (body))",
    "CREATE TABLE weeks SELECT WEEK('2021-01-02') AS n",
    "SET innodb_ft_enable_stopword = OFF",
    "ALTER TABLE few ADD at date",
    "SET innodb_ft_enable_stopword = 1; CREATE FULLTEXT INDEX words ON few (name)",
    "XA START 'y'",
    "INSERT INTO few (name) SELECT n FROM report",
    "DELETE FROM report",
    "XA END 'y'",
    "XA PREPARE 'y'",
    "XA COMMIT 'y'",
]
"""Each resembles a case, but gives every node the same result."""
