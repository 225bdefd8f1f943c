"""Transactions that span several log records, with the sizes scaled down."""

import random
from contextlib import closing, contextmanager

import apsw
import pytest
from tests.unit.engines.sqlite.storage.pair import Pair, contents_of

from primacy.engines.sqlite.server.recovery import Replay
from primacy.engines.sqlite.storage import capture, recorder, spool, wal_sync
from primacy.engines.sqlite.storage.connection import Logging, StorageSettings
from primacy.engines.sqlite.storage.failures import GroupLost, NotInvertible, TooLarge
from primacy.engines.sqlite.storage.sql_text import sql_of_record
from primacy.engines.sqlite.tail_summary import TailSummary
from primacy.replication.log.log import Log, LogLimits
from primacy.replication.log.record import Entry, epoch_entry
from primacy.replication.log.transactions import records, transactions
from primacy.telemetry import ignore

ROWS = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {}) SELECT randomblob(50) FROM n"
FILL = f"INSERT INTO t(a) {ROWS}"


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(capture, "PART_BYTES", 1000)
    for module in (capture, recorder, spool):
        monkeypatch.setattr(module, "PAYLOAD_BYTES_MAX", 4000)
    monkeypatch.setattr(spool, "RECORD_BYTES_MAX", 4000)


class LoggedPair(Pair):
    """The replica reads a real log, when `catch_up` is called."""

    log: Log

    def begin_epoch(self, epoch):
        entry = epoch_entry("a", schema_hash=0, commit_time_us=0)
        self.log.append([entry], epoch=epoch, source="a")
        self.log.sync()

    def note_change(self):
        if change := self.writer.change():
            payloads = change.parts.drain() if change.parts else [change.payload]
            entries = [Entry(change.kind, each, change.schema_hash, 0) for each in payloads]
            self.log.append(entries, epoch=1, source="a")

    def end_group(self):
        self.writer.commit(self.log.sync())

    def catch_up(self, until=None):
        while self.applier.advance(self.log, until=until):
            pass
        return len(contents_of(self.paths[1])["t"])


@contextmanager
def logged(directory, columns="a", **settings):
    with (
        closing(LoggedPair(directory, StorageSettings(**settings))) as pair,
        Log.open(directory / "log", limits=LogLimits(), events=ignore) as pair.log,
    ):
        pair.begin_epoch(1)
        pair.run(f"CREATE TABLE t({columns})")
        yield pair


@pytest.fixture
def pair(tmp_path):
    with logged(tmp_path) as pair:
        pair.run(FILL.format(100))
        assert pair.log.end.index == 8  # The epoch, the table and six parts.
        yield pair


def test_transaction_takes_effect_at_its_last_part(pair):
    assert [pair.catch_up(until) for until in range(2, 9)] == [0] * 6 + [100]
    pair.assert_equal()
    for after in range(2, 8):
        (found,) = transactions(pair.log, after=after)
        assert (found.first_index, found.header.index, len(list(found.payloads()))) == (3, 8, 6)


@pytest.mark.parametrize("end", range(3, 8))
def test_next_epoch_voids_an_unfinished_transaction(pair, end):
    pair.log.cut(end)
    pair.begin_epoch(2)
    assert pair.catch_up() == 0
    assert pair.applier.position == pair.log.end


def test_unfinished_transaction_is_not_completed_by_the_next_one(pair):
    whole = [Entry(h.kind, data, h.schema_hash, 0) for h, data in records(pair.log, 2, 8)]
    pair.log.cut(5)
    pair.log.append(whole, epoch=1, source="a")
    pair.log.sync()
    assert (pair.catch_up(10), pair.catch_up()) == (0, 100)


def test_parts_skipped_for_a_failed_promotion_are_applied_when_the_rest_arrives(pair):
    rest = pair.log.read(5, bytes_max=1 << 20)
    pair.log.cut(5)
    pair.applier.close()
    with closing(Replay(pair.paths[1], pair.log, pair.settings)) as replay:
        assert [replay.step().index for _ in range(2)] == [2, 5]
    pair.damage("")
    assert pair.catch_up() == 0
    pair.log.append_received(rest)
    pair.log.sync()
    assert pair.catch_up() == 100


def test_diverged_transaction_is_saved_as_sql_and_not_rewound(pair):
    pair.catch_up()
    tail, summary = list(records(pair.log, 2, 8)), TailSummary()
    for each in tail:
        assert (summary.count, summary.obstacle) == (summary.own_count, "")
        summary.add(*each)
    assert (summary.count - summary.own_count, summary.touched) == (1, {"t"})
    assert "too large" in summary.obstacle
    with pytest.raises(NotInvertible):
        pair.applier.rewind(tail, to=pair.log.point(2))
    script = "\n".join(line for each in tail for line in sql_of_record(*each))
    with closing(apsw.Connection(":memory:")) as db:
        assert db.execute(f"CREATE TABLE t(a); {script} SELECT count(*) FROM t").get == 100


@pytest.mark.parametrize("logging", list(Logging))
@pytest.mark.parametrize("columns", ["id INTEGER PRIMARY KEY AUTOINCREMENT, a", "a, b AS (hex(a))"])
def test_random_savepoints_across_parts(tmp_path, logging, columns):
    rng = random.Random(f"{logging}{columns}")
    with logged(tmp_path, columns, logging=logging) as pair:
        pair.run(f"CREATE TABLE source AS {ROWS.format(90)}")
        pair.run("CREATE VIRTUAL TABLE f USING fts5(a)")
        choices = [
            *(f"INSERT INTO t(a) SELECT * FROM source WHERE rowid <= {n}" for n in (1, 20, 90)),
            "UPDATE t SET a = rowid * 0.5 WHERE rowid % 2",
            "DELETE FROM t WHERE rowid % 3 = 0",
            "CREATE TABLE IF NOT EXISTS u AS SELECT * FROM t",
            "INSERT INTO f SELECT 'word' FROM source WHERE rowid < 30",
            "DROP TABLE IF EXISTS u",
            "SAVEPOINT s",
            "ROLLBACK TO s",
        ]
        for _ in range(4):
            pair.together("SAVEPOINT s", *rng.choices(choices, k=30))
            pair.catch_up()
            pair.assert_equal()


@pytest.mark.parametrize("endless", [FILL.format(-1), f"CREATE TABLE u AS {ROWS.format(-1)}"])
def test_endless_statement_stops_at_the_limit(tmp_path, endless):
    with logged(tmp_path, transaction_bytes_max=20_000) as pair:
        with pytest.raises((TooLarge, GroupLost), match="transaction_max_mb"):
            pair.run(endless)
        for _ in range(10):
            pair.run(FILL.format(200))
        assert pair.catch_up() == 2000
        pair.assert_equal()


def test_transaction_stops_before_the_disk_is_full(tmp_path):
    with logged(tmp_path, reserve_bytes=1 << 60) as pair:
        with pytest.raises((TooLarge, GroupLost), match="free space"):
            pair.run(FILL.format(-1))
        assert pair.catch_up() == 0


def test_large_wal_is_checkpointed_in_steps(tmp_path, monkeypatch):
    monkeypatch.setattr(wal_sync, "STEP_BYTES", 1 << 16)
    monkeypatch.setattr(wal_sync, "LARGE_BYTES", 1 << 17)
    with logged(tmp_path, checkpoint_pages=30) as pair:
        for count in (5000, 1, 1):
            pair.run(FILL.format(count))
            pair.catch_up()
        assert min(path.stat().st_size for path in pair.paths) > 250_000
        pair.assert_equal()


def test_vacuum_shrinks_the_file_and_keeps_every_rowid(pair):
    for sql in ("CREATE TABLE {}(a INTEGER PRIMARY KEY AUTOINCREMENT)", "INSERT INTO {} VALUES(1)"):
        pair.together(*(sql.format(name) for name in "vw"))
    pair.together(FILL.format(5000), "DELETE FROM t WHERE rowid % 100", "DROP TABLE v")
    pair.together("CREATE VIRTUAL TABLE f USING fts5(a)", "ANALYZE", "PRAGMA user_version = 4")
    pair.catch_up()
    before = contents_of(pair.paths[0])
    for side, path in zip((pair.writer, pair.applier), pair.paths, strict=True):
        side.vacuum()
        assert contents_of(path) == before
        assert sum(each.stat().st_size for each in path.parent.glob(f"{path.name}*")) < 120_000
    pair.together("UPDATE t SET a = 1", "INSERT INTO w VALUES(NULL)", "INSERT INTO f VALUES('x')")
    assert pair.catch_up() == 51
    pair.assert_equal()


def test_vacuum_works_after_the_last_table_with_autoincrement_was_dropped(pair):
    create = "CREATE TABLE v(a INTEGER PRIMARY KEY AUTOINCREMENT)"
    pair.together(create, "INSERT INTO v VALUES(7)", "DROP TABLE v")
    pair.catch_up()
    for side in (pair.writer, pair.applier):
        side.vacuum()
        pair.assert_equal()
    pair.together(create, "INSERT INTO v VALUES(NULL)")
    pair.catch_up()
    pair.assert_equal()


def test_batch_ends_with_its_epoch(tmp_path):
    """The agent tells from the position after a mismatch which primary wrote the record."""
    with logged(tmp_path) as pair:
        pair.begin_epoch(2)
        batches = [pair.applier.advance(pair.log) for _ in range(3)]
        assert [[header.epoch for header, _ in each] for each in batches] == [[1, 1], [2], []]
