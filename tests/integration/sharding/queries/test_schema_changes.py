"""DDL, generated ids and the query commands, through a connection to real shards."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count

import pytest
from msgspec.structs import replace
from tests.integration.sharding.clusters import engines, patient_settings
from tests.integration.sharding.queries.connecting import command, connect
from tests.polling import until

import primacy
from primacy.driver.exceptions import Error, NotSupportedError, OutcomeUnknown, Unavailable
from primacy.local.shards import local_shards
from primacy.sharding.query.ddl.change import SchemaChanger
from primacy.sharding.query.drift import fingerprint
from primacy.sharding.sessions import open_session

pytestmark = pytest.mark.integration
CLEAN = {"pending": None, "drift": []}


@pytest.fixture(scope="module", params=engines("sqlite"))
def group(request):
    engine, settings = request.param, patient_settings(request.param)
    serial = {"sqlite": "integer", "postgresql": "serial"}.get(engine, "int AUTO_INCREMENT")
    with local_shards(2, engine=engine, nodes=1, settings=settings, partitions=False) as made:
        for name in ("users", "planned"):
            command(made, "table", name, "--key", "id", "--by", "hash")
        with connect(made) as db:
            db.execute(f"CREATE TABLE users (id {serial} PRIMARY KEY, n int, email varchar(40))")
            db.executemany("INSERT INTO users (n) VALUES (?)", [(n,) for n in range(20)])
        yield made


@pytest.fixture
def db(group):
    with connect(group) as connection:
        yield connection


def on_second_shard(group, sql):
    with open_session(group.members["s2"].url) as session:
        session.execute(sql)


def test_other_connections_see_a_new_column(group, db):
    query = "SELECT * FROM users ORDER BY -id LIMIT 1"
    before = db.execute(query).fetchone()
    with connect(group) as other:
        other.execute("ALTER TABLE users ADD COLUMN age int DEFAULT 7")
    assert db.execute(query).fetchone() == (*before, 7)
    assert command(group, "schema") == CLEAN


def test_unenforceable_changes_are_refused_and_leave_nothing(group, db):
    statements = {
        "CREATE UNIQUE INDEX by_email ON users (email)": "cannot be enforced",
        "CREATE TABLE planned (id int PRIMARY KEY, n int UNIQUE)": "cannot be enforced",
        "CREATE TABLE planned (id int, n int, FOREIGN KEY (n) REFERENCES users (id))": "foreign",
        "CREATE TABLE planned (other int)": "no column",
        "ALTER TABLE users RENAME COLUMN id TO k": "shard key",
        "CREATE TABLE copied AS SELECT * FROM users": "different rows",
    }
    if db.engine != "sqlite":
        statements["ALTER TABLE users ADD CONSTRAINT u UNIQUE (email)"] = "cannot be enforced"
        statements["ALTER TABLE users ADD code char(3) UNIQUE"] = "cannot be enforced"
    for sql, reason in statements.items():
        with pytest.raises(NotSupportedError, match=reason):
            db.execute(sql)
    assert command(group, "schema") == CLEAN
    db.execute("CREATE UNIQUE INDEX by_email ON users (email, id)")


def test_change_that_one_shard_rejects(group, db):
    on_second_shard(group, "CREATE TABLE clash (a int)")
    assert command(group, "schema")["drift"] == ["table clash is missing on s1"]
    with pytest.raises(Error, match="already exists") as raised:
        db.execute("CREATE TABLE clash (b int)")
    is_undone = db.engine in ("sqlite", "postgresql")
    assert isinstance(raised.value, OutcomeUnknown) != is_undone
    on_second_shard(group, "DROP TABLE clash")
    assert (command(group, "schema") == CLEAN) == is_undone
    db.execute("CREATE TABLE clash (b int)")
    assert command(group, "schema") == CLEAN


@pytest.mark.parametrize("claims_next_statement", [False, True])
def test_a_recorded_change_is_not_run_unasked(group, db, monkeypatch, claims_next_statement):
    """Whoever may write below `sharding/` can leave such a record."""
    own = f"CREATE TABLE own_{claims_next_statement:d} (id int PRIMARY KEY)"

    def record_witness(changer, pending, catalogs):
        before = {name: fingerprint(each) for name, each in catalogs.items()}
        changes = {"sql": "CREATE TABLE witness (id int)", "given": own * claims_next_statement}
        record = replace(pending, before=before, **changes)
        changer._record(record)  # noqa: SLF001 - as any writer of the store could.
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, connect(group) as writer:
        patch.setattr(SchemaChanger, "_finish", record_witness)
        with pytest.raises(KeyboardInterrupt):
            writer.execute(own)
    db.execute(own)
    db.execute("CREATE TABLE witness (id int)")  # It would fail if the table existed.
    db.execute("DROP TABLE witness")
    assert command(group, "schema") == CLEAN


def test_concurrent_clients_migrate_and_get_distinct_ids(group, db):
    def work(_):
        with connect(group) as own:
            own.execute("CREATE TABLE IF NOT EXISTS settings (id int PRIMARY KEY)")
            own.execute("INSERT INTO users (n) VALUES (-1), (-1)")
            return [own.next_id() for _ in range(50)]

    with ThreadPoolExecutor(3) as pool:
        assert len({each for ids in pool.map(work, range(3)) for each in ids}) == 150
    assert db.execute("DELETE FROM users WHERE n = -1").rowcount == 6


@pytest.mark.parametrize("group", ["sqlite"], indirect=True)
def test_a_waiting_schema_change_does_not_deadlock_with_a_write(group, db, monkeypatch):
    execute, started = SchemaChanger._execute, []  # noqa: SLF001 - to see which shards it asks.

    def noting(self, sql, shard):
        started.append(shard)
        execute(self, sql, shard)

    monkeypatch.setattr(SchemaChanger, "_execute", noting)
    with closing(primacy.connect(group.members["s1"].url)) as first, ThreadPoolExecutor(1) as pool:
        first.execute("PRAGMA one_shard = ON")
        first.execute("UPDATE users SET n = n")
        change = pool.submit(db.execute, "CREATE TABLE awaited (id int)")
        until(lambda: started)
        with closing(primacy.connect(group.members["s2"].url)) as second:
            second.execute("PRAGMA one_shard = ON")
            second.execute("UPDATE users SET n = n")
            assert started == ["s1"]
        first.rollback()
        change.result()


@pytest.mark.parametrize("group", engines("postgresql")[1:2], indirect=True)
@pytest.mark.parametrize("order", [("s1", "s2"), ("s2", "s1")])
@pytest.mark.soak
def test_a_schema_change_yields_to_a_transaction_that_needs_another_shard(group, db, order):
    shard_map = db._executor.sessions.map  # noqa: SLF001 - the driver does not name a key's shard.
    keys = {shard_map.shard_for(shard_map.tables["users"], key): key for key in range(20)}
    waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted"
    with (
        ThreadPoolExecutor(1) as pool,
        connect(group) as writer,
        open_session(group.members[order[0]].url) as observer,
    ):
        writer.execute("BEGIN")
        writer.execute("UPDATE users SET n = n WHERE id = ?", (keys[order[0]],))
        change = pool.submit(db.execute, f"ALTER TABLE users ADD after_{order[0]} int")
        until(lambda: observer.query(waiting) == [(1,)])
        writer.execute("UPDATE users SET n = n WHERE id = ?", (keys[order[1]],))
        writer.execute("COMMIT")
        change.result()
    assert command(group, "schema") == CLEAN


@pytest.mark.parametrize("group", engines("postgresql")[1:2], indirect=True)
@pytest.mark.soak
def test_a_schema_change_outwaits_a_long_transaction(group, db, monkeypatch):
    in_name_order, started = SchemaChanger._in_name_order, []  # noqa: SLF001 - the last resort.
    monkeypatch.setattr(
        SchemaChanger, "_in_name_order", lambda *given: started.append(1) or in_name_order(*given)
    )
    with ThreadPoolExecutor(1) as pool, open_session(group.members["s2"].url) as reader:
        with reader.transaction():
            reader.query("SELECT count(*) FROM users")
            change = pool.submit(db.execute, "ALTER TABLE users ADD patiently int")
            until(lambda: started)
        change.result()
    assert db.execute("SELECT count(patiently) FROM users").fetchall() == [(0,)]


def test_failed_insert_changes_no_shard(db):
    for duplicate in range(1, 5):
        with pytest.raises(db.IntegrityError):
            db.execute(
                "INSERT INTO users (id) VALUES (901), (902), (903), (904), (?)", (duplicate,)
            )
    assert db.execute("SELECT count(*) FROM users").fetchall() == [(20,)]


def test_insert_select_reads_more_than_one_batch_of_its_own_table(db):
    db.begin()
    db.execute("INSERT INTO users (n) SELECT a.n FROM users a, users b, users c WHERE c.n < 7")
    assert (
        db.execute("INSERT INTO users (n, email, id) SELECT n, email, -id FROM users").rowcount
        == 2820
    )
    assert db.execute("INSERT INTO users (n, email) SELECT n, email FROM users").rowcount == 5640
    db.rollback()


@pytest.mark.parametrize("group", ["sqlite"], indirect=True)
def test_lastrowid_is_that_of_the_last_inserted_row(db):
    db.begin()
    for last in range(900_001, 900_005):
        db.executemany("INSERT INTO users (id) VALUES (?)", [(last + 10,), (last,)])
        for sql in (
            "DELETE FROM users WHERE id > 900010",
            "UPDATE users SET n = n WHERE id = 1",
            "UPDATE users SET id = -id WHERE id > 900000",
            "INSERT INTO users (id) VALUES (1) ON CONFLICT DO UPDATE SET n = 0",
            "SELECT count(*) FROM users",
            "SAVEPOINT here",
        ):
            assert db.execute(sql).lastrowid == last, sql
    db.rollback()


def test_explain(group):
    with pytest.raises(Error, match="missing"):
        command(group, "explain", "SELECT * FROM missing")
    with pytest.raises(Error, match="missing"):
        command(group, "explain", "SELECT missing FROM users")
    point = command(group, "explain", "SELECT * FROM users WHERE id = ?", "3")
    assert (len(point["shards"]), point["steps"][0]["action"]) == (1, "pass through")
    assert command(group, "explain", "SELECT avg(n) FROM users")["shards"] == ["s1", "s2"]
    assert command(group, "explain", "DROP TABLE users")["shards"] == ["s1", "s2"]


@pytest.mark.only_on("sqlite")
def test_replace_and_drop_keep_child_rows_that_only_the_second_shard_has(group, db):
    command(group, "table", "plans", "--reference")
    command(group, "table", "subscribers", "--key", "id")
    db.execute("CREATE TABLE plans (id integer PRIMARY KEY, name UNIQUE)")
    db.execute(
        "CREATE TABLE subscribers (id int PRIMARY KEY, p REFERENCES plans ON DELETE CASCADE)"
    )
    db.execute("INSERT INTO plans VALUES (1, 'free'), (2, 'paid')")
    db.executemany("INSERT INTO subscribers VALUES (?, NULL)", [(n,) for n in range(20)])
    on_second_shard(group, "UPDATE subscribers SET p = 1")
    replace_plan = "REPLACE INTO plans VALUES (1, 'basic')"
    for sql in (replace_plan, "UPDATE OR REPLACE plans SET name = 'free'", "DROP TABLE plans"):
        with pytest.raises(Error, match="rows of subscribers"):
            db.execute(sql)
    command(group, "table", "offers", "--reference")
    db.execute("CREATE TABLE offers (id integer PRIMARY KEY, code)")
    db.execute(
        "CREATE TRIGGER offered AFTER INSERT ON offers"
        " BEGIN UPDATE OR REPLACE plans SET name = 'free' WHERE id = 2; END"
    )
    with pytest.raises(Error, match="rows of subscribers"):
        db.execute("INSERT INTO offers VALUES (1, 7)")
    db.execute("DROP TRIGGER offered")
    assert db.execute("SELECT count(*) FROM subscribers, plans").fetchone() == (40,)
    assert command(group, "schema") == CLEAN
    with closing(primacy.connect(group.url, autocommit=True, foreign_keys="off")) as like_file:
        like_file.execute(replace_plan)
    assert db.execute("SELECT count(*) FROM subscribers").fetchone() == (20,)
    db.execute("PRAGMA foreign_keys = ON")
    db.execute(replace_plan)
    assert db.execute("SELECT count(*), count(p) FROM subscribers").fetchone() < (20, 0)


def test_shard_that_is_down_gives_an_error(group, db):
    """Last in this file, because the shard stays down."""
    key = next(
        n for n in count(1) if db.explain(f"SELECT 1 FROM users WHERE id = {n}")[0].shards == ["s1"]
    )
    group.members["s2"].kill()
    with connect(group, timeout_s=2) as hurried:
        for sql in ("SELECT * FROM users", "SELECT count(*) FROM users a JOIN users b USING (n)"):
            with pytest.raises(Unavailable):
                hurried.execute(sql)
    assert db.execute("SELECT id FROM users WHERE id = ?", (key,)).fetchall() == [(key,)]
