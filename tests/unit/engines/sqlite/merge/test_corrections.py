"""Bulk writes whose values a rule replaces."""

import tracemalloc

import pytest
from tests.unit.engines.sqlite.merge.sites import exchange

FILL = """WITH s(i) AS (SELECT 1 UNION SELECT i + 1 FROM s LIMIT {})
INSERT INTO t SELECT i, printf('%.*c', {}, 'z') FROM s"""
TABLE = "CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT)"


@pytest.mark.soak
def test_corrected_values_do_not_stay_in_memory(make_sites):
    (site,) = make_sites(TABLE, names="a", is_linked=False)
    site.begin()
    site.writer.run(FILL.format(400, 100_000), ())
    site.writer.change()
    site.end_group()
    site.site.enable("a")
    site.site.set_rule("t", "v", "max")

    site.begin()
    tracemalloc.start()
    try:
        site.writer.run("UPDATE t SET v = 'a'", ())
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert site.writer.run("SELECT sum(length(v)) FROM t", ()).rows == [(40_000_000,)]
    assert peak_bytes < 30_000_000


def test_later_change_in_a_statement_sees_the_corrected_value(make_sites):
    one, two = make_sites(TABLE, FILL.format(3, 1))
    one.site.set_rule("t", "v", "max")
    values = "(1, 'a'), (2, 'a'), (3, 'zz'), (1, 'b'), (2, 'zz'), (3, 'a')"
    one.run(f"INSERT INTO t VALUES {values} ON CONFLICT DO UPDATE SET v = excluded.v")
    exchange(one, two)
    assert two.execute("SELECT v FROM t") == [("z",), ("zz",), ("zz",)]
