"""Consistent reads. The tests of one engine share two shards."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager

import pytest
from tests.integration.sharding.bank import ACCOUNTS, ADD, BALANCE, accounts_on, open_bank
from tests.integration.sharding.clusters import engines
from tests.polling import until

import primacy
from primacy.sharding.admin.tables import TableRequest, declare_table
from primacy.sharding.client import consistent
from primacy.sharding.client.found_rows import FoundRows
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.sessions import open_session
from primacy.sharding.sessions.group import SessionGroup
from primacy.sharding.transactions import snapshots
from primacy.sharding.transactions.barrier import Barrier, BarrierLost, BarrierPool
from primacy.sharding.transactions.commit import Committer

pytestmark = pytest.mark.integration
TOTAL = ACCOUNTS * BALANCE
SUM = "SELECT sum(balance) FROM accounts"
BALANCE_OF = "SELECT balance FROM accounts WHERE id = ?"
RATE = "(SELECT rate FROM rates)"
ENTRIES = "INSERT INTO entries VALUES " + ", ".join(f"({n}, '', 0)" for n in range(ACCOUNTS))
SIDE_READS = {
    "reference": f"UPDATE entries SET amount = amount + {RATE}",
    "co-located": "UPDATE entries SET amount = (SELECT balance FROM accounts WHERE id = account)",
    "function": "UPDATE entries SET amount = current_rate()",
    "upsert": f"{ENTRIES} ON {{upsert}} amount = {RATE}",
    "lock": f"SELECT {RATE} FROM entries FOR UPDATE",
}


@pytest.fixture(scope="module", params=engines("sqlite", "postgresql"))
def group(request):
    with open_bank(request.param, nodes=1) as made:
        yield made


@pytest.fixture
def db(group):
    with closing(primacy.connect(group.url)) as connection:
        yield connection


@pytest.fixture
def writer(group):
    with closing(primacy.connect(group.url, reads="per_shard")) as connection:
        yield connection


def move(db, amount=1):
    with db:
        db.execute(ADD, (-amount, accounts_on(db, "s1")[0]))
        db.execute(ADD, (amount, accounts_on(db, "s2")[0]))


def value(db, sql, *parameters):
    return db.execute(sql, parameters).fetchone()[0]


@contextmanager
def half_committed(writer, monkeypatch, transaction=move):
    """Stop a transaction between the commits of its shards, until the returned event is set."""
    decided, resume = threading.Event(), threading.Event()
    finish = Committer._finish  # noqa: SLF001 - to inject a delay.

    def late(*arguments, **options):
        decided.set()
        assert resume.wait(60)
        finish(*arguments, **options)

    with monkeypatch.context() as patch, ThreadPoolExecutor(1) as pool:
        patch.setattr(Committer, "_finish", late)
        moving = pool.submit(transaction, writer)
        try:
            assert decided.wait(60)
            yield resume
        finally:
            resume.set()
        moving.result()


def in_snapshot(db):
    with db.snapshot():
        return sum(value(db, BALANCE_OF, each) for each in range(ACCOUNTS))


def in_transaction(*statements):
    def read(db):
        with db:
            for each in statements:
                db.execute(each.format(own=accounts_on(db, "s1")[1]))
            return value(db, SUM)

    return read


def again_after_a_conflict(read):
    """At MySQL's default level, the first snapshot of a transaction can be too old."""

    def retrying(db):
        try:
            return read(db)
        except primacy.Conflict:
            assert db.engine in ("mariadb", "mysql")
            return read(db)

    return retrying


def through(*statements):
    """Read the total with a statement that writes."""

    def read(db):
        own = accounts_on(db, "s1")[1]
        for each in statements:
            db.execute(each.format(own=own, sum=SUM))
        found = value(db, "SELECT amount FROM entries WHERE account = ?", own)
        db.rollback()
        return found

    return read


READERS = {
    "statement": lambda db: value(db, SUM),
    "snapshot": in_snapshot,
    "begin": in_transaction("BEGIN"),
    "after a read": again_after_a_conflict(
        in_transaction("BEGIN", "SELECT 1 FROM accounts WHERE id = {own}")
    ),
    "after a write": in_transaction("UPDATE accounts SET balance = balance WHERE id = {own}"),
    "repeatable": in_transaction(
        "BEGIN ISOLATION LEVEL REPEATABLE READ", "SELECT 1 FROM accounts WHERE id = {own}"
    ),
    "insert select": through("INSERT INTO entries SELECT {own}, '', sum(balance) FROM accounts"),
    "insert values": through("INSERT INTO entries VALUES ({own}, '', ({sum}))"),
    "update": through(
        "INSERT INTO entries VALUES ({own}, '', 0)",
        "UPDATE entries SET amount = ({sum}) WHERE account = {own}",
    ),
}


@pytest.mark.parametrize("reader", READERS)
def test_a_reader_waits_for_a_half_committed_transfer(db, writer, reader, monkeypatch):
    for _ in range(3):  # By then, a statement expects the database to stay quiet.
        assert READERS[reader](db) == TOTAL
    with half_committed(writer, monkeypatch) as resume:
        threading.Timer(0.05, resume.set).start()
        assert READERS[reader](db) == TOTAL


def deposit_then_withdraw(db):
    """Two commits of one shard each, between which the total is higher, but never lower."""
    for amount, shard in ((1, "s1"), (-1, "s2")):
        db.execute(ADD, (amount, accounts_on(db, shard)[0]))
        db.commit()


@pytest.mark.parametrize("autocommit", [False, True])
@pytest.mark.parametrize("reader", ["statement", "snapshot", "after a write", "repeatable"])
def test_a_snapshot_never_holds_only_the_later_of_two_commits(
    group, db, reader, autocommit, monkeypatch
):
    for _ in range(3):  # By then, a statement expects the database to stay quiet.
        assert READERS[reader](db) == TOTAL
    in_parallel = SessionGroup.in_parallel
    own_sessions = db._executor.sessions  # noqa: SLF001 - to delay only the reader.
    changes = []

    def in_turn(sessions, work, items):
        """Commit between the reader's requests to s1 and s2, unless that has to wait."""
        if sessions is not own_sessions or len(items) < 2 or len(changes) == 3:
            return in_parallel(sessions, work, items)
        first = work(items[0])
        changes.append(pool.submit(deposit_then_withdraw, other))
        wait(changes, timeout=0.15)
        return [first, work(items[1])]

    with (
        closing(primacy.connect(group.url, autocommit=autocommit)) as other,
        ThreadPoolExecutor(1) as pool,
    ):
        deposit_then_withdraw(other)
        monkeypatch.setattr(SessionGroup, "in_parallel", in_turn)
        total = READERS[reader](db)
    assert [each.result() for each in changes] or db.engine == "sqlite"
    assert total in (TOTAL, TOTAL + 1)


@pytest.mark.only_on("mariadb", "mysql", reason="the engine has no FOUND_ROWS()")
def test_found_rows_are_counted_on_one_snapshot(db, writer, monkeypatch):
    with half_committed(writer, monkeypatch) as resume:
        threading.Timer(0.3, resume.set).start()
        value(db, f"SELECT SQL_CALC_FOUND_ROWS id FROM accounts WHERE ({SUM}) = {TOTAL} LIMIT 1")
    assert value(db, "SELECT FOUND_ROWS()") == ACCOUNTS


@pytest.mark.usefixtures("no_entries_left")
@pytest.mark.only_on("mariadb", "mysql", reason="the engine has no FOUND_ROWS()")
def test_found_rows_agree_with_the_rows_that_are_returned(db, writer, monkeypatch):
    count_rows = FoundRows._count_rows  # noqa: SLF001 - to commit after the count.
    monkeypatch.setattr(
        FoundRows, "_count_rows", lambda *given: (count_rows(*given), add_together(writer))[0]
    )
    sql = "SELECT SQL_CALC_FOUND_ROWS account FROM entries"
    assert len(db.execute(sql).fetchall()) == value(db, "SELECT FOUND_ROWS()")
    db.execute("BEGIN ISOLATION LEVEL READ COMMITTED")
    with pytest.raises(primacy.NotSupportedError, match="needs REPEATABLE READ"):
        db.execute(sql)


def test_reads_per_shard_and_a_single_shard_do_not_wait(group, db, writer, monkeypatch):
    assert "reads=" not in group.url
    monkeypatch.setattr(Barrier, "lock", lambda _: pytest.fail("the barrier was used"))
    with closing(primacy.connect(group.url, reads="per_shard")) as per_shard:

        def read_half():
            """The resolver may finish the transfer first."""
            with half_committed(writer, monkeypatch):
                assert value(db, BALANCE_OF, accounts_on(db, "s2")[1]) == BALANCE
                return value(per_shard, SUM) == TOTAL - 1

        assert value(per_shard, SUM) == TOTAL
        until(read_half)


@pytest.mark.not_on("sqlite")
@pytest.mark.parametrize(
    "way", ["begin", "session", pytest.param("local", marks=pytest.mark.only_on("postgresql"))]
)
def test_a_repeatable_transaction_takes_its_snapshot_at_once(db, writer, way):
    level = "ISOLATION LEVEL REPEATABLE READ"
    session = "SESSION CHARACTERISTICS AS" if db.engine == "postgresql" else "SESSION"
    for sql in {
        "begin": [f"BEGIN {level}"],
        "session": [f"SET {session} TRANSACTION {level}", "BEGIN"],
        "local": ["BEGIN", "SET LOCAL transaction_isolation = 'repeatable read'"],
    }[way]:
        db.execute(sql)
    target = accounts_on(db, "s2")[0]
    before = value(writer, BALANCE_OF, target)
    db.execute(ADD, (0, accounts_on(db, "s1")[1]))
    move(writer)
    assert (value(db, SUM), value(db, BALANCE_OF, target)) == (TOTAL, before)


@pytest.mark.parametrize("when", ["before", "during"])
@pytest.mark.not_on("sqlite", reason="a transaction locks the shards that it reads")
def test_a_transaction_that_has_read_one_shard_sees_no_torn_total(
    group, db, writer, when, monkeypatch
):
    monkeypatch.setattr(snapshots, "pool_for", BarrierPool)  # It remembers earlier conflicts.
    own = accounts_on(db, "s2")[1]

    def begin():
        db.execute(ADD, (0, own))
        value(db, BALANCE_OF, own)

    if when == "before":
        begin()
        move(writer)
    else:  # The transfer was decided long ago, but is still prepared on the shard that is read.
        with half_committed(writer, monkeypatch), open_session(group.first.url) as decider:
            decider.execute(f"UPDATE {decider.decisions_table} SET decided_s = decided_s - 60")
            begin()
    if db.engine != "postgresql":
        with pytest.raises(primacy.Conflict, match="snapshot of shard s2 is older"):
            value(db, SUM)
        db.rollback()
        begin()
        move(writer)
    assert value(db, SUM) == TOTAL


@pytest.mark.parametrize("autocommit", [False, True])
@pytest.mark.only_on("mariadb", "mysql", reason="its snapshots are never late")
def test_a_late_snapshot_never_holds_only_the_later_of_two_commits(
    group, db, autocommit, monkeypatch
):
    monkeypatch.setattr(snapshots, "pool_for", BarrierPool)  # It remembers earlier conflicts.

    def read(meanwhile):
        with db:
            db.begin()
            value(db, BALANCE_OF, accounts_on(db, "s1")[0])
            meanwhile(other)
            return value(db, SUM)

    with closing(primacy.connect(group.url, autocommit=autocommit)) as other:
        time.sleep(1.3)  # The decisions of earlier tests count for that long.
        assert read(lambda _: time.sleep(1.5)) == TOTAL  # Heartbeats are no reason to fail.
        with pytest.raises(primacy.Conflict, match="snapshot of shard s1 is older"):
            read(deposit_then_withdraw)
        assert read(deposit_then_withdraw) == TOTAL


@pytest.mark.only_on("mariadb", "mysql", reason="the gate has a stamp")
def test_a_watch_notices_a_commit_of_one_shard_but_not_its_own_readings(db, writer):
    own = db._executor.snapshots  # noqa: SLF001 - no statement shows the watch alone.
    time.sleep(1.3)
    outer, inner = (own.when_settled(lambda it: it.watch("", own.ticks)) for _ in range(2))
    with own.unlocked_barrier() as barrier:
        assert not inner(barrier)
        assert not outer(barrier)
        deposit_then_withdraw(writer)
        assert outer(barrier)


@pytest.mark.parametrize("second", ["one shard", "all shards"])
@pytest.mark.only_on("mariadb", "mysql", reason="its default level is another")
def test_reads_at_the_default_level_of_mysql_are_repeatable(db, writer, second, monkeypatch):
    monkeypatch.setattr(snapshots, "pool_for", BarrierPool)  # It remembers earlier conflicts.
    source, target = (accounts_on(db, each)[0] for each in ("s1", "s2"))
    both = value(writer, BALANCE_OF, source) + value(writer, BALANCE_OF, target)

    def read():
        with db:
            db.begin()
            before = value(db, BALANCE_OF, source)
            move(writer)
            if second == "all shards":
                assert value(db, SUM) == TOTAL
            return before + value(db, BALANCE_OF, target), value(db, BALANCE_OF, source) - before

    with pytest.raises(primacy.Conflict, match="snapshot of shard s1 is older"):
        read()
    assert read() == (both, 0)


@pytest.mark.soak
@pytest.mark.only_on("postgresql", reason="its transactions are not READ COMMITTED")
def test_a_slow_query_after_a_write_is_refused_only_if_others_commit(db, writer):
    slow = "SELECT sum(balance) FROM accounts WHERE (SELECT pg_sleep(2)) IS NOT NULL"
    db.execute(ADD, (0, accounts_on(db, "s1")[1]))
    assert value(db, slow) == TOTAL
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(value, db, slow)
        while not reading.done():
            move(writer)
    with pytest.raises(primacy.OperationalError, match="took more than"):
        reading.result()
    db.commit()


@pytest.mark.soak
@pytest.mark.only_on("postgresql", reason="its transactions are not READ COMMITTED")
def test_a_transaction_that_only_queries_several_shards_may_be_slow(db, writer):
    slow = "SELECT sum(balance) FROM accounts WHERE (SELECT pg_sleep(1)) IS NOT NULL"
    db.begin()
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(lambda: [value(db, slow) for _ in range(3)])
        while not reading.done():
            move(writer)
    assert reading.result() == [TOTAL] * 3
    db.commit()


@pytest.mark.not_on("sqlite", reason="a transaction locks whole shards")
def test_first_query_of_a_transaction_keeps_its_table_lock(group, db):
    is_postgresql = db.engine == "postgresql"
    lock = "BEGIN; LOCK accounts NOWAIT" if is_postgresql else "LOCK TABLES accounts WRITE"
    db.execute("BEGIN ISOLATION LEVEL READ COMMITTED")
    assert value(db, SUM) == TOTAL
    with open_session(group.first.url) as other:
        other.execute("SELECT 1" if is_postgresql else "SET lock_wait_timeout = 1")
        with pytest.raises(primacy.Error, match=r"(?i)could not obtain lock|lock wait timeout"):
            other.execute(lock)
    db.commit()


@pytest.fixture(scope="module")
def rates(group):
    async def declare(url):
        async with primacy.open_store(url.store) as store:
            await declare_table(store, url, TableRequest("rates", "reference"))

    asyncio.run(declare(ShardedUrl.parse(group.url)))
    with closing(primacy.connect(group.url, autocommit=True)) as connection:
        connection.execute("CREATE TABLE rates (id int PRIMARY KEY, rate int)")
        connection.execute("INSERT INTO rates VALUES (1, 1)")
        if connection.engine != "sqlite":
            kind = "STABLE" if connection.engine == "postgresql" else "READS SQL DATA"
            connection.execute(f"CREATE FUNCTION current_rate() RETURNS int {kind} RETURN {RATE}")


def raise_rate(db):
    with db:
        db.execute("UPDATE rates SET rate = rate + 1")


def begin_with_entries(db, level=""):
    db.execute(f"BEGIN {level}")
    db.execute(ENTRIES)


@contextmanager
def between_shards(db, change, monkeypatch, *, times=1, may_block=False, before="s2"):
    """Run `change` whenever a statement on `entries` is about to reach the shard `before`."""
    on_shard = consistent.ConsistentExecutor.on_shard
    changes = []

    def delayed(executor, shard, sql, parameters, *, write, **options):
        if write and shard == before and "entries" in sql and len(changes) < times:
            changes.append(pool.submit(change, db))
            wait(changes, timeout=0.3 if may_block else 60)
        return on_shard(executor, shard, sql, parameters, write=write, **options)

    with monkeypatch.context() as patch, ThreadPoolExecutor(1) as pool:
        patch.setattr(consistent.ConsistentExecutor, "on_shard", delayed)
        yield changes
    assert [each.result() for each in changes]


@pytest.mark.usefixtures("rates")
@pytest.mark.parametrize(
    "level",
    [
        "",
        pytest.param(
            "ISOLATION LEVEL READ COMMITTED", marks=pytest.mark.only_on("mariadb", "mysql")
        ),
    ],
)
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(
            name, marks=pytest.mark.not_on("sqlite") if name in ("function", "lock") else ()
        )
        for name in SIDE_READS
    ],
)
def test_all_shards_read_one_version_for_a_write_or_lock(db, writer, name, level, monkeypatch):
    is_mysql = db.engine in ("mariadb", "mysql")
    upsert = "DUPLICATE KEY UPDATE" if is_mysql else "CONFLICT (account, transfer) DO UPDATE SET"
    change = move if name == "co-located" else raise_rate
    begin_with_entries(db, level)
    with between_shards(writer, change, monkeypatch, may_block=db.engine != "postgresql"):
        try:
            cursor = db.execute(SIDE_READS[name].format(upsert=upsert))
            rows = cursor if name == "lock" else db.execute("SELECT amount FROM entries")
            amounts = [amount for (amount,) in rows]
        finally:
            db.rollback()
    if change is move:
        assert sum(amounts) == TOTAL
    else:
        rate = value(db, f"SELECT {RATE}")
        assert amounts in ([rate - 1] * ACCOUNTS, [rate] * ACCOUNTS)


@pytest.mark.usefixtures("rates")
@pytest.mark.only_on("postgresql", reason="the engine has no row security")
def test_the_tables_of_a_policy_are_read_in_one_version(db, writer, monkeypatch):
    db.execute("ALTER TABLE entries ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
    db.execute(f"CREATE POLICY cheap ON entries USING ({RATE} <= {value(db, f'SELECT {RATE}')})")
    try:
        begin_with_entries(db)
        with between_shards(writer, raise_rate, monkeypatch):
            count = db.execute("UPDATE entries SET amount = 1").rowcount
    finally:
        db.rollback()
        db.execute("DROP POLICY cheap ON entries")
        db.execute("ALTER TABLE entries DISABLE ROW LEVEL SECURITY")
    assert count == 0


@pytest.mark.usefixtures("rates")
@pytest.mark.only_on("postgresql", reason="a write locks the rows that it reads")
def test_a_write_fails_only_if_the_table_that_it_reads_keeps_changing(db, writer, monkeypatch):
    begin_with_entries(db)
    with between_shards(writer, move, monkeypatch, times=2) as changes:
        assert db.execute(SIDE_READS["reference"]).rowcount == ACCOUNTS
    assert len(changes) == 1
    with (
        between_shards(writer, raise_rate, monkeypatch, times=2),
        pytest.raises(primacy.Conflict, match="different versions of rates"),
    ):
        db.execute(SIDE_READS["reference"])
    db.rollback()
    assert value(db, "SELECT count(*) FROM entries") == 0


@pytest.fixture
def no_entries_left(db, writer):
    add_together(writer)  # A later change then has nothing to prepare, and is on time.
    with writer:
        writer.execute("DELETE FROM entries")
    yield
    db.rollback()
    with writer:
        writer.execute("DELETE FROM entries")


def add_entry(db, shard):
    db.execute("INSERT INTO entries VALUES (?, 'new', 0)", (accounts_on(db, shard)[0],))


def add_together(db):
    with db:
        add_entry(db, "s1")
        add_entry(db, "s2")


def add_in_turn(db):
    for shard in ("s1", "s2"):
        with db:
            add_entry(db, shard)


@pytest.mark.usefixtures("no_entries_left")
@pytest.mark.parametrize("change", [add_together, add_in_turn])
@pytest.mark.parametrize(
    "sql",
    [
        "UPDATE entries SET amount = 1",
        "DELETE FROM entries WHERE amount = 0",
        "DELETE FROM entries WHERE account IN (SELECT id FROM accounts)",
        pytest.param("SELECT 1 FROM entries FOR UPDATE", marks=pytest.mark.not_on("sqlite")),
    ],
)
def test_a_write_finds_all_or_none_of_the_rows_that_arrive(db, writer, sql, change, monkeypatch):
    with between_shards(writer, change, monkeypatch, may_block=db.engine != "postgresql"), db:
        cursor = db.execute(sql)
        count = len(cursor.fetchall()) if sql.startswith("SELECT") else cursor.rowcount
    assert count in (0, 2)


@pytest.mark.usefixtures("no_entries_left")
def test_a_write_finds_the_rows_of_a_half_committed_transaction(db, writer, monkeypatch):
    with half_committed(writer, monkeypatch, add_together) as resume:
        threading.Timer(0.2, resume.set).start()
        assert db.execute("UPDATE entries SET amount = 1").rowcount == 2
        db.commit()


@pytest.mark.usefixtures("no_entries_left")
def test_the_gathered_rows_of_a_write_agree_with_those_that_it_changes(db, writer, monkeypatch):
    def add_with_account(connection):
        with connection:
            connection.execute("INSERT INTO accounts VALUES (-7, 0)")
            connection.execute("INSERT INTO entries VALUES (1, 'new', -7)")

    orphans = "DELETE FROM entries WHERE amount NOT IN (SELECT id FROM accounts)"
    try:
        with between_shards(writer, add_with_account, monkeypatch, may_block=True, before="s1"), db:
            assert db.execute(orphans).rowcount == 0
    finally:
        with writer:
            writer.execute("DELETE FROM accounts WHERE id = -7")


@pytest.mark.only_on("postgresql", reason="a write locks the gaps between rows, or whole shards")
def test_a_write_is_not_repeated_for_commits_that_add_no_matching_row(db, writer, monkeypatch):
    begin_with_entries(db)
    monkeypatch.setattr(Barrier, "lock", lambda _: pytest.fail("the barrier was used"))
    with between_shards(writer, move, monkeypatch, times=2) as changes:
        assert db.execute("UPDATE entries SET amount = 1 WHERE transfer = ''").rowcount == ACCOUNTS
    assert len(changes) == 1
    db.rollback()


@pytest.mark.usefixtures("no_entries_left")
@pytest.mark.only_on("postgresql", reason="a waiting statement finds the inserted row")
def test_an_update_finds_a_row_that_a_key_change_has_rewritten(db, writer):
    (staying, leaving), (elsewhere, *_) = accounts_on(db, "s1")[:2], accounts_on(db, "s2")
    with db:
        db.executemany("INSERT INTO entries VALUES (?, '', 0)", [(staying,), (leaving,)])
    db.execute(
        f"UPDATE entries SET account = CASE account WHEN {leaving} THEN {elsewhere} ELSE account"
        " END WHERE account IN (SELECT id FROM accounts)"
    )
    waits = "SELECT count(*) FROM pg_locks WHERE NOT granted"
    with ThreadPoolExecutor(1) as pool:
        updating = pool.submit(
            writer.execute, "UPDATE entries SET amount = 1 WHERE account = ?", (staying,)
        )
        try:
            until(lambda: value(db, waits))
        finally:
            db.commit()
    assert updating.result().rowcount == 1


@pytest.mark.only_on("sqlite", "postgresql", reason="the gate has no stamp")
def test_a_quiet_database_needs_no_barrier(db, monkeypatch):
    monkeypatch.setattr(consistent, "QUICK_S", 60)
    assert [value(db, SUM) for _ in range(3)] == [TOTAL] * 3
    monkeypatch.setattr(Barrier, "lock", lambda _: pytest.fail("the barrier was used"))
    assert value(db, SUM) == TOTAL


def test_a_snapshot_is_repeatable_and_read_only_and_holds_up_no_writer(db, writer):
    target = accounts_on(db, "s2")[0]
    before = value(db, BALANCE_OF, target)
    with db.snapshot():
        move(writer)
        for sql in ("UPDATE accounts SET balance = 0", "CREATE TABLE t (id int)"):
            with pytest.raises(primacy.OperationalError, match="read-only"):
                db.execute(sql)
        with pytest.raises(primacy.ProgrammingError, match="cannot begin inside"), db.snapshot():
            pass
        assert (value(db, BALANCE_OF, target), value(db, SUM)) == (before, TOTAL)
        db.commit()
        with pytest.raises(primacy.ProgrammingError, match="has ended"):
            db.execute(SUM)
    assert not db.in_transaction
    assert value(db, BALANCE_OF, target) == before + 1


async def test_an_asynchronous_snapshot(group, writer):
    db = await primacy.connect_async(group.url)
    sql = "SELECT * FROM accounts ORDER BY id"
    async with db.snapshot():
        before = await (await db.execute(sql)).fetchall()
        await asyncio.to_thread(move, writer)
        assert await (await db.execute(sql)).fetchall() == before
    assert await (await db.execute(sql)).fetchall() != before
    await db.close()


def test_rowcount_of_a_query_is_that_of_the_engine_s_driver(db, writer):
    counts = {each.execute("SELECT id FROM accounts").rowcount for each in (db, writer)}
    assert counts == {-1 if db.engine == "sqlite" else ACCOUNTS}


@pytest.mark.only_on("postgresql", reason="it also locks the rows that it passes")
@pytest.mark.parametrize("option", ["", "SKIP LOCKED"])
def test_workers_that_lock_pages_of_rows_take_each_row_once(group, db, option):
    take = f"SELECT id FROM accounts WHERE balance < 9000 ORDER BY id LIMIT 3 FOR UPDATE {option}"

    def work(_):
        taken = []
        with closing(primacy.connect(group.url, deadlock_timeout_s=20)) as own:
            while page := own.execute(take).fetchall():
                own.executemany(ADD, [(10_000, key) for (key,) in page])
                own.commit()
                taken += page
        return taken

    with ThreadPoolExecutor(3) as pool:
        taken = [key for each in pool.map(work, range(3)) for (key,) in each]
    with db:
        db.execute("UPDATE accounts SET balance = balance - 10000 WHERE balance >= 9000")
    assert sorted(taken) == list(range(ACCOUNTS))


def test_a_long_result_outlasts_later_statements(db):
    with db:
        rows = [(n % ACCOUNTS, str(n), 0) for n in range(2500)]
        db.executemany("INSERT INTO entries VALUES (?, ?, ?)", rows)
    db.execute("SELECT * FROM entries").close()
    db.execute("SELECT * FROM entries").fetchone()
    assert len(db.execute("SELECT * FROM entries").fetchall()) == 2500
    cursor = db.execute("SELECT * FROM entries ORDER BY account")
    with db:
        db.execute("DELETE FROM entries")
    assert len(cursor.fetchall()) == 2500
    assert value(db, "SELECT count(*) FROM entries") == 0


def test_the_servers_end_the_barrier_of_a_frozen_reader(group, db, writer):
    move(writer)
    barrier = Barrier(ShardedUrl.parse(group.url), db.shard_map)
    with closing(barrier.sessions):
        barrier.run(barrier.settle, time.monotonic() + 60)
        began_s = time.monotonic()
        barrier.lock()
        move(writer)
        assert time.monotonic() - began_s > 0.4
        with pytest.raises(BarrierLost):
            barrier.unlock()


@pytest.mark.only_on(
    "postgresql", reason="only PostgreSQL shows a rewritten table to older snapshots"
)
def test_a_truncated_table_does_not_look_empty_on_some_shards(db, writer):
    for sql in ("SELECT count(*) FROM entries", "SELECT * FROM entries"):
        with db.snapshot():
            with writer:
                writer.execute("TRUNCATE entries")
            assert len(db.execute("SELECT * FROM accounts").fetchall()) == ACCOUNTS
            with pytest.raises(primacy.Conflict, match="rewritten"):
                db.execute(sql)
