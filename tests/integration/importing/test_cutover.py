"""The cutover leaves equal definitions and contents, or refuses."""

import signal

import psycopg
import pytest
from tests.integration.importing.support import (
    LEFT_BEHIND,
    admin,
    notes,
    run,
    stopped_after,
    url_of,
)
from tests.integration.postgresql.conftest import query
from tests.polling import until

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak, pytest.mark.release]

VIEWS = """
ALTER DATABASE shop SET TimeZone = 'America/Los_Angeles';
CREATE ROLE accountant ROLE admin;
GRANT CREATE ON SCHEMA public TO accountant;
ALTER ROLE admin SET app.tenant = 'north';
SET app.tenant = 'old';
SET ROLE admin;
CREATE TABLE sales (id int PRIMARY KEY, at timestamptz, amount int);
INSERT INTO sales VALUES (1, '2026-03-01 20:00-08', 100), (2, '2026-03-02 09:00-08', 5);
CREATE MATERIALIZED VIEW daily AS SELECT at::date::text AS day, sum(amount) FROM sales GROUP BY 1;
CREATE TABLE clicks AS SELECT 1 AS n;
CREATE MATERIALIZED VIEW counted AS SELECT count(*), 100 / count(*) AS share FROM clicks;
CREATE FUNCTION total() RETURNS int8 LANGUAGE sql AS 'SELECT count FROM public.counted';
CREATE MATERIALIZED VIEW by_function AS SELECT total(), current_setting('app.tenant');
DROP MATERIALIZED VIEW counted;
CREATE MATERIALIZED VIEW counted AS SELECT count(*), 100 / count(*) AS share FROM clicks;
ALTER TABLE sales ENABLE ROW LEVEL SECURITY;
CREATE POLICY small ON sales USING (amount < 10);
GRANT SELECT ON sales TO accountant;
SET ROLE accountant;
CREATE MATERIALIZED VIEW visible AS SELECT sum(amount) FROM sales"""
UNUSUAL = """
ALTER ROLE admin BYPASSRLS;
CREATE ROLE accountant ROLE admin;
CREATE ROLE web;
ALTER DATABASE shop SET array_nulls = off;
ALTER DATABASE shop SET temp_tablespaces = fast;
GRANT CREATE ON SCHEMA public TO accountant;
SET ROLE admin;
CREATE TYPE span AS RANGE (subtype = float8);
CREATE TABLE journal AS SELECT unnest(ARRAY[-1, -1, -2, 1]) AS n;
ALTER TABLE journal ADD CHECK (n > 0) NOT VALID;
CREATE TABLE appended (n int);
CREATE TABLE pruned (n int PRIMARY KEY);
REVOKE UPDATE, DELETE, TRUNCATE ON appended, pruned FROM admin;
GRANT DELETE ON pruned TO web;
CREATE TABLE tags (id int PRIMARY KEY, names text[]);
CREATE TABLE posts_tags (tag int REFERENCES tags);
CREATE TABLE forced (n int PRIMARY KEY);
CREATE TABLE hidden (n int PRIMARY KEY);
ALTER TABLE forced ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
ALTER TABLE hidden ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY, OWNER TO accountant;
CREATE TABLE ddl_log (id serial PRIMARY KEY, tag text);
CREATE FUNCTION log_ddl() RETURNS event_trigger LANGUAGE plpgsql AS
  'BEGIN INSERT INTO ddl_log (tag) VALUES (tg_tag); END';
RESET ROLE;
CREATE EVENT TRIGGER log_ddl ON ddl_command_end EXECUTE FUNCTION log_ddl()"""
USERS = """
CREATE TYPE mood AS ENUM ('calm');
CREATE TABLE users (id int PRIMARY KEY, mail text, kind varchar CHECK (kind IN ('a', 'b')));
CREATE UNIQUE INDEX by_mail ON users (mail) WHERE kind = 'a';
CREATE FUNCTION one() RETURNS int LANGUAGE sql AS 'SELECT 1';
INSERT INTO users VALUES (1, 'ann', 'a')"""


def rows(cluster, table):
    return admin(cluster, f"SELECT * FROM public.{table} ORDER BY 1", "shop")


def resumed(process):
    process.send_signal(signal.SIGCONT)
    errors = process.communicate()[1]
    return process.returncode, errors


def test_materialized_views_hold_what_a_refresh_on_the_source_would_give(empty, cluster):
    empty.as_provider(VIEWS)
    run(cluster, empty.url(), "--yes")
    with stopped_after("cutover:Switch._copy_and_commit", cluster, "--cutover") as process:
        query(empty.url(), "INSERT INTO clicks SELECT generate_series(2, 100)")
        assert resumed(process)[0] == 0
    assert rows(cluster, "daily") == [("2026-03-01", 100), ("2026-03-02", 5)]
    assert rows(cluster, "counted") == [(100, 1)]
    assert rows(cluster, "by_function") == [(100, "north")]
    assert rows(cluster, "visible") == [(5,)]


def test_a_slow_view_shows_one_moment_of_the_source_and_is_reported(empty, cluster):
    slow = "SELECT count(*) FROM users, pg_sleep(2.1)"
    query(empty.url(), f"{USERS}; CREATE MATERIALIZED VIEW slow AS {slow}")
    run(cluster, empty.url(), "--yes")
    query(empty.url(), "INSERT INTO users VALUES (2)")
    with stopped_after("comparing.require_equal", cluster, "--cutover") as process:
        query(empty.url(), "INSERT INTO users VALUES (3)")
        until(lambda: len(rows(cluster, "users")) == 3)
        code, errors = resumed(process)
    assert (code, "Refresh them" in errors, rows(cluster, "slow")) == (0, True, [(2,)])


def test_an_offline_import_is_not_limited_by_the_pause(empty, cluster):
    query(empty.url(), f"{USERS}; CREATE MATERIALIZED VIEW slow AS SELECT 1 FROM pg_sleep(1.5)")
    assert run(cluster, empty.url(), "--offline", "--yes", "--max-pause=1")["warnings"] == []


def test_unusual_tables_and_settings_are_imported(empty, cluster):
    empty.as_provider(UNUSUAL)
    assert "the setting temp_tablespaces" in notes(cluster, empty.url())
    run(cluster, empty.url(), "--yes")
    for table in ("journal", "appended", "pruned", "forced", "hidden"):
        query(empty.url(), f"INSERT INTO {table} VALUES (7)")
    empty.as_provider("DELETE FROM journal WHERE ctid = '(0,1)'; SET ROLE web; DELETE FROM pruned")
    query(empty.url(), "TRUNCATE tags CASCADE; INSERT INTO tags VALUES (1, ARRAY[NULL])")
    assert run(cluster, "--cutover")["warnings"] == []
    assert rows(cluster, "journal") == [(-2,), (-1,), (1,), (7,)]
    assert [rows(cluster, it) for it in ("appended", "forced", "hidden")] == [[(7,)]] * 3
    assert (rows(cluster, "pruned"), rows(cluster, "tags")) == ([], [(1, [None])])
    assert not query(url_of(cluster, "admin"), "SELECT has_table_privilege('appended', 'DELETE')")
    assert admin(cluster, LEFT_BEHIND, "shop") == [(0,)]


def test_a_migration_is_refused_until_both_sides_have_it(empty, cluster):
    query(empty.url(), USERS)
    run(cluster, empty.url(), "--yes")
    query(empty.url(), "REINDEX INDEX CONCURRENTLY users_pkey")
    query(empty.url(), "CREATE OR REPLACE FUNCTION one() RETURNS int LANGUAGE sql AS 'SELECT 1'")
    assert run(cluster, "--status")["problems"] == []
    first = "DROP INDEX by_mail; CREATE UNIQUE INDEX by_mail ON users (mail)"
    second = """ALTER TYPE mood ADD VALUE 'glad'; ALTER TABLE users ADD mood mood;
      CREATE TABLE later (id serial PRIMARY KEY); CREATE VIEW ids AS SELECT id FROM later"""
    query(empty.url(), first)
    assert "the copy: INDEX by_mail in public." in run(cluster, "--status", code=1)["problems"][0]
    assert "INDEX by_mail in public" in run(cluster, "--cutover", code=1)
    query(url_of(cluster, "admin"), f"{first}; {second}; INSERT INTO later VALUES (9)")
    assert "(only in the copy)" in run(cluster, "--cutover", code=1)
    query(empty.url(), second)
    query(empty.url(), "INSERT INTO later DEFAULT VALUES; UPDATE users SET mood = 'glad'")
    run(cluster, "--cutover")
    assert (rows(cluster, "ids"), rows(cluster, "users")) == ([(1,)], [(1, "ann", "a", "glad")])
    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
        query(empty.url(), "INSERT INTO later DEFAULT VALUES")


def test_a_change_after_the_comparison_stops_the_cutover(empty, cluster):
    def refusal_after(step, change):
        with stopped_after(step, cluster, "--cutover") as process:
            query(empty.url(), change)
            code, errors = resumed(process)
        assert (code, "changed during the cutover" in errors) == (1, True), errors

    query(empty.url(), USERS)
    run(cluster, empty.url(), "--yes")
    refusal_after("cutover:Switch._require_unchanged", "COMMENT ON TABLE users IS 'new'")
    query(empty.url(), "COMMENT ON TABLE users IS NULL")
    rewrite = "ALTER TABLE users ALTER mail TYPE text USING upper(mail)"
    refusal_after("cutover:Switch._require_unchanged", rewrite)
    assert "differs from the source in public.users" in run(cluster, "--cutover", code=2)


def test_a_last_asynchronous_commit_arrives_even_in_a_table_made_anew_in_the_copy(empty, cluster):
    table = "CREATE TABLE remade (id int PRIMARY KEY)"
    query(empty.url(), f"{USERS}; {table}")
    run(cluster, empty.url(), "--yes")
    query(url_of(cluster, "admin"), f"DROP TABLE remade; {table}")
    with stopped_after("cutover:Switch._require_unchanged", cluster, "--cutover") as process:
        writes = "INSERT INTO remade VALUES (1); DELETE FROM users"
        query(empty.url(), f"SET synchronous_commit = off; {writes}")
        assert resumed(process)[0] == 0
    assert (rows(cluster, "remade"), rows(cluster, "users")) == ([(1,)], [])


def test_changes_of_roles_and_of_the_password_need_no_new_load(source, cluster, tmp_path):
    source.as_provider("CREATE ROLE visitor LOGIN; GRANT accountant TO web")
    run(cluster, source.url(), "--yes")
    source.as_provider(
        """DROP ROLE visitor; CREATE ROLE vendor; REVOKE accountant FROM web;
        ALTER ROLE admin NOCREATEDB PASSWORD 'rotated'; ALTER DATABASE shop RESET TimeZone;
        REVOKE TEMPORARY ON DATABASE shop FROM PUBLIC"""
    )
    source.as_provider("SELECT pg_terminate_backend(active_pid, 9000) FROM pg_replication_slots")
    (tmp_path / "password").write_text("rotated\n")
    run(cluster, "--cutover", "--password-file", tmp_path / "password")
    remaining = """SELECT to_regrole('visitor') IS NOT NULL, to_regrole('vendor') IS NULL,
      pg_has_role('web', 'accountant', 'MEMBER'), has_database_privilege('web', 'shop', 'TEMP'),
      rolcreatedb FROM pg_roles WHERE rolname = 'admin'"""
    assert admin(cluster, remaining) == [(False,) * 5]
    assert query(url_of(cluster, "admin"), "SHOW TimeZone") != "Pacific/Auckland"


def test_a_failed_clean_up_is_a_warning_after_the_opening(empty, cluster):
    run(cluster, empty.url(), "--yes")
    with stopped_after("cutover:Switch._open", cluster, "--cutover", "--json") as process:
        empty.as_provider("ALTER ROLE admin NOLOGIN")
        code, errors = resumed(process)
    assert code == 0
    assert errors.index("The cluster accepts writes") < errors.index("warning: the clean-up")
    empty.as_provider("ALTER ROLE admin LOGIN")
    assert run(cluster, "--cutover")["warnings"] == []
    assert query(empty.url(), "SELECT count(*) FROM pg_replication_slots") == 0
