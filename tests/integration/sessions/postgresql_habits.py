"""Things that PostgreSQL sessions do. Each is a generator that yields where a switchover comes."""

import psycopg
import pytest
from psycopg.errors import AdminShutdown

SETUP = """
CREATE ROLE tenant; CREATE ROLE gate LOGIN NOINHERIT PASSWORD 'gate' IN ROLE tenant;
CREATE ROLE chief SUPERUSER; CREATE ROLE deputy LOGIN PASSWORD 'deputy' IN ROLE chief;
CREATE ROLE plain LOGIN PASSWORD 'plain'; ALTER ROLE plain SET app.old = 'first';
CREATE SCHEMA one AUTHORIZATION tenant; CREATE TABLE one.goods AS SELECT 1 AS n;
GRANT USAGE ON SCHEMA one TO app; GRANT SELECT ON one.goods TO app, tenant;
SET ROLE app;
CREATE FUNCTION page() RETURNS int LANGUAGE sql AS $$ SELECT 1 /* offset → page */ $$;
CREATE FUNCTION run(command text) RETURNS int LANGUAGE plpgsql
  AS $$ DECLARE n int; BEGIN EXECUTE command INTO n; RETURN n; END $$;
CREATE FUNCTION third() RETURNS int LANGUAGE plpgsql
  AS $$ DECLARE n int; BEGIN EXECUTE 'EXECUTE three' INTO n; RETURN n; END $$;
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql
  AS $$ BEGIN EXECUTE TG_ARGV[0]; RETURN NULL; END $$;
DO $$ BEGIN FOR n IN 1..300 LOOP EXECUTE format('CREATE FUNCTION bulk%s() RETURNS int LANGUAGE sql'
  ' AS %L', n, repeat(' ', 1000) || 'SELECT ' || CASE n WHEN 1 THEN 'run(''SELECT 1'')' WHEN 300
  THEN '1' ELSE format('bulk%s()', CASE WHEN n > 3 THEN 3 ELSE n - 1 END) END); END LOOP; END $$;
CREATE TABLE parents (id int PRIMARY KEY); INSERT INTO parents VALUES (1), (2);
CREATE TABLE children (id int REFERENCES parents ON DELETE CASCADE);
CREATE TRIGGER audit AFTER DELETE ON children EXECUTE FUNCTION audit('SELECT 1');
CREATE VIEW front AS TABLE children;
CREATE TABLE marked (n int, mark text DEFAULT set_config('row.mark', 'set', false));
CREATE UNLOGGED TABLE cache (n int); CREATE UNLOGGED TABLE unused (n int);
CREATE UNLOGGED TABLE "lock's" (id serial); CREATE UNLOGGED TABLE spare (id serial);
COMMENT ON TABLE spare IS 'A cache. primacy:disposable.';
COMMENT ON TABLE cache IS 'Not primacy:disposable-yet';
CREATE FUNCTION fill() RETURNS void LANGUAGE sql BEGIN ATOMIC INSERT INTO cache VALUES (1); END;
CREATE TABLE keyed (id serial, n int); CREATE TABLE shaped (n int); CREATE TABLE gone (n int)
"""
HABITS = []


def habit(function):
    HABITS.append(function)
    return function


def value(connection, statement, **options):
    return connection.execute(statement, **options).fetchone()[0]


def ends(connection, reason, statement="SELECT 1", **options):
    with pytest.raises(AdminShutdown, match=reason):
        connection.execute(statement, **options)


@habit
def statement_under_a_local_search_path_or_role(connect, _admin):
    trials = [
        (connect(), "SET LOCAL search_path = one", "goods"),
        (connect(user="gate", password="gate"), "SET LOCAL ROLE tenant", "one.goods"),
    ]
    for is_moved in (False, True):
        for session, first, table in trials:
            with session.transaction():
                session.execute(first)
                assert value(session, f"SELECT n FROM {table}", prepare=True) == 1
            prepare = "" if is_moved else f"PREPARE listed AS TABLE {table};"
            request = f"BEGIN; {first}; {prepare} CREATE TEMP TABLE t AS EXECUTE listed; ROLLBACK"
            session.pgconn.exec_(request.encode())
            assert session.pgconn.error_message == b""
        yield


@habit
def constants_read_under_former_settings(connect, _admin):
    session = connect()
    session.execute(
        "SET DateStyle = DMY; PREPARE due AS SELECT '01/02/2024'::date; RESET DateStyle"
    )
    with session.transaction():
        session.execute("SET LOCAL TimeZone = 'Asia/Tokyo'")
        noon = "SELECT extract(epoch FROM '2024-01-01 12:00'::timestamptz)"
        before = value(session, noon, prepare=True)
    yield
    assert str(value(session, "EXECUTE due")) == "2024-02-01"
    with session.transaction():
        zone = value(session, "SHOW TimeZone")
        assert value(session, noon, prepare=True) == before
        assert value(session, "SHOW TimeZone") == zone


@habit
def constant_for_the_time_of_preparing(connect, _admin):
    session = connect()
    session.execute("SELECT 'now'::timestamptz", prepare=True)
    yield
    assert value(session, "SELECT 'now'", prepare=True) == "now"
    ends(session, "as a constant", "SELECT 'now'::timestamptz", prepare=True)


@habit
def changed_result_type(connect, admin):
    session, insert = connect(), "INSERT INTO shaped VALUES (1) RETURNING *"
    session.execute(insert, prepare=True)
    session.execute("PREPARE dropped AS TABLE gone")
    yield
    admin("ALTER TABLE shaped ADD more int; DROP TABLE gone")
    with pytest.raises(psycopg.errors.UndefinedTable):
        session.execute("EXECUTE dropped")
    session.execute("DEALLOCATE dropped; TABLE pg_prepared_statements")
    ends(session, "another result type", insert, prepare=True)
    assert admin("SELECT count(*) FROM shaped") == 1


@habit
def fetch_as_a_prepared_statement(connect, _admin):
    session = connect()
    for _ in range(2):
        with session.transaction():
            session.execute("DECLARE batch CURSOR FOR SELECT generate_series(1, 5)")
            assert len(session.execute("FETCH 3 FROM batch", prepare=True).fetchall()) == 3
        yield


@habit
def statements_of_functions_and_long_ones(connect, _admin):
    session, long = (
        connect(),
        f"SELECT length('{'x' * 2_500_000}'), set_config('far.away', 'y', false)",
    )
    session.execute("PREPARE three AS SELECT 3")
    session.execute("DO $$ BEGIN PREPARE four AS SELECT 4; END $$")
    session.execute(long, prepare=True)
    yield
    assert (value(session, "SELECT third()"), value(session, "EXECUTE four")) == (3, 4)
    assert value(session, "SHOW far.away") == "y"
    assert value(session, long, prepare=True) == 2_500_000


@habit
def statement_of_the_protocol_that_only_code_runs(connect, _admin):
    block, calling = connect(), connect()
    for session in (block, calling):
        session.pgconn.prepare(b"three", b"SELECT 3")
    yield
    block.execute("DO $$ BEGIN EXECUTE 'EXECUTE three'; END $$")
    assert value(block, "SELECT third()") == 3
    with pytest.raises(psycopg.errors.InvalidSqlStatementName):
        calling.execute("EXECUTE three_more")
    ends(calling, "prepared statement three, which is missing", "SELECT third()")


@habit
def awkward_session_settings(connect, _admin):
    session = connect(client_encoding="WIN1252")
    session.execute(
        "SET app.word = 'zoë'; SET search_path = nowhere, pg_catalog; SET lock_timeout = 1;"
        " SET default_transaction_isolation = serializable; SET default_transaction_read_only = on;"
        " SET default_transaction_deferrable = on; SET standard_conforming_strings = off"
    )
    session.execute('SET app."é" = 1; PREPARE "ü" AS SELECT \'ö\\\'\'')
    hasty = connect()
    hasty.execute("SET idle_in_transaction_session_timeout = 1")
    hasty.execute("SET statement_timeout = 500")
    yield
    shown = "SELECT current_setting('app.word') || current_setting('app.é') || public.page()"
    assert value(session, shown) == "zoë11"
    assert value(session, 'EXECUTE "ü"') == "ö'"
    assert value(hasty, "SHOW statement_timeout") == "500ms"


@habit
def defaults_changed_after_the_login(connect, admin):
    session = connect(user="plain", password="plain", options="-c app.given=mine")
    session.execute("SELECT 1")
    for default in ("app.old = 'second'", "app.new = 'on'", "app.given = 'no'", "work_mem = '5MB'"):
        admin(f"ALTER ROLE plain SET {default}")
    yield
    shown = [
        value(session, f"SHOW {name}") for name in ("app.old", "app.new", "app.given", "work_mem")
    ]
    assert shown == ["first", "", "mine", "4MB"]


@habit
def setting_made_with_another_roles_rights(connect, _admin):
    sessions = [connect(user="deputy", password="deputy") for _ in range(2)]
    for session, rest in zip(sessions, ("", "; RESET ROLE"), strict=True):
        session.execute(f"SET ROLE chief; SET session_replication_role = replica{rest}")
    yield
    shown = "SELECT current_user || ' ' || current_setting('session_replication_role')"
    assert [value(each, shown) for each in sessions] == ["chief replica", "deputy replica"]


@habit
def stored_code_counts_only_where_it_can_run(connect, _admin):
    harmless = (
        "SELECT count(*) AS run, 'run(1)' FROM children, parents, front -- run(2)",
        "CREATE FUNCTION later() RETURNS int LANGUAGE sql AS 'SELECT run(''SELECT 1'')'",
        "INSERT INTO front VALUES (2); UPDATE parents SET id = id; CREATE INDEX ON children (id)",
        "SELECT bulk300()",
        "COMMENT ON FUNCTION run(text) IS 'setseed(1)'",
        "INSERT INTO marked (n) SELECT id FROM children UNION SELECT 1",
    )
    reaching = ("DELETE FROM parents WHERE id = 1", "DELETE FROM front", "SELECT bulk9()")
    sessions = {statement: connect() for statement in (*harmless, *reaching)}
    for statement, session in sessions.items():
        session.execute(statement)
    yield
    assert [value(sessions[each], "SELECT 1") for each in harmless] == [1] * len(harmless)
    assert value(sessions[harmless[-1]], "SHOW row.mark") == "set"
    for statement in reaching:
        ends(sessions[statement], "(audit|run) may have set")


@habit
def unlogged_tables(connect, _admin):
    writer, other = connect(), connect()
    writer.execute("SELECT fill()")
    exporters = [connect(), connect()]
    exporters[0].execute("SELECT table_to_xml('cache', true, true, '')")
    exporters[1].execute("SELECT table_to_xml(lower('CACHE')::regclass, true, true, '')")
    other.execute("TABLE unused; SELECT table_to_xml('unused', true, true, '')")
    yield
    for session in (writer, *exporters):
        ends(session, "unlogged table public.cache")
    assert value(other, "SELECT count(*) FROM unused") == 0


@habit
def unlogged_tables_with_dead_or_disposable_rows(connect, _admin):
    session = connect()
    for table in ('"lock\'s"', "spare"):
        session.execute(f"INSERT INTO {table} DEFAULT VALUES")
    session.execute('DELETE FROM "lock\'s"')
    yield
    assert value(session, "INSERT INTO spare DEFAULT VALUES RETURNING id") == 1


@habit
def state_that_only_an_administrator_has(connect, _admin):
    reasons = {
        "LOAD 'plpgsql'": "LOAD",
        "SELECT pg_create_physical_replication_slot('brief', false, true)": "replication slot",
        "SELECT pg_backup_start('label', true)": "pg_backup_start",
    }
    sessions = {statement: connect(user="deputy", password="deputy") for statement in reasons}
    for statement, session in sessions.items():
        session.execute(f"SET ROLE chief; {statement}")
    yield
    for statement, reason in reasons.items():
        ends(sessions[statement], reason)


@habit
def values_of_sequences(connect, _admin):
    fresh, inserting = connect(), connect()
    inserting.execute("INSERT INTO keyed (n) VALUES (1) RETURNING id")
    yield
    with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState):
        fresh.execute("SELECT lastval()")
    ends(inserting, "former server", "SELECT lastval()")
