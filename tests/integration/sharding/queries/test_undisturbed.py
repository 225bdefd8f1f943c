"""A schema change leaves the transactions of other tables alone, and no router misses it."""

import asyncio
from contextlib import closing
from weakref import WeakValueDictionary

import pytest
from tests.integration.sharding.clusters import engines, patient_settings
from tests.integration.sharding.queries.connecting import command, connect

import primacy
from primacy.local.shards import local_shards
from primacy.sharding.client import maps
from primacy.sharding.sessions import open_session

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module", params=engines("postgresql")[1:])
def group(request):
    """A transaction on SQLite holds the only write lock, so a schema change has to wait for it."""
    engine, settings = request.param, patient_settings(request.param)
    with local_shards(2, engine=engine, nodes=1, settings=settings, partitions=False) as made:
        declare(made, "accounts")
        with connect(made) as db:
            db.execute("CREATE TABLE accounts (id int PRIMARY KEY, n int)")
            db.execute("INSERT INTO accounts VALUES (1, 0), (200, 0)")
        yield made


def declare(group, name):
    command(group, "table", name, "--key", "id", "--by", "range", "--bounds", "100")


@pytest.fixture
def db(group):
    with connect(group) as connection:
        yield connection


@pytest.fixture
def batch(group):
    """A transaction that has written on both shards, and stays open."""
    with connect(group) as connection:
        connection.execute("BEGIN")
        connection.execute("UPDATE accounts SET n = n + 1")
        yield connection


@pytest.fixture
def deaf(group, db, batch, monkeypatch):
    """A connection whose watch of the map reports nothing."""

    async def silent(_store):
        yield await asyncio.Future()

    monkeypatch.setattr(maps, "watch_map", silent)
    monkeypatch.setattr(maps, "_subscriptions", WeakValueDictionary())
    with closing(primacy.connect(group.url, autocommit=True, timeout_s=90)) as connection:
        yield connection


def on_second_shard(group, sql):
    with open_session(group.members["s2"].url) as session:
        return session.query(sql)


def test_open_transaction_outlasts_changes_of_other_tables_and_can_use_them(group, db, batch):
    declare(group, "notes")
    for sql in (
        "CREATE TABLE notes (id int PRIMARY KEY)",
        "ALTER TABLE notes ADD n int",
        "CREATE INDEX by_n ON notes (n)",
        "CREATE TABLE undeclared (id int)",
        "DROP TABLE undeclared",
    ):
        db.execute(sql)
        assert batch.execute("UPDATE accounts SET n = n + 1").rowcount == 2
    batch.execute("INSERT INTO notes VALUES (300, 1)")
    batch.execute("COMMIT")
    assert on_second_shard(group, "SELECT * FROM notes") == [(300, 1)]


def test_router_that_has_not_heard_of_a_change_is_refused_by_the_shards(group, db, deaf):
    declare(group, "early")
    db.execute("CREATE TABLE early (id int PRIMARY KEY)")
    deaf.execute("INSERT INTO early VALUES (1), (300)")
    assert on_second_shard(group, "SELECT * FROM early") == [(300,)]
    uses = (
        lambda: deaf.execute("SELECT id FROM early WHERE id = 1"),
        lambda: deaf.execute("SELECT count(*) FROM early"),
        lambda: deaf.execute("UPDATE early SET id = 1 WHERE id = 1"),
        lambda: deaf.executemany("DELETE FROM early WHERE id = ?", [(2,)]),
    )
    for number, use in enumerate(uses):
        for _ in range(7):  # psycopg then prepares the statement.
            use()
        db.execute(f"ALTER TABLE early ADD c{number} int")
        assert deaf.shard_map.schema_version < db.shard_map.schema_version
        use()
        assert deaf.shard_map.schema_version == db.shard_map.schema_version


def test_open_transaction_finds_a_table_of_which_it_has_not_heard(group, db, deaf):
    deaf.execute("BEGIN")
    deaf.execute("INSERT INTO accounts VALUES (-1, 0)" if db.engine == "postgresql" else "DO 0")
    declare(group, "late")
    db.execute("CREATE TABLE late (id int PRIMARY KEY)")
    deaf.execute("INSERT INTO late VALUES (300)")
    deaf.execute("DELETE FROM accounts WHERE id = -1" if db.engine == "postgresql" else "DO 0")
    deaf.execute("COMMIT")
    assert on_second_shard(group, "SELECT * FROM late") == [(300,)]


def test_old_snapshot_routes_rows_by_the_present_columns(group, db):
    declare(group, "shifted")
    db.execute("CREATE TABLE shifted (gone int, id int PRIMARY KEY, n int)")
    with connect(group) as old:
        old.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        old.execute("SELECT count(*) FROM accounts")
        db.execute("ALTER TABLE shifted DROP COLUMN gone")
        old.execute("SELECT count(*) FROM accounts")
        old.execute("INSERT INTO shifted VALUES (300, 1)")
        old.execute("COMMIT")
    assert on_second_shard(group, "SELECT * FROM shifted") == [(300, 1)]


def test_catalog_of_an_old_snapshot_ends_with_its_transaction(group, db):
    declare(group, "wide")
    db.execute("CREATE TABLE wide (id int PRIMARY KEY)")
    with connect(group) as report:
        report.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        report.execute("SELECT count(*) FROM accounts")
        db.execute("ALTER TABLE wide ADD n int")
        report.execute("SELECT sum(n) FROM accounts")
        report.execute("COMMIT")
        report.execute("INSERT INTO wide (id, n) VALUES (1, 1), (300, 1)")


@pytest.mark.only_on("postgresql", reason="only PostgreSQL changes the schema in a transaction")
def test_old_snapshot_cannot_change_a_schema_that_it_does_not_see(group, db):
    with connect(group) as old:
        old.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        old.execute("SELECT count(*) FROM accounts")
        db.execute("CREATE TABLE unseen (id int)")
        with pytest.raises(primacy.Conflict, match="schema has changed"):
            old.execute("ALTER TABLE unseen ADD n int")
