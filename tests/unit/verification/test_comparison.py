"""The comparison of SQLite files, with the nodes in one process."""

import random
import shutil
from collections import Counter
from contextlib import closing
from types import SimpleNamespace

import apsw
import msgspec
import pytest

from primacy.clock import SystemClock
from primacy.engines.sqlite.storage import position
from primacy.operations.verify.scanner import next_batch
from primacy.runtime.worker import Worker
from primacy.verification.comparison import DIFFERENCES_PER_TABLE, Comparison, Findings
from primacy.verification.differences import disputed_rows, explain
from primacy.verification.model import DEFINITIONS, Certainty, Range
from primacy.verification.orders import Answer, Copy, Order
from primacy.verification.samples import Sample, check_sample, take_sample
from primacy.verification.sqlite import SqliteReader

NUMBERS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 3000)"
LAYOUTS = [
    "(k INTEGER PRIMARY KEY, n, v)",
    "(k, n, v, rowid AS (1), oid AS (2) STORED)",
    "(k, n, v, PRIMARY KEY (k, n)) WITHOUT ROWID",
    "(k, n, v, PRIMARY KEY (n DESC, k DESC)) WITHOUT ROWID",
    "(k, n, v, PRIMARY KEY (n COLLATE NOCASE, k DESC)) WITHOUT ROWID",
]
ROWS = f"""{NUMBERS} INSERT INTO t (k, n, v) SELECT i, CASE i % 4
WHEN 0 THEN i / 3.0 WHEN 1 THEN 'a' || i WHEN 2 THEN 'B' || i ELSE CAST(i AS BLOB) END, 1 FROM n"""


class Nodes:
    """Three equal files. Orders and answers are encoded, as they are between real nodes."""

    def __init__(self, directory, layout=LAYOUTS[0]):
        self.paths = {node: directory / node for node in "abc"}
        with closing(apsw.Connection(str(self.paths["a"]))) as connection:
            position.prepare(connection)
            connection.execute(f"CREATE TABLE t {layout}; {ROWS}")
        for node in "bc":
            shutil.copy(self.paths["a"], self.paths[node])
        self.copies = {
            node: Copy(SqliteReader(path, lambda *_: None)) for node, path in self.paths.items()
        }

    def run(self, nodes, statement):
        for node in nodes:
            with closing(apsw.Connection(str(self.paths[node]))) as connection:
                connection.execute(statement)

    async def ask(self, nodes, order):
        order = sent(order, Order)
        return {node: sent(self.copies[node].carry_out(order), Answer) for node in nodes}

    async def compare(self):
        own, thread, counts, findings = self.copies["a"], Worker("test"), Counter(), Findings()
        tables, cursor, units = own.reader.tables(), Range(DEFINITIONS), 0
        with closing(thread):
            while cursor is not None:
                batch = next_batch(own.reader, tables, cursor, units, SystemClock())
                comparison = Comparison("a", own, thread, self, ["b", "c"], counts)
                part = await comparison.compare(batch.hashed)
                findings.differences += part.differences
                findings.unchecked += part.unchecked + batch.unchecked
                cursor, units = batch.cursor, batch.units
        return findings


def sent(value, kind):
    return msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=kind)


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_one_wrong_row_is_found_on_any_node_in_any_kind_of_table(tmp_path, layout):
    nodes = Nodes(tmp_path, layout)
    assert await nodes.compare() == Findings()
    rng = random.Random(layout)
    changes = {
        "UPDATE t SET v = 1.0 WHERE k = {}": "has other values on",
        "UPDATE t SET v = CAST(x'ff' AS TEXT) WHERE k = {}": "has other values on",
        "DELETE FROM t WHERE k = {}": "is missing on",
        "INSERT INTO t (k, n, v) VALUES (-{0}, {0}, 1)": "exists only on",
    }
    for change, words in changes.items():
        node, statement = rng.choice("abc"), change.format(rng.randint(1, 3000))
        nodes.run(node, statement)
        (difference,) = (await nodes.compare()).differences
        assert (difference.table, difference.groups[1:], difference.row_count) == (
            "t",
            ((node,),),
            1,
        )
        assert f"{words} {node}" in explain(difference)[0]
        nodes.run(set("abc") - {node}, statement)
        assert await nodes.compare() == Findings()


@pytest.mark.parametrize(
    ("statement", "name"),
    [
        ("CREATE INDEX i ON t (v)", "'index i'"),
        ("CREATE TABLE u (a)", "'table u'"),
        ("PRAGMA user_version = 3", "'pragma user_version'"),
    ],
)
async def test_a_definition_of_one_replica_is_found(tmp_path, statement, name):
    nodes = Nodes(tmp_path)
    nodes.run("c", statement)
    (difference,) = (await nodes.compare()).differences
    assert (difference.table, difference.rows[0].key) == ("the definitions", name)
    assert difference.groups == (("a", "b"), ("c",))


@pytest.mark.parametrize("emptied", "ab")
async def test_an_emptied_table_gives_few_reports_and_hides_no_other_node(tmp_path, emptied):
    nodes = Nodes(tmp_path)
    nodes.run(emptied, "DELETE FROM t")
    nodes.run("c", "UPDATE t SET v = 2 WHERE k = 2999")
    groups = [each.groups for each in (await nodes.compare()).differences]
    assert [each[1] for each in groups[:-1]] == [(emptied,)] * DIFFERENCES_PER_TABLE
    assert groups[-1] == (("b" if emptied == "a" else "a",), ("c",))


@pytest.mark.parametrize("node", "ab")
async def test_a_zeroed_page_is_damage_and_needs_no_vote(tmp_path, node):
    nodes = Nodes(tmp_path)
    with nodes.paths[node].open("r+b") as file:
        file.seek(6 * 4096)
        file.write(bytes(4096))
    differences = (await nodes.compare()).differences
    assert {(each.table, *each.damaged, each.groups) for each in differences} == {("t", node, ())}


async def test_replicas_at_another_position_are_never_said_to_differ(tmp_path):
    nodes = Nodes(tmp_path)
    nodes.run("b", "UPDATE t SET v = 2 WHERE k = 5; UPDATE _primacy_position SET place = 1")
    findings = await nodes.compare()
    assert findings.differences == []
    assert [str(part.table) for part, _ in findings.unchecked] == ["t"]


def test_versions_that_writes_can_explain_are_not_disputed():
    """One row is replaced at random moments, and the nodes read it in turns."""
    rng = random.Random(1)
    for _ in range(500):
        versions = sorted(rng.randint(1, 4) for _ in range(9))
        rows = [frozenset({("row", str(each))}) for each in versions]
        assert not disputed_rows({"a": rows[0::3], "b": rows[1::3], "c": rows[2::3]})
        stale = [each | {("row", "0")} for each in rows[2::3]]
        assert disputed_rows({"a": rows[0::3], "b": rows[1::3], "c": stale}) == {("row", "0")}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_sample_covers_a_small_database_once_and_finds_a_change(tmp_path, layout):
    nodes = Nodes(tmp_path, layout)
    sample = take_sample(nodes.copies["a"].reader, rng=random.Random(2))
    sample = msgspec.json.decode(msgspec.json.encode(sample), type=Sample)
    assert sum(digest.rows for part, digest in sample.ranges if part.table.name == "t") == 3000
    assert sample.covered_bytes == sample.total_bytes > 0
    assert check_sample(nodes.copies["b"].reader, sample) == []
    nodes.run("b", "DELETE FROM t WHERE k = 9")
    (mismatch,) = check_sample(nodes.copies["b"].reader, sample)
    assert mismatch.table == "t"


def test_a_sample_that_runs_out_of_time_says_how_little_it_covers(tmp_path):
    sample = take_sample(Nodes(tmp_path).copies["a"].reader, within_s=0, rng=random.Random(2))
    assert 0 < sample.covered_bytes < sample.total_bytes / 2


class Versioned(SqliteReader):
    """Stands in for an engine with row versions, whose table has the given shape."""

    certainty = Certainty.VERSIONS

    def shape(self, within):
        return self.shown_shape


@pytest.mark.parametrize(("shape_of_b", "count"), [("same", 1), ("a column more", 0)])
async def test_row_versions_count_only_while_the_definition_is_the_same(
    tmp_path, shape_of_b, count
):
    nodes = Nodes(tmp_path)
    nodes.run("b", "UPDATE t SET v = 2 WHERE k = 5")
    for node, path in nodes.paths.items():
        nodes.copies[node] = Copy(Versioned(path))
        nodes.copies[node].reader.shown_shape = shape_of_b if node == "b" else "same"
    findings = await nodes.compare()
    assert (len(findings.differences), len(findings.unchecked)) == (count, 1 - count)


async def test_many_small_tables_share_an_order(tmp_path):
    nodes = Nodes(tmp_path)
    tables = "".join(f"CREATE TABLE a{n} AS SELECT 1 AS v;" for n in range(200))
    nodes.run("abc", f"BEGIN; {tables} COMMIT")
    nodes.run("b", "UPDATE a150 SET v = 2")
    with closing(SqliteReader(nodes.paths["a"])) as reader:
        stopped = SimpleNamespace(now_s=lambda: 0.0)
        assert next_batch(reader, reader.tables(), Range(DEFINITIONS), 0, stopped).cursor is None
    assert [each.table for each in (await nodes.compare()).differences] == ["a150"]
