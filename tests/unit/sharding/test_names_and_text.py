"""The planner reads names and comments as the engine does."""

import pytest
from tests.unit.sharding.code_contexts import context_of

from primacy.driver.exceptions import NotSupportedError, StatementRefused
from primacy.sharding.client.control import script_statements
from primacy.sharding.map.model import Column
from primacy.sharding.query.analysis.names import Names
from primacy.sharding.query.analysis.placement import Placement
from primacy.sharding.query.catalog.model import ForeignKey, Relation, UniqueKey
from primacy.sharding.query.constraints import check_relation
from primacy.sharding.query.sql.lexer import with_shared_locks
from primacy.sharding.query.sql.parameters import template_of
from primacy.sharding.sessions.postgresql_fence import Fences, with_fence


def planned(sql, engine="postgresql"):
    return " ".join(template_of(sql, None, engine).text.split())


@pytest.mark.parametrize(
    ("engine", "sql", "text"),
    [
        ("postgresql", "DELETE FROM a -- old\rWHERE n > 9", "DELETE FROM a WHERE n > 9"),
        ("mysql", "DELETE FROM a -- old\rWHERE n > 9", "DELETE FROM a"),
        ("postgresql", "DELETE FROM a /* WHERE n > 9", "DELETE FROM a /* WHERE n > 9"),
        ("postgresql", "TABLE /* /* */ b */ a", "TABLE a"),
        ("mariadb", "DELETE FROM a /*M! WHERE n = '*/' */", "DELETE FROM a WHERE n = '*/'"),
        ("mariadb", "SELECT 1 /*!80000 + 1 */", "SELECT 1"),
        ("postgresql", r'TABLE U&"\0061"', 'TABLE "a"'),
        ("postgresql", "TABLE u&\"!+000061!!\" UESCAPE '!'", 'TABLE "a!"'),
    ],
)
def test_the_planner_sees_the_text_that_the_server_would_run(engine, sql, text):
    assert planned(sql, engine) == text


@pytest.mark.parametrize("name", [r"\00", r"\0000", r"\d800", r"\+110000"])
def test_an_invalid_unicode_escape_is_a_syntax_error(name):
    with pytest.raises(StatementRefused, match="invalid Unicode escape"):
        planned(f'TABLE U&"{name}"')


def test_the_fence_is_added_after_a_comment_that_ends_with_a_carriage_return():
    fenced = with_fence("-- x\rWITH q AS (\nSELECT 1) TABLE q", Fences(1, 1), 1)
    assert fenced.count("WITH") == 1


def test_a_script_keeps_an_atomic_body_together():
    body = "CREATE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT 1; END"
    script = f"{body};\n-- note\nSELECT 2"
    assert list(script_statements(script, "postgresql")) == [(1, body), (3, "SELECT 2")]


def test_postgresql_cuts_long_names_off():
    context = context_of()
    context.catalog.add(relation := Relation("é" * 31), relation.name, "")
    assert Names(context, f"SELECT 1 FROM {'é' * 40}").sources[0].relation is relation


def test_a_column_that_differs_from_the_key_in_case_is_another_column():
    context = context_of()
    relation = context.catalog.relations["a"]
    relation.columns.append(Column("ID", "integer"))
    assert context.plan('UPDATE a SET "ID" = n WHERE id = 1').single_shard({})
    assert context.plan("UPDATE a SET ID = n WHERE id = 1").single_shard({}) is None
    with pytest.raises(NotSupportedError, match="cannot change the shard key"):
        context.plan('INSERT INTO a VALUES (1) ON CONFLICT (id) DO UPDATE SET id = excluded."ID"')
    relation.unique_keys.append(UniqueKey("other", ("ID",)))
    with pytest.raises(NotSupportedError, match="lacks the shard key"):
        check_relation(context.catalog, context.map, relation)


@pytest.mark.parametrize(
    ("item", "is_outer"),
    [
        ("(SELECT max((SELECT i.n FROM b i WHERE i.id = a.id)))", True),
        ("(SELECT max(a.n) FROM b)", True),
        ("(SELECT max(a.n + b.n) FROM b)", False),
        ("(SELECT max((SELECT i.n FROM b i)))", False),
    ],
)
def test_an_aggregate_belongs_to_the_innermost_query_whose_columns_it_uses(item, is_outer):
    context = context_of()
    context.catalog.aggregates.add("max")
    names = Names(context, f"SELECT {item} FROM a")
    assert Placement(names).has_outer_aggregate(names.tree) == is_outer


def test_a_channel_may_have_the_name_of_a_sharded_table():
    assert context_of().plan("NOTIFY a, 'b'").single_shard({}) == "s1"


def test_an_undeclared_child_can_be_written_while_its_parent_is_on_the_first_shard():
    def plan_write(shards):
        context = context_of(shards=shards)
        context.catalog.relations["plain"].foreign_keys.append(ForeignKey(("id",), "a", ()))
        return context.plan("INSERT INTO plain VALUES (1, 1)")

    assert plan_write(["s1"]).single_shard({}) == "s1"
    with pytest.raises(NotSupportedError, match="refers to the sharded table a"):
        plan_write(["s1", "s2"])


@pytest.mark.parametrize(
    ("sql", "hint"),
    [("DELETE FROM a WHERE CURRENT OF c", "primary key"), ("TABLE a ORDER BY n USING ~>~", "DESC")],
)
def test_valid_syntax_that_cannot_be_routed_has_its_own_hint(sql, hint):
    with pytest.raises(NotSupportedError, match=hint):
        context_of().plan(sql)


@pytest.mark.parametrize(
    "marked",
    [
        "SELECT 1",
        "SELECT * FROM (SELECT a FROM JSON_TABLE(%s, '$' COLUMNS (a int PATH '$')) j) q!",
        "SELECT extract(year FROM d), ')' FROM t WHERE a IN (1, 2) ORDER BY 1 LIMIT %s!; -- x",
        "WITH q AS (SELECT a FROM t!) SELECT (SELECT max(b) FROM u!) FROM q!",
        "{SELECT a FROM t!} UNION ALL SELECT 2 UNION {SELECT b FROM u!} EXCEPT SELECT c FROM v!",
        "(SELECT a FROM t LIMIT 1!) UNION (SELECT b FROM u!) ORDER BY 1",
    ],
)
def test_every_select_of_a_write_gets_a_shared_lock(marked):
    """`!` marks the places of the clause, and braces those of added parentheses."""
    sql = marked.translate(str.maketrans("", "", "!{}"))
    added = str.maketrans({"!": " LOCK IN SHARE MODE", "{": "(", "}": ")"})
    assert with_shared_locks(sql, "mysql") == marked.translate(added)
