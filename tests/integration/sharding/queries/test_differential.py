"""A sharded database answers as an unsharded one does, on each engine."""

import itertools
import os
import re
import time
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from random import Random

import pytest
from tests.integration.sharding.clusters import engines
from tests.integration.sharding.queries import clause_orders, dataset, server_types, type_uses
from tests.integration.sharding.queries.dataset import SUMMER_TIME_ZONE
from tests.integration.sharding.queries.gathered_statements import GATHERED_QUERIES
from tests.integration.sharding.queries.generator import Generator
from tests.integration.sharding.queries.locks import INVALID, REFUSED, lock_difference
from tests.integration.sharding.queries.mismatches import assert_none
from tests.integration.sharding.queries.server_types import LABELS
from tests.integration.sharding.queries.statements import (
    LETTERS,
    QUERIES,
    SELECTIVE_QUERIES,
    WRITES,
    for_engine,
)
from tests.integration.sharding.queries.type_comparison import TypeComparison

from primacy.driver.exceptions import (
    Conflict,
    DataError,
    Error,
    IntegrityError,
    NotSupportedError,
    ProgrammingError,
)
from primacy.sharding.query.router import Router

pytestmark = pytest.mark.integration


@pytest.fixture(params=["settled", "moving"])
def either(request, pair):
    dataset.fill(pair)
    with dataset.rows_in_transit(pair) if request.param == "moving" else nullcontext():
        yield pair
    dataset.fill(pair)


def test_ordinary_queries(either):
    assert_none(
        either.difference(sql, is_ordered=bool(re.search(r"(?i)order by [^)]*$", sql)))
        for sql in for_engine(QUERIES + GATHERED_QUERIES, either.engine)
    )


@pytest.mark.parametrize("count", [35, pytest.param(1000, marks=pytest.mark.soak)])
def test_generated_queries(either, count):
    first = count * (2 if either.map.hidden else 1)
    queries = (Generator(seed, either.engine).query() for seed in range(first, first + count))
    assert_none(either.difference(sql, is_ordered=is_ordered) for sql, is_ordered in queries)


def assert_same_rows_and_locks(pair, statements, *, may_refuse=False):
    outcomes = {sql: lock_difference(pair, sql) for sql in statements}
    accepted = (None, INVALID, REFUSED) if may_refuse else (None, INVALID)
    assert_none(f"{sql}\n  {each}" for sql, each in outcomes.items() if each not in accepted)
    assert None in outcomes.values()


@pytest.mark.parametrize("is_complete", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_clauses_in_every_order_give_the_same_rows_and_locks(pair, is_complete):
    pages, locks = clause_orders.PAGES, clause_orders.LOCKS
    plain = [clause_orders.PLAIN_QUERY]
    groups = [(clause_orders.READING, pages, [""])]
    if is_complete:
        groups.append((plain + clause_orders.LOCKING, pages, locks))
    else:
        groups.append((plain, pages, locks[:1]))
        groups.append((plain, pages[1:2], locks))
        groups.append((clause_orders.LOCKING, pages[1:2], locks[1:2]))
    statements = {sql for each in groups for sql in clause_orders.in_every_order(*each)}
    assert_same_rows_and_locks(pair, sorted(statements))


def test_clause_takes_effect_or_the_statement_is_refused(either):
    assert_same_rows_and_locks(either, clause_orders.MAY_BE_REFUSED, may_refuse=True)


def test_damaged_statements_raise_only_database_errors(pair):
    random, planned = Random(0), 0
    for sql in [*for_engine(QUERIES + WRITES, pair.engine)] * 3:
        parts = re.findall(r"\w+|\S", sql)
        start = random.randrange(len(parts))
        parts[start : start + random.choice([0, 1, 2, 99])] = random.choices(
            parts, k=random.randrange(2)
        )
        with suppress(Error):
            planned += bool(pair.explain(" ".join(parts)))
    assert planned > 20


def test_writes(either):
    for sql in for_engine(WRITES, either.engine):
        assert_none([either.difference(sql, is_ordered=sql.startswith("INSERT"), is_write=True)])
        assert_none(either.difference(f"SELECT * FROM {each}") and sql for each in dataset.FILLED)
        assert len(copies(either, "regions")) == 1, sql
    for table in ("customers", "events"):
        for row in either.whole.query(f"SELECT id FROM {table}"):
            assert either.query(f"SELECT id FROM {table} WHERE id = ?", row) == [row]


@pytest.mark.parametrize(
    "pair", [pytest.param("postgresql", marks=pytest.mark.servers)], indirect=True
)
@pytest.mark.parametrize("calls", ["now()", "abs(1), pg_catalog.now()", "CAST(now() AS date)"])
def test_clock_can_be_read_in_rows_from(pair, calls):
    sql = f"SELECT id FROM orders WHERE EXISTS (SELECT now FROM ROWS FROM ({calls}))"
    assert pair.difference(sql) is None


def test_column_that_only_one_shard_has_does_not_distort_results(pair):
    expected = pair.query(sql := "SELECT * FROM events ORDER BY -id")
    pair.sessions["s2"].execute("ALTER TABLE events ADD COLUMN extra int")
    try:
        assert pair.query(sql) == expected
        with pytest.raises(Conflict, match="different columns"):
            pair.query("SELECT * FROM events")
    finally:
        pair.sessions["s2"].execute("ALTER TABLE events DROP COLUMN extra")


def copies(pair, table):
    return {
        tuple(each.query(f"SELECT * FROM {table} ORDER BY id")) for each in pair.sessions.values()
    }


@pytest.fixture(scope="module")
def types(pair):
    return TypeComparison(pair)


only_on = partial(pytest.mark.only_on, reason="the other engines lack the type or setting")
on_each_engine = pytest.mark.parametrize(
    "pair", engines("sqlite", "postgresql", "mariadb", "mysql"), indirect=True
)
"""MySQL otherwise runs only in the soak tests."""


def test_ordinary_uses_of_ordinary_types_are_answered(pair, types):
    assert_none(types.of_ordinary_uses(server_types.ORDINARY[pair.engine]))


@on_each_engine
def test_every_type_keeps_its_meaning_or_is_refused(types):
    types.outcomes.clear()
    assert_none(types.of_all_types(seed=1, statement_count=500))
    assert types.outcomes["compared"] > 300


@pytest.mark.soak
@pytest.mark.timeout(0)
def test_types_with_new_seeds(types):
    """Runs for `MINUTES`, with the seeds from `SEED` on."""
    end = time.monotonic() + 60 * float(os.environ.get("MINUTES", "1"))
    differences = []
    for seed in itertools.count(int(os.environ.get("SEED", time.time_ns() % 10**6))):
        for each in types.of_all_types(seed, statement_count=3000):
            if each:
                differences.append(each)
                print(each)  # noqa: T201 - the report of a soak.
            if time.monotonic() > end:
                break
        print(f"seed {seed}: {dict(types.outcomes)}")  # noqa: T201 - for `-s`.
        if time.monotonic() > end:
            break
    assert_none(differences)


@only_on("sqlite")
def test_affinity_of_mixed_values_is_kept(types):
    statements = for_engine(type_uses.AFFINITY_USES, "sqlite")
    assert_none(types.of_statements(["text", "real"], statements, may_fail=False))
    statement = "DELETE FROM {t} WHERE v IN (SELECT v FROM {o})"
    assert_none(types.of_values({"text": ["1.5", "'a'"], "blob": ["1.5"]}, [statement]))


@on_each_engine
def test_known_pitfalls_are_answered_or_refused(pair, types):
    for engine_letters, values, answered, refused in type_uses.PITFALLS:
        if LETTERS[pair.engine] in engine_letters:
            assert_none(types.of_values(values, answered, refused))


@on_each_engine
@only_on("mariadb", "mysql")
def test_timestamp_in_the_repeated_hour_keeps_its_instant(pair, types):
    """Summer time ends at 01:00 UTC. The rows are stored in UTC, and read in local time."""
    instants = [f"'2024-10-27 {each}'" for each in ("00:10", "00:50", "01:20", "01:40", "02:00")]
    instants.append("'2024-10-26 23:59:59'")
    with (
        types.table_of({"timestamp NULL": instants}) as samples,
        session_setting(pair, "time_zone", f"'{SUMMER_TIME_ZONE}'", types),
    ):
        assert_none(types.of_samples(samples, *type_uses.TIMESTAMP_USES))


@on_each_engine
@only_on("mysql")
def test_gathered_date_that_the_sql_mode_forbids_does_not_become_null(pair, types):
    with types.table_of({"date": ["'2024-01-31'"]}) as [sample]:
        for session in pair.sessions.values():
            session.execute(f"UPDATE IGNORE {sample.table} SET v = '0000-00-00'")
        statement = "SELECT b.v FROM {t} a JOIN {t} b ON b.id = a.k"
        [found] = types.of_samples([sample], [statement], [])
    assert "raised Value is out of range" in found


@only_on("mariadb", "mysql")
def test_enum_and_set_are_answered_as_text(types):
    values = {f"enum{LABELS}": LABELS.strip("()").split(",")}
    assert_none(types.of_ordinary_uses(list(values), values))
    for each in ("enum", "set"):
        statements = for_engine(type_uses.LABEL_USES, "mysql")
        assert_none(types.of_statements([each + LABELS], statements, may_fail=False))


@only_on("mariadb", "mysql")
@pytest.mark.parametrize("name", ["enum", "set"])
def test_gathered_enum_or_set_does_not_count_as_zero(types, name):
    statements = for_engine(type_uses.NUMBER_USES, "mysql")
    assert_none(types.of_statements([name + LABELS, "int"], statements, may_fail=True))


@only_on("mariadb", "mysql")
def test_attributes_and_hidden_digits_are_kept(types):
    for declarations, statement in type_uses.KEPT:
        assert_none(types.of_statements(declarations, [statement], may_fail=False))


@only_on("mariadb", "mysql")
def test_strict_mode_applies_to_the_query_of_a_write(pair):
    sql = "INSERT {} INTO events (id, n) SELECT id + 100, 1 / (id - 2) FROM customers"
    try:
        with pytest.raises(DataError, match="Division by 0"):
            pair.execute(sql.format(""))
        assert_none(map(pair.difference, [sql.format("IGNORE"), "SELECT * FROM events"]))
    finally:
        dataset.fill(pair)


@contextmanager
def session_setting(pair, name, value, types=None):
    def assign(text):
        for session in (*pair.sessions.values(), pair.whole):
            session.execute(f"SET {name} = {text}")
        (types or pair).router.forget()

    assign(value)
    try:
        yield
    finally:
        assign("DEFAULT")


@only_on("mariadb", "mysql")
@pytest.mark.parametrize("digits", [0, 9])
def test_average_follows_div_precision_increment(pair, digits):
    with session_setting(pair, "div_precision_increment", digits):
        assert_none([pair.difference("SELECT n, avg(id), avg(amount) FROM orders GROUP BY n")])


@only_on("postgresql", "mariadb", "mysql")
def test_setting_that_changes_the_syntax_is_refused(pair):
    is_postgresql = pair.engine == "postgresql"
    name, value = ("standard_conforming_strings", "off") if is_postgresql else ("sql_mode", "ANSI")
    with session_setting(pair, name, value), pytest.raises(NotSupportedError, match=name):
        pair.query('SELECT n FROM orders WHERE "customer" = 3')


@pytest.mark.parametrize(
    ("marks", "parameters"),
    [
        (("?", "?", "?"), ("o'hara", 1, 3)),
        (("%s", "%s", "%s"), ["o'hara", 1, 3]),
        (("?2", "?3", "?1"), (3, "o'hara", 1)),
        (("$1", "$2", "$3"), ("o'hara", 1, 3)),
        ((":a", ":b", ":c"), {"a": "o'hara", "b": 1, "c": 3, "unused": 0}),
        (("%(a)s", "%(b)s", "%(c)s"), {"a": "o'hara", "b": 1, "c": 3}),
    ],
)
def test_parameter_styles(pair, marks, parameters):
    for sql in (
        "SELECT n, ':a ?' FROM orders WHERE tag <> {} GROUP BY n "
        "HAVING count(*) > {} ORDER BY n LIMIT {}",
        "SELECT id FROM orders WHERE tag <> {} AND n > {} ORDER BY id LIMIT {}",
        "SELECT {}, id + {} FROM customers WHERE id = {}",
    ):
        assert pair.query(sql.format(*marks), parameters) == pair.whole.query(
            sql.format("'o''hara'", 1, 3)
        )


@pytest.mark.parametrize(
    ("condition", "shards"),
    [
        ("id = 12", ["s2"]),
        ("id = '12' AND n = 1", ["s2"]),
        ("id < 10", ["s1"]),
        ("id <= 10", ["s1", "s2"]),
        ("id >= 10 AND 1000 > id", ["s2"]),
        ("id IN (1, 2000)", ["s1", "s3"]),
        ("id = 1 OR id BETWEEN 20 AND 30", ["s1", "s2"]),
        ("id = 1 OR n = 1", ["s1", "s2", "s3"]),
    ],
)
def test_only_matching_shards_are_asked(pair, condition, shards):
    pair.query(sql := f"SELECT  * FROM events WHERE {condition} -- unchanged")
    assert [each.shard for each in pair.requests] == shards
    assert len(shards) > 1 or pair.requests[0].sql == sql


@pytest.mark.parametrize(
    ("sql", "action", "pushed"),
    [
        ("SELECT id FROM orders ORDER BY n LIMIT 5 OFFSET 2", "scatter", "ORDER BY 2 LIMIT 7"),
        ("SELECT id FROM orders FOR UPDATE LIMIT 1", "scatter", "LIMIT 1 FOR UPDATE"),
        ("SELECT n, avg(id) FROM orders GROUP BY n", "scatter", "count(id)"),
        ("SELECT count(*) FROM orders o JOIN customers c ON c.id = o.customer", "scatter", "JOIN"),
        ("SELECT 1 FROM orders o LEFT JOIN regions r ON r.id = o.n", "scatter", "JOIN"),
        ("SELECT 1 FROM customers WHERE id IN (SELECT customer FROM orders)", "scatter", "IN"),
        ("SELECT name FROM orders GROUP BY name HAVING sum(n) > 1", "gather input1", "sum(n)"),
        (
            "SELECT 1 FROM orders o JOIN events USING (n) WHERE o.id > 3",
            "gather input1",
            "o.id > 3",
        ),
        ("SELECT * FROM spending WHERE id = 4", "pass through", "spending"),
    ],
)
def test_work_is_pushed_down(pair, sql, action, pushed):
    step = pair.explain(sql)[0]
    assert step.action == action
    assert pushed in step.sql


def test_memory_budget_limits_gathering_but_not_merging(pair, monkeypatch):
    monkeypatch.setattr(pair, "router", Router(pair.engine, memory_bytes=1000))
    with pytest.raises(NotSupportedError, match="memory budget"):
        pair.query("SELECT * FROM orders JOIN events USING (n)")
    assert len(pair.query("SELECT * FROM orders ORDER BY n")) == 36
    assert pair.difference("SELECT * FROM orders WHERE n > (SELECT avg(n) FROM orders)") is None
    assert len(pair.query("SELECT id, avg(n) FROM orders GROUP BY id")) == 36


def test_selective_queries_do_not_gather_whole_tables(pair, monkeypatch):
    rows = ", ".join(f"({n}, {n}, {n % 7})" for n in range(100, 600))
    mark = "?" if pair.engine == "sqlite" else "%s"
    try:
        for table in ("orders", "events"):
            assert_none([pair.difference(f"INSERT INTO {table} (id, customer, n) VALUES {rows}")])
        monkeypatch.setattr(pair, "router", Router(pair.engine, memory_bytes=10_000))
        assert_none(map(pair.difference, for_engine(SELECTIVE_QUERIES, pair.engine)))
        if pair.engine != "postgresql":
            sql = f"SELECT n + {mark} AS m, count(*) FROM orders GROUP BY n + {mark}"
            assert_none([pair.difference(sql, (2, 2))])
    finally:
        dataset.fill(pair)


def test_join_with_too_many_keys_gathers_the_whole_table(pair, monkeypatch):
    monkeypatch.setattr("primacy.sharding.query.reads.semijoin.KEYS_MAX", 3)
    assert pair.difference("SELECT o.n, e.n FROM orders o JOIN events e USING (id)") is None


def test_grouping_by_primary_key_returns_json_columns(pair):
    overriding = "OVERRIDING SYSTEM VALUE" * (pair.engine == "postgresql")
    statements = [
        f"INSERT INTO tickets {overriding} VALUES (1, 'a', '[1]'), (2, 'b', NULL), (3, 'c', '4')",
        "SELECT t.*, count(*) FROM tickets t JOIN orders o ON o.n = t.id GROUP BY t.id",
        "SELECT details, count(details), count(*) OVER () FROM tickets GROUP BY id",
        *["SELECT json_array(details) j, count(*) OVER () FROM tickets"]
        * pair.engine.startswith("m"),
        "DELETE FROM tickets",
    ]
    assert_none(map(pair.difference, statements))


def test_ids_are_unique_across_shards_and_clients(pair, monkeypatch):
    for _ in range(3):
        monkeypatch.setattr(pair, "router", Router(pair.engine))
        pair.execute("INSERT INTO tickets (title) VALUES ('a'), ('b'), ('c')")
        pair.router.run_many("INSERT INTO tickets (title) VALUES (?)", [("d",)] * 5, pair.map, pair)
    assert pair.query("SELECT count(DISTINCT id) FROM tickets") == [(24,)]
    assert all(each.query("SELECT 1 FROM tickets") for each in pair.sessions.values())
    if pair.engine != "postgresql":
        last = pair.execute("INSERT INTO tickets (id, title) VALUES (NULL, 'last')").lastrowid
        pair.execute("INSERT INTO tickets (id, title) VALUES (?, 'chosen')", (last + 1,))
        assert pair.query("SELECT title FROM tickets WHERE id = ?", (last,)) == [("last",)]
        assert pair.execute("INSERT INTO tickets (title) VALUES ('x')").lastrowid == last + 2


def test_copies_of_a_reference_table_get_the_same_random_values_and_times(pair):
    random, now = {
        "sqlite": ("random()", "strftime('%f', 'now')"),
        "postgresql": ("random()", "now()"),
    }.get(pair.engine, ("rand()", "now(6)"))
    for sql in (
        f"INSERT INTO tokens (n, seen) VALUES (1, {now}), (2, {random})",
        "INSERT INTO tokens (n) SELECT id FROM customers",
        f"UPDATE tokens SET seen = {now}",
        f"UPDATE tokens SET secret = {random} WHERE id = 1",
    ):
        assert pair.execute(sql).rowcount
        assert len(copies(pair, "tokens")) == 1, sql
    assert pair.query("SELECT count(DISTINCT secret) FROM tokens") == [(16,)]
    extra = {
        "sqlite": [
            "UPDATE tokens SET seen = datetime('now')",
            "UPDATE tokens SET seen = strftime('%S' || '%f', 'now')",
        ],
        "postgresql": [
            "UPDATE tokens SET day = 'now'",
            "INSERT INTO tokens (day) VALUES ('now')",
            "UPDATE tokens AS utc_date SET seen = pg_catalog.now() WHERE utc_date.id > 0",
        ],
    }
    for sql in (f"UPDATE tokens SET secret = {random}", *extra.get(pair.engine, ())):
        assert pair.execute(sql).rowcount
        assert len(copies(pair, "tokens")) == 1, sql
    assert pair.query("SELECT count(DISTINCT secret) = count(*) FROM tokens") == [(1,)]


@pytest.mark.parametrize("pair", ["sqlite"], indirect=True)
def test_real_key_is_routed_as_it_is_stored(pair):
    for value in range(2**53 + 1, 2**53 + 33, 4):
        pair.execute("INSERT INTO readings VALUES (?)", (value,))
        assert pair.query("SELECT 1 FROM readings WHERE value = ?", (float(value),)) == [(1,)]


@pytest.mark.parametrize("pair", ["sqlite"], indirect=True)
def test_write_that_needs_too_many_parameters_is_refused(pair, monkeypatch):
    monkeypatch.setattr("primacy.sharding.query.intermediate.sqlite.INLINED_VALUES_MAX", 3)
    with pytest.raises(NotSupportedError, match="more than 3 values"):
        pair.execute("DELETE FROM orders WHERE tag IN (SELECT tag FROM events)")


@pytest.mark.parametrize(
    ("sql", "error", "reason"),
    [
        ("DELETE FROM orders LIMIT 1", NotSupportedError, "each shard separately"),
        ("SELECT id FROM orders LIMIT 5 PERCENT", NotSupportedError, "PERCENT clause has no"),
        ("SELECT max(n) FROM orders CONNECT BY n = 1", NotSupportedError, "CONNECT clause has no"),
        ("SELECT id FROM spending FOR SYSTEM_TIME ALL", NotSupportedError, "SYSTEM_TIME clause"),
        ("SELECT rowid FROM orders", NotSupportedError, "within one shard"),
        ("UPDATE tickets SET rowid = 3 WHERE id = 1", NotSupportedError, "cannot be assigned"),
        ("SELECT last_insert_id()", NotSupportedError, "only about one shard"),
        ("SELECT 1 FROM orders WHERE >", NotSupportedError, "cannot be routed"),
        (f"SELECT {'(' * 900}1{')' * 900} FROM orders", NotSupportedError, "cannot be routed"),
        ("DELETE FROM spending", NotSupportedError, "cannot be written"),
        ("SELECT 1; DELETE FROM orders", ProgrammingError, "more than one"),
        ("INSERT INTO orders (id) VALUES (1)", IntegrityError, "needs a key"),
        ("UPDATE orders SET customer = NULL", IntegrityError, "NULL"),
        ("SELECT id FROM orders LIMIT 'x'", DataError, "LIMIT"),
        (
            "INSERT INTO events (id) VALUES (1) ON CONFLICT (id) DO UPDATE SET id = 50",
            NotSupportedError,
            "change the shard key",
        ),
    ],
    ids=lambda value: str(value)[:24],
)
def test_refusals_give_the_reason(pair, sql, error, reason):
    with pytest.raises(error, match=reason):
        pair.query(sql)
    assert pair.difference("SELECT * FROM orders") is None
