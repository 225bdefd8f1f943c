"""What stored code uses, and whether a trigger keeps to the key of its row."""

import random

import pytest
from tests.unit.sharding.code_contexts import context_of

from primacy.driver.exceptions import Error, NotSupportedError
from primacy.sharding.query.analysis.code import reach, scan
from primacy.sharding.query.ddl.forms import kind_of, renames

USES = [
    ("postgresql", "SELECT a, b FROM plain WHERE a = b ORDER BY a, b", "plain", ""),
    (
        "postgresql",
        "SELECT 1 FROM plain p JOIN copied ON true, (ONLY public.a)",
        "a copied plain",
        "",
    ),
    ("postgresql", "DECLARE r a%ROWTYPE; BEGIN r.b := NEW.a; END", "", ""),
    ("postgresql", 'SELECT 1 FROM "a" FOR UPDATE OF b; TABLE b', "a b", ""),
    ("postgresql", "INSERT INTO plain (a, b) TABLE copied", "copied plain", "plain"),
    (
        "postgresql",
        "DELETE FROM ONLY a USING b; TRUNCATE TABLE copied, plain",
        "a b copied plain",
        "a copied plain",
    ),
    (
        "postgresql",
        "WITH x AS (UPDATE a SET n = 1 FROM b) MERGE INTO plain USING x",
        "a b plain",
        "a plain",
    ),
    ("mysql", "INSERT IGNORE a SELECT /*!50000 (SELECT 1 FROM b) */", "a b", "a"),
    ("mysql", "UPDATE plain JOIN a USING (id) SET n = 1", "a plain", "a plain"),
    ("mysql", "DELETE a FROM plain, a WHERE replace(b, 1, 2)", "a plain", "a plain"),
    ("sqlite", "INSERT OR REPLACE INTO [A] SELECT 1 IN b FROM 'plain'", "a b plain", "a"),
]


@pytest.mark.parametrize(("engine", "code", "reads", "writes"), USES)
def test_tables_that_code_uses(engine, code, reads, writes):
    found = scan(context_of(engine).catalog, code)
    assert (sorted(found.reads), sorted(found.writes)) == (reads.split(), writes.split())


def test_reach_follows_recursive_routines_and_triggers():
    catalog = context_of().catalog
    catalog.routines = {"f": "SELECT g()", "g": "UPDATE plain SET n = f()"}
    catalog.relations["plain"].triggers["t"] = "EXECUTE query; SET LOCAL x = 1"
    found = reach(catalog, "SELECT f()")
    assert (list(found.writes), found.unknown) == (["plain"], "runs dynamic SQL")
    assert found.commands == {"SET"}


CONFINED = [
    "NEW.n := (SELECT max(n) FROM copied)",
    "UPDATE b SET n = n + NEW.n WHERE id = COALESCE(NEW.id, OLD.id)",
    "SELECT sum(n) INTO STRICT x FROM b WHERE id = NEW.id AND n = NEW.n",
    "IF NOT EXISTS (SELECT 1 FROM b WHERE b.id = OLD.id) THEN RAISE 'no'; END IF",
    "FOR r IN SELECT * FROM a JOIN b USING (id) WHERE a.id = NEW.id LOOP NULL; END LOOP",
    "INSERT INTO b (n, id) VALUES (1, NEW.id) ON CONFLICT (id) DO UPDATE SET n = b.n + 1",
    "INSERT INTO b SELECT id, n FROM a WHERE id = NEW.id",
    "UPDATE b SET id = NEW.id, n = 1 WHERE id = NEW.id",
    "INSERT INTO b VALUES (NEW.id, 1) ON CONFLICT (id) DO UPDATE SET id = excluded.id",
    "PERFORM 1 FROM b WHERE id = NEW.id FOR UPDATE",
    "CALL bump(NEW.n); CALL log(NEW.id)",
    "UPDATE b SET n = (SELECT count(*) FROM a WHERE id = NEW.id) WHERE id = NEW.id",
    "IF NEW.id = 1 THEN RETURN CASE WHEN TG_OP = 'DELETE' THEN OLD ELSE NEW END; END IF",
]
UNCONFINED = [
    "UPDATE b SET n = 1 WHERE id = NEW.n",
    "UPDATE b SET n = 1 WHERE id = NEW.id OR n = 0",
    "UPDATE b SET id = 1 WHERE id = NEW.id",
    "UPDATE b SET n = (SELECT count(*) FROM a) WHERE id = NEW.id",
    "x := count(*) FROM b",
    "IF NEW.n > (SELECT avg(n) FROM b) THEN RETURN NULL; END IF",
    "INSERT INTO b VALUES (NEW.n, NEW.id)",
    "INSERT INTO b VALUES (NEW.id, (SELECT max(n) FROM b))",
    "INSERT INTO b SELECT NEW.id, n FROM a",
    "INSERT INTO plain VALUES (NEW.id, 1)",
    "DELETE FROM copied WHERE id = NEW.id",
    "TRUNCATE b",
    "NEW.id := NEW.id + 1",
    "SET NEW.n = 1, NEW.id = 3",
    'SELECT 1, 3 INTO NEW.n, NEW."id"',
    "SELECT * INTO NEW FROM copied",
    "NEW := jsonb_populate_record(NEW, '{}')",
    "RETURN other",
    "CALL bump(NEW.id)",
    "OLD.id := 5; DELETE FROM b WHERE id = OLD.id",
    "EXECUTE 'SELECT 1'",
    "CREATE TABLE made (n int)",
]


def plan_with_trigger(body, when="BEFORE DELETE ON a", **options):
    context = context_of(**options)
    context.catalog.definitions["trigger a.t"] = f"CREATE TRIGGER t {when} FOR EACH ROW"
    context.catalog.assigning.add("bump")
    context.catalog.relations["a"].triggers["t"] = f"BEGIN {body}; RETURN NEW; END"
    return context.plan("DELETE FROM a WHERE id = 1")


def test_trigger_is_refused_if_any_statement_may_leave_its_key():
    draw = random.Random(1)
    for safe in CONFINED:
        assert plan_with_trigger(safe).writes
    for unsafe in UNCONFINED:
        statements = [unsafe, *draw.sample(CONFINED, 2)]
        draw.shuffle(statements)
        with pytest.raises(NotSupportedError, match="the trigger t on a"):
            plan_with_trigger("; ".join(statements))


def test_transition_table_is_a_part_of_the_sharded_table():
    with pytest.raises(NotSupportedError, match="transition table"):
        plan_with_trigger("NULL", "AFTER DELETE ON a REFERENCING OLD TABLE AS gone")


def test_mysql_variable_can_hide_the_key_column():
    update = "UPDATE b SET n = 1 WHERE id = NEW.id"
    assert plan_with_trigger(f"DECLARE x int; {update}", "", engine="mysql").writes
    with pytest.raises(NotSupportedError, match="rows of b"):
        plan_with_trigger(f"DECLARE x, id int; {update}", "", engine="mysql")


def test_single_shard_runs_any_code_on_its_unsharded_tables():
    assert plan_with_trigger("EXECUTE q; DELETE FROM plain", shards=["s1"]).writes


def test_mangled_code_raises_only_database_errors():
    draw = random.Random(2)
    outcomes = set()
    for _ in range(150):
        parts = draw.choice(CONFINED + UNCONFINED).replace("(", " ( ").replace(")", " ) ").split()
        parts[draw.randrange(len(parts))] = draw.choice([*parts, "", ";", "INTO", "."])
        code = " ".join(parts[: draw.randint(1, len(parts) + 3)])
        for action in (plan_with_trigger, lambda text: context_of().plan(f"DO $${text}$$")):
            try:
                outcomes.add(action(code).writes)
            except Error:
                outcomes.add("refused")
    assert outcomes == {True, "refused"}


@pytest.mark.parametrize(
    ("sql", "pairs"),
    [
        ("ALTER TABLE IF EXISTS d.a RENAME TO b", [(("d", "a"), ("d", "b"))]),
        ("ALTER TABLE a ADD x int, RENAME e.b", [(("", "a"), ("e", "b"))]),
        ("RENAME TABLE a TO b, `c` TO a", [(("", "a"), ("", "b")), (("", "c"), ("", "a"))]),
        ("ALTER TABLE a RENAME COLUMN x TO y", []),
        ("ALTER TABLE a RENAME x TO y", []),
    ],
)
def test_renames(sql, pairs):
    assert renames(sql, "mysql") == pairs


def test_kinds_of_schema_change():
    view = "CREATE ALGORITHM=MERGE DEFINER=`u`@`%` SQL SECURITY INVOKER VIEW v AS SELECT 1"
    assert kind_of(view, "mysql") == ("CREATE", "VIEW")
    for sql in ("CREATE DEFINER=u@h EVENT e", "CREATE SCHEMA s", "ALTER IGNORE TABLE a ADD x int"):
        with pytest.raises(NotSupportedError):
            kind_of(sql, "mysql")
