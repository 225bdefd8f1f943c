"""All shards use one time and one time zone. Keys below 100 are on s1, and the others on s2."""

import re
from contextlib import closing
from datetime import date, datetime, timedelta

import psycopg
import pytest
from tests.integration.sharding.administering import administrator
from tests.integration.sharding.clusters import engines, patient_settings
from tests.integration.sharding.moving import Database
from tests.integration.sharding.preparing import resolve

import primacy
from primacy.local.shards import local_shards
from primacy.runtime.features import Level
from primacy.sharding.sessions import Branch, ShardSession, open_session

pytestmark = pytest.mark.integration
on_postgresql = pytest.mark.only_on("postgresql")
on_mysql = pytest.mark.only_on("mariadb", "mysql")

SCHEMAS = {
    "sqlite": """
        CREATE TABLE events (id int PRIMARY KEY, n int,
          created text DEFAULT (strftime('%H:%M:%f', 'now')), seen text);
        CREATE VIEW stamped AS SELECT id, strftime('%H:%M:%f') AS at FROM events""",
    "postgresql": """
        CREATE DOMAIN stamp AS timestamptz DEFAULT now();
        CREATE TABLE events (id int PRIMARY KEY, n serial, created timestamptz DEFAULT now(),
          seen timestamptz, noted stamp, kind text);
        CREATE TABLE log (id int, created timestamptz DEFAULT CURRENT_TIMESTAMP);
        CREATE VIEW stamped AS SELECT id, now() AS at FROM events;
        CREATE VIEW entries AS SELECT id FROM log;
        CREATE VIEW present AS SELECT now() AS at""",
}
MYSQL_SCHEMA = """
    CREATE TABLE events (id int PRIMARY KEY, n int, created datetime(6) DEFAULT NOW(6),
      seen datetime(6) ON UPDATE NOW(6));
    CREATE VIEW stamped AS SELECT id, NOW(6) AS at FROM events"""
ROWS = "INSERT INTO events (id) VALUES (1), (2), (101), (102)"


@pytest.fixture(scope="module", params=engines("sqlite", "postgresql", "mariadb"))
def database(request):
    settings = patient_settings(request.param)
    with (
        local_shards(2, engine=request.param, nodes=1, settings=settings) as group,
        closing(Database(group, request.param)) as made,
    ):
        made.run("shard table events --key id --by range --bounds 100")
        made.connection.executescript(SCHEMAS.get(made.engine, MYSQL_SCHEMA))
        yield made


@pytest.fixture
def db(database):
    database.sql("DELETE FROM events")
    return database


@pytest.fixture
def driver(db):
    with closing(db.connect()) as made:
        yield made


@pytest.fixture(params=["driver", "gateway"])
def client(request, db):
    with closing(connect(db, request.param)) as made:
        yield made


def connect(db, route):
    if route == "driver":
        return db.connect()
    return psycopg.connect(db.group.describe()["postgres_url"], autocommit=True)


def values(connection, sql, parameters=None):
    return {value for row in connection.execute(sql, parameters).fetchall() for value in row}


def now(db):
    return {"sqlite": "strftime('%H:%M:%f', 'now')", "postgresql": "now()"}.get(db.engine, "NOW(6)")


def test_statement_has_one_time_and_the_next_has_another(db, driver):
    driver.execute(f"INSERT INTO events (id, seen) VALUES (1, {now(db)}), (101, {now(db)})")
    [first] = values(driver, "SELECT created, seen FROM events")
    driver.execute(f"INSERT INTO events (id, seen) SELECT id + 1, {now(db)} FROM events")
    [second] = values(driver, "SELECT created, seen FROM events WHERE id IN (2, 102)")
    [third] = values(driver, f"SELECT {now(db)}, at FROM stamped")
    driver.execute(f"UPDATE events SET seen = {now(db)}")
    [fourth] = values(driver, "SELECT seen FROM events")
    assert first < second < third < fourth


def test_work_on_one_shard_uses_its_clock_without_asking(db, driver, monkeypatch):
    def work(key):
        driver.execute("BEGIN")
        driver.execute(f"INSERT INTO events (id, n) VALUES ({key}, 1), ({key + 1}, 1)")
        driver.execute(f"UPDATE events SET seen = {now(db)} WHERE id = ?", (key,))
        driver.execute(f"SELECT at FROM stamped WHERE id = {key}")
        driver.commit()
        driver.execute(f"INSERT INTO events (id) VALUES ({key + 2})")

    work(110)
    sent, execute = [], ShardSession.execute
    monkeypatch.setattr(
        ShardSession,
        "execute",
        lambda self, sql, *rest, **options: (
            sent.append(sql) or execute(self, sql, *rest, **options)
        ),
    )
    work(120)
    assert len([each for each in sent if each.startswith("INSERT INTO events")]) == 2
    assert not [each for each in sent if re.search("created|timestamp|fZ", each)]


@pytest.mark.not_on("postgresql")
def test_host_in_another_time_zone_is_refused(db):
    sql = "SELECT datetime(0, 'unixepoch', 'localtime')" if db.engine == "sqlite" else "SELECT 1"
    with open_session(db.group.members["s2"].url) as session:
        session.first_login = {"zone": ("SYSTEM", [13, 73])}
        with pytest.raises(primacy.NotSupportedError, match="different time zones"):
            session.query(sql)


@on_postgresql
@pytest.mark.parametrize("first", [1, 101])
@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ"])
def test_transaction_has_one_time(client, first, level):
    client.execute("DELETE FROM log")
    for _ in range(2):  # The gateway remembers the routes of the first round.
        client.execute(f"BEGIN ISOLATION LEVEL {level}")
        client.execute("INSERT INTO events (id, seen) VALUES (%s, now())", (first,))
        [time] = values(client, "SELECT now() FROM events WHERE id = %s", (first,))
        for key in (2, 102):
            client.execute(f"INSERT INTO events (id, seen, kind) VALUES ({key}, 'now', 'now')")
            client.execute("INSERT INTO events (id, seen) VALUES (%s, %s)", (key + 1, "now"))
            client.execute("UPDATE events SET created = DEFAULT WHERE id = %s", (key,))
            assert values(client, 'SELECT "now"() FROM events WHERE id = %s', (key,)) == {time}
            assert values(client, "SELECT at FROM stamped WHERE id = %s", (key,)) == {time}
            found = values(client, f"SELECT kind FROM events WHERE id = {key} AND seen = 'now'")
            assert found == {"now"}
        client.execute("INSERT INTO log VALUES (1)")
        client.execute("EXPLAIN (ANALYZE) INSERT INTO log VALUES (3)")
        client.execute("INSERT INTO log (id) SELECT '2' WHERE 1 IS DISTINCT FROM 2")
        client.execute("WITH added AS (INSERT INTO log DEFAULT VALUES) SELECT 1")
        assert values(client, "SELECT created FROM log UNION SELECT at FROM present") == {time}
        assert values(client, "SELECT created, seen, noted, now() FROM events") == {time}
        assert client.execute("UPDATE events SET n = 0 WHERE created = now()").rowcount == 5
        cursor = client.execute("SELECT now()::date, localtime(0), age(seen) FROM events")
        assert [each[0] for each in cursor.description] == ["now", "localtime", "age"]
        client.execute("ROLLBACK")
        assert min(values(client, "SELECT now()")) > time


@on_postgresql
@pytest.mark.parametrize(
    ("sql", "word", "reason"),
    [
        ("UPDATE events SET seen = greatest(now(), %s)", "now", "needs a type"),
        ("SELECT id FROM events WHERE created::date = %s", "today", "needs a type"),
        ("SELECT id FROM events WHERE id = 1 AND seen < %s", "tomorrow 9:00", "needs a type"),
        ("INSERT INTO events (id, noted) VALUES (3, %s)", "now", "needs a type"),
        ("INSERT INTO entries VALUES (%s)", "1", "cannot give the view entries"),
        ("EXPLAIN ANALYZE UPDATE events SET kind = %s", "a", "a statement for one shard"),
    ],
)
def test_statement_that_would_read_a_shard_s_clock_is_refused(db, client, sql, word, reason):
    db.sql(ROWS)
    client.execute("BEGIN")
    client.execute("UPDATE events SET kind = 'Today' WHERE id = 101")
    assert values(client, "SELECT id FROM events WHERE lower(kind) = %s", ("today",)) == {101}
    with pytest.raises((primacy.NotSupportedError, psycopg.NotSupportedError), match=reason):
        client.execute(sql, (word,))
    client.execute("ROLLBACK")


@on_postgresql
def test_transaction_keeps_the_time_of_a_first_query_on_all_shards(db, client):
    db.sql(ROWS)
    [earlier] = values(client, "SELECT now() FROM events")
    client.execute("BEGIN")
    [time] = values(client, "SELECT now() FROM events")
    [later] = values(client, "SELECT statement_timestamp() FROM events")
    assert values(client, "SELECT now()") == {time}
    assert earlier < time < later


@on_postgresql
def test_bulk_loads_have_one_time(driver):
    driver.executemany("INSERT INTO events (id) VALUES (%s)", [(1,), (101,)])
    assert len(values(driver, "SELECT created, noted FROM events")) == 1
    driver.copy_from("COPY events (id, kind) FROM STDIN", "2\tnow\n102\tnow\n")
    assert len(values(driver, "SELECT created, noted FROM events WHERE kind = 'now'")) == 1
    with pytest.raises(primacy.NotSupportedError, match="a word such as now for seen"):
        driver.copy_from("COPY events (id, seen) FROM STDIN", "3\tnow\n")


@on_postgresql
@pytest.mark.parametrize("route", ["driver", "gateway"])
def test_all_shards_have_the_defaults_of_the_first_login(db, route):
    query = (
        "SELECT concat_ws(' ', timestamptz '2026-01-01 20:00Z'::date, current_setting('work_mem'),"
        " current_setting('app.name', true)) FROM events"
    )
    db.sql(ROWS)
    db.sql("ALTER ROLE CURRENT_USER SET TimeZone = 'Asia/Tokyo'")
    for member in db.group.members.values():
        with administrator(member) as run:
            run("ALTER DATABASE app SET app.name = 'a b'")
    try:
        with closing(connect(db, route)) as connection:
            [expected] = values(connection, f"{query} WHERE id = 1")
            assert expected.startswith("2026-01-02")
            db.sql("ALTER ROLE CURRENT_USER RESET TimeZone")
            db.sql("ALTER ROLE CURRENT_USER SET work_mem = '7MB'")
            with administrator(db.group.members["s2"]) as run:
                run("ALTER DATABASE app RESET app.name")
            assert values(connection, query) == {expected}
            connection.execute("SET TimeZone = 'UTC'")
            connection.execute("RESET ALL")
            assert values(connection, query) == {expected}
    finally:
        db.sql("ALTER ROLE CURRENT_USER RESET TimeZone")
        db.sql("ALTER ROLE CURRENT_USER RESET work_mem")


@on_postgresql
def test_key_without_an_offset_is_in_the_time_zone_of_the_role(db):
    db.run("shard table samples --key at --by hash")
    db.sql("CREATE TABLE samples (at timestamptz PRIMARY KEY)")
    times = [datetime.fromisoformat(f"2026-01-{day:02} 09:00") for day in range(1, 13)]
    db.sql("ALTER ROLE CURRENT_USER SET TimeZone = 'Asia/Tokyo'")
    try:
        with closing(db.connect()) as connection:
            for each in times:
                connection.execute("INSERT INTO samples VALUES (%s)", (each,))
    finally:
        db.sql("ALTER ROLE CURRENT_USER RESET TimeZone")
    for each in times:
        assert db.sql(f"SELECT 1 FROM samples WHERE at = '{each.date()} 00:00Z'") == [(1,)]


@on_postgresql
@pytest.mark.parametrize("keys", ["(3), (101)", "(101)"])
def test_failed_statement_fails_the_transaction(db, driver, keys):
    db.sql(ROWS)
    for sql in ("BEGIN", "INSERT INTO events (id) VALUES (4)", "SAVEPOINT a"):
        driver.execute(sql)
    for is_undone in (True, False):
        with pytest.raises(primacy.IntegrityError):
            driver.execute(f"INSERT INTO events (id) VALUES {keys}")
        for sql in ("SELECT 1 FROM events WHERE id = 1", "SAVEPOINT b"):
            with pytest.raises(primacy.InternalError, match="transaction is aborted"):
                driver.execute(sql)
        if is_undone:
            driver.execute("ROLLBACK TO a")
    with pytest.raises(primacy.Error, match="rolled back"):
        driver.commit()
    assert values(driver, "SELECT id FROM events") == {1, 2, 101, 102}


@on_mysql
def test_on_update_has_one_time_which_ends_with_the_statement(driver):
    driver.execute(ROWS)
    driver.execute("BEGIN")
    driver.execute("UPDATE events SET n = 1")
    [time] = values(driver, "SELECT seen FROM events")
    assert min(values(driver, "SELECT NOW(6) FROM events WHERE id = 101")) > time
    driver.commit()
    driver.execute("SET timestamp = 1000000000")
    for where in ("", "WHERE id = 1", "WHERE id = 101"):
        assert values(driver, f"SELECT UTC_DATE FROM events {where}") == {date(2001, 9, 9)}


@on_mysql
def test_shard_with_another_time_zone_gets_that_of_the_first(db, driver):
    db.sql(ROWS)
    with administrator(db.group.members["s2"]) as run:
        run("SET GLOBAL time_zone = '+05:45'")
        try:
            hours = values(driver, "SELECT TIMEDIFF(NOW(), UTC_TIMESTAMP) FROM events")
        finally:
            run("SET GLOBAL time_zone = SYSTEM")
    assert len(hours) == 1
    assert timedelta(hours=5, minutes=45) not in hours


@on_mysql
@pytest.mark.parametrize(
    "write", ["INSERT INTO events (id) VALUES (103)", "UPDATE events SET n = n"]
)
def test_lone_writer_in_a_branch_prepares_and_a_reader_does_not(db, driver, write):
    def prepares():
        return int(db.on("s2", "SHOW GLOBAL STATUS LIKE 'Com_xa_prepare'")[0][1])

    db.sql(ROWS)
    before = prepares()
    for statements in (
        ["UPDATE events SET n = 1 WHERE id = 101"],
        ["UPDATE events SET n = 1 WHERE id = 1", "SELECT n FROM events WHERE id = 101"],
        ["SELECT n FROM events WHERE id = 1", write + " WHERE id = 101" * ("SET" in write)],
    ):
        assert prepares() == before
        for sql in ("BEGIN", *statements, "COMMIT"):
            driver.execute(sql)
    assert prepares() == before + 1
    assert len(db.sql("SELECT id FROM events")) == 4 + ("INSERT" in write)


@on_mysql
@pytest.mark.parametrize("level", [Level.V10 - 1, Level.V10])
def test_prepared_transaction_of_either_feature_level_is_resolved(db, level):
    branch, url = Branch(f"{level:032x}", "s" * 40), db.group.members["s2"].url
    with open_session(url) as session:
        session.feature_level = lambda: level
        session.begin(branch)
        session.execute("INSERT INTO events (id) VALUES (101)")
        session.prepare()
        [(format_number, *_)] = db.on("s2", "XA RECOVER")
    assert (format_number == 1) == (level == Level.V10)
    with open_session(url) as session:
        assert session.prepared() == [branch]
        resolve(session, branch, commit=True)
    assert db.sql("SELECT id FROM events") == [(101,)]
