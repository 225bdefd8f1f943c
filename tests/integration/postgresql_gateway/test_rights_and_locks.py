"""Rights, locks and settings through the gateway and the driver are those of one server."""

import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import psycopg
import pytest
from msgspec.structs import replace
from psycopg import errors
from tests.integration.postgresql_gateway import support
from tests.integration.postgresql_gateway.support import connect, value
from tests.integration.sharding.moving import Database
from tests.polling import until

import primacy
from primacy.engines.postgresql.programs import find_bin_dir
from primacy.sharding.query.ddl.change import SchemaChanger
from primacy.sharding.query.drift import fingerprint

pytestmark = [pytest.mark.integration, pytest.mark.servers]

ROLES = """
CREATE ROLE clerk LOGIN PASSWORD 'clerk'; CREATE ROLE deputy LOGIN PASSWORD 'deputy' IN ROLE app;
CREATE ROLE reader; GRANT clerk, reader TO app;
GRANT SELECT, INSERT, UPDATE ON primacy_shard.decisions TO clerk
"""
SCHEMA = """
CREATE SCHEMA clerk AUTHORIZATION clerk;
CREATE TABLE coupons (id int PRIMARY KEY, n int);
CREATE TABLE docs (tenant int, id int, n int, coupon int REFERENCES coupons,
  PRIMARY KEY (tenant, id));
CREATE FUNCTION patient(key int) RETURNS void LANGUAGE sql SET lock_timeout = 0
  AS 'UPDATE docs SET n = 1 WHERE tenant = key'
"""
ROWS = """
DELETE FROM docs; DELETE FROM coupons; INSERT INTO coupons VALUES (1, 0), (2, 0);
INSERT INTO docs VALUES (1, 7, 0, 1), (200, 8, 0, 1)
"""
UPDATE = "UPDATE docs SET n = n + 1 WHERE tenant = %s"
WAITING = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"


@pytest.fixture(scope="module")
def started():
    with support.site() as site, connect(site.url) as owner:
        site.as_superuser(ROLES)
        site.shard("table docs --key tenant --by range --bounds 100")
        site.shard("table coupons --reference")
        owner.execute(SCHEMA)
        site.shard("function patient --table docs --key key")
        yield site


@pytest.fixture
def site(started):
    with connect(started.url) as owner:
        owner.execute(ROWS)
    return started


@pytest.fixture
def session(site):
    with ExitStack() as stack:

        def open_one(user=None, **options):
            login = {"user": user, "password": user} if user else {}
            return stack.enter_context(closing(connect(site.url, **login | options)))

        yield open_one


@pytest.fixture
def database(site):
    with closing(Database(site.group, "postgresql")) as made:
        yield made


@contextmanager
def waiting(site, connection, sql):
    """Run a block while the statement waits for a lock. Yields its future."""
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(connection.execute, sql)
        until(lambda: future.done() or any(site.on_shards(WAITING)))
        assert not future.done(), future.result()
        yield future


# Rights.


def test_a_move_shows_only_the_keys_of_rows_that_a_user_may_see(site, session, database):
    database.create("tokens")
    database.sql("ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO clerk")
    database.sql("ALTER TABLE tokens ENABLE ROW LEVEL SECURITY")
    database.sql("CREATE POLICY odd ON tokens USING (tokens_id % 2 = 1)")
    job = database.split_job("tokens")
    database.crash_after(job, "verify")
    database.sql("UPDATE tokens SET v = 1")
    clerk = session("clerk")
    [keys] = database.connection.shard_map.hidden["s2"].values()
    assert clerk.execute(f"TABLE {keys.replace('keys', 'log')}").fetchall() == []
    with pytest.raises(errors.InsufficientPrivilege):
        clerk.execute(f"TABLE {keys}")
    database.sql("GRANT SELECT ON tokens TO clerk")
    assert sorted(clerk.execute(f"TABLE {keys}")) == [(n,) for n in range(11, 20, 2)]
    assert value(clerk, "SELECT count(*) FROM tokens") == 10

    with (
        support.serving(site, "--url", f"{site.group.url}&timeout_s=1") as (_, url),
        pytest.raises(AssertionError, match=f"while job {job.id} moves rows"),
    ):
        support.run("pg_dump", url)
    argv = [find_bin_dir() / "pg_dump", "--verbose", "--table=tokens", site.url]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as dump:
        assert any(f"waiting for job {job.id}" in line for line in dump.stderr)
        database.run(f"jobs resume {job.id}")
        assert dump.stdout.read().count("\t1\n") == 20
    database.sql("ALTER DEFAULT PRIVILEGES REVOKE SELECT ON TABLES FROM clerk")


def test_a_view_needs_its_grant_and_a_refusal_for_its_tables_gives_the_reason(session):
    owner, clerk = session(), session("clerk")
    owner.execute("CREATE VIEW brief AS SELECT tenant, n FROM docs; GRANT SELECT ON docs TO clerk")
    with pytest.raises(errors.InsufficientPrivilege, match="for view brief"):
        clerk.execute("TABLE brief")
    owner.execute("GRANT SELECT ON brief TO clerk")
    assert len(clerk.execute("TABLE brief").fetchall()) == 2
    owner.execute("REVOKE SELECT ON docs FROM clerk")
    with pytest.raises(errors.InsufficientPrivilege, match="privilege to read its tables"):
        clerk.execute("TABLE brief")


def test_a_key_change_needs_the_privilege_to_update_the_key(session):
    owner, clerk = session(), session("clerk")
    owner.execute("GRANT SELECT, INSERT, DELETE, UPDATE (n) ON docs TO clerk")
    with pytest.raises(errors.InsufficientPrivilege):
        clerk.execute("UPDATE docs SET tenant = 300 WHERE id = 7")
    owner.execute("GRANT UPDATE ON docs TO clerk; REVOKE DELETE ON docs FROM clerk")
    with pytest.raises(errors.InsufficientPrivilege, match="DELETE and INSERT"):
        clerk.execute("UPDATE docs SET tenant = 300 WHERE id = 7")
    owner.execute("REVOKE ALL ON docs FROM clerk")


def test_a_refusal_for_primacys_own_statements_gives_the_reason(session):
    owner, clerk = session(), session("clerk")
    owner.execute("GRANT INSERT, UPDATE, SELECT (id) ON coupons TO clerk")
    for sql in ("INSERT INTO coupons VALUES (3, 0)", "UPDATE coupons SET n = 1 WHERE id = 1"):
        with pytest.raises(errors.InsufficientPrivilege, match="SELECT on all its columns"):
            clerk.execute(sql)
    owner.execute("REVOKE ALL ON coupons FROM clerk; GRANT UPDATE ON docs TO reader")
    with pytest.raises(errors.InsufficientPrivilege, match="chosen with SET ROLE"):
        owner.execute("SET LOCAL ROLE reader; UPDATE docs SET n = 1")


def test_a_transaction_can_become_read_only_after_a_query(session):
    db = session()
    db.execute("BEGIN; SELECT n FROM docs WHERE tenant = 1; SAVEPOINT a; SET TRANSACTION READ ONLY")
    with pytest.raises(errors.ReadOnlySqlTransaction):
        db.execute(UPDATE, [200])
    db.execute("ROLLBACK TO a")
    assert db.execute(UPDATE, [200]).rowcount == 1


def test_a_user_changes_its_own_password(session):
    clerk = session("clerk")
    clerk.execute("ALTER ROLE CURRENT_USER PASSWORD 'it''s new'")
    clerk.execute("DISCARD ALL")
    with pytest.raises(errors.InsufficientPrivilege):
        clerk.execute("ALTER ROLE deputy PASSWORD 'mine'")
    session("clerk", password="it's new").execute("ALTER USER clerk PASSWORD 'clerk'")


def test_a_users_own_names_do_not_replace_those_in_primacys_statements(site, session):
    """Every built-in function, operator, type and table that could be used gets a double."""
    site.as_superuser(Path(__file__).with_name("traps.sql").read_text())
    owner, clerk = session(), session("clerk", options="-c search_path=traps,public,pg_catalog")
    owner.execute("GRANT ALL ON docs, coupons TO clerk")
    with pytest.raises(errors.InsufficientPrivilege, match="may not change the schema"):
        clerk.execute("CREATE TABLE clerk.notes (id int)")
    for sql in (
        "SET application_name TO mine",
        "BEGIN; SET LOCAL app.tenant TO 1; UPDATE docs SET n = 5; NOTIFY docs; COMMIT",
        "SELECT a.id FROM docs a, docs b ORDER BY a.id, b.id",
        "INSERT INTO coupons VALUES (3, 3)",
    ):
        clerk.execute(sql)
    assert site.on_shards("SELECT sum(n) FROM docs") == [5, 5]
    site.as_superuser("DROP SCHEMA traps CASCADE; REVOKE ALL ON docs, coupons FROM clerk")


def test_an_interrupted_schema_change_runs_only_as_its_author(site, session, monkeypatch):
    sql = "CREATE TABLE clerk.by_deputy (id int)"

    def die_after_one_shard(changer, pending, catalogs):
        """Release 0.6.0 committed on one shard after the other."""
        before = {name: fingerprint(each) for name, each in catalogs.items()}
        changer._record(replace(pending, before=before))  # noqa: SLF001 - as that release did.
        changer._sessions["s1"].execute(sql)  # noqa: SLF001 - to inject the fault.
        raise KeyboardInterrupt

    def deputy():
        return closing(primacy.connect(site.group.url, user="deputy", password="deputy"))

    with monkeypatch.context() as patch, deputy() as dying:
        patch.setattr(SchemaChanger, "_finish", die_after_one_shard)
        dying.execute("SET ROLE clerk")
        with pytest.raises(KeyboardInterrupt):
            dying.execute(sql)
    with pytest.raises(psycopg.Error, match="schema change of deputy"):
        session().execute("CREATE TABLE unrelated (id int)")
    with deputy() as again:
        with pytest.raises(primacy.Error, match="schema change of deputy"):
            again.execute(sql)  # The record names another role than the session has.
        again.execute("SET ROLE clerk")
        again.execute(sql)
        again.execute("RESET ROLE")
        again.execute("CREATE TABLE unrelated (id int)")
    owners = "SELECT array_agg(tableowner::text ORDER BY tablename) FROM pg_tables"
    owners += " WHERE tablename IN ('by_deputy', 'unrelated')"
    assert site.on_shards(owners) == [["clerk", "deputy"]] * 2
    site.as_superuser("ALTER TABLE unrelated OWNER TO app")
    guard = "SELECT max(proowner::regrole::text) FROM pg_proc WHERE proname LIKE 'refuse%'"
    assert site.on_shards(guard) == ["app", "app"]


INDEXES = "SELECT array_agg(indisvalid) FROM pg_index WHERE indexrelid = to_regclass('by_n')"
BUILD = "CREATE UNIQUE INDEX CONCURRENTLY IF NOT EXISTS by_n ON docs (tenant, n)"


@pytest.mark.parametrize("tenant", [1, 200])
def test_a_concurrent_index_that_one_shard_refuses_is_on_none(site, session, tenant):
    db = session()
    db.execute("INSERT INTO docs VALUES (%s, 9, 0)", [tenant])
    with pytest.raises(errors.UniqueViolation, match=rf"\({tenant}, 0\) is duplicated"):
        db.execute(BUILD)
    assert site.on_shards(INDEXES) == [None, None]
    assert value(db, "SELECT current_setting('lock_timeout')") == "0"
    db.execute("DELETE FROM docs WHERE id = 9")
    db.execute(BUILD)
    assert site.on_shards(INDEXES) == [[True], [True]]
    db.execute("DROP INDEX by_n")


@pytest.mark.parametrize("following", [BUILD, "DROP INDEX CONCURRENTLY IF EXISTS by_n"])
def test_the_next_change_removes_an_index_whose_build_timed_out(site, session, following):
    db, writer = session(), session()
    writer.execute("BEGIN")
    writer.execute(UPDATE, [200])
    db.execute("SET lock_timeout = '300ms'")
    with pytest.raises(errors.LockNotAvailable):
        db.execute(BUILD)
    assert site.on_shards(INDEXES) == [None, [False]]
    writer.execute("COMMIT")
    writer.execute(following)
    assert site.on_shards(INDEXES) == [[True] if following is BUILD else None] * 2
    writer.execute("DROP INDEX IF EXISTS by_n")


def test_disabling_a_tables_triggers_leaves_its_guard_in_force(site, session):
    owner = session()
    owner.execute("CREATE TABLE undeclared (id int)")
    owner.execute("ALTER TABLE undeclared DISABLE TRIGGER USER")
    with (
        connect(site.group.members["s2"].url) as direct,
        pytest.raises(errors.FeatureNotSupported, match="not declared"),
    ):
        direct.execute("INSERT INTO undeclared VALUES (1)")
    owner.execute("DROP TABLE undeclared")


# Locks.


def test_a_query_over_several_shards_keeps_its_table_lock(site, session):
    reader, other = session(), session()
    reader.execute("BEGIN")
    assert value(reader, "SELECT count(*) FROM docs") == 2
    with waiting(site, other, "BEGIN; LOCK TABLE docs; COMMIT") as locking:
        assert value(reader, "SELECT count(*) FROM coupons") == 2
        assert not locking.done()
        reader.execute("COMMIT")
        locking.result()


def test_a_row_of_a_reference_table_has_one_lock(site, session):
    first, second = session(), session()
    join = "SELECT c.* FROM docs JOIN coupons c ON c.id = coupon WHERE tenant = %s FOR UPDATE OF c"
    first.execute("BEGIN")
    assert first.execute(join, [200]).fetchall() == [(1, 0)]
    for sql, key in ((join, 1), ("SELECT id FROM coupons WHERE id = %s FOR SHARE", 1)):
        with pytest.raises(errors.LockNotAvailable):
            second.execute(f"{sql} NOWAIT", [key])
    assert value(second, "SELECT id FROM coupons ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED") == 2
    first.execute("ROLLBACK; BEGIN; SELECT n FROM coupons WHERE id = 2 FOR UPDATE")
    with waiting(site, second, "INSERT INTO docs VALUES (200, 9, 0, 2)") as insert:
        first.execute("COMMIT")
        assert insert.result().rowcount == 1


@pytest.mark.parametrize(("old", "new"), [(1, 2), (1, 300), (200, 2)])
def test_a_write_that_waits_for_a_key_change_finds_the_row(site, session, old, new):
    first, second = session(), session()
    key = value(first, "SELECT id FROM docs WHERE tenant = %s", [old])
    first.execute(f"BEGIN; UPDATE docs SET tenant = {new} WHERE id = {key}")
    sql = f"UPDATE docs SET n = n + 1 WHERE tenant IN ({old}, {new}) AND id = {key}"
    with waiting(site, second, sql) as update:
        first.execute("COMMIT")
        assert update.result().rowcount == 1


def test_saves_that_repeat_the_key_do_not_wait_for_each_other(session):
    first, second = session(), session()
    for each, number in ((first, 7), (second, 8)):
        each.execute("BEGIN; SET LOCAL lock_timeout = '10s'")
        each.execute("SELECT n FROM docs WHERE id = %s FOR UPDATE", [number])
    for each, row in ((first, (1, 7)), (second, (200, 8))):
        assert each.execute("UPDATE docs SET tenant = %s, n = 5 WHERE id = %s", row).rowcount == 1
    for each in (first, second):
        each.execute("COMMIT")
    assert value(first, "SELECT sum(n) FROM docs") == 10


def test_a_locked_page_skips_no_row_after_a_wait(site, session):
    """The query waits for the first shard after it has used the second, as a deadlock would."""
    first = session()
    first.execute("UPDATE docs SET n = tenant; INSERT INTO docs VALUES (2, 9, 2), (3, 9, 3)")
    options = ("--workers", 1, "--url", f"{site.group.url}&deadlock_timeout_s=120")
    with support.serving(site, *options) as (_, url), connect(url) as second:
        first.execute("BEGIN; UPDATE docs SET n = 999 WHERE tenant = 1")
        with waiting(site, second, "SELECT n FROM docs ORDER BY n LIMIT 2 FOR UPDATE") as page:
            first.execute("SELECT pg_sleep(1.5); COMMIT")  # This exceeds the default timeout.
            assert page.result().fetchall() == [(2,), (3,)]


def test_no_setting_keeps_a_deadlock_from_being_broken(site, session):
    first, second = session(), session()
    for each, tenant in ((first, 1), (second, 200)):
        each.execute("BEGIN; SET LOCAL lock_timeout = 0")
        each.execute(UPDATE, [tenant])
    with waiting(site, first, "SELECT patient(200)") as survivor:
        with pytest.raises(errors.DeadlockDetected):
            second.execute("SELECT patient(1)")
        survivor.result()


def test_the_clients_own_timeout_applies_and_a_slow_statement_is_no_deadlock(session):
    holder, db = session(), session()
    holder.execute("BEGIN; UPDATE docs SET n = 1 WHERE tenant = 1")
    db.execute("SET lock_timeout = '50ms'; BEGIN; UPDATE docs SET n = 1 WHERE tenant = 200")
    sql = "SELECT current_setting('lock_timeout'), pg_sleep(1.3) FROM docs WHERE tenant = 1"
    assert value(db, sql) == "50ms"
    with pytest.raises(errors.LockNotAvailable):
        db.execute(UPDATE, [1])


READ = "SELECT n FROM docs WHERE tenant = %s"
SKEWS = {
    "rows": ([READ % 1, UPDATE % 200], [READ % 200, UPDATE % 1]),
    "totals": (
        ["SELECT sum(n) FROM docs", UPDATE % 200],
        ["SELECT max(n) FROM docs", UPDATE % 1],
    ),
    "reference": (
        ["SELECT * FROM coupons", UPDATE % 200],
        [READ % 200, "UPDATE coupons SET n = 1"],
    ),
}


@contextmanager
def serializable(site, scripts, reads="consistent"):
    """Yield a connection of the driver for each script, in a transaction that has run it."""
    with ExitStack() as stack:
        connections = []
        for script in scripts:
            db = stack.enter_context(closing(primacy.connect(site.group.url, reads=reads)))
            for sql in ("BEGIN ISOLATION LEVEL SERIALIZABLE", *script):
                db.execute(sql).fetchall()
            connections.append(db)
        yield connections


@pytest.mark.parametrize("order", [1, pytest.param(-1, marks=pytest.mark.soak)])
@pytest.mark.parametrize(
    ("skew", "reads"), [*((each, "consistent") for each in SKEWS), ("rows", "per_shard")]
)
def test_the_driver_commits_only_one_half_of_a_write_skew(site, skew, reads, order):
    with serializable(site, SKEWS[skew], reads) as connections:
        first, second = connections[::order]
        first.commit()
        with pytest.raises(primacy.Conflict, match="serialize"):
            second.commit()


def test_serializable_transactions_for_one_tenant_each_do_not_conflict(site):
    scripts = [["SELECT now()", "SELECT * FROM coupons", UPDATE % key] for key in (1, 200)]
    with serializable(site, scripts) as connections:
        for db in connections:
            db.commit()
    assert site.on_shards("SELECT sum(n) FROM docs") == [1, 1]


# Settings.

SETTINGS = (
    "BEGIN; SET app.tenant = 42; RESET ALL; COMMIT",
    "SET app.tenant = 1 / BEGIN / SET LOCAL app.tenant = 2 / RESET ALL / ROLLBACK",
    "BEGIN / SET search_path = clerk, public / SELECT 1 / RESET ALL / SET app.tenant = 3 / COMMIT",
    "SET DateStyle = 'ISO, DMY' / SET DateStyle = ISO / SET TIME ZONE -3 / RESET TIME ZONE",
    "SET ROLE reader / RESET ALL / BEGIN / SET LOCAL ROLE NONE / COMMIT / SET role TO DEFAULT",
    "BEGIN / SAVEPOINT a / SET \"App\".Tenant TO 'a\\b' / ROLLBACK TO a / SET SCHEMA 'x' / END",
    "BEGIN / SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY / COMMIT / RESET ALL",
    "SET app.tenant = 5 / SET nothing = 1 / RESET nothing / SET SESSION AUTHORIZATION DEFAULT",
)
STATE = """SELECT current_user, coalesce(current_setting('app.tenant', true), ''),
  current_setting('search_path'), current_setting('DateStyle'), current_setting('TimeZone'),
  current_setting('default_transaction_read_only')"""


@pytest.mark.parametrize("script", SETTINGS)
def test_every_shard_has_the_settings_of_one_server(site, session, script):
    def run(connection, sql):
        try:
            return connection.execute(sql).statusmessage
        except psycopg.Error as error:
            return error.sqlstate

    session().execute("GRANT SELECT ON docs TO reader")
    for checks_each_step in (False, True):  # A query makes the shards join the transaction.
        db = session()
        with connect(site.plain_url) as plain:
            for sql in (steps := script.split(" / ")):
                assert run(db, sql) == run(plain, sql), sql
                if checks_each_step or sql is steps[-1]:
                    expected = plain.execute(STATE).fetchall() * 2
                    assert db.execute(f"{STATE} FROM public.docs").fetchall() == expected, sql


@pytest.mark.parametrize(
    "script",
    [
        "SET app.t = 1 / DISCARD ALL / DISCARD ALL",
        "SET app.t = 1 / RESET ALL",
        "BEGIN / SET LOCAL app.t = 1 / COMMIT",
        "BEGIN / SET app.t = 1 / ROLLBACK",
    ],
)
def test_a_custom_setting_is_empty_after_a_reset(session, script):
    db, sql = session(), "SELECT current_setting('app.t', true) FROM docs"
    assert db.execute(sql).fetchall() == [(None,)] * 2
    for step in script.split(" / "):
        db.execute(step)
    assert db.execute(sql).fetchall() == [("",)] * 2


def test_earlier_roles_leave_nothing_behind(site, session):
    site.as_superuser("CREATE ROLE gone ROLE app")
    db = session()
    db.execute("SET ROLE gone")
    site.as_superuser("DROP ROLE gone")
    db.execute("RESET ROLE")
    for number in range(200):
        db.execute(f"SET app.n{number} = 1")
    with pytest.raises(psycopg.Error, match="at most 200 settings"):
        db.execute("SET app.more = 1")
    for sql in ("SET ROLE reader", "RESET ROLE", "RESET ALL", "SET app.more = 1"):
        db.execute(sql)
    assert value(db, "SELECT count(*) FROM docs") == 2


def test_the_driver_returns_to_utc_and_undoes_settings(site):
    with closing(primacy.connect(site.group.url, autocommit=True)) as db:
        for sql in ("SET TIME ZONE 'Asia/Tokyo'", "BEGIN", "SET app.tenant = 1", "RESET ALL"):
            db.execute(sql)
        for _ in range(2):
            rows = db.execute(f"{STATE} FROM docs").fetchall()
            assert [(row[1], row[4]) for row in rows] == [("", "UTC")] * 2
            db.commit()


# What an application meets early.


def test_a_serializable_transaction_may_begin_away_from_its_shard(session):
    db, other = session(), session()
    db.execute("BEGIN ISOLATION LEVEL SERIALIZABLE")
    db.execute("SELECT now(), set_config('app.tenant', '200', true)")
    assert value(db, "SELECT n FROM coupons WHERE id = 1") == 0
    db.execute("INSERT INTO docs VALUES (current_setting('app.tenant')::int, 9, 0, 1)")
    assert value(db, "SELECT count(*) FROM coupons") == 2
    db.execute("COMMIT")
    db.execute("BEGIN ISOLATION LEVEL SERIALIZABLE; SELECT n FROM coupons WHERE id = 1")
    other.execute("UPDATE coupons SET n = 1")
    with pytest.raises(errors.SerializationFailure, match="coupons"):
        db.execute(UPDATE, [200])


@pytest.mark.parametrize("begin", ["", "BEGIN;"])
def test_a_new_column_of_a_reference_table_has_one_default(site, session, begin):
    db = session()
    db.execute(
        f"{begin} ALTER TABLE coupons ADD at timestamptz DEFAULT now() NOT NULL,"
        f" ADD x bigint DEFAULT txid_current(); {begin and 'COMMIT'}"
    )
    db.execute("INSERT INTO coupons VALUES (3, 0)")
    assert len(set(site.on_shards("SELECT array_agg(c ORDER BY id)::text FROM coupons c"))) == 1
    assert value(db, "SELECT count(DISTINCT at) FROM coupons") == 2
    with pytest.raises(errors.FeatureNotSupported, match="own values"):
        db.execute("ALTER TABLE coupons ALTER x TYPE bigint USING txid_current()")
    db.execute("ALTER TABLE coupons DROP at, DROP x")


@pytest.mark.parametrize("tenants", [[], [1], [200], [200, 1]])
def test_notifications_are_delivered_after_the_commit(site, session, tenants):
    db = session()
    with connect(site.group.first.url) as listener:
        listener.execute("LISTEN docs")
        db.execute("BEGIN; NOTIFY docs, 'undone'; ROLLBACK; BEGIN")
        for tenant in tenants:
            db.execute(UPDATE, [tenant])
        db.execute("NOTIFY docs, 'one'; SAVEPOINT a; NOTIFY docs, 'undone'; ROLLBACK TO a")
        db.execute("SELECT pg_notify('docs', %s)", ["it's two"])
        assert list(listener.notifies(timeout=0)) == []
        db.execute("COMMIT")
        received = listener.notifies(timeout=60, stop_after=2)
        assert [each.payload for each in received] == ["one", "it's two"]


def test_a_query_notifies_for_the_rows_of_every_shard(site, session):
    db = session()
    sql = "SELECT pg_notify('docs', id::text) FROM docs WHERE tenant > %s ORDER BY tenant"
    with connect(site.group.first.url) as listener:
        listener.execute("LISTEN docs")
        assert [len(db.execute(sql, [key]).fetchall()) for key in (0, 100, 999)] == [2, 1, 0]
        received = listener.notifies(timeout=60, stop_after=3)
        assert [each.payload for each in received] == ["7", "8", "8"]


def test_a_trigger_can_notify_on_one_of_a_transactions_shards(site, session):
    db = session()
    db.execute("""
        CREATE FUNCTION tell() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_notify(''docs'', ''''); RETURN NULL; END';
        CREATE TRIGGER tell AFTER DELETE ON docs FOR EACH ROW EXECUTE FUNCTION tell()""")
    with pytest.raises(errors.FeatureNotSupported, match="more than one shard"):
        db.execute("DELETE FROM docs")
    db.execute("UPDATE docs SET n = 1 WHERE tenant = 200; DELETE FROM docs WHERE tenant = 1")
    assert site.on_shards("SELECT sum(n) FROM docs") == [None, 1]
    db.execute("DROP FUNCTION tell CASCADE")


def test_short_transactions_get_no_error_during_a_move(session, database):
    database.create("accounts")
    is_over = threading.Event()

    def transfer(keys):
        db = session()
        count = 0
        while not is_over.is_set():
            with db.transaction():
                for key in keys:
                    db.execute("UPDATE accounts SET v = v + 1 WHERE accounts_id = %s", [key])
            count += 1
        return count

    with ThreadPoolExecutor(2) as pool:
        counts = [pool.submit(transfer, keys) for keys in ((18, 1), (19, 8))]
        try:
            for key in (10, 5):
                database.run(f"shard split --at {key} --to s2 --table accounts")
        finally:
            is_over.set()
    total = value(session(), "SELECT sum(v) FROM accounts")
    assert total == 2 * sum(each.result() for each in counts)


def test_a_locking_clause_before_limit_keeps_a_job_from_other_workers(session):
    query = "SELECT id FROM docs ORDER BY id FOR UPDATE SKIP LOCKED LIMIT 1"
    worker = session()
    with worker.transaction():
        assert value(worker, query) == 7
        assert (7,) not in session().execute(query).fetchall()


def test_a_write_that_waits_reads_one_version_of_a_reference_table(site, session):
    rival = session()
    update = "UPDATE docs d SET n = d.n + c.n FROM coupons c WHERE c.id = coupon RETURNING d.n"
    with ThreadPoolExecutor(1) as pool, rival.transaction():
        rival.execute("SELECT FROM docs WHERE tenant = 1 FOR UPDATE")
        writing = pool.submit(session().execute, update)
        until(lambda: any(site.on_shards(WAITING)))
        rival.execute("UPDATE coupons SET n = 5")
    assert writing.result().fetchall() == [(5,), (5,)]
    assert writing.result().rowcount == 2


def test_a_query_that_fills_a_table_has_its_types_checked(session):
    with pytest.raises(errors.DatatypeMismatch):
        session().execute("INSERT INTO docs SELECT tenant, 1, '5'::text FROM docs")


def test_an_aggregate_of_the_outer_query_gives_one_row(session):
    query = "SELECT (SELECT max((SELECT b.id FROM docs b WHERE b.tenant = a.tenant))) FROM docs a"
    assert session().execute(query).fetchall() == [(8,)]


def test_a_number_can_be_given_for_a_text_key(site, session):
    site.shard("table codes --key code --by hash")
    db = session()
    db.execute("CREATE TABLE codes (code varchar(4) PRIMARY KEY)")
    db.execute("INSERT INTO codes VALUES (1.50)")
    assert value(db, "SELECT count(*) FROM codes WHERE code = '1.50'") == 1
    with pytest.raises(errors.StringDataRightTruncation):
        db.execute("INSERT INTO codes VALUES (1.5001)")
