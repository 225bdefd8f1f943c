"""Where a statement reads the clock, and what a shard gets in those places."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from primacy.driver.exceptions import NotSupportedError, StatementRefused
from primacy.sharding.map.model import Column
from primacy.sharding.query.analysis.clock import reads_clock, with_time
from primacy.sharding.query.catalog.model import Catalog, Relation
from primacy.sharding.query.writes.clock_defaults import with_clock_defaults
from primacy.sharding.sessions.clock import ShardClock, Times

T = "CAST('T' AS pg_catalog.timestamptz)"


def catalog_of(engine):
    catalog = Catalog(engine)
    columns = [Column("id", "integer"), Column("kind", "text"), Column("day", "date")]
    default = "now()" if engine == "postgresql" else "CURRENT_TIMESTAMP"
    columns.append(Column("at", "timestamp with time zone", default=default))
    catalog.add(Relation("t", columns), "t", "")
    return catalog


def timed(engine, text, check=lambda _: None):
    return with_time(catalog_of(engine), text, {}, ShardClock(lambda: Times("T", "S"), check))


@pytest.mark.parametrize(
    ("engine", "text", "expected"),
    [
        ("postgresql", "SET b = LOCALTIME(3)", True),
        ("postgresql", 'SET a = "pg_catalog"."now"()', True),
        ("postgresql", "SET now = shop.now(), b = now(a), c = age(xmin), d = age(a, b)", False),
        ("postgresql", "SET utc_date = 1 WHERE utc_time < t.localtime", False),
        ("postgresql", "RETURNING 1 AS localtime", False),
        ("mysql", "SET a = utc_date", True),
        ("mysql", "SET a = @@session.timestamp", True),
        ("mariadb", "SET a = UNIX_TIMESTAMP()", True),
        ("mariadb", "SET a = DATE('now'), date = UNIX_TIMESTAMP(a)", False),
        ("sqlite", "SET localtime = date(a, 'now')", False),
    ],
)
def test_clock_reads_are_found_and_columns_are_left_alone(engine, text, expected):
    assert reads_clock(text, engine) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("CURRENT_TIME, strftime('%Y')", "time('T'), strftime('%Y', 'T')"),
        ("time('subsec'), date()", "time('T', 'subsec'), date('T')"),
        ("strftime('%Y' || '-%m', ('NOW'))", "strftime('%Y' || '-%m', ('T'))"),
        ("timediff('now', b), timediff(b, 'Now')", "timediff('T', b), timediff(b, 'T')"),
    ],
)
def test_sqlite_gets_the_time_as_an_argument(text, expected):
    assert timed("sqlite", text) == expected


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        ("at > now()", f"at > CAST({T} AS pg_catalog.timestamptz)"),
        ("t.day = 'now'", f"t.day = CAST({T} AS date)"),
        ("'NOW' > day", f"CAST({T} AS date) > day"),
        ("at < timestamp 'now'", f"at < CAST({T} AS timestamp)"),
        ("at < 'now'::date", f"at < {T}::date"),
        ("kind IN ('a', 'now') AND at IS NULL", "kind IN ('a', 'now') AND at IS NULL"),
        ("f(at, 'now'::text, 'today')", "f(at, 'now'::text, 'today')"),
    ],
)
def test_postgresql_condition_gets_a_constant(condition, expected):
    start = "DELETE FROM t WHERE "
    assert timed("postgresql", start + condition) == start + expected


@pytest.mark.parametrize(
    ("condition", "checked"),
    [
        ("f(at, 'Today')", ["f(at, 'xyz')"]),
        ("at > 'tomorrow 9:00'", ["at > 'xyz 9:00'"]),
        ("day <@ '[today,)'::daterange", ["day <@ '[xyz,)'::daterange"]),
        ("kind = 'today' OR f('now'::text, 'not now')", []),
    ],
)
def test_server_is_asked_about_a_string_that_may_be_a_time(condition, checked):
    start, asked = "DELETE FROM t WHERE ", []
    assert timed("postgresql", start + condition, asked.append) == start + condition
    assert asked == [start + each for each in checked]


@pytest.mark.parametrize(
    "text",
    [
        "UPDATE t SET (id, at) = (1, DEFAULT)",
        "MERGE INTO t USING s ON false WHEN NOT MATCHED THEN INSERT (id) VALUES (1)",
    ],
)
def test_form_that_cannot_be_given_the_time_is_refused(text):
    with pytest.raises(NotSupportedError, match="on several shards"):
        timed("postgresql", with_clock_defaults(catalog_of("postgresql"), text, {}))


KEYWORDS = "INSERT INTO UPDATE SET WITH AS SELECT FROM VALUES DEFAULT CURRENT_TIME"
WORDS = [*KEYWORDS.split(), *"(),=.", "::", "{}", "t", "at", "'now'", "now", "date", "strftime"]


@settings(max_examples=300, derandomize=True, deadline=None)
@given(st.sampled_from(["postgresql", "sqlite"]), st.lists(st.sampled_from(WORDS), max_size=12))
def test_any_text_is_refused_or_needs_no_second_rewrite(engine, words):
    for start in ("", "INSERT INTO t ", "UPDATE t SET "):
        text = start + " ".join(words)
        try:
            rewritten = timed(engine, with_clock_defaults(catalog_of(engine), text, {}))
        except NotSupportedError, StatementRefused:
            continue
        assert timed(engine, rewritten) == rewritten
