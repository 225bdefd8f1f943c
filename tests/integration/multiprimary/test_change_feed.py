"""The change feed of a real cluster, over TLS."""

import json
import tracemalloc
from contextlib import closing

import pytest

import primacy
from primacy.cli.main import exit_code_of
from primacy.driver import idempotency_key

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def cluster():
    settings = {"cluster": {"lease_ttl_s": 20}}
    with primacy.local_cluster(tls=True, partitions=False, settings=settings) as running:
        yield running


@pytest.fixture
def db(cluster):
    with closing(primacy.connect(cluster.url, isolation_level=None, timeout_s=120)) as connection:
        yield connection


def read(cluster, after, **options):
    with primacy.changes(cluster.url, after, **options) as feed:
        return list(feed)


def test_changes_keep_the_names_and_keys_they_were_written_with(cluster, db):
    db.execute("CREATE TABLE stock(item TEXT, shop TEXT, n, PRIMARY KEY (shop, item))")
    start = db.token
    db.execute("INSERT INTO stock VALUES ('tea', 'x', 1)", idempotency_key=idempotency_key())
    db.executescript("""
        ALTER TABLE stock RENAME COLUMN n TO amount;
        BEGIN; DELETE FROM stock; ROLLBACK;
        UPDATE stock SET amount = x'00'; DELETE FROM stock; DROP TABLE stock""")

    found = read(cluster, start)

    key = {"shop": "x", "item": "tea"}
    assert [(each.op, each.key, each.old, each.new) for each in found] == [
        ("insert", key, None, key | {"n": 1}),
        ("schema", None, None, None),
        ("update", key, key | {"amount": 1}, key | {"amount": b"\0"}),
        ("delete", key, key | {"amount": b"\0"}, None),
        ("schema", None, None, None),
    ]


def test_feed_resumes_after_every_change(cluster, db):
    db.executescript("CREATE TABLE a(id INTEGER PRIMARY KEY); CREATE TABLE b(v)")
    start = db.token
    db.batch([("INSERT INTO a VALUES (NULL), (NULL)", ()), ("INSERT INTO b VALUES (7)", ())])
    db.execute("INSERT INTO a VALUES (9)")

    found = read(cluster, start)

    assert [each.key for each in found] == [{"id": 1}, {"id": 2}, {"rowid": 1}, {"id": 9}]
    assert [each.is_last for each in found] == [False, False, True, True]
    for count, change in enumerate(found, 1):
        assert read(cluster, change.position) == found[count:]
    assert [each.is_last for each in read(cluster, start, tables=["A"])] == [False, True, True]


def test_command_prints_json_and_refuses_bad_positions(cluster, db, capsys):
    db.executescript("CREATE TABLE c(v); INSERT INTO c VALUES (x'ff')")
    command = ["changes", "--json", "--table", "c", "--config", str(cluster.config_path)]

    assert exit_code_of(command) == 0
    assert json.loads(capsys.readouterr().out.splitlines()[-1])["new"] == {"v": "x'ff'"}
    assert exit_code_of([*command, "--from", "yesterday"]) == 2
    for foreign in (f"{db.token}-00000000", "z@1:1", f"{db.token}000"):
        with pytest.raises(primacy.PositionLost):
            read(cluster, foreign)


def test_write_without_rows_causes_one_warning(cluster, db, caplog):
    db.execute("CREATE TABLE computed(v, double AS (2 * v))")
    start = db.token
    db.executescript("INSERT INTO computed VALUES (1); UPDATE computed SET v = 2")

    assert [each.op for each in read(cluster, start)] == ["statement", "statement"]
    assert caplog.text.count("lacks its rows") == 1


@pytest.mark.soak
def test_large_transaction_is_read_in_bounded_memory(cluster, db):
    db.execute("CREATE TABLE big(id INTEGER PRIMARY KEY, v)")
    start = db.token
    db.execute(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 200) "
        "INSERT INTO big SELECT i, zeroblob(100000) FROM n"
    )
    tracemalloc.start()
    with primacy.changes(cluster.url, start) as feed:
        found = [(each.position, each.is_last) for each in feed]
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()

    assert [is_last for _, is_last in found] == [False] * 199 + [True]
    assert peak < 10 << 20
    assert [each.key["id"] for each in read(cluster, found[179][0])] == list(range(181, 201))


def test_follower_continues_on_the_next_primary(cluster, db):
    db.execute("CREATE TABLE f(id INTEGER PRIMARY KEY)")
    with primacy.changes(cluster.url, "now", follow=True) as feed:
        db.execute("INSERT INTO f VALUES (1)")
        first = next(feed)
        cluster.switchover()
        db.execute("INSERT INTO f VALUES (2)", idempotency_key=idempotency_key())
        second = next(feed)

    assert (first.key, second.key) == ({"id": 1}, {"id": 2})
    assert read(cluster, first.position) == [second]
