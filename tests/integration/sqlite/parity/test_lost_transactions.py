"""A block whose transaction the server has rolled back raises, whatever is caught inside it."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from tests.integration.apps.support import lost_request
from tests.integration.sqlite.serving import Served

import primacy.driver as db
from primacy.engines.sqlite.server.spec import Limits
from primacy.engines.sqlite.server.transaction_limits import deadline_s
from primacy.integrations.sqlalchemy import transactional
from primacy.sqlwire.protocol import ConnectionState

pytestmark = pytest.mark.integration

INSERT = "INSERT INTO t (v) VALUES (1)"


class Base(orm.DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "t"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    v = orm.mapped_column(sa.Integer)


@pytest.fixture
def connection(url):
    with closing(db.connect(url)) as connection:
        connection.execute("CREATE TABLE t (id INTEGER PRIMARY KEY, v)")
        yield connection


@pytest.fixture
def engine(url, connection):
    return sa.create_engine(url, poolclass=sa.NullPool)


def count(connection):
    return connection.execute("SELECT count(*) FROM t").fetchone()[0]


def lose(call, *arguments):
    with lost_request(), suppress(db.Error, sa.exc.DBAPIError):
        call(*arguments)


def inner_block(connection):
    with connection:
        connection.execute(INSERT)


@pytest.mark.parametrize(
    "then",
    [
        count,
        inner_block,
        lambda c: c.__enter__().__exit__(None, None, None),
        lambda c: c.commit(),
        lambda c: c.execute("BEGIN"),
        lambda c: c.execute("SAVEPOINT s"),
        lambda c: c.executescript(f"BEGIN; {INSERT}; COMMIT"),
        lambda c: setattr(c, "isolation_level", None),
        lambda c: setattr(c, "autocommit", True),
    ],
)
def test_with_block(connection, then):
    def block():
        with connection:
            connection.execute(INSERT)
            lose(connection.execute, INSERT)
            with suppress(db.Error):
                then(connection)

    with pytest.raises(db.TransactionAborted, match="connection was lost"):
        block()
    inner_block(connection)
    assert count(connection) == 1


def test_in_transaction_is_true_until_a_lost_transaction_is_rolled_back(connection):
    connection.execute(INSERT)
    lose(connection.execute, INSERT)
    assert connection.in_transaction
    with pytest.raises(db.TransactionAborted):
        connection.commit()
    assert connection.in_transaction
    connection.rollback()
    assert not connection.in_transaction


@pytest.mark.filterwarnings("ignore:pandas only supports")
def test_the_rollback_of_pandas_does_not_restart_a_block(connection):
    pd = pytest.importorskip("pandas")

    def block():
        with connection:
            connection.execute(INSERT)
            with lost_request(), suppress(pd.errors.DatabaseError):
                pd.read_sql("SELECT * FROM t", connection)
            connection.execute(INSERT)

    with pytest.raises(db.TransactionAborted):
        block()
    assert count(connection) == 0


def test_an_inner_block_that_lost_only_its_own_transaction_can_be_retried(connection):
    with connection:
        with suppress(db.Error), connection:
            connection.execute(INSERT)
            lose(connection.execute, INSERT)
        inner_block(connection)
    assert count(connection) == 1


def test_transactional_runs_again_even_if_its_function_has_rolled_back(connection):
    calls = []

    @db.transactional
    def work(connection):
        connection.execute(INSERT)
        if not calls:
            lose(connection.execute, INSERT)
            connection.rollback()
        calls.append(connection.execute(INSERT))

    work(connection)
    assert (len(calls), count(connection)) == (2, 2)


def add(session, **values):
    session.add(Row(**values))
    session.flush()


def lose_in_savepoint(session):
    with suppress(sa.exc.SQLAlchemyError), session.begin_nested():
        lose(add, session)


LOSSES = [
    lambda session: lose(add, session),
    lambda session: lose(session.execute, sa.text(INSERT)),
    lose_in_savepoint,
]


@pytest.mark.filterwarnings("ignore::sqlalchemy.exc.SAWarning")
@pytest.mark.parametrize("loss", LOSSES)
def test_sqlalchemy_session(url, engine, connection, loss):
    def work(session):
        add(session)
        loss(session)

    async def main():
        sessions = async_sessionmaker(create_async_engine(url, poolclass=sa.NullPool))
        async with sessions.begin() as session:
            await session.run_sync(work)

    with pytest.raises(sa.exc.SQLAlchemyError), orm.sessionmaker(engine).begin() as session:
        work(session)
    with pytest.raises(sa.exc.SQLAlchemyError):
        asyncio.run(main())
    assert count(connection) == 0
    attempts = [add, work]
    transactional(orm.sessionmaker(engine))(lambda session: attempts.pop()(session))()
    assert count(connection) == 1


def test_sqlalchemy_session_may_be_rolled_back_on_purpose(engine, connection):
    with orm.sessionmaker(engine).begin() as session:
        add(session)
        lose(add, session)
        session.rollback()
    assert count(connection) == 0


@pytest.mark.parametrize("level", ["READ UNCOMMITTED", "SERIALIZABLE", "AUTOCOMMIT"])
def test_sqlalchemy_connection(engine, level):
    def block():
        with engine.execution_options(isolation_level=level).begin() as connection:
            connection.exec_driver_sql("BEGIN IMMEDIATE")
            lose(connection.exec_driver_sql, INSERT)

    with pytest.raises(sa.exc.DBAPIError, match="rolled back"):
        block()


def test_sqlalchemy_transactional_raises_after_a_caught_flush_error(engine):
    @transactional(orm.sessionmaker(engine))
    def work(session):
        session.execute(sa.text(INSERT))
        with suppress(sa.exc.IntegrityError):
            add(session, id=1)

    with pytest.raises(sa.exc.PendingRollbackError):
        work()


@pytest.mark.parametrize(
    ("limits", "pragmas", "idle_since_s", "blocking_since_s", "expected_s"),
    [
        ({}, {}, 10, None, 3600),
        ({}, {}, 10, 2, 15),
        ({}, {}, 28, 2, 30),
        ({}, {}, 10, 100, 105),
        ({}, {"time_limit_s": 60}, 10, 2, 60),
        ({"transaction_idle_s": 2}, {}, 10, None, 12),
        ({"transaction_idle_s": 20}, {}, 1, 2, 21),
        ({"transaction_total_s": 8}, {}, 7, None, 8),
    ],
)
def test_time_limits(limits, pragmas, idle_since_s, blocking_since_s, expected_s):
    times = {"began_s": 0, "idle_since_s": idle_since_s, "blocking_since_s": blocking_since_s}
    assert deadline_s(Limits(**limits), ConnectionState(pragmas=pragmas), **times) == expected_s


@pytest.mark.soak
def test_by_default_a_pause_ends_a_transaction_only_if_another_client_waits(tmp_path):
    with Served(tmp_path) as server, closing(server.connect()) as slow:
        slow.execute("CREATE TABLE t (v)")
        with slow:
            slow.execute(INSERT)
            time.sleep(33)
        with closing(server.connect()) as other, ThreadPoolExecutor(1) as thread:
            with slow:
                slow.execute(INSERT)
                time.sleep(6)
                waiting = thread.submit(inner_block, other)
                time.sleep(1)
            waiting.result()
            slow.execute(INSERT)
            inner_block(other)
        with pytest.raises(db.Conflict):
            slow.commit()
        assert count(slow) == 4
