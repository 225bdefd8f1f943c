"""Sharded connections and their transactions. The tests of one engine share two shards."""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext

import pytest
import sqlalchemy as sa
from msgspec.structs import replace
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine
from tests.integration.sharding.bank import ACCOUNTS, ADD, accounts_on, open_bank
from tests.integration.sharding.clusters import engines
from tests.polling import until

import primacy
from primacy.cli.main import exit_code_of
from primacy.driver.exceptions import TransactionAborted
from primacy.sharding.map.model import ShardMap
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.sessions import Branch, ShardSession
from primacy.sharding.transactions.commit import Committer
from primacy.sharding.transactions.resolver import Resolver

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module", params=engines("sqlite", "postgresql"))
def url(request):
    with open_bank(request.param, nodes=1) as group:
        yield group.url + ("&time_limit_s=30" if request.param == "sqlite" else "")


@pytest.fixture
def db(url):
    with closing(primacy.connect(url)) as connection:
        with connection:
            connection.execute("UPDATE accounts SET balance = 0")
        yield connection


@pytest.fixture
def pair(db):
    return accounts_on(db, "s1")[0], accounts_on(db, "s2")[0]


@pytest.fixture
def resolver(url, db):
    with closing(Resolver(db.shard_map, ShardedUrl.parse(url))) as made:
        made.sessions.timeout_s = 60
        yield made


def balances(db, accounts):
    sql = "SELECT balance FROM accounts WHERE id = ?"
    return [db.execute(sql, (each,)).fetchone()[0] for each in accounts]


def add(db, accounts, amount=1):
    for each in accounts:
        db.execute(ADD, (amount, each))


def test_commit_and_rollback_cover_all_shards(url, db, pair):
    with closing(primacy.connect(url)) as reader:
        add(db, pair)
        assert db.execute("SELECT sum(balance) FROM accounts").fetchall() == [(2,)]
        assert balances(reader, pair) == [0, 0]
        db.rollback()
        add(db, pair, 5)
        db.commit()
        assert balances(reader, pair) == [5, 5]


def test_savepoint_covers_a_shard_that_joins_later(db, pair):
    with db:
        add(db, pair[:1])
        db.execute('SAVEPOINT "a b"')
        add(db, pair, 10)
        with pytest.raises(primacy.DatabaseError):
            add(db, pair[1:], 10**7)
        db.execute('rollback to savepoint "a b";')
        add(db, pair, 100)
        db.execute('RELEASE "a b"')
    assert balances(db, pair) == [101, 100]


@pytest.mark.parametrize("autocommit", [True, False])
def test_statement_that_fails_on_one_shard_is_undone_on_all(db, pair, autocommit):
    db.autocommit = autocommit
    add(db, pair[1:], 999_999)
    with pytest.raises(primacy.DatabaseError):
        db.execute("UPDATE accounts SET balance = balance + 1")
    is_aborted = db.engine == "postgresql" and not autocommit
    with pytest.raises(TransactionAborted) if is_aborted else nullcontext():
        db.commit()
    assert balances(db, pair) == [0, 0 if is_aborted else 999_999]


def test_postgresql_does_not_commit_the_rest_of_a_failed_transaction(db, pair):
    add(db, pair)
    with pytest.raises(primacy.IntegrityError):
        db.execute("INSERT INTO accounts VALUES (?, 0)", pair[1:])
    if db.engine == "postgresql":
        with pytest.raises(TransactionAborted):
            db.commit()
    db.commit()
    assert balances(db, pair) == [db.engine != "postgresql"] * 2


def test_deadlock_fails_one_transaction_and_a_retry_succeeds(url, db, pair):
    both_hold_a_lock, attempts = threading.Barrier(2, timeout=60), []

    @primacy.transactional
    def cross(connection, accounts):
        attempts.append(accounts)
        add(connection, accounts[:1])
        if attempts.count(accounts) == 1:
            both_hold_a_lock.wait()
        add(connection, accounts[1:])

    with closing(primacy.connect(url)) as other, ThreadPoolExecutor() as pool:
        list(pool.map(cross, (db, other), (pair, pair[::-1])))
    assert attempts.count(pair[::-1]) > 1
    assert balances(db, pair) == [2, 2]


@pytest.mark.soak_on("sqlite")
def test_paused_coordinator_cannot_commit_after_an_abort(db, pair, resolver, monkeypatch):
    commit = ShardSession.commit

    def commit_late(session, decision=""):
        until(lambda: not resolver.report().transactions)  # The elected resolver acts.
        commit(session, decision)

    if db.engine == "sqlite":  # The abort row has to wait until the idle transaction is ended.
        db.execute("PRAGMA time_limit_s = 0")
    monkeypatch.setattr(ShardSession, "commit", commit_late)
    add(db, pair)
    with pytest.raises(primacy.Conflict):
        db.commit()
    assert balances(db, pair) == [0, 0]


def test_transaction_whose_decider_was_removed_is_rolled_back(db, pair, resolver):
    with resolver.sessions.open("s2") as session:
        session.begin(Branch("0" * 32, "removed"))
        session.execute("UPDATE accounts SET balance = 1")
        session.prepare()
    until(lambda: resolver.resolve(grace_s=0) or not resolver.report().transactions)
    assert balances(db, pair) == [0, 0]


def test_commit_row_is_kept_until_every_shard_has_committed(url, db, pair, resolver, monkeypatch):
    monkeypatch.setattr(Committer, "_finish", lambda *_, **__: None)
    with closing(primacy.connect(url)) as dying, dying:
        add(dying, pair)
    resolver.forget({"s1": resolver.old_commits(-60)["s1"]})
    exit_code_of(["shard", "transactions", "--url", url, "--resolve"])
    until(lambda: not resolver.report().transactions)
    assert balances(db, pair) == [1, 1]
    resolver.forget(resolver.old_commits(-60))
    assert resolver.old_commits(-60) == {"s1": set(), "s2": set()}


@pytest.mark.parametrize("was_applied", [True, False])
@pytest.mark.parametrize("shards", [1, 2])
def test_lost_answer_to_commit_is_applied_once(db, pair, monkeypatch, was_applied, shards):
    def lose_answer(session, decision=""):
        monkeypatch.undo()
        session.commit(decision) if was_applied else session.rollback()
        raise primacy.OutcomeUnknown("the answer was lost", hint="")

    monkeypatch.setattr(ShardSession, "commit", lose_answer)
    primacy.transactional(add)(db, pair[:shards])
    assert balances(db, pair) == [1, shards - 1]


@pytest.mark.soak_on("sqlite")
def test_client_reopens_a_shard_that_a_dead_mover_has_closed(url, db, pair, resolver):
    version = db.shard_map.version
    resolver.sessions["s2"].raise_fence(version + 1, wait_s=30)
    with closing(primacy.connect(url, reads="per_shard")) as other:
        if db.engine == "postgresql":  # A transaction with a snapshot cannot follow a new map.
            other.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        with pytest.raises(primacy.Conflict):
            add(other, pair)
        with pytest.raises(TransactionAborted):
            other.commit()
    with db:
        add(db, pair)
    assert (db.shard_map.version, balances(db, pair)) == (version + 1, [1, 1])


@pytest.mark.only_on("postgresql", reason="only PostgreSQL's default level is READ COMMITTED")
def test_read_committed_transaction_waits_for_a_closed_shard(db, pair, resolver):
    version = db.shard_map.version
    with db:
        add(db, pair[:1])
        resolver.sessions["s2"].raise_fence(version + 1, wait_s=30)
        add(db, pair[1:])
    assert (db.shard_map.version, balances(db, pair)) == (version + 1, [1, 1])


def test_asynchronous_shards_refuse_two_phase_commit(db, pair, monkeypatch):
    """These primaries wait for no replica, which is accepted only because they have none."""
    monkeypatch.setattr(
        ShardMap, "shard", lambda self, name: replace(self.shards[name], is_single_node=False)
    )
    with pytest.raises(primacy.NotSupportedError, match="asynchronously"), db:
        add(db, pair)
    with db:
        add(db, pair[1:])
    assert balances(db, pair) == [0, 1]


def test_setting_reaches_every_shard(db, pair):
    read_only = {
        "sqlite": "PRAGMA query_only = 1",
        "postgresql": "SET default_transaction_read_only = on",
    }
    db.execute(read_only.get(db.engine, "SET SESSION TRANSACTION READ ONLY"))
    for each in pair:
        with pytest.raises(primacy.DatabaseError, match=r"(?i)read.?only"):
            add(db, [each])


@pytest.mark.parametrize(
    "sql", ["SET autocommit = 0", "XA START 'x'", "COMMIT AND CHAIN", "BEGIN; DELETE FROM accounts"]
)
def test_statements_that_would_bypass_the_coordinator_are_refused(db, sql):
    with pytest.raises(primacy.errors.Rejected):
        db.execute(sql)
    assert not db.in_transaction


def test_pragma_that_would_change_one_shard_is_refused(db):
    with pytest.raises(primacy.NotSupportedError, match="cannot be set on a sharded"):
        db.execute("PRAGMA user_version = 2")


def test_cancelled_statement_rolls_its_transaction_back(url, db, pair):
    async def run():
        connection = await primacy.connect_async(url)
        await connection.execute(ADD, (1, pair[0]))
        add(db, pair[1:])
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(connection.execute(ADD, (1, pair[1])), 0.2)
        db.rollback()
        with pytest.raises(TransactionAborted):
            await connection.commit()
        async with connection:
            await connection.executemany(ADD, [(7, each) for each in pair])
        cursor = await connection.execute("SELECT balance FROM accounts WHERE balance > 0")
        assert [row async for row in cursor] == [(7,), (7,)]
        await connection.close()

    asyncio.run(run())


def test_sql_shell(url, db, capsys):
    script = """BEGIN; UPDATE accounts SET balance = 2 WHERE 'a;' LIKE 'a%'; COMMIT;
        SELECT avg(balance) AS mean FROM accounts; -- done;
        .tables"""
    assert exit_code_of(["sql", url, "--json", "-c", script]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert json.loads(lines[1]) == {"rows_affected": ACCOUNTS}
    assert (float(json.loads(lines[3])["mean"]), lines[4]) == (2, "accounts")


class Base(orm.DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "accounts"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True, autoincrement=False)
    balance: orm.Mapped[int]


class Note(Base):
    __tablename__ = "notes"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    body = orm.mapped_column(sa.JSON)


def test_sqlalchemy(url, db, pair):
    engine = sa.create_engine(url, pool_pre_ping=True)
    Base.metadata.create_all(engine)
    assert sorted(sa.inspect(engine).get_table_names()) == ["accounts", "entries", "notes"]
    assert sa.Table("accounts", sa.MetaData(), autoload_with=engine).c.id.primary_key
    with orm.Session(engine) as session, session.begin():
        for account in [session.get(Account, each) for each in pair]:
            account.balance += 3
        session.add_all([Note(body={"a": "100%"}), Note(body=[])])
        with pytest.raises(sa.exc.IntegrityError), session.begin_nested():
            session.add_all([Account(id=n, balance=1) for n in range(ACCOUNTS - 1, ACCOUNTS + 9)])
        assert session.scalar(sa.select(sa.func.avg(Account.balance) * ACCOUNTS)) == 6
    with engine.connect().execution_options(isolation_level="SERIALIZABLE") as connection:
        assert connection.scalar(sa.select(Note.body).order_by(Note.id)) == {"a": "100%"}
    engine.dispose()
    assert balances(db, pair) == [3, 3]


def test_sqlalchemy_asyncio(url, db, pair):
    async def run():
        engine = create_async_engine(url)
        async with engine.begin() as connection:
            await connection.execute(sa.update(Account).values(balance=4))
            rows = await connection.stream(sa.select(Account.id).order_by(Account.id))
            assert await rows.scalars().all() == list(range(ACCOUNTS))
        await engine.dispose()

    asyncio.run(run())
    assert balances(db, pair) == [4, 4]


@pytest.mark.parametrize("option", ["timeout_s=x", "deadlock_timeout_s=0", "target=replica", "a=1"])
def test_bad_option_is_refused(url, option):
    with pytest.raises(primacy.InterfaceError):
        primacy.connect(f"{url}&{option}")
