"""Statements whose result the replicas of MariaDB and MySQL would not reproduce by themselves.

Those of `REFUSED` are refused, and their advice is followed. Those of `WORKING` simply work, since
the agents repair the replicas. Each case runs in a database of its own, for which `hazards` stands.
"""

from typing import NamedTuple

ROWS = "SELECT * FROM t ORDER BY 1, 2"


class Overlapping(NamedTuple):
    """Two inserts that commit in the opposite order, in which the replicas then store the rows."""

    first: str
    second: str


class Case(NamedTuple):
    before: list[str | Overlapping]
    requests: list[str]
    """They are sent one by one, or become the body of a procedure."""
    says: str = ""
    """If given, a request is refused with this message."""
    advised: tuple[str, ...] | list[str] = ()
    question: str = ROWS
    """Its answer must stay the same, as must the definitions of all tables."""
    only_on: str = ""
    works_in_procedure: bool = False
    """Only the direct requests are refused."""
    needs_clone: bool = False


def keyless(first, second):
    inserts = (f"INSERT INTO t VALUES (NULL, '{each}')" for each in (first, second))
    return ["CREATE TABLE t (n int, name text)", Overlapping(*inserts)]


KEYLESS = keyless("a", "b")
TIED = keyless("a", "A")
"""No sort can tell these rows apart."""
ADD_KEY = "ALTER TABLE t ADD id int AUTO_INCREMENT PRIMARY KEY"
PREPARED_KEY = f"PREPARE adding FROM '{ADD_KEY}'; EXECUTE adding"
IMMEDIATE_KEY = f"SET STATEMENT lock_wait_timeout = 5 FOR EXECUTE IMMEDIATE ('{ADD_KEY}')"
CONDITIONAL_KEY = [
    "SET @table = 't'",
    "SET @change = IF((SELECT COUNT(*) FROM information_schema.columns WHERE column_name = 'id' AND"
    " table_schema = DATABASE() AND table_name = @table), 'SELECT 1',"
    " CONCAT('ALTER TABLE ', @table, ' ADD id int AUTO_INCREMENT PRIMARY KEY'))",
    "PREPARE adding FROM @change",
    "EXECUTE adding",
]
ADD_TOKEN = "ALTER TABLE t ADD token char(36) DEFAULT (UUID())"
ADD_NUMBER = "ALTER TABLE t ADD n bigint DEFAULT NEXTVAL(s)"
COPY = "CREATE TABLE t SELECT * FROM source"
COPY_IN_STEPS = ["CREATE TABLE t LIKE source", "INSERT INTO t SELECT * FROM source"]
NEW_ROW = "INSERT INTO t (id) VALUES (2)"
DEFAULTS = "SELECT id, HEX(c), HEX(DEFAULT(c)) FROM t ORDER BY 1"
BANDS = ["CREATE TABLE t (id int PRIMARY KEY, name text)", "INSERT INTO t VALUES (1, 'The Who')"]
INDEX = "CREATE FULLTEXT INDEX words ON t (name)"
STOP_WORDS = "SET innodb_ft_enable_stopword = {}"
NO_STOP_WORDS = "value of innodb_ft_enable_stopword. Leave this"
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
TABLES = "SHOW TABLES"
PARENT = ["CREATE TABLE parent (id int PRIMARY KEY)", "INSERT INTO parent VALUES (1)"]
CHILD = "CREATE TABLE t (id int PRIMARY KEY, p int{})"
LINK = "FOREIGN KEY (p) REFERENCES parent (id) ON DELETE {}"
DELETE_BOTH = ["INSERT INTO t VALUES (7, 1)", "DELETE FROM t", "DELETE FROM parent"]
HISTORY = "SELECT id, row_start, row_end FROM t FOR SYSTEM_TIME ALL"
PRICES = "CREATE TABLE t (id int PRIMARY KEY, price decimal(30, 15) AS (100 / id) STORED)"
SECRETS = "CREATE TABLE t (id int PRIMARY KEY, secret blob AS (AES_ENCRYPT(id, 'key')) STORED)"
PRECISION = "SET div_precision_increment = {}"
DAYS = "CREATE TABLE t (id int PRIMARY KEY, at timestamp NULL, day date AS (DATE(at)) STORED)"
VISIT = "INSERT INTO t (id, at) VALUES (1, '2024-01-01 03:00:00')"
THIRDS = "INSERT INTO t (id) VALUES (3)"
BULK_LOAD = [
    "SET @off = 0",
    "START TRANSACTION",
    "INSERT INTO t VALUES (1, 1), (2, 2)",
    "INSERT IGNORE INTO t VALUES (3, 3), (2, 2)",
    "INSERT INTO t VALUES (4, 4)",
    "COMMIT",
]


def load_after(setting):
    requests = [BULK_LOAD[0], "SET foreign_key_checks = 0", setting, *BULK_LOAD[1:]]
    return Case(["CREATE TABLE t (id int PRIMARY KEY, n int)"], requests)


def source(column):
    made = f"CREATE TABLE source (id int PRIMARY KEY, c {column}) CHARSET utf8mb4"
    return [made, "INSERT INTO source (id) VALUES (1)"]


WORKING = {
    "added-numbers": Case(TIED, [ADD_KEY, "INSERT INTO t (name) VALUES ('c'), ('d')"]),
    "listed-numbers": Case(TIED, ["ALTER TABLE t ADD (note int, id serial)"]),
    "filled-numbers": Case(TIED, ["ALTER TABLE t CHANGE n n serial"]),
    "numbers-among-other-statements": Case(KEYLESS, [f"{ADD_KEY}; DO 0"]),
    "numbers-prepared-in-the-same-request": Case(KEYLESS, [PREPARED_KEY]),
    "numbers-from-a-variable": Case(TIED, CONDITIONAL_KEY * 2),
    "numbers-on-a-condition": Case(KEYLESS, ["; ".join(CONDITIONAL_KEY)] * 2),
    "numbers-prepared-in-another-database": Case(
        [*KEYLESS, f"PREPARE adding FROM '{ADD_KEY}'", "USE information_schema"], ["EXECUTE adding"]
    ),
    "numbers-with-a-setting": Case(TIED, [IMMEDIATE_KEY], only_on="mariadb"),
    "numbers-after-an-execute": Case(
        [*KEYLESS, "PREPARE nothing FROM 'DO 0'"], [f"EXECUTE nothing; {ADD_KEY}"]
    ),
    "numbers-with-another-buffer": Case(
        [*BANDS, "SET innodb_ddl_buffer_size = 8388608"],
        ["ALTER TABLE t ADD n serial"],
        only_on="mysql",
    ),
    "numbers-from-several-threads": Case(
        [*KEYLESS, "SET innodb_parallel_read_threads = 4"], [ADD_KEY], only_on="mysql"
    ),
    "numbers-after-a-short-sort": Case(
        [
            "CREATE TABLE t (n int PRIMARY KEY, name text)",
            "INSERT INTO t VALUES (1, CONCAT(SPACE(99), 'b')), (2, CONCAT(SPACE(99), 'a'))",
            "SET max_sort_length = 64",
        ],
        ["ALTER TABLE t DROP PRIMARY KEY, ORDER BY name", ADD_KEY],
    ),
    "numbers-with-a-trigger": Case(
        [*KEYLESS, "CREATE TRIGGER counting BEFORE INSERT ON t FOR EACH ROW SET NEW.n = 1"],
        [ADD_KEY],
        needs_clone=True,
    ),
    "widened-key": Case(
        [
            "CREATE TABLE t (id int AUTO_INCREMENT PRIMARY KEY, name char(9) UNIQUE)",
            "INSERT INTO t (name) VALUES ('Ann'), ('Bob'), ('Cem')",
            *["INSERT IGNORE INTO t (name) VALUES ('Ann')"] * 2,
        ],
        ["ALTER TABLE t MODIFY id int NOT NULL, DROP PRIMARY KEY, ADD wide serial PRIMARY KEY"],
    ),
    "dropped-duplicates": Case(
        [*KEYLESS, "UPDATE t SET n = 1"], ["ALTER IGNORE TABLE t ADD UNIQUE (n)"], only_on="mariadb"
    ),
    "volatile-default": Case(BANDS, [ADD_TOKEN], only_on="mariadb"),
    "sequence-in-an-empty-table": Case(
        [BANDS[0], "CREATE SEQUENCE s NOCACHE"], [ADD_NUMBER, NEW_ROW], only_on="mariadb"
    ),
    "weeks": Case([*BANDS, "SET default_week_format = 3"], [WEEK], only_on="mariadb"),
    "directory": Case(
        ["SET sql_mode = NO_DIR_IN_CREATE"],
        ["CREATE TABLE t (id int, n int) DATA DIRECTORY = '/nonexistent'"],
        only_on="mariadb",
    ),
    "load": load_after("SET unique_checks = 0"),
    "load-with-a-computed-hint": load_after("SET unique_checks = @off"),
    "load-with-a-prepared-hint": load_after("PREPARE p FROM 'SET unique_checks = 0'; EXECUTE p"),
}

REFUSED = {
    "copied-emoji": Case(
        source("varchar(8) NOT NULL DEFAULT '?📁'"),
        [COPY],
        "CREATE TABLE ... LIKE",
        [*COPY_IN_STEPS, NEW_ROW],
        DEFAULTS,
        "mariadb",
    ),
    "copied-text": Case(
        source("text DEFAULT '📁'"),
        [COPY],
        "each emoji",
        [*COPY_IN_STEPS, NEW_ROW],
        ROWS,
        "mariadb",
    ),
    "copied-bytes": Case(
        source("varbinary(2) DEFAULT 0xFFFE"),
        ["CREATE TABLE t SELECT s.id, s.C FROM (SELECT 1) one JOIN hazards.source s"],
        "remove them from the source",
        [
            "ALTER TABLE source ALTER c DROP DEFAULT",
            COPY,
            *(f"ALTER TABLE {each} ALTER c SET DEFAULT 0xFFFE" for each in ("source", "t")),
        ],
        DEFAULTS,
        "mariadb",
    ),
    "copied-members": Case(
        source("enum('a', '📁', '📂') COLLATE utf8mb4_bin DEFAULT '📂'"),
        [COPY],
        "each emoji",
        COPY_IN_STEPS,
        DEFAULTS,
    ),
    "members-of-a-view": Case(
        [*source("set('?', '📁')"), "CREATE VIEW v AS SELECT * FROM source"],
        ["CREATE TABLE t AS (SELECT c FROM v)"],
        "each emoji",
        COPY_IN_STEPS,
        DEFAULTS,
    ),
    "declared-members": Case(
        [],
        ["CREATE TABLE t (c enum('📁', '📂') COLLATE utf8mb4_bin) SELECT 1 AS id"],
        "Create it first",
        ["CREATE TABLE t (c enum('📁', '📂') COLLATE utf8mb4_bin, id int)", "INSERT t SELECT 2, 1"],
        DEFAULTS,
    ),
    "copied-in-latin1": Case(
        [*source("varchar(9) DEFAULT 'geöffnet'"), "SET NAMES latin1"],
        [COPY],
        "this session uses latin1",
        ["SET NAMES utf8mb4", COPY, NEW_ROW],
        DEFAULTS,
    ),
    "comment-in-latin1": Case(
        [*source("int COMMENT 'цена'"), "SET NAMES latin1"],
        [COPY],
        "--default-character-set=utf8mb4",
        ["SET NAMES utf8mb4", COPY],
    ),
    "renamed-temporary": Case(
        [*BANDS, "CREATE TEMPORARY TABLE t (id int)"],
        ["RENAME TABLE t TO other"],
        "t is a temporary table",
        ["ALTER TABLE t RENAME TO other"],
        only_on="mariadb",
    ),
    "like-temporary": Case(
        [],
        [
            "CREATE TEMPORARY TABLE model (name text) COLLATE utf8mb4_bin",
            "CREATE TABLE t LIKE model",
        ],
        "write its definition out",
        ["CREATE TABLE t (name text) COLLATE utf8mb4_bin"],
        TABLES,
    ),
    "stop-words": Case(BANDS, [STOP_WORDS.format("OFF"), INDEX], NO_STOP_WORDS, [INDEX], SEARCH),
    "stop-words-in-a-rebuild": Case(
        [*BANDS, INDEX, "SET @off = 0"],
        [STOP_WORDS.format("@off"), "OPTIMIZE TABLE t"],
        NO_STOP_WORDS,
        ["OPTIMIZE TABLE t"],
        SEARCH,
    ),
    "stop-words-from-a-computed-text": Case(
        [*BANDS, f"SET @q = '{STOP_WORDS.format(0)}'", "PREPARE p FROM @q", "EXECUTE p"],
        [INDEX],
        "SET innodb_ft_enable_stopword = DEFAULT",
        [STOP_WORDS.format("DEFAULT"), INDEX],
        SEARCH,
    ),
    "weeks-in-a-new-column": Case(
        [*BANDS, "SET default_week_format = 3"],
        [WEEK],
        "SET default_week_format = DEFAULT",
        ["SET default_week_format = DEFAULT", WEEK],
        only_on="mysql",
    ),
    "weeks-in-a-new-table": Case(
        [],
        ["SET default_week_format = 3", WEEKLY],
        "SET default_week_format = DEFAULT",
        ["SET default_week_format = DEFAULT", WEEKLY],
        only_on="mysql",
    ),
    "weeks-in-a-view": Case(
        ["SET default_week_format = 3"],
        [WEEKLY_VIEW],
        "SET default_week_format = DEFAULT",
        ["SET default_week_format = DEFAULT", WEEKLY_VIEW],
        "SELECT * FROM v",
        "mysql",
    ),
    "indexed-division": Case(
        BANDS,
        [PRECISION.format(9), FRACTIONS],
        "div_precision_increment",
        [PRECISION.format("DEFAULT"), FRACTIONS],
        "SHOW EXTENDED COLUMNS FROM t",
        "mysql",
    ),
    "generated-division": Case(
        [PRICES], [PRECISION.format(15), THIRDS], "Leave this", [THIRDS], only_on="mysql"
    ),
    "generated-division-with-a-hint": Case(
        [PRICES],
        [THIRDS.replace("INTO", "/*+ SET_VAR(div_precision_increment = 15) */ INTO")],
        "Leave this",
        [THIRDS],
        only_on="mysql",
    ),
    "generated-day": Case(
        [DAYS, "SET @usual = @@time_zone", "SET time_zone = @usual"],
        ["SET time_zone = '+09:17'", VISIT],
        "value of time_zone",
        [VISIT],
        only_on="mysql",
    ),
    "generated-month": Case(
        ["CREATE TABLE t (id int PRIMARY KEY, at date, month text AS (MONTHNAME(at)) STORED)"],
        ["SET lc_time_names = 'de_DE'", VISIT],
        "value of lc_time_names",
        [VISIT],
        only_on="mysql",
    ),
    "generated-cipher": Case(
        [SECRETS],
        ["SET block_encryption_mode = 'aes-256-ecb'", THIRDS],
        "value of block_encryption_mode",
        [THIRDS],
        only_on="mysql",
    ),
    "new-cascade": Case(
        PARENT,
        [CHILD.format(f", {LINK.format('CASCADE')}") + " WITH SYSTEM VERSIONING"],
        "Make it RESTRICT",
        [CHILD.format(f", {LINK.format('RESTRICT')}") + " WITH SYSTEM VERSIONING", *DELETE_BOTH],
        HISTORY,
        "mariadb",
    ),
    "added-cascade": Case(
        [*PARENT, CHILD.format("") + " WITH SYSTEM VERSIONING"],
        ["ALTER TABLE t ADD " + LINK.format("SET NULL")],
        "Make it RESTRICT",
        ["ALTER TABLE t ADD " + LINK.format("RESTRICT"), *DELETE_BOTH],
        HISTORY,
        "mariadb",
    ),
    "versioning-of-a-cascade": Case(
        [*PARENT, CHILD.format(f", CONSTRAINT link {LINK.format('CASCADE')}")],
        ["ALTER TABLE t ADD SYSTEM VERSIONING"],
        "Make it RESTRICT",
        [
            "ALTER TABLE t DROP FOREIGN KEY link",
            f"ALTER TABLE t ADD {LINK.format('RESTRICT')}, ADD SYSTEM VERSIONING",
            *DELETE_BOTH,
        ],
        HISTORY,
        "mariadb",
    ),
    "partitions": Case(
        ["SET default_storage_engine = MyISAM"],
        [PARTITIONED],
        "SET default_storage_engine = DEFAULT",
        ["SET default_storage_engine = DEFAULT", PARTITIONED],
        TABLES,
        "mariadb",
    ),
    "spatial-index": Case(
        [],
        [PLACES.format("")],
        "Give t a primary key",
        [PLACES.format("PRIMARY KEY"), *TWO_PLACES],
        only_on="mariadb",
    ),
    "volatile-column": Case(
        KEYLESS,
        ["ALTER TABLE t ADD luck double AS (RAND())"],
        "Give t a primary key",
        ["ALTER TABLE t ADD luck double AS (RAND()), ADD PRIMARY KEY (name(9))", "DELETE FROM t"],
        "SELECT name FROM t",
        "mariadb",
    ),
    "default-from-a-sequence": Case(
        [*BANDS, "CREATE SEQUENCE s NOCACHE"],
        [ADD_NUMBER],
        "fill it with UPDATE",
        [
            "ALTER TABLE t ADD n bigint",
            "UPDATE t SET n = NEXTVAL(s)",
            "ALTER TABLE t ALTER COLUMN n SET DEFAULT NEXTVAL(s)",
            ADD_NUMBER.replace("ADD", "ADD IF NOT EXISTS"),
            NEW_ROW,
        ],
        only_on="mariadb",
    ),
    "writing-function": Case(
        [
            *KEYLESS,
            "CREATE FUNCTION note() RETURNS int BEGIN INSERT INTO t SET n = 1; RETURN 1; END",
            "CREATE FUNCTION outer_note() RETURNS int RETURN note()",
        ],
        ["CREATE TABLE report SELECT outer_note() AS n"],
        "the function hazards.note writes",
        ["CREATE TABLE report (n int)", "INSERT INTO report SELECT outer_note()"],
        only_on="mariadb",
    ),
    "tablespace": Case(BANDS, ["ALTER TABLE t DISCARD TABLESPACE"], "TRUNCATE", ["TRUNCATE t"]),
    "own-role": Case(
        ["CREATE OR REPLACE ROLE reader"],
        ["GRANT reader TO CURRENT_USER()"],
        "Write the name",
        ["GRANT reader TO 'app'@'127.%'"],
        "SELECT role_name FROM information_schema.applicable_roles",
        "mariadb",
    ),
    "prepared-xa": Case(
        [*KEYLESS, READ_COMMITTED],
        [*XA_WRITE, "XA PREPARE 'x'", "XA COMMIT 'x'"],
        "t has no primary key",
        [
            "XA ROLLBACK 'x'",
            "ALTER TABLE t ADD PRIMARY KEY (name(9))",
            *XA_WRITE,
            "XA PREPARE 'x'",
            "XA COMMIT 'x'",
        ],
        works_in_procedure=True,
    ),
    "one-phase-xa": Case(
        [*KEYLESS, "ALTER TABLE t ADD INDEX (n), ADD INDEX (name(9))"],
        [*XA_WRITE, "XA PREPARE 'x'", "XA COMMIT 'x'"],
        "ONE PHASE",
        ["XA COMMIT 'x' ONE PHASE"],
        works_in_procedure=True,
    ),
}

HARMLESS = [
    "CREATE TABLE few (id int PRIMARY KEY, name text)",
    "CREATE TEMPORARY TABLE scratch SELECT name FROM few",
    *source("enum('y', '?', 'it''s') DEFAULT '?', s set('?', 'ö'), b varchar(9) DEFAULT 'why?'"),
    "ALTER TABLE source ADD x text DEFAULT ('why?'), ADD icon enum('📁') COMMENT '📁'",
    "CREATE TABLE asked SELECT c, s, b, x, COUNT(*) FROM source WHERE icon IS NULL GROUP BY id",
    "SET NAMES latin1",
    "CREATE TABLE plain SELECT id, c FROM source WHERE b <> 'ö'",
    "SET NAMES utf8mb4",
    "CREATE TEMPORARY TABLE second LIKE scratch",
    "CREATE TABLE copy LIKE few",
    "RENAME TABLE copy TO renamed",
    "CREATE FUNCTION total() RETURNS int RETURN (SELECT COUNT(*) FROM few)",
    "CREATE TABLE report SELECT total() AS n",
    "SET innodb_ft_enable_stopword = ON, default_storage_engine = INNODB, default_week_format = 3",
    "CREATE TABLE texts (id int PRIMARY KEY, body text, FULLTEXT (body))",
    "CREATE TABLE weeks SELECT WEEK('2021-01-02') AS n",
    "SET div_precision_increment = 9",
    "SET innodb_ft_enable_stopword = 1; CREATE FULLTEXT INDEX words ON few (name)",
    "XA START 'y'",
    "INSERT INTO few (id) SELECT n FROM report",
    "DELETE FROM report",
    "XA END 'y'",
    "XA PREPARE 'y'",
    "XA COMMIT 'y'",
]
"""Each resembles a refused case, but gives every node the same result."""
