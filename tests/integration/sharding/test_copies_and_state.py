"""Reference tables, sequences and session state. The tests of one engine share two shards."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime
from decimal import Decimal

import pytest
import sqlalchemy as sa
from tests.integration.sharding.clusters import engines, patient_settings
from tests.integration.sharding.moving import Database
from tests.polling import until

import primacy
from primacy.cli.main import exit_code_of
from primacy.coordination.api import Put, Txn
from primacy.driver.exceptions import TransactionAborted
from primacy.local.shards import local_shards
from primacy.sharding.client import batches
from primacy.sharding.map.storage import PREFIX
from primacy.sharding.query.ids import reserve

pytestmark = pytest.mark.integration
SHARDS = ("s1", "s2")
KEYS = range(1, 13)


@pytest.fixture(scope="module", params=engines("sqlite", "postgresql"))
def db(request):
    settings = patient_settings(request.param)
    with (
        local_shards(2, engine=request.param, nodes=1, settings=settings) as group,
        closing(Database(group, request.param)) as database,
    ):
        create(database, "items", "(id int PRIMARY KEY, n int, t varchar(60))", key="id")
        database.sql("INSERT INTO items (id) VALUES " + ", ".join(f"({n})" for n in KEYS))
        yield database


@pytest.fixture
def connection(db):
    with closing(primacy.connect(db.url.render())) as made:
        yield made


def create(db, name, definition, key=""):
    db.run(f"shard table {name} " + (f"--key {key} --by hash" if key else "--reference"))
    db.sql(f"CREATE TABLE {name} {definition}")


def equal_copies(db, table):
    first, second = (sorted(db.on(each, f"SELECT * FROM {table}"), key=repr) for each in SHARDS)
    assert first == second
    return first


def everywhere(connection, expression):
    """The values that an expression has on all shards."""
    return {row[0] for row in connection.execute(f"SELECT {expression} FROM items")}


def random_text(db):
    choices = {"sqlite": "hex(randomblob(8))", "postgresql": "gen_random_uuid()::text"}
    return choices.get(db.engine, "uuid()")


def serial(db):
    choices = {"sqlite": "integer PRIMARY KEY", "postgresql": "serial PRIMARY KEY"}
    return choices.get(db.engine, "int AUTO_INCREMENT PRIMARY KEY")


# Reference tables.


def test_copies_stay_equal_under_concurrent_writers(db):
    create(db, "prices", "(id int PRIMARY KEY, n int)")

    def write(statements):
        with closing(db.connect()) as own:
            for sql in statements:
                own.execute(sql)

    work = [
        [f"INSERT INTO prices VALUES ({n}, 0)" for n in range(15)],
        ["UPDATE prices SET n = n + 1"] * 15,
        ["DELETE FROM prices WHERE n = 3 AND id > 7"] * 15,
    ]
    with ThreadPoolExecutor() as pool:
        done = pool.map(write, work)
        assert db.run("shard status")["copies"] == []
        list(done)
    assert len(equal_copies(db, "prices")) >= 8


@pytest.mark.only_on("mariadb", "mysql")
def test_comparing_copies_does_not_conflict_with_a_commit_since_the_first_read(db, connection):
    create(db, "fees", "(id int PRIMARY KEY, n int)")
    [(key,), *_] = db.on("s1", "SELECT id FROM items")
    connection.execute("BEGIN")
    connection.execute(f"SELECT n FROM items WHERE id = {key}").fetchall()
    db.sql("INSERT INTO fees VALUES (1, 0)")
    connection.execute("UPDATE fees SET n = n + 1")
    connection.commit()
    assert equal_copies(db, "fees") == [(1, 1)]


@pytest.mark.only_on("postgresql", "mariadb", "mysql")
def test_writer_with_an_outdated_snapshot_cannot_split_the_copies(db, connection):
    create(db, "rates", "(id int PRIMARY KEY, n int)")
    connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
    [(key,), *_] = db.on("s2", "SELECT id FROM items")
    connection.execute("SELECT * FROM items WHERE id = ?", (key,)).fetchall()
    db.sql("INSERT INTO rates VALUES (1, 1)")
    if db.engine == "postgresql":
        with pytest.raises(primacy.Conflict):
            connection.execute("DELETE FROM rates")
    else:
        assert connection.execute("DELETE FROM rates").rowcount == 1
        connection.commit()
    assert len(equal_copies(db, "rates")) == (db.engine == "postgresql")


@pytest.mark.parametrize("key", ["PRIMARY KEY", ""])
@pytest.mark.soak_on("postgresql")
def test_arbitrary_choices_are_made_once(db, key):
    name = f"tags{len(key)}"
    create(db, name, f"(a int {key}, b int, t varchar(40), f float)")
    db.sql(f"INSERT INTO {name} (a, f) VALUES " + ", ".join(f"({n}, 0.1)" for n in range(20)))
    some = f"SELECT a FROM (SELECT a FROM {name} ORDER BY {random_text(db)} LIMIT 5) x"
    for sql, count in {
        f"UPDATE {name} SET t = {random_text(db)}": 20,
        f"UPDATE {name} SET b = 1 WHERE a IN ({some})": 5,
        f"DELETE FROM {name} WHERE a IN ({some})": 5,
        f"UPDATE {name} SET a = a + 100": 15,
        f"INSERT INTO {name} (a, t) SELECT id, {random_text(db)} FROM items": 12,
    }.items():
        assert db.connection.execute(sql).rowcount == count
        rows = equal_copies(db, name)
    assert len({row[2] for row in rows}) == 27


@pytest.mark.only_on("postgresql")
def test_output_formats_do_not_affect_the_copies(db, connection):
    create(db, "readings", "(id int PRIMARY KEY, f float8, at timestamptz)")
    for setting in (
        "extra_float_digits = 0",
        "DateStyle = 'SQL, DMY'",
        "TimeZone = 'Asia/Kolkata'",
    ):
        connection.execute(f"SET {setting}")
    connection.execute("INSERT INTO readings VALUES (1, 0.1::float8 + 0.2, '02/03/2020 10:00')")
    shown = "concat(current_setting('extra_float_digits'), current_setting('DateStyle'))"
    assert everywhere(connection, shown) == {"0SQL, DMY"}
    connection.commit()
    assert equal_copies(db, "readings") == [(1, 0.1 + 0.2, datetime(2020, 3, 2, 4, 30, tzinfo=UTC))]


@pytest.mark.only_on("postgresql")
def test_values_are_not_sent_between_shards_in_a_format_that_changes_them(db, connection):
    create(db, "samples", "(id int PRIMARY KEY, f float8, at timestamptz)", key="id")
    db.sql("INSERT INTO samples SELECT id, 0.1::float8 + 0.2, to_timestamp(0) FROM items")
    copy = "INSERT INTO samples (id, {0}) SELECT id + 100, {0} FROM samples"
    join = "SELECT count(*) FROM samples a JOIN samples b USING ({})"
    for setting, affected, other in (
        ("extra_float_digits = 0", "f", "at"),
        ("DateStyle = SQL", "at", "f"),
    ):
        assert connection.execute(join.format(affected)).fetchone() == (len(KEYS) ** 2,)
        connection.execute(f"SET LOCAL {setting}")
        assert connection.execute(join.format(other)).fetchone() == (len(KEYS) ** 2,)
        for sql in (join, copy):
            with pytest.raises(primacy.Error, match=f"between shards with {setting}"):
                connection.execute(sql.format(affected))
        connection.rollback()


def test_triggers_of_a_reference_table_take_effect_once(db):
    create(db, "films", "(id int PRIMARY KEY, title text, changed varchar(40), version int)")
    create(db, "film_log", f"(id {serial(db)}, film int, at varchar(40))")
    now = {"sqlite": random_text(db), "postgresql": "clock_timestamp()"}.get(db.engine, "now(6)")
    log = f"INSERT INTO film_log (film, at) VALUES (NEW.id, {now});"
    if db.engine == "sqlite":
        update = f"UPDATE films SET changed = {now}, version = version + 1 WHERE id = NEW.id;"
        db.sql(f"CREATE TRIGGER touch AFTER UPDATE ON films BEGIN {update} {log} END")
    elif db.engine == "postgresql":
        body = f"BEGIN NEW.changed = {now}; NEW.version = NEW.version + 1; {log} RETURN NEW; END"
        db.sql(f"CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS $${body}$$")
        db.sql("CREATE TRIGGER touch BEFORE UPDATE ON films FOR EACH ROW EXECUTE FUNCTION touch()")
    else:
        body = f"BEGIN SET NEW.changed = {now}, NEW.version = NEW.version + 1; {log} END"
        db.sql(f"CREATE TRIGGER touch BEFORE UPDATE ON films FOR EACH ROW {body}")
    db.sql("INSERT INTO films VALUES (1, 'a', NULL, 0), (2, 'b', NULL, 0)")
    db.sql("UPDATE films SET title = 'c'")
    db.sql("INSERT INTO film_log (film) VALUES (0)")
    db.sql("UPDATE films SET title = 'd' WHERE id = 2")
    assert [(bool(row[2]), row[3]) for row in equal_copies(db, "films")] == [(True, 1), (True, 2)]
    assert sorted(row[1] for row in equal_copies(db, "film_log")) == [0, 1, 2, 2]


def test_a_view_of_an_unsharded_table_can_be_joined_with_a_sharded_one(db):
    db.sql("CREATE TABLE labels (id int PRIMARY KEY, label varchar(9))")
    db.sql("INSERT INTO labels VALUES (1, 'one'), (2, 'two')")
    db.sql("CREATE VIEW named AS SELECT id AS item, label FROM labels")
    joined = "SELECT id, label FROM items JOIN named ON item = id ORDER BY id"
    assert db.sql(joined) == [(1, "one"), (2, "two")]
    assert db.sql("SELECT count(*) FROM items WHERE id IN (SELECT item FROM named)") == [(2,)]
    db.sql("DROP VIEW named")


@pytest.mark.only_on("sqlite")
def test_sqlite_ignores_a_change_of_foreign_keys_in_a_transaction(db, connection):
    for statement in ("BEGIN", "PRAGMA foreign_keys = OFF", "COMMIT"):
        connection.execute(statement)
    assert connection.execute("PRAGMA foreign_keys").fetchone() == (1,)
    connection.execute("PRAGMA foreign_keys = OFF")
    assert connection.execute("PRAGMA foreign_keys").fetchone() == (0,)


@pytest.mark.soak_on("sqlite")
def test_foreign_keys_of_sharded_tables_act_on_every_shard(db):
    db.sql("PRAGMA foreign_keys = ON" if db.engine == "sqlite" else "SELECT 1")
    create(db, "kinds", "(id int PRIMARY KEY, position int UNIQUE)")
    key = "FOREIGN KEY (kind) REFERENCES kinds (id) ON UPDATE CASCADE ON DELETE CASCADE"
    create(db, "things", f"(id int PRIMARY KEY, kind int, {key})", key="id")
    db.sql("INSERT INTO kinds VALUES (0, 0), (1, 1), (2, 2)")
    db.sql("INSERT INTO things SELECT id, id % 3 FROM items")
    db.sql("UPDATE kinds SET id = id + 10")
    db.sql("DELETE FROM kinds WHERE id = 10")
    assert db.sql("SELECT kind, count(*) FROM things GROUP BY 1 ORDER BY 1") == [(11, 4), (12, 4)]
    if db.engine.startswith("m"):  # The copies have to find an order that the constraint allows.
        db.sql("UPDATE kinds SET position = position + 1 ORDER BY position DESC")
    with pytest.raises(primacy.NotSupportedError, match="has to run on every shard"):
        db.sql(f"UPDATE kinds SET id = id + length({random_text(db)})")
    assert [row[0] for row in equal_copies(db, "kinds")] == [11, 12]

    db.on("s2", "INSERT INTO kinds VALUES (5, 50)")
    db.on("s2", "UPDATE things SET kind = 5")
    assert "refer to one that only s2 has" in db.run("shard repair kinds", code=2)
    db.sql("INSERT INTO kinds VALUES (5, 5)")
    assert len(equal_copies(db, "kinds")) == 3
    assert db.sql("SELECT count(*) FROM things") == [(8,)]


@pytest.mark.soak_on("postgresql")
def test_status_finds_differing_copies_and_repair_corrects_them(db, capsys):
    create(db, "units", "(id int PRIMARY KEY, name varchar(9))")
    db.sql("INSERT INTO units VALUES (1, 'm'), (2, 's'), (3, 'g')")
    db.on("s2", "UPDATE units SET name = 'M' WHERE id = 1")
    db.on("s2", "UPDATE units SET id = 4 WHERE id = 2")
    assert exit_code_of(["shard", "status", "--url", db.url.render(), "--json"]) == 1
    difference = {"table": "units", "shard": "s2", "rows": 3}
    assert json.loads(capsys.readouterr().out)["copies"] == [difference]
    assert "no reference table" in db.run("shard repair items", code=2)
    assert db.run("shard repair") == {"repaired": [difference]}
    assert equal_copies(db, "units") == [(1, "m"), (2, "s"), (3, "g")]


# Sequences.


def new_id(connection, table, key=1):
    sql = f"INSERT INTO {table} (k) VALUES (?) RETURNING id"
    return connection.execute(sql, (key,)).fetchone()[0]


@pytest.mark.only_on("postgresql", "mariadb")
def test_all_uses_of_a_sequence_have_one_source(db):
    name = "'numbers'" if db.engine == "postgresql" else "numbers"
    db.sql("CREATE SEQUENCE numbers START WITH 10 INCREMENT BY 5")
    for table in ("bills", "refunds"):
        create(db, table, f"(k int, id bigint DEFAULT nextval({name}))", key="k")
    values = [new_id(db.connection, table, key) for table in ("bills", "refunds") for key in KEYS]
    values += db.sql(f"INSERT INTO bills VALUES (0, nextval({name})) RETURNING id")[0]
    values += db.sql(f"SELECT nextval({name})")[0]
    assert values == list(range(10, 140, 5))
    db.sql(f"SELECT setval({name}, 1000)")
    with closing(db.connect()) as other:
        assert new_id(other, "bills") == 1005
    for key in KEYS:
        db.sql(f"UPDATE items SET n = nextval({name}) WHERE id = {key}")
    assert db.sql("SELECT count(DISTINCT n), min(n) FROM items") == [(12, 1010)]
    for sql in (
        f"SELECT nextval({name}) FROM items",
        f"UPDATE items SET n = nextval({name})",
        f"INSERT INTO bills SELECT id, nextval({name}) FROM items",
        "UPDATE bills SET id = DEFAULT WHERE k = 1",
    ):
        with pytest.raises(primacy.NotSupportedError, match="separate sequence"):
            db.sql(sql)


@pytest.mark.only_on("postgresql")
def test_routines_draw_from_the_first_shard_or_are_refused(db):
    db.sql("CREATE SEQUENCE nos")
    db.sql("CREATE FUNCTION next_no() RETURNS bigint LANGUAGE sql AS $$SELECT nextval('nos')$$")
    create(db, "notes", "(k int, id bigint DEFAULT next_no())", key="k")
    db.sql("INSERT INTO notes (k) SELECT id FROM items")
    assert db.sql("SELECT count(DISTINCT id), max(id) FROM notes") == [(12, 12)]
    assert db.sql("SELECT setval('nos', max(id) + 8) FROM notes") == [(20,)]
    assert db.sql("SELECT setval('nos', (SELECT max(id) + 9 FROM notes), false) AS n") == [(21,)]
    assert new_id(db.connection, "notes") == 21
    body = "BEGIN INSERT INTO notes (k) VALUES (NEW.k); RETURN NEW; END"
    db.sql(f"CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $${body}$$")
    create(db, "noted", "(k int)", key="k")
    db.sql("CREATE TRIGGER note AFTER INSERT ON noted FOR EACH ROW EXECUTE FUNCTION note()")
    with pytest.raises(primacy.NotSupportedError, match="its own values for id"):
        db.sql("INSERT INTO noted VALUES (1)")


@pytest.mark.soak_on("sqlite")
def test_ids_restart_for_every_connection(db):
    create(db, "jobs", definition := f"(id {serial(db)}, k int)", key="id")
    with closing(db.connect()) as other:
        for each in (db.connection, other) * 3:
            each.execute("INSERT INTO jobs (k) VALUES (0)")
        if db.engine == "sqlite":
            db.connection.executescript(f"DROP TABLE jobs; CREATE TABLE jobs {definition}")
        else:
            db.sql("TRUNCATE jobs" + " RESTART IDENTITY" * (db.engine == "postgresql"))
        for each in (other, db.connection):
            each.execute("INSERT INTO jobs (k) VALUES (0)")
        assert db.sql("SELECT id FROM jobs ORDER BY id") == [(1,), (2,)]
        if db.engine.startswith("m"):
            db.sql("ALTER TABLE jobs AUTO_INCREMENT = 500")
            assert other.execute("INSERT INTO jobs (id) VALUES (0)").lastrowid == 500
            other.execute("SET sql_mode = 'NO_AUTO_VALUE_ON_ZERO'")
            other.execute("INSERT INTO jobs VALUES (0, 9)")
            assert db.sql("SELECT id FROM jobs WHERE k = 9") == [(0,)]


@pytest.mark.only_on("postgresql")
def test_sequence_continues_after_the_counter_of_an_earlier_release(db):
    create(db, "older", "(k int, id int GENERATED ALWAYS AS IDENTITY)", key="k")
    key = f"{PREFIX}ids/older.id"
    db.with_store(lambda store: store.txn(Txn(then=(Put(key, b"40"),))))
    assert [new_id(db.connection, "older", each) for each in (1, 2)] == [41, 42]
    for sql in ("INSERT INTO older VALUES (1, 5), (2, DEFAULT)", "UPDATE older SET k = -k, id = 5"):
        with pytest.raises(primacy.ProgrammingError, match="GENERATED ALWAYS"):
            db.sql(sql)
    db.sql("REVOKE ALL ON SEQUENCE older_id_seq FROM CURRENT_USER")
    assert new_id(db.connection, "older") > 10**9
    assert 10**9 < db.with_store(lambda store: reserve(store, key, 1, 0))[0] < 2**31


# Session and transaction state.


@pytest.mark.only_on("postgresql")
def test_set_config_reaches_every_shard_for_as_long_as_it_lasts(db, connection):
    setting = "coalesce(current_setting('app.tenant', true), '')"
    body = "BEGIN PERFORM set_config('app.tenant', t, false); END"
    db.sql(f"CREATE FUNCTION log_in(t text) RETURNS void LANGUAGE plpgsql AS $${body}$$")
    for sql, is_local in {
        "SELECT set_config('app.tenant', 'a' || 1, true)": True,
        "SELECT set_config('app.tenant', 'a1', false)": False,
        "SELECT log_in('a1')": False,
        "BEGIN; SELECT count(*) FROM items; SET app.tenant = 'a1'": False,
        "BEGIN; SET SESSION app.tenant TO 'a1'": False,
    }.items():
        for end in (connection.rollback, connection.commit):
            for each in sql.split(";"):
                connection.execute(each)
            assert everywhere(connection, setting) == {"a1"}, sql
            end()
            is_kept = end == connection.commit and not is_local
            assert everywhere(connection, setting) == {"a1" if is_kept else ""}, sql
        connection.execute("RESET app.tenant")
    for sql in (
        "SELECT set_config('search_path', 'x', false)",
        "SELECT set_config('app.' || 'x', '1', false)",
        "SELECT set_config('app.x', t, true) FROM items",
        "SELECT pg_advisory_xact_lock(id) FROM items WHERE id = 1",
        "SELECT setseed(0.5)",
        "LISTEN news",
        "UPDATE pg_settings SET setting = '9' WHERE name = 'work_mem'",
        "UPDATE /* all */ app.pg_catalog.pg_settings SET setting = '9' WHERE name = 'work_mem'",
    ):
        with pytest.raises(primacy.NotSupportedError):
            connection.execute(sql)


@pytest.mark.only_on("postgresql")
def test_advisory_lock_lasts_until_every_shard_has_committed(db):
    engine = sa.create_engine(db.url.render())
    with engine.begin() as first, engine.begin() as second:
        first.execute(sa.text("SELECT pg_advisory_xact_lock(-42), pg_advisory_xact_lock(-1, 2)"))
        assert second.scalar(sa.text("SELECT pg_try_advisory_xact_lock(-42)")) is False
        first.execute(sa.text("UPDATE items SET n = 0"))
        sql = "SELECT pg_try_advisory_xact_lock(-42), pg_try_advisory_xact_lock(-1, 2)"
        assert db.on("s2", sql) == [(False, False)]
    assert db.on("s2", sql) == [(True, True)]
    engine.dispose()


@pytest.mark.only_on("postgresql")
def test_sqlalchemy_transaction_covers_settings_and_schema_changes(db):
    engine = sa.create_engine(db.url.render())
    with engine.connect() as connection:
        for sql in ("SELECT count(*) FROM items", "SET app.x = 1", "ALTER TABLE items ADD x int"):
            connection.exec_driver_sql(sql)
        connection.rollback()
        assert not connection.scalar(sa.text("SELECT current_setting('app.x', true)"))
    with (
        engine.connect().execution_options(postgresql_readonly=True) as connection,
        pytest.raises(sa.exc.DBAPIError, match="read-only"),
    ):
        connection.exec_driver_sql("UPDATE items SET n = 0")
    with engine.begin() as connection:
        assert connection.exec_driver_sql("UPDATE items SET n = 0").rowcount == 12
    engine.dispose()
    assert {len(db.on(each, "SELECT * FROM items")[0]) for each in SHARDS} == {3}


@pytest.mark.only_on("postgresql", "mariadb", "mysql")
@pytest.mark.parametrize("next_shard", SHARDS)
def test_loss_of_a_transaction_is_reported_if_planning_meets_it(db, connection, next_shard):
    own_id, kill = "CONNECTION_ID()", "KILL {}"
    if db.engine == "postgresql":
        own_id, kill = "pg_backend_pid()", "SELECT pg_terminate_backend({}, 60000)"
    [(pid,)] = connection.execute(f"SELECT {own_id}")
    [(key,)] = db.on(next_shard, "SELECT min(id) FROM items")
    connection.execute("UPDATE items SET n = n")
    db.on("s1", kill.format(pid))
    create(db, f"planned_before_{next_shard}", "(id int PRIMARY KEY)")
    with pytest.raises(primacy.Unavailable, match="the transaction was rolled back"):
        connection.execute(f"UPDATE items SET n = n WHERE id = {key}")
    with pytest.raises(TransactionAborted):
        connection.commit()


@pytest.mark.only_on("postgresql", "mariadb", "mysql")
def test_loss_of_a_session_lock_is_reported(db, connection):
    if db.engine == "postgresql":
        [(_, pid)] = connection.execute("SELECT pg_advisory_lock(7), pg_backend_pid()")
        kill, is_free = f"SELECT pg_terminate_backend({pid})", "SELECT pg_try_advisory_xact_lock(7)"
    else:
        [(_, pid)] = connection.execute("SELECT GET_LOCK('a', 0), CONNECTION_ID()")
        kill, is_free = f"KILL {pid}", "SELECT IS_FREE_LOCK('a')"
    assert len(everywhere(connection, "id")) == 12
    assert not db.sql(is_free)[0][0]
    db.on("s1", kill)
    until(lambda: db.sql(is_free)[0][0])
    with pytest.raises(primacy.Unavailable, match="advisory locks"):
        # The server releases the lock before the end of the connection reaches the client.
        until(lambda: not everywhere(connection, "id"))
    assert len(everywhere(connection, "id")) == 12


@pytest.mark.only_on("mariadb", "mysql")
def test_variables_have_one_value_on_all_shards(db, connection):
    connection.execute("UPDATE items SET n = 1")
    for sql, expression, value in (
        ("SET @n = 1", "@n", 1),
        ("SET @n = @n + 1, @`a b` := 1.50", "@n + @`a b`", Decimal("3.50")),
        ("SELECT @n := @n * 5", "@n", 10),
        ("SELECT @n := id, @b := x'ff' FROM items WHERE id = 3", "concat(@n, hex(@b))", "3FF"),
        ("/*!40101 SET @old = @@time_zone, time_zone = '+02:00' */", "@@time_zone", "+02:00"),
        ("SET time_zone = @old", "@@time_zone = @old", 1),
        ("SELECT 4, 'é' INTO @n, @b", "concat(@n, @b)", "4é"),
        ("SET innodb_lock_wait_timeout = 7", "@n", 4),
    ):
        connection.execute(sql)
        assert everywhere(connection, expression) == {value}, sql
    connection.execute("SET @u = uuid()")
    connection.rollback()
    assert len(everywhere(connection, "@u")) == 1
    # A query over several shards has the limit that breaks deadlocks instead.
    own_limit = "SELECT @@innodb_lock_wait_timeout FROM items WHERE id = %s"
    assert {connection.execute(own_limit, [key]).fetchone() for key in KEYS} == {(7,)}
    for sql in (
        "SELECT @n := @n + 1 FROM items",
        "SET insert_id = 5",
        "SHOW WARNINGS",
        "SET @n = GET_LOCK('a', 0)",
    ):
        with pytest.raises(primacy.NotSupportedError):
            connection.execute(sql)


GATHERED = "SELECT r.v FROM items i, (SELECT {} AS v FROM items ORDER BY id LIMIT 1) r LIMIT 1"


@pytest.mark.only_on("mariadb", "mysql")
def test_repeated_query_follows_the_type_of_a_variable(db, connection):
    sql = GATHERED.format("@x")
    assert connection.execute(sql).fetchall() == [(None,)]
    for value in (7, Decimal("1.25"), "text", 0.5, 8):
        connection.execute("SET @x = %s", [value])
        assert connection.execute(sql).fetchall() == [(value,)]


@pytest.mark.only_on("mariadb", "mysql")
def test_repeated_query_follows_the_collation_of_the_connection(db, connection):
    sql = "SELECT count(DISTINCT if(id % 2, 'a', 'A')) FROM items"
    for statement, count in (
        ("SET NAMES utf8mb4 COLLATE utf8mb4_general_ci", 1),
        ("SET NAMES utf8mb4 COLLATE utf8mb4_bin", 2),
        ("SET collation_connection = utf8mb4_general_ci", 1),
        ("SET @@collation_connection = concat('utf8mb4_', 'bin')", 2),
    ):
        connection.execute(statement)
        assert connection.execute(sql).fetchall() == [(count,)], statement


# Behaviour of the engines' own drivers.


@pytest.mark.only_on("mariadb", "mysql")
def test_found_rows_and_changed_rows(db, connection):
    sql = "SELECT SQL_CALC_FOUND_ROWS id, id FROM items WHERE id > %s ORDER BY 1 LIMIT %s"
    assert connection.execute(sql, (2, 1)).fetchall() == [(3, 3)]
    assert connection.execute("SELECT FOUND_ROWS()").fetchall() == [(10,)]
    db.sql("UPDATE items SET n = id")
    assert db.connection.execute("UPDATE items SET n = 1").rowcount == 11
    with closing(primacy.connect(db.url.render(), found_rows=True)) as matching:
        assert matching.execute("UPDATE items SET n = 1").rowcount == 12


@pytest.mark.parametrize("autocommit", [False, True])
@pytest.mark.only_on("sqlite")
def test_insert_or_fail_keeps_the_earlier_rows(db, connection, autocommit):
    connection.autocommit = autocommit
    with pytest.raises(primacy.IntegrityError, match="UNIQUE"):
        connection.execute("INSERT OR FAIL INTO items (id) VALUES (21), (22), (23), (1), (24)")
    connection.commit()
    assert sorted(db.sql("DELETE FROM items WHERE id > 20 RETURNING id")) == [(21,), (22,), (23,)]


@pytest.mark.parametrize("autocommit", [False, True])
@pytest.mark.soak_on("postgresql")
def test_executemany_sends_rows_as_they_come_and_is_atomic(db, connection, autocommit, monkeypatch):
    monkeypatch.setattr(batches, "BATCH_ROWS", 4)
    connection.autocommit = autocommit
    sql = "INSERT INTO items (id, n) VALUES (?, ?)"
    count = "SELECT count(*) FROM items WHERE id >= 100"

    def rows(*, fails):
        row = [0, 0]
        for row[0] in range(100, 110):
            if row[0] == 106:
                row[1] = connection.execute(count).fetchone()[0]
            yield row
        if fails:
            raise InterruptedError

    with pytest.raises(InterruptedError):
        connection.executemany(sql, rows(fails=True))
    assert connection.execute(count).fetchall() == [(0,)]
    assert connection.executemany(sql, rows(fails=False)).rowcount == 10
    connection.commit()
    assert db.sql("SELECT count(*), max(n) FROM items WHERE id >= 100") == [(10, 6)]
    db.sql("DELETE FROM items WHERE id >= 100")
