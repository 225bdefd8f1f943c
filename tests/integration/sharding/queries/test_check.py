"""`shard check` predicts the refusals of real shards, and runs nothing."""

import pytest
from tests.integration.sharding.queries import clause_orders, dataset
from tests.integration.sharding.queries.gathered_statements import GATHERED_QUERIES
from tests.integration.sharding.queries.locks import _rolled_back
from tests.integration.sharding.queries.mismatches import assert_none
from tests.integration.sharding.queries.statements import QUERIES, WRITES, for_engine

from primacy.driver.exceptions import Error, NotSupportedError
from primacy.gateway.postgresql.judge import GatewayJudge
from primacy.sharding.check.imagined import ImaginedShards
from primacy.sharding.check.judge import Judge
from primacy.sharding.check.report import check_statements
from primacy.sharding.check.sources import Sent
from primacy.sharding.client.options import options_of

pytestmark = pytest.mark.integration

REFUSED = """
DELETE FROM orders LIMIT 1;
SELECT rowid, ctid FROM orders;
SELECT last_insert_id();
DELETE FROM spending;
UPDATE projects SET org = 2000 WHERE org = 20;
UPDATE orders SET n = (SELECT max(id) FROM events WHERE random() + rand() > 0);
INSERT INTO events (id) VALUES (1) ON CONFLICT (id) DO UPDATE SET id = 50;
pay: SELECT 1 FROM tasks t JOIN projects p ON p.id = t.project WHERE t.org = 2 FOR UPDATE;
pay: SELECT r.id FROM regions r JOIN orders o USING (n) JOIN events e USING (n) FOR UPDATE;
pay: INSERT INTO events (id, n) VALUES (1, (SELECT 1 FROM orders JOIN events USING (n) FOR UPDATE));
p: UPDATE orders SET n = (SELECT max(id) FROM events WHERE random() > 0)
  WHERE id = (SELECT id FROM orders LIMIT 1 FOR UPDATE);
p: WITH d AS (DELETE FROM events WHERE id IN (1, 20) RETURNING id) SELECT * FROM d;
p: SELECT count(*) OVER (), r FROM (SELECT ROW(n, id) r FROM orders LIMIT 3) q;
p: UPDATE orders SET n = 1 WHERE CURRENT OF c;
p: SELECT id FROM orders ORDER BY tag USING ~>~;
a: SELECT DISTINCT count(*) FROM orders JOIN events USING (n) GROUP BY n;
"""
OUTCOMES = """
one shard | SELECT * FROM orders WHERE customer = 3;
one shard | SELECT * FROM orders WHERE customer = %s LIMIT %s;
one shard | INSERT INTO tickets (title) VALUES ('a');
one shard | UPDATE projects SET org = 2, name = 'a' WHERE org = 2 AND id = 1;
one shard | SELECT * FROM regions JOIN notes USING (id);
one shard | BEGIN;
one shard | RELEASE SAVEPOINT a;
one shard | CREATE INDEX by_n ON orders (n);
some shards | SELECT * FROM orders WHERE customer IN (3, 4);
some shards | SELECT * FROM events WHERE id BETWEEN 1 AND 2;
some shards | INSERT INTO events (id) VALUES (1), (2);
every shard | UPDATE projects SET org = 2, name = 'a' WHERE id = 1;
every shard | UPDATE regions SET n = 1 WHERE id = 1;
every shard | INSERT INTO notes (id) SELECT id FROM orders;
unchecked | SELECT * FROM missing;
refused | CREATE UNIQUE INDEX by_n ON orders (n);
refused | CREATE TABLE IF NOT EXISTS orders (customer int, id int, UNIQUE (id));
refused | CREATE TEMPORARY TABLE t (id int);
s: refused | PRAGMA user_version = 2;
ay: refused | SET autocommit = 0;
ay: refused | SET @n = (SELECT count(*) FROM orders);
ay: one shard | SET @n = 1;
p: one shard | SET search_path TO public;
p: one shard | BEGIN ISOLATION LEVEL SERIALIZABLE, DEFERRABLE;
p: one shard | COPY orders (id, customer) FROM STDIN;
p: one shard | SELECT set_config('app.tenant', '1', true);
p: one shard | DISCARD ALL;
p: one shard | PREPARE q (int) AS SELECT * FROM orders WHERE customer = $1;
p: every shard | DECLARE c NO SCROLL CURSOR WITH HOLD FOR SELECT * FROM orders;
p: every shard | SELECT setval('s', max(id)) FROM orders;
p: refused | SET DateStyle = 'German';
p: refused | DECLARE c SCROLL CURSOR FOR SELECT 1;
p: refused | FETCH PRIOR FROM c;
p: refused | COPY orders FROM STDIN (FORMAT binary);
p: refused | EXPLAIN ANALYZE SELECT * FROM orders;
p: refused | SELECT set_config('app.tenant', tag, true) FROM orders;
p: refused | LISTEN news;
p: refused | PREPARE TRANSACTION 'a';
p: refused | SET TRANSACTION SNAPSHOT 'a';
"""


@pytest.fixture
def judge(pair):
    options = options_of(f"primacy+shards://:key@/{pair.engine}?store=etcd://127.0.0.1:1", {})
    shards = ImaginedShards(options, pair.map, pair.sessions["s1"])
    return (GatewayJudge if pair.engine == "postgresql" else Judge)(shards)


def is_refused(pair, sql):
    """None if a server finds a mistake in it first."""
    with _rolled_back(pair.atomic()):
        try:
            pair.query(sql)
        except Error as error:
            return (isinstance(error, NotSupportedError) and error.__cause__ is None) or None
    return False


def test_statements_are_refused_exactly_if_the_check_says_so(pair, judge):
    dataset.fill(pair)
    refused = list(for_engine(REFUSED, pair.engine))
    others = [*for_engine(QUERIES + GATHERED_QUERIES + WRITES, pair.engine)]
    wrong, count = [], 0
    for sql in (*refused, *clause_orders.MAY_BE_REFUSED, *others):
        verdict = judge.verdict(sql)
        is_real = sql not in others and is_refused(pair, sql)
        if is_real is None:
            continue
        count += is_real
        if is_real != (verdict.outcome == "refused") or (
            sql in others and verdict[0] == "unchecked"
        ):
            wrong.append(f"{sql}\n  {verdict}")
    assert_none(wrong)
    assert count > len(refused) - 3
    assert [pair.difference(f"SELECT * FROM {each}") for each in dataset.FILLED] == [None] * 5


def test_outcomes(pair, judge):
    expected = {
        sql: outcome for outcome, sql in (e.split(" | ") for e in for_engine(OUTCOMES, pair.engine))
    }
    assert {sql: judge.verdict(sql).outcome for sql in expected} == expected


def test_report_has_counts_and_reasons_but_no_values(judge):
    statements = [
        "SELECT * FROM orders WHERE tag = 'secret' AND n IN (4711, 2) -- secret",
        "SELECT * FROM orders WHERE tag = 'other' AND n IN (1, 2, 3)",
        "SELECT * FROM orders WHERE customer = 4711",
        "SELECT id FROM orders LIMIT 'secret'",
        "SELECT id FROM orders WHERE 4711 'secret' 'secret' >",
    ]
    report = check_statements(
        map(Sent, range(1, 9), statements, strict=False), judge, lambda _: None
    )
    assert "secret" not in repr(report)
    assert "4711" not in repr(report)
    assert [(each.outcome, each.count, each.first_line) for each in report.findings] == [
        ("refused", 1, 5),
        ("unchecked", 1, 4),
        ("every shard", 2, 1),
    ]
    assert report.findings[-1].statement == "SELECT * FROM orders WHERE tag = ? AND n IN (?, ...)"
    assert report.findings[-1].reason == "no condition selects a value of orders.customer"


@pytest.mark.only_on("postgresql", reason="only the gateway keeps such a transaction to one shard")
def test_serializable_transaction_is_refused_only_in_its_own_session(judge):
    count = "SELECT count(*) FROM orders"
    script = [("BEGIN ISOLATION LEVEL SERIALIZABLE", "1"), (count, "1"), (count, "2")]
    script += [("COMMIT", "1"), (count, "1")]
    report = check_statements((Sent(0, *each) for each in script), judge, lambda _: None)
    assert (report.counts["refused"], report.counts["every shard"]) == (1, 2)


@pytest.mark.not_on("sqlite", reason="SQLite has no FOR UPDATE")
def test_hint_names_the_key_that_a_join_lacks(judge):
    sql = "SELECT 1 FROM tasks t JOIN projects p ON p.id = t.project WHERE t.org = 2 FOR UPDATE"
    assert judge.verdict(sql).hint.startswith("Add projects.org to the join")


@pytest.mark.not_on("sqlite", reason="SQLite has no FOR UPDATE")
def test_hint_names_an_undeclared_table_or_an_order_that_cannot_be_merged(judge):
    join = "SELECT 1 FROM projects p JOIN notes n ON n.id = p.id WHERE p.org = 2 FOR UPDATE"
    assert judge.verdict(join).hint.startswith("Declare notes")
    order = "to_jsonb(name)" if judge.engine == "postgresql" else "name"
    queue = f"SELECT id FROM projects ORDER BY {order} LIMIT 1 FOR UPDATE"
    assert "ORDER BY" in judge.verdict(queue).hint
