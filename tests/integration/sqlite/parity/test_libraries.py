"""The same SQLAlchemy and pandas programs give the same results on a file and on the server."""

import asyncio
import datetime as dt
import decimal
import sqlite3
from contextlib import closing, suppress
from unittest.mock import patch

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.dialects.sqlite import insert
from sqlalchemy.ext.asyncio import create_async_engine

import primacy

pytestmark = pytest.mark.integration

NOON = dt.datetime(2026, 3, 1, 12, 0, 0, 500)  # noqa: DTZ001 - SQLite has no time zones.


class Base(orm.DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "item"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    name = orm.mapped_column(sa.Text, unique=True)
    weight = orm.mapped_column(sa.Float, default=2.5)
    price = orm.mapped_column(sa.Numeric(8, 2), default=decimal.Decimal("1.10"))
    made = orm.mapped_column(sa.DateTime, default=NOON)
    day = orm.mapped_column(sa.Date, default=NOON.date())
    opens = orm.mapped_column(sa.Time, default=dt.time(1, 2))
    facts = orm.mapped_column(sa.JSON, default={"a": [1]})
    data = orm.mapped_column(sa.LargeBinary, default=b"\0")
    version = orm.mapped_column(sa.Integer, server_default="1")
    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012 - SQLAlchemy's convention.


ITEM = Item.__table__


def statements(connection):
    claim = insert(ITEM).values(name="a").on_conflict_do_nothing()
    columns = ITEM.c.weight // 2, sa.func.floor(ITEM.c.weight), ITEM.c.id // 2, ITEM.c.id / 2
    for arguments in (
        [claim],
        [claim],
        [ITEM.insert(), [{"name": "b"}, {"name": "c"}]],
        [ITEM.insert().returning(ITEM.c.id), [{"name": "d"}, {"name": "e"}]],
        [ITEM.insert().from_select(["name"], sa.select(ITEM.c.name + "2"))],
        [ITEM.update().where(ITEM.c.name.regexp_match("2$")).values(weight=-0.5)],
        [ITEM.delete().where(ITEM.c.name == sa.bindparam("n")), [{"n": "b"}, {"n": "?"}]],
        [ITEM.select()],
        [sa.select(*columns, ITEM.c.facts["a"][0].as_integer())],
        [sa.text("SELECT * FROM item")],
        [sa.text("SELECT name FROM sqlite_master ORDER BY 1")],
    ):
        result = connection.execute(*arguments)
        yield result.all() if result.returns_rows else None, result.rowcount
    result = connection.execute(ITEM.insert().values(name="f"))
    yield result.inserted_primary_key, result.lastrowid
    inspector = sa.inspect(connection)
    yield inspector.get_table_names(), inspector.get_unique_constraints("item")


def objects(connection):
    with orm.Session(connection) as session:
        session.add_all([first := Item(name="a"), Item(name="b")])
        session.flush()
        with suppress(sa.exc.IntegrityError), session.begin_nested():
            session.add(Item(name="a"))
        first.weight = 9
        session.flush()
        session.execute(sa.text("UPDATE item SET version = 7 WHERE name = 'a'"))
        yield session.execute(ITEM.select()).all()
        first.weight = 10
        with pytest.raises(orm.exc.StaleDataError):
            session.flush()


def frames(connection):
    import pandas as pd

    frame = pd.DataFrame(
        {
            "n": range(1500),
            "x": [0.1 + 0.2, None, 1e20] * 500,
            "text": ["é", None, ""] * 500,
            "flag": [True, False, True] * 500,
            "at": pd.date_range(NOON, periods=1500, freq="h"),
            "day": NOON.date(),
            "time": dt.time(1, 2),
        }
    )
    yield frame.to_sql("frame", connection)
    yield frame.to_sql("frame", connection, if_exists="append", chunksize=400, method="multi")
    yield frame.to_sql("frame", connection, if_exists="replace", chunksize=400, index=False)
    whole = pd.read_sql("SELECT * FROM frame", connection, parse_dates=["at"])
    yield whole.dtypes.to_dict(), whole.to_csv()
    yield [len(each) for each in pd.read_sql("SELECT n FROM frame", connection, chunksize=700)]
    yield pd.read_sql("SELECT name, sql FROM sqlite_master", connection).to_csv()
    with pytest.raises(pd.errors.DatabaseError):
        pd.read_sql("SELECT * FROM missing", connection)


def results_of(connection, program):
    Base.metadata.create_all(connection)
    return repr(list(program(connection)))


def through_sqlalchemy(url, program):
    with sa.create_engine(url, poolclass=sa.NullPool).connect() as connection:
        return results_of(connection, program)


@pytest.mark.filterwarnings("ignore:.*Decimal objects natively")
@pytest.mark.parametrize("program", [statements, objects, frames])
def test_sqlalchemy(url, program):
    assert through_sqlalchemy(url, program) == through_sqlalchemy("sqlite://", program)


@pytest.mark.filterwarnings("ignore:.*Decimal objects natively")
@pytest.mark.parametrize("program", [statements, objects])
def test_sqlalchemy_with_asyncio(url, program):
    async def main():
        async with create_async_engine(url, poolclass=sa.NullPool).connect() as connection:
            return await connection.run_sync(results_of, program)

    assert asyncio.run(main()) == through_sqlalchemy("sqlite://", program)


def test_a_connect_handler_can_turn_on_autocommit_with_asyncio(url):
    async def main():
        engine = create_async_engine(url, poolclass=sa.NullPool)
        sa.event.listen(
            engine.sync_engine, "connect", lambda c, _: setattr(c, "isolation_level", None)
        )
        async with engine.connect() as connection:
            await connection.exec_driver_sql("CREATE TABLE t (a)")
            await connection.exec_driver_sql("INSERT INTO t VALUES (1)")

    asyncio.run(main())
    with closing(primacy.connect(url)) as connection:
        assert connection.execute("SELECT a FROM t").fetchall() == [(1,)]


@pytest.mark.filterwarnings("ignore:pandas only supports SQLAlchemy")
def test_pandas_on_a_plain_connection(url):
    with patch.dict(sqlite3.adapters), patch.dict(sqlite3.converters):  # pandas registers its own.
        with closing(primacy.connect(url)) as ours:
            found = list(frames(ours))
        with closing(sqlite3.connect(":memory:")) as theirs:
            assert found == list(frames(theirs))
