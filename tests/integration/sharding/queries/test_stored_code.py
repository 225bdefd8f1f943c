"""Routines, triggers, policies and schema changes either give the right result or are refused."""

import json
import os
import re
import subprocess
from contextlib import closing, contextmanager, suppress
from urllib.parse import urlsplit

import psycopg
import pymysql
import pytest
from psycopg.pq import ExecStatus
from tests.integration.sharding.administering import administrator
from tests.integration.sharding.clusters import engines, patient_settings
from tests.polling import until
from tests.servers import program
from typer.testing import CliRunner

import primacy
from primacy.cli.commands.shard import app
from primacy.driver.exceptions import Error, NotSupportedError
from primacy.engines.mariadb.accounts import agent_user
from primacy.local.shards import local_shards
from primacy.sharding.query.ddl import journal
from primacy.sharding.query.ddl.transaction import SchemaTransaction
from primacy.sharding.sessions import open_session

pytestmark = pytest.mark.integration
KEYS = range(1, 21)
CLEAN = {"pending": None, "drift": []}
CLERK = "clerk@'127.%'"
ABSENT = "only the first shard has its rows"
WAY_IN = {
    "sqlite": "PRAGMA one_shard = ON",
    "postgresql": "SET primacy.one_shard = on",
    "mysql": "SET @primacy_one_shard = 1",
}


@pytest.fixture(scope="module", params=engines("sqlite", "postgresql"))
def group(request):
    engine, settings = request.param, patient_settings(request.param)
    with local_shards(2, engine=engine, nodes=1, settings=settings, partitions=False) as made:
        for name in ("accounts", "entries", "people", "events"):
            command(made, "table", name, "--key", "id")
        command(made, "table", "kinds", "--reference")
        with connect(made) as db:
            db.execute("CREATE TABLE accounts (id int PRIMARY KEY, total int)")
            db.execute("CREATE TABLE entries (id int, n int, amount int, PRIMARY KEY (id, n))")
            db.execute("CREATE TABLE kinds (kind int PRIMARY KEY)")
            db.execute(
                "CREATE TABLE rates (rate int, kind int,"
                " FOREIGN KEY (kind) REFERENCES kinds (kind) ON DELETE CASCADE)"
            )
            db.execute("INSERT INTO rates (rate) VALUES (2)")
        yield made


@pytest.fixture
def db(group):
    with connect(group) as connection:
        connection.execute("DELETE FROM entries")
        connection.execute("DELETE FROM accounts")
        connection.executemany("INSERT INTO accounts VALUES (?, 10)", [(n,) for n in KEYS])
        yield connection


@pytest.fixture
def administer(group):
    """Runs statements on every shard of MariaDB or MySQL with all privileges."""

    def run(*statements):
        for member in group.members.values():
            socket = str(member.config.state_dir("a") / "run" / "db.sock")
            with pymysql.connect(unix_socket=socket, user=agent_user(), database="app") as admin:
                for sql in statements:
                    admin.query(sql)

    run(f"CREATE USER IF NOT EXISTS {CLERK} IDENTIFIED BY 'secret'")
    run(f"GRANT SELECT, INSERT, UPDATE ON app.* TO {CLERK}")
    return run


def connect(group, **options):
    return closing(primacy.connect(group.url, autocommit=True, timeout_s=90, **options))


def connect_clerk(group):
    return connect(group, user="clerk", password="secret", reads="per_shard")


def command(group, *arguments):
    result = CliRunner().invoke(
        app, [*arguments, "--url", group.url, "--json"], catch_exceptions=False
    )
    return json.loads(result.stdout)


def on_shard(group, name, *statements):
    with open_session(group.members[name].url) as session:
        return [list(session.execute(sql).rows) for sql in statements][-1]


def value(db, sql, *parameters):
    return db.execute(sql, parameters or None).fetchone()[0]


def found_by_key(db, table):
    return sum(value(db, f"SELECT count(*) FROM {table} WHERE id = ?", n) for n in KEYS)


def refuses(db, sql, reason):
    with pytest.raises(NotSupportedError, match=reason):
        db.execute(sql)


def create_function(db, name, query):
    if db.engine == "postgresql":
        db.execute(f"CREATE FUNCTION {name}(k int) RETURNS int LANGUAGE sql AS $$ {query} $$")
    else:
        db.execute(f"CREATE FUNCTION {name}(k int) RETURNS int READS SQL DATA RETURN ({query})")


def create_trigger(db, name, body):
    head = f"CREATE TRIGGER {name} AFTER INSERT ON entries FOR EACH ROW"
    if db.engine == "postgresql":
        db.execute(
            f"CREATE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql"
            f" AS $$ BEGIN {body}; RETURN NULL; END $$"
        )
        db.execute(f"{head} EXECUTE FUNCTION {name}()")
        return f"DROP FUNCTION {name} CASCADE"
    db.execute(f"{head} BEGIN {body}; END")
    return f"DROP TRIGGER {name}"


# The databases' own protection.


def test_second_shard_refuses_an_undeclared_table(group, db):
    db.execute("CREATE VIEW all_rates AS SELECT rate FROM rates")
    statements = ["INSERT INTO rates (rate) VALUES (1)"]
    if db.engine in ("sqlite", "postgresql"):
        statements += ["SELECT count(*) FROM rates", "SELECT * FROM all_rates"]
        statements += ["UPDATE rates SET rate = 3", "DELETE FROM rates"]
    if db.engine == "postgresql":
        statements.append("DO $$ BEGIN EXECUTE 'SELECT 1 FROM ra' || 'tes'; END $$")
    with open_session(group.members["s2"].url) as session:
        for sql in statements:
            for writes in (False, True) if sql.startswith("SELECT") else (True,):
                with pytest.raises(Error, match=ABSENT):
                    session.execute(sql, write=writes)
    assert value(db, "SELECT rate FROM all_rates") == 2
    db.execute("DROP VIEW all_rates")


@pytest.mark.soak
def test_guard_allows_schema_changes_and_foreign_keys(group, db):
    db.execute("ALTER TABLE rates ADD COLUMN note varchar(9)")
    db.execute("CREATE INDEX by_note ON rates (note)")
    db.execute("ANALYZE TABLE rates" if db.engine in ("mariadb", "mysql") else "ANALYZE")
    if db.engine == "postgresql":
        db.execute(
            "ALTER TABLE rates ALTER rate TYPE bigint, ADD FOREIGN KEY (kind) REFERENCES kinds"
        )
        db.execute("ALTER TABLE rates DROP CONSTRAINT rates_kind_fkey1")
    db.execute("INSERT INTO kinds VALUES (1)")
    db.execute("INSERT INTO rates (rate, kind) VALUES (5, 1)")
    db.execute("DELETE FROM kinds")
    assert value(db, "SELECT count(*) FROM rates") == 1
    assert command(group, "schema") == CLEAN


@pytest.mark.soak
def test_guard_follows_the_declaration(group, db):
    db.execute("CREATE TABLE late (id int PRIMARY KEY)")
    db.executemany("INSERT INTO late VALUES (?)", [(n,) for n in KEYS])
    if db.engine != "sqlite":
        create_function(db, "late_count", "SELECT count(*) FROM late WHERE id = k")
    command(group, "table", "late", "--key", "id")
    if db.engine != "sqlite":
        assert on_shard(group, "s2", "SELECT late_count(0)") == [(0,)]
    assert found_by_key(db, "late") == 20
    db.execute("DELETE FROM late")
    command(group, "table", "late", "--unsharded")
    with pytest.raises(Error, match=ABSENT):
        on_shard(group, "s2", "INSERT INTO late VALUES (1)")


@contextmanager
def at_own_url(group, name):
    """Yields a function that runs a statement as an ordinary client of one shard does."""
    url = group.members[name].url
    if url.startswith("primacy"):
        connection = primacy.connect(url, autocommit=True)
    elif url.startswith("postgres"):
        connection = psycopg.connect(url, autocommit=True)
    else:
        parts = urlsplit(url)
        login = {"user": parts.username, "password": parts.password, "database": "app"}
        connection = pymysql.connect(host=parts.hostname, port=parts.port, autocommit=True, **login)

    def run(sql):
        (cursor := connection.cursor()).execute(sql)
        return [tuple(row) for row in cursor.fetchall()] if cursor.description else None

    with closing(connection):
        yield run


def is_refused(run, sql, reason="spans shards"):
    with pytest.raises((Error, psycopg.Error, pymysql.Error), match=f"{reason}.*primacy shard url"):
        run(sql)


def test_own_url_refuses_tables_that_span_shards(group, db):
    db.execute("CREATE VIEW totals AS SELECT total FROM accounts")
    count = "SELECT count(*) FROM accounts"
    statements = [
        *(count, "SELECT total FROM accounts WHERE id = 1", "SELECT * FROM totals"),
        *("INSERT INTO accounts VALUES (99, 1)", "UPDATE accounts SET total = 0"),
        *("DELETE FROM accounts", "CREATE TABLE partial AS SELECT * FROM accounts"),
        "CREATE TEMPORARY TABLE partial AS SELECT * FROM accounts",
    ]
    changes = ["INSERT INTO kinds VALUES (8)", "UPDATE kinds SET kind = 8", "DELETE FROM kinds"]
    if db.engine != "sqlite":
        statements.append("TRUNCATE accounts")
        db.execute("CREATE TABLE lone (id int PRIMARY KEY)")
        command(group, "table", "lone", "--reference")
        changes.append("TRUNCATE lone")
    if db.engine == "postgresql":
        statements.append(f"ANALYZE accounts; {count}")
    db.execute("INSERT INTO kinds VALUES (7)")
    parts = []
    for name in group.members:
        with at_own_url(group, name) as run, at_own_url(group, name) as repair:
            repair(WAY_IN.get(db.engine, WAY_IN["mysql"]))
            for _ in range(3):  # The server must not reuse what it has prepared for `repair`.
                part = repair(count)
                repair(statements[1])
                repair("UPDATE accounts SET total = 0")
                repair("UPDATE accounts SET total = 10")
                for sql in statements:
                    is_refused(run, sql)
            for sql in changes:
                is_refused(run, sql, "is on all shards")
            assert run("SELECT kind FROM kinds") == [(7,)]
            run("ANALYZE accounts" if db.engine in WAY_IN.keys() - {"mysql"} else "SHOW TABLES")
            parts.append(part[0][0])
    with at_own_url(group, "s1") as run:
        assert run("SELECT rate FROM rates") == [(2,)]
    with at_own_url(group, "s2") as run, pytest.raises(Exception, match=ABSENT):
        run("SELECT rate FROM rates")
    assert 0 < parts[0] == 20 - parts[1] < 20
    assert value(db, "SELECT sum(total) FROM totals") == 200
    db.execute("DELETE FROM kinds")
    db.execute("DROP VIEW totals")
    assert command(group, "schema") == CLEAN


@pytest.mark.not_on("sqlite", reason="Its dump is made of queries")
def test_dump_of_one_shard_needs_the_way_in(group, db):
    url = urlsplit(group.members["s1"].url)
    if db.engine == "postgresql":
        dump = [program(db.engine, "pg_dump"), url.geturl(), "--table=accounts", "--data-only"]
        way_in = {"env": os.environ | {"PGOPTIONS": "-c primacy.one_shard=on"}}
    else:
        name = "mariadb-dump" if db.engine == "mariadb" else "mysqldump"
        dump = [program(db.engine, name), "--no-defaults", f"-h{url.hostname}", f"-P{url.port}"]
        dump += [f"-u{url.username}", f"-p{url.password}", "--no-tablespaces", "app", "accounts"]
        dump += ["--set-gtid-purged=OFF"] * (db.engine == "mysql")
        way_in = {"args": [*dump, "--where=@primacy_one_shard := 1"]}
    refused = subprocess.run(dump, capture_output=True, text=True, check=False)
    assert refused.returncode
    assert "accounts spans shards" in refused.stderr
    allowed = subprocess.run(**{"args": dump} | way_in, capture_output=True, text=True, check=True)
    [(key,)] = on_shard(group, "s1", "SELECT min(id) FROM accounts")
    assert re.search(rf"\b{key}[\t,]10\b", allowed.stdout)


@pytest.mark.only_on("postgresql", reason="the engine has no COPY")
@pytest.mark.parametrize(
    ("before", "sql"),
    [
        ("SELECT", "COPY accounts TO STDOUT"),
        ("SELECT", "SELECT 1; COPY public.accounts TO STDOUT"),
        ("SET search_path = ''", "RESET search_path; COPY accounts TO STDOUT"),
        ("BEGIN; SELECT 1 / 0", "ROLLBACK; COPY accounts TO STDOUT"),
    ],
)
@pytest.mark.usefixtures("db")
def test_own_url_refuses_copy_in_any_request(group, before, sql):
    refusal = "transaction is aborted" if "ROLLBACK" in sql else "spans shards"
    for setting, expected in (("SELECT", refusal), (WAY_IN["postgresql"], "COPY_OUT")):
        with closing(psycopg.connect(group.first.url, autocommit=True)) as own:
            own.execute(setting)
            with suppress(psycopg.DataError):
                own.execute(before)
            if ";" in sql:
                own.pgconn.send_query(sql.encode())
            else:
                own.pgconn.send_query_params(sql.encode(), None)
            results = iter(own.pgconn.get_result, None)
            passed = (ExecStatus.COMMAND_OK, ExecStatus.TUPLES_OK)
            last = next(each for each in results if each.status not in passed)
            assert expected in f"{last.error_message} {ExecStatus(last.status).name}"


@pytest.mark.only_on("postgresql", reason="the engine's tables have no owner")
def test_table_that_cannot_be_guarded_is_refused_or_reported(group, db):
    def problems():
        return command(group, "status", "--no-counts")["problems"]

    db.execute("CREATE TABLE borrowed (id int PRIMARY KEY)")
    with administrator(group.first) as run:
        run("CREATE ROLE lender; ALTER TABLE borrowed OWNER TO lender")
        run("GRANT ALL ON borrowed TO app")
        arguments = ["table", "borrowed", "--key", "id", "--url", group.url]
        refusal = CliRunner().invoke(app, arguments)
        assert "borrowed cannot be guarded on s1" in f"{refusal.output} {refusal.exception}"
        assert command(group, "status")["tables"]["borrowed"]["scheme"] == "unsharded"
        run("ALTER TABLE borrowed OWNER TO app; DROP ROLE lender")
        command(group, "table", "borrowed", "--key", "id")
        run("ALTER TABLE borrowed DISABLE TRIGGER USER")
    assert "shard s1: its own URL does not refuse borrowed" in problems()[0]
    command(group, "schema", "--resume")
    assert problems() == []


def test_own_url_serves_a_table_only_while_it_has_all_rows(group, db):
    db.execute("CREATE TABLE visits (visit int PRIMARY KEY)")
    db.executemany("INSERT INTO visits VALUES (?)", [(n,) for n in KEYS])
    count = "SELECT count(*) FROM visits"
    with at_own_url(group, "s1") as job:
        command(group, "table", "visits", "--key", "visit", "--by", "range")
        assert [job(count) for _ in range(7)] == [[(20,)]] * 7  # psycopg prepares it by now.
        command(group, "split", "s1", "--to", "s2", "--table", "visits", "--at", "10")
        is_refused(job, count)
        db.execute("ALTER TABLE visits RENAME TO stays")
        is_refused(job, "SELECT count(*) FROM stays", "stays spans shards")
        command(group, "move", "s2", "--table", "stays", "--to", "s1")

        def is_served():
            with suppress(pymysql.Error):  # Its router may need a second to learn of it.
                return job("SELECT count(*) FROM stays") == [(20,)]

        until(is_served, "the first shard serves the table again")
        job("INSERT INTO stays VALUES (21)")
    with at_own_url(group, "s2") as job:
        is_refused(job, "INSERT INTO stays VALUES (22)")
    assert value(db, "SELECT count(*) FROM stays") == 21


# Routines, triggers, views and policies.


@pytest.mark.not_on("sqlite", reason="SQLite has no stored functions")
def test_function_never_sees_a_part_of_a_table(group, db):
    create_function(db, "converted", "SELECT k * max(rate) FROM rates")
    create_function(db, "balance", "SELECT sum(total) FROM accounts WHERE id = k")
    create_function(db, "wrapped", "SELECT balance(k)")
    db.execute("CREATE VIEW balances AS SELECT id, balance(id) AS b FROM accounts")
    assert value(db, "SELECT converted(4)") == 8
    refuses(db, "UPDATE accounts SET total = converted(total)", ABSENT)
    with pytest.raises(NotSupportedError, match=ABSENT):
        on_shard(group, "s2", "SELECT converted(4)")
    assert command(group, "schema") == CLEAN
    refuses(db, "SELECT sum(b) FROM balances", "only one shard's rows of accounts")
    refuses(db, "SELECT wrapped(1)", "only one shard's rows of accounts")

    command(group, "function", "balance", "--table", "accounts", "--key", "k")
    assert [value(db, "SELECT balance(?)", n) for n in KEYS] == [10] * 20
    assert value(db, "SELECT sum(b) FROM balances") == 200
    assert db.execute("UPDATE accounts SET total = 1 WHERE id = 0 + 99").rowcount == 0
    refuses(db, f"SELECT {', '.join(f'balance({n})' for n in KEYS)}", "other shards")
    refuses(db, "SELECT balance(total) FROM accounts", "not known before")
    refuses(db, "SELECT balance(id), rank() OVER (ORDER BY total) FROM accounts", "cannot run")
    refuses(db, "SELECT wrapped(1)", "on the shard of its key")
    assert [each["name"] for each in command(group, "function")["functions"]] == ["balance"]
    command(group, "function", "balance", "--withdraw")
    refuses(db, "SELECT balance(1)", "only one shard's rows")


@pytest.mark.soak
@pytest.mark.not_on("sqlite", reason="SQLite has no stored procedures")
def test_declared_procedure_writes_in_the_transaction(group, db):
    body = "UPDATE accounts SET total = total + amount WHERE id = k"
    body = f"LANGUAGE sql AS '{body}'" if db.engine == "postgresql" else body
    db.execute(f"CREATE PROCEDURE deposit(amount int, k int) {body}")
    refuses(db, "CALL deposit(1, 1)", "--table accounts --key")
    command(group, "function", "deposit", "--table", "accounts", "--key", "2")
    for end, total in ((db.rollback, 200), (db.commit, 300)):
        db.begin()
        for n in KEYS:
            db.execute("CALL deposit(?, ?)", (5, n))
        end()
        assert value(db, "SELECT sum(total) FROM accounts") == total


@pytest.mark.soak
def test_trigger_may_use_only_the_key_of_its_row(group, db):
    add = "UPDATE accounts SET total = total + NEW.amount WHERE"
    drop = create_trigger(db, "summing", f"{add} id = NEW.id")
    db.executemany("INSERT INTO entries VALUES (?, 1, 5)", [(n,) for n in KEYS])
    db.execute(drop)
    assert value(db, "SELECT sum(total) FROM accounts") == 300
    drop = create_trigger(db, "unclear", f"{add} id = NEW.id + 0")
    refuses(db, "INSERT INTO entries VALUES (1, 2, 5)", "--per-row")
    command(group, "function", "unclear", "--table", "accounts", "--per-row")
    db.execute("INSERT INTO entries VALUES (1, 2, 5)")
    db.execute(drop)
    assert value(db, "SELECT sum(total) FROM accounts") == 305


@pytest.mark.only_on("mariadb", "mysql")
@pytest.mark.usefixtures("administer")
def test_trigger_is_checked_for_a_user_who_cannot_see_it(group, db):
    create_function(db, "grand_total", "SELECT sum(total) FROM accounts")
    db.execute("CREATE VIEW top_rate AS SELECT max(rate) AS rate FROM rates")
    assign = "UPDATE accounts SET total = NEW.amount WHERE id = NEW.id"
    with connect_clerk(group) as clerk:
        for condition, reason in {
            "grand_total(0)": "only one shard's rows of accounts",
            "(SELECT rate FROM top_rate)": ABSENT,
        }.items():
            drop = create_trigger(db, "hidden", f"IF {condition} THEN DO 0; END IF")
            refuses(clerk, "INSERT INTO entries VALUES (1, 1, 5)", reason)
            db.execute(drop)
        drop = create_trigger(db, "hidden", assign)
        clerk.execute("INSERT INTO entries VALUES (1, 1, 5)")
    db.execute(drop)
    db.execute("DROP VIEW top_rate")
    assert value(db, "SELECT sum(total) FROM accounts") == 195


@pytest.mark.only_on("mariadb", "mysql")
def test_guard_keeps_the_grants_on_a_routine(group, db, administer):
    db.execute("CREATE TABLE limits (n int PRIMARY KEY)")
    create_function(db, "limited", "SELECT k + count(*) FROM limits")
    with pytest.raises(NotSupportedError, match=ABSENT):
        on_shard(group, "s2", "SELECT limited(1)")
    administer(f"GRANT EXECUTE ON FUNCTION app.limited TO {CLERK}")
    command(group, "table", "limits", "--reference")
    command(group, "function", "limited", "--unsharded")
    with connect_clerk(group) as clerk:
        sql = "SELECT limited(total) FROM accounts WHERE id = ?"
        assert [value(clerk, sql, n) for n in KEYS] == [10] * 20
    command(group, "function", "limited", "--withdraw")


@pytest.mark.only_on("mariadb", "mysql")
def test_code_of_another_database_needs_a_declaration(group, db, administer):
    administer(
        "CREATE DATABASE tools",
        "CREATE TABLE tools.log (n int)",
        "CREATE VIEW tools.everyone AS SELECT * FROM app.accounts",
        "CREATE FUNCTION tools.twice(n int) RETURNS int DETERMINISTIC RETURN 2 * n",
        f"GRANT ALL ON tools.* TO {CLERK}",
    )
    with connect_clerk(group) as clerk:
        clerk.execute("INSERT INTO tools.log (n) VALUES (1)")
        twice = "SELECT sum(tools.twice(total)) FROM accounts"
        for sql in (twice, "SELECT count(*) FROM tools.everyone", "CALL tools.anything"):
            refuses(clerk, sql, "code of another database")
        command(group, "function", "twice", "--unsharded")
        assert value(clerk, twice) == 400
    command(group, "function", "twice", "--withdraw")


@pytest.mark.soak
@pytest.mark.only_on("postgresql")
def test_policies_and_hidden_calls(db):
    create_function(db, "everyone", "SELECT count(*) FROM accounts")
    db.execute("CREATE TABLE counted (n int DEFAULT everyone(0))")
    db.execute("CREATE OPERATOR ### (rightarg = int, function = everyone)")
    db.execute("CREATE DOMAIN few AS int CHECK (everyone(VALUE) < 15)")
    for sql in ("INSERT INTO counted DEFAULT VALUES", "SELECT ### 1", "SELECT 1::few"):
        refuses(db, sql, "only one shard's rows")
    refuses(db, "SELECT query_to_xml('TABLE accounts', true, true, '')", "dynamic SQL")
    db.begin()
    db.execute("INSERT INTO entries SELECT n, 1, 1 FROM generate_series(1, 8) n")
    db.execute("ALTER TABLE accounts ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
    db.execute("CREATE POLICY p ON accounts USING (id IN (SELECT id FROM entries))")
    assert value(db, "SELECT count(*) FROM accounts") == 8
    db.execute("ALTER POLICY p ON accounts USING (id IN (SELECT rate FROM rates))")
    refuses(db, "SELECT count(*) FROM accounts", ABSENT)
    db.execute("ALTER POLICY p ON accounts USING (id IN (SELECT n FROM entries))")
    refuses(db, "SELECT count(*) FROM accounts", "only one shard's rows of entries")
    db.rollback()


@pytest.mark.soak
@pytest.mark.only_on("postgresql")
def test_do_blocks(group, db):
    idiom = "DO $$ BEGIN CREATE TYPE mood AS ENUM ('ok'); EXCEPTION WHEN others THEN NULL; END $$"
    db.execute(idiom)
    db.execute(idiom)
    assert on_shard(group, "s2", "SELECT 'ok'::mood") == [("ok",)]
    db.execute("DO $$ BEGIN UPDATE rates SET rate = 2; END $$")
    refuses(db, "DO $$ BEGIN EXECUTE format('TRUNCATE %I', 'accounts'); END $$", "dynamic SQL")
    refuses(db, "DO $$ BEGIN DELETE FROM accounts; END $$", "only one shard's rows")
    refuses(db, "DO $$ BEGIN CREATE TABLE t (a int); INSERT INTO t VALUES (1); END $$", "both")
    refuses(db, "SELECT 1 AS a INTO made", "cannot be routed")
    assert command(group, "schema") == CLEAN


@pytest.mark.parametrize(
    "sql",
    [
        "UPDATE accounts SET total = 0 WHERE id = ({}) RETURNING id",
        "UPDATE accounts SET total = 0 WHERE id IN ({}) RETURNING id",
        "UPDATE accounts SET total = 0 WHERE id = ANY(ARRAY({})) RETURNING id",
        "WITH j AS ({}) UPDATE accounts a SET total = 0 FROM j WHERE a.id = j.id RETURNING a.id",
    ],
)
@pytest.mark.only_on("postgresql")
def test_job_queue(group, db, sql):
    sql = sql.format(
        "SELECT id FROM accounts WHERE total > 0 ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED"
    )
    with connect(group) as other:
        other.begin()
        held = value(other, sql)
        taken = [row for _ in KEYS for (row,) in db.execute(sql)]
        other.commit()
    taken += [row for _ in range(2) for (row,) in db.execute(sql)]
    assert sorted([held, *taken]) == list(KEYS)


@pytest.mark.only_on("postgresql")
def test_write_in_with_on_one_shard(db):
    sql = "WITH gone AS (DELETE FROM accounts WHERE {} RETURNING total) SELECT sum(total) FROM gone"
    assert sum(value(db, sql.format("id = ?"), n) for n in range(1, 6)) == 50
    refuses(db, sql.format("true"), "one shard")
    assert value(db, "SELECT count(*) FROM accounts") == 15


# Schema changes.


@pytest.mark.parametrize(
    "copy", ["_alembic_tmp_people", pytest.param("new_people", marks=pytest.mark.soak)]
)
@pytest.mark.soak_on("postgresql")
def test_rebuilt_and_renamed_table_keeps_its_rows(group, db, copy):
    db.execute("CREATE TABLE people (id int PRIMARY KEY, name varchar(9))")
    db.executemany("INSERT INTO people VALUES (?, 'x')", [(n,) for n in KEYS])
    refuses(db, "CREATE TABLE _alembic_tmp_people (id int, name varchar(9) UNIQUE)", "enforced")
    db.execute(f"CREATE TABLE {copy} (id int PRIMARY KEY, name varchar(9) NOT NULL)")
    db.execute(f"INSERT INTO {copy} SELECT id, name FROM people")
    db.execute("DROP TABLE people")
    db.execute(f"ALTER TABLE {copy} RENAME TO people")
    assert found_by_key(db, "people") == 20
    assert 0 < on_shard(group, "s2", "SELECT count(*) FROM people")[0][0] < 20
    with connect(group) as other:
        other.execute("ALTER TABLE people RENAME TO persons")
    assert found_by_key(db, "persons") == value(db, "SELECT count(*) FROM persons") == 20
    db.execute("DROP TABLE persons")
    assert command(group, "schema") == CLEAN


@pytest.mark.only_on("postgresql")
def test_partitions_and_children(group, db):
    db.execute("CREATE TABLE events (id int, year int) PARTITION BY LIST (year)")
    db.execute("CREATE TABLE old (LIKE events)")
    db.execute("ALTER TABLE events ATTACH PARTITION old FOR VALUES IN (2025)")
    db.execute("INSERT INTO events SELECT n, 2025 FROM generate_series(1, 20) n")
    refuses(db, "ALTER TABLE events DETACH PARTITION old CONCURRENTLY", "concurrently")
    db.execute("ALTER TABLE events DETACH PARTITION old")
    assert found_by_key(db, "old") == value(db, "SELECT count(*) FROM old") == 20
    db.execute("CREATE TABLE staged (LIKE events)")
    db.execute("INSERT INTO staged SELECT id, 2026 FROM old")
    refuses(db, "ALTER TABLE events ATTACH PARTITION staged FOR VALUES IN (2026)", "differently")
    refuses(db, "ALTER TABLE staged INHERIT old", "differently")
    db.execute("CREATE TABLE child () INHERITS (old)")
    db.execute("INSERT INTO child SELECT * FROM staged")
    assert found_by_key(db, "old") == 40
    db.execute("DROP TABLE events, old, staged CASCADE")


@pytest.mark.soak
def test_unknown_forms_are_refused(db):
    refuses(db, "CREATE FOREIGN TABLE f (a int) SERVER s", "not supported")
    if db.engine == "postgresql":
        db.execute("CREATE DOMAIN chance AS float8 DEFAULT random()")
        refuses(db, "ALTER TABLE kinds ADD luck chance", "its own values")
    if db.engine in ("mariadb", "mysql"):
        refuses(db, "ALTER TABLE accounts EXCHANGE PARTITION p WITH TABLE rates", "same way")
        db.execute("ALTER TABLE entries ADD engine int")
        db.execute("ALTER TABLE entries DROP engine")
        refuses(db, "ALTER TABLE accounts ENGINE = MyISAM", "not supported")
        refuses(db, "ALTER TABLE accounts /*!50100 ADD UNIQUE (total) */", "cannot be enforced")
        refuses(db, "RENAME TABLE accounts TO t, rates TO accounts", "declared differently")


def migrate(db):
    db.execute("BEGIN")
    db.execute("CREATE TABLE people (id serial PRIMARY KEY, total int)")
    db.execute("INSERT INTO people SELECT * FROM accounts")
    db.execute("SAVEPOINT before")
    db.execute("DROP TABLE people")
    refuses(db, "CREATE UNIQUE INDEX ON accounts ((id + 1))", "cannot be enforced")
    db.execute("ROLLBACK TO before")
    db.execute("ALTER TABLE people RENAME TO migrated")
    db.execute("GRANT SELECT ON migrated TO PUBLIC")
    assert found_by_key(db, "migrated") == 20


@pytest.mark.only_on("postgresql")
def test_migration_is_atomic(group, db):
    migrate(db)
    with pytest.raises(Error, match="already exists"):
        db.execute("ALTER TABLE migrated ADD total int")
    with pytest.raises(Error, match="rolled back"):
        db.commit()
    db.rollback()
    for shard in ("s1", "s2"):
        sql = "SELECT to_regclass('people'), to_regclass('migrated')"
        assert on_shard(group, shard, sql) == [(None, None)]
    assert command(group, "schema") == CLEAN
    migrate(db)
    db.commit()
    with connect(group) as other:
        assert found_by_key(other, "migrated") == 20
    db.execute("DROP TABLE migrated")
    assert command(group, "schema") == CLEAN


@pytest.mark.soak
@pytest.mark.only_on("postgresql")
def test_agent_publishes_the_migration_of_a_dead_client(group, db, monkeypatch):
    with monkeypatch.context() as patch, connect(group) as dying:
        patch.setattr(journal, "LEASE_S", 3.0)
        patch.setattr(SchemaTransaction, "end", lambda *_, **__: None)
        migrate(dying)
        dying.execute("CREATE TABLE forgotten (a int)")
        dying.commit()
    until(lambda: command(group, "schema") == CLEAN)
    assert found_by_key(db, "migrated") == 20
    with pytest.raises(Error, match=ABSENT):
        on_shard(group, "s2", "SELECT * FROM forgotten")
    db.execute("DROP TABLE migrated, forgotten")
