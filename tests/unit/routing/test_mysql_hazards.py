"""Which statements of MariaDB and MySQL are refused, as far as their text shows it."""

import random

import pytest

from primacy.routing.mysql_hazards import unique_checks, verdicts
from primacy.routing.mysql_hazards.search import WORDS, Kind, hazards_in
from primacy.routing.mysql_hazards.xa import XaWatch
from primacy.sqlwire import lexer
from primacy.sqlwire.table_names import TableName

CHILD = "p int REFERENCES parent (id) ON DELETE CASCADE"
HAZARDS = {
    "CREATE OR REPLACE TABLE a.t (LIKE b.model)": "TEMPORARY b.model",
    "RENAME TABLES IF EXISTS t TO u": "TEMPORARY t",
    "CREATE SPATIAL INDEX i ON t (spot)": "NEEDS_KEY t",
    "CREATE TABLE t (n decimal(9, 0), at datetime(6) AS (NOW(6)), KEY (n))": "NEEDS_KEY t",
    "alter online table `a b`.t add r double as (1 + (rand ()))": "NEEDS_KEY a b.t",
    "ALTER TABLE a.t NOWAIT ADD n bigint DEFAULT NEXTVAL(s)": "SEQUENCE a.t",
    "alter table t add (m int, n int default (1 + next value for a.s))": "SEQUENCE t",
    "ALTER TABLE t ADD COLUMN n int, ALTER `N` SET DEFAULT s.`nextval`": "SEQUENCE t",
    "ALTER TABLE IF EXISTS t ADD n int DEFAULT (SETVAL(s, 9))": "SEQUENCE t",
    "CREATE TABLE t AS (SELECT shop.f(1))": "WRITING_FUNCTION ",
    "CREATE TABLE t (b binary(2) DEFAULT x'FFFE') SELECT 1": "LITERALS ",
    "CREATE TABLE t SELECT 1 AS größe": "CHARACTER_SET ",
    "ALTER TABLE t IMPORT PARTITION p TABLESPACE": "TABLESPACE t",
    "REVOKE ADMIN OPTION FOR r FROM a, CURRENT_ROLE": "OWN_ROLE ",
    f"CREATE TABLE t (n int WITH SYSTEM VERSIONING, {CHILD})": "CASCADE t",
    "ALTER TABLE t ADD FOREIGN KEY (p) REFERENCES u (id) ON UPDATE SET NULL": "CASCADE t",
    "ALTER TABLE t ADD SYSTEM VERSIONING": "CASCADE t",
    "SET @a = 1, @@local.`innodb_ft_enable_stopword` := 'OFF'": "STOP_WORDS ",
    "SET STATEMENT innodb_ft_user_stopword_table = 'a/b' FOR OPTIMIZE TABLE t": "STOP_WORDS ",
    "CREATE TABLE t (id int) PARTITION BY HASH (id)": "SETTING ",
    "SET unique_checks = 0": "UNIQUE_CHECKS ",
}
ROUTES = [
    "{}",
    "BEGIN NOT ATOMIC IF (SELECT REPLACE(a, 1, 2) FROM u) THEN {}; END IF; END",
    "CREATE DEFINER = a@b PROCEDURE p(s SET('a'), c char CHARACTER SET latin1) {}",
    "CREATE FUNCTION f() RETURNS char CHARACTER SET utf8 BEGIN DO 1; {}; RETURN ';'; END",
    "/*!50003 CREATE*/ /*!50003 TRIGGER g BEFORE INSERT ON u FOR EACH ROW {} */",
    "ALTER EVENT e RENAME TO f DO l: BEGIN DECLARE EXIT HANDLER FOR 1062 {}; END",
]
HARMLESS = [
    "ALTER TABLE t ADD id SERIAL, ADD token char(36) DEFAULT (UUID())",
    "ALTER IGNORE TABLE t ADD UNIQUE (n)",
    "ALTER TABLE t ADD m int, ADD KEY (n), ALTER n SET DEFAULT NEXTVAL(s)",
    "ALTER TABLE t MODIFY n int DEFAULT NEXTVAL(s), ADD m int DEFAULT LASTVAL(s)",
    "ALTER TABLE t ADD nextval text DEFAULT 'NEXTVAL (s)'",
    "CREATE TABLE t (n int DEFAULT NEXTVAL(s))",
    "CREATE TABLE t (n int, twice int AS (n * 2), r double DEFAULT RAND())",
    "CREATE TEMPORARY TABLE t SELECT f(1); ALTER TABLE t ADD SPATIAL KEY (spot)",
    "CREATE TABLE t (select_id int, name varchar(9)) DATA DIRECTORY = '/x'",
    "SHOW CREATE TABLE t; SELECT 'ALTER TABLE t DISCARD TABLESPACE'",
    "GRANT CREATE, ALTER ON a.* TO CURRENT_USER",
    "REVOKE ALL PRIVILEGES, GRANT OPTION FROM CURRENT_USER",
    "CREATE TABLE t SELECT FOUND_ROWS(), n FROM u",
    f"ALTER TABLE t DROP SYSTEM VERSIONING, ADD {CHILD}",
    "SET GLOBAL sql_mode = '', innodb_ft_enable_stopword = 0, @innodb_ft_enable_stopword = 0",
    "SET div_precision_increment = 9",
]
CHECKS = {
    "SET unique_checks=0": "SET unique_checks=1",
    "/*!40014 SET @a=@@UNIQUE_CHECKS, UNIQUE_CHECKS=0 */": (
        "/*!40014 SET @a=@@UNIQUE_CHECKS, UNIQUE_CHECKS=1 */"
    ),
    "SET @a = 'it''s\\n', @@local.`unique_checks` := 'OFF'": (
        "SET @a = 'it''s\\n', @@local.`unique_checks` := 1"
    ),
    "SET GLOBAL a = 1, SESSION unique_checks = @old": (
        "SET GLOBAL a = 1, SESSION unique_checks = 1 OR @old"
    ),
    "SET STATEMENT unique_checks = off FOR UPDATE t SET unique_checks = 0": (
        "SET STATEMENT unique_checks = 1 FOR UPDATE t SET unique_checks = 0"
    ),
}
OTHER_CHECKS = [
    "SET @unique_checks = 0, @a = 'unique_checks = 0', GLOBAL unique_checks = 0",
    "IF a THEN UPDATE t SET unique_checks = 0; END IF",
    "CREATE TRIGGER g BEFORE UPDATE ON t FOR EACH ROW SET NEW.unique_checks = 0",
    "CREATE PROCEDURE p(OUT unique_checks int) SET unique_checks = 0",
    "SET @a = '\\'; SET unique_checks = 0; --'",
    "SET unique_checks = DEFAULT",
]


def found(text, engine="mariadb", *, besides=(Kind.UNCHECKED,)):
    hazards = hazards_in(text.encode(), lexer.syntax(engine))
    return [f"{each.kind.name} {each.table}" for each in hazards if each.kind not in besides]


def prepared(text):
    return "PREPARE p FROM '{}'".format(text.replace("\\", "\\\\").replace("'", "''"))


def on_every_route(text):
    dynamic = [prepared(text), prepared(text).replace("PREPARE p FROM", "EXECUTE IMMEDIATE")]
    return [route.format(each) for route in ROUTES for each in (text, *dynamic)]


def kept_on(text):
    return unique_checks.kept_on(text.encode(), text.encode(), lexer.syntax("mariadb")).decode()


class Server:
    """Gives the rows of the first answer whose key is part of the question."""

    def __init__(self, engine="mariadb", **answers):
        self.syntax, self._answers = lexer.syntax(engine), answers

    async def rows(self, sql):
        return next((rows for part, rows in self._answers.items() if part in sql), [])

    recent_rows = rows

    async def assigning_code(self, _variable):
        return self._answers.get("code", "")

    async def refusal(self, text):
        hazards = hazards_in(text.encode(), self.syntax)
        return await verdicts.refusal((it for it in hazards if it.kind is not Kind.UNCHECKED), self)


@pytest.mark.parametrize(("text", "hazard"), HAZARDS.items())
def test_a_hazard_is_found_with_its_table_on_every_route(text, hazard):
    assert WORDS.search(text.encode())
    for each in on_every_route(text):
        assert hazard in found(each), each


@pytest.mark.parametrize("text", HARMLESS)
def test_a_statement_that_only_resembles_a_hazard_needs_no_question(text):
    assert found(text) == []


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("ALTER TABLE t ADD id SERIAL", "UNCHECKED t"),
        ("create or replace table t select*from u", "REPLACEMENT "),
        ("CREATE /*M! OR REPLACE */ TABLE t VALUES (1), (2)", "REPLACEMENT "),
    ],
)
def test_some_statements_may_be_stored_but_not_run(text, kind):
    assert kind in found(f"SET STATEMENT lock_wait_timeout = 1 FOR {text}", besides=())
    assert kind not in found(f"CREATE PROCEDURE p() BEGIN DO 1; {text}; END", besides=())


@pytest.mark.parametrize(
    "text",
    [
        "ALTER TABLE t ADD n int, ADD INDEX (n)",
        "CREATE OR REPLACE TEMPORARY TABLE t SELECT 1",
        "CREATE OR REPLACE TABLE t (`select` int COMMENT ' SELECT '); SELECT 1",
        "CREATE OR REPLACE TABLE t ENGINE x PARTITION BY LIST (a) (PARTITION p VALUES IN (1))",
    ],
)
def test_their_safe_forms_may_run(text):
    assert found(text, besides=()) == []


@pytest.mark.parametrize(
    ("query", "sources", "selected"),
    [
        ("SELECT a, COUNT(*) FROM u WHERE b IN (c, d) ORDER BY e, f", "u", "a"),
        ("AS (SELECT x.* FROM o.u x, (v JOIN w ON a = b))", "v w o.u", "*"),
        ("SELECT a FROM (SELECT B FROM u WHERE c) d, v UNION SELECT e FROM w", "u v w", "a b e"),
        ("TABLE u", "u", "*"),
    ],
)
def test_a_copy_names_its_sources_and_the_columns_that_it_may_take(query, sources, selected):
    hazards = hazards_in(f"CREATE TABLE t {query}".encode(), lexer.syntax("mariadb"))
    copies = [each for each in hazards if each.kind is Kind.LITERALS]
    assert " ".join(str(each.table) for each in copies) == sources
    assert copies[0].names & set("*abcdef") == set(selected.split())


def test_mysql_is_spared_the_hazards_of_mariadb():
    text = "RENAME TABLE t TO u; GRANT r TO CURRENT_USER; CREATE SPATIAL INDEX i ON t (spot)"
    assert found(f"{text}; SET unique_checks = 0; CREATE TABLE c ({CHILD})", "mysql") == []


@pytest.mark.parametrize(
    ("text", "is_refused"),
    [
        ("ALTER TABLE t ADD FOREIGN KEY (p) REFERENCES u (id) ON DELETE CASCADE", True),
        ("ALTER TABLE t ADD FOREIGN KEY (p) REFERENCES u (id) ON DELETE RESTRICT", False),
        (f"CREATE TABLE t ({CHILD})", False),
        (f"CREATE TABLE t ({CHILD}); ALTER TABLE t ADD SYSTEM VERSIONING", True),
        ("CREATE TABLE t (id int KEY, spot point NOT NULL, SPATIAL KEY (spot))", False),
        ("CREATE TEMPORARY TABLE t (n int); RENAME TABLE t TO u", True),
        ("CREATE TEMPORARY TABLE t (n int); DROP TABLE t; RENAME TABLE t TO u", False),
        ("SET innodb_ft_enable_stopword = TRUE, innodb_ft_user_stopword_table = DEFAULT", False),
        ("SET innodb_ft_enable_stopword = @off", True),
    ],
)
async def test_the_text_and_the_server_decide_together(text, is_refused):
    versioned = [["t", "CREATE TABLE `t` (`p` int) WITH SYSTEM VERSIONING"]]
    server = Server(**{"SHOW CREATE": versioned, "@@global": [["ON", "ON"]]})
    assert bool(await server.refusal(text)) == is_refused


async def test_a_default_from_a_sequence_is_refused_only_if_it_would_fill_rows():
    adding = "ALTER TABLE t ADD n int DEFAULT NEXTVAL(s)"
    unless_present = adding.replace("ADD", "ADD IF NOT EXISTS")
    empty = {"SHOW CREATE": [["t", "CREATE TABLE t (id int)"]]}
    filled = empty | {"SELECT 1": [["1"]]}
    temporary = filled | {"SHOW CREATE": [["t", "CREATE TEMPORARY TABLE t (id int)"]]}
    assert "fill it with UPDATE" in await Server(**filled).refusal(adding)
    assert await Server(**filled).refusal(unless_present)
    assert await Server(**empty).refusal(f"INSERT INTO `t` VALUES (1); {adding}")
    assert not await Server(**empty).refusal(f"INSERT u SET n = 1; {adding}; INSERT t SET id = 1")
    assert not await Server(**temporary).refusal(adding)
    assert not await Server(**filled, COLUMNS=[["n", "int", *"    "]]).refusal(unless_present)


async def test_a_setting_and_a_generated_column_that_it_affects_exclude_each_other():
    setting, table = "SET div_precision_increment = 9", "CREATE TABLE t (n int, h int AS (n / 2))"
    hinted = "INSERT /*+ SET_VAR(div_precision_increment = 9) */ INTO t VALUES (1)"
    usual, own = {"@@global": [["4", "4"]]}, {"@@global": [["4", "9"]]}
    for text in (setting, table, hinted):
        assert not await Server("mysql", **usual).refusal(text)
    for text in (setting, hinted):
        assert "of a.t" in await Server("mysql", **usual, columns=[["a.t"]]).refusal(text)
    assert "this session" in await Server("mysql", **usual).refusal(f"{setting}; {table}")
    assert "this session" in await Server("mysql", **own).refusal(table)
    assert "the event a.e" in await Server("mysql", **usual, code="the event a.e").refusal(table)
    assert not await Server("mysql", **own).refusal("CREATE VIEW v AS (SELECT 1 / n FROM t)")


@pytest.mark.parametrize(
    ("text", "uses_zone"),
    [
        ("CREATE TABLE t (`At` timestamp NULL, d date AS (DATE(at)) STORED)", True),
        ("CREATE TABLE t (id int, at timestamp(6), UNIQUE (id, (CAST(`at` AS date))))", True),
        ("ALTER TABLE t ADD at datetime AS (FROM_UNIXTIME(n))", True),
        ("CREATE TABLE t (at timestamp, n int, m int AS (n + 1), KEY (at), KEY (n, at))", False),
        ("CREATE TABLE t (at datetime, made timestamp, d date AS (DATE(at)))", False),
    ],
)
def test_a_definition_that_depends_on_the_time_zone_is_found(text, uses_zone):
    hazards = hazards_in(text.encode(), lexer.syntax("mysql"))
    assert any(each.variable == "time_zone" for each in hazards) == uses_zone


@pytest.mark.parametrize(("text", "sent"), CHECKS.items())
def test_unique_checks_are_kept_on_on_every_route(text, sent):
    is_nested = "/*!" in text  # Executable comments do not nest.
    for before, after in zip(on_every_route(text), on_every_route(sent), strict=True):
        if not (is_nested and "/*!5" in before):
            assert (kept_on(before), found(after)) == (after, [])


@pytest.mark.parametrize("text", OTHER_CHECKS)
def test_only_the_sessions_own_unique_checks_are_changed(text):
    assert (kept_on(text), found(text)) == (text, [])


def test_an_assignment_that_may_be_data_is_refused_instead_of_changed():
    text = "SET sql_mode = NO_BACKSLASH_ESCAPES; SET @a = '\\''; SET unique_checks = 0; --'"
    assert (kept_on(text), found(text)) == (text, ["UNIQUE_CHECKS "])


async def test_only_a_prepared_transaction_on_a_table_without_a_key_is_refused():
    server = Server(**{"SHOW CREATE": [["t", "CREATE TABLE t (n int)"]], "READ": [["1"]]})
    watch, table = XaWatch(), TableName("", "t")
    watch.on_sent([table, "start"])
    assert not watch.needs_review(["end", "prepare"])
    watch.on_sent([table])
    assert watch.needs_review(["end"])
    assert not await watch.refusal(["end"], server)
    watch.on_sent(["end"])
    assert not watch.needs_review(["commit"])
    assert "t has no primary key" in await watch.refusal(["prepare"], server)
    assert not await watch.refusal(["rollback", "start", table, "end"], Server(PRI=[["n"]]))
    assert not watch.needs_review(["rollback", "start", table, "end", "prepare"])


def test_no_text_breaks_the_search_or_hides_a_later_statement():
    rng = random.Random(1)
    words = " ".join([*HAZARDS, *HARMLESS, *ROUTES, "ü \x1c DROP TEMPORARY FROM = ="]).split(" ")
    words = [each for each in words if not set("'`/") & set(each)] + ["'SET a ='", "`b`", "''"]
    starts = ["CREATE TABLE", "ALTER TABLE", "SET", "SET STATEMENT", "USE", "EXECUTE IMMEDIATE", ""]
    starts += ["CREATE TABLE t SELECT * FROM", "RENAME TABLE", "SET unique_checks"]
    for _ in range(2000):
        noise = " ".join([rng.choice(starts), *rng.choices(words, k=rng.randrange(8))])
        assert "TABLESPACE x.z" in found(f"{noise}; ALTER TABLE x.z DISCARD TABLESPACE"), noise
