"""`primacy import` moves a live database exactly, whatever is interrupted."""

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager

import psycopg
import pytest
import tomlkit
from tests import servers
from tests.integration.importing.sources import ROLES, order, plain_server, writing
from tests.integration.postgresql.conftest import command, query, start_cluster
from tests.integration.sessions.support import url_at
from tests.polling import until

from primacy.local.engines.postgresql import superuser

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak, pytest.mark.release]

STOPPING_AT = """
import os, pkgutil, signal, sys
owner, name = sys.argv.pop(1).rsplit(".", 1)
owner = pkgutil.resolve_name("primacy.operations.importing." + owner)
step = getattr(owner, name)
def step_and_stop(*arguments, **options):
    setattr(owner, name, step)
    result = step(*arguments, **options)
    os.kill(os.getpid(), signal.SIGSTOP)
    return result
setattr(owner, name, step_and_stop)
from primacy.cli.main import exit_code_of
sys.exit(exit_code_of(sys.argv[1:]))
"""
NEEDING_A_PATH = """
CREATE FUNCTION rank_count() RETURNS int LANGUAGE plpgsql AS
  'BEGIN RETURN count(*) FROM ranks; END';
CREATE FUNCTION is_ranked(int) RETURNS bool LANGUAGE plpgsql AS
  'BEGIN RETURN $1 < rank_count(); END';
CREATE TABLE checked (id int PRIMARY KEY CHECK (is_ranked(id)));
CREATE MATERIALIZED VIEW counted AS SELECT rank_count()"""
LEFT_BEHIND = """
SELECT (SELECT count(*) FROM pg_replication_slots WHERE slot_name ~ 'import')
  + (SELECT count(*) FROM pg_publication)
  + (SELECT count(*) FROM pg_trigger WHERE tgname ~ 'import')
  + (SELECT count(*) FROM pg_namespace WHERE nspname ~ 'import')
  + (SELECT count(*) FROM pg_roles WHERE rolname ~ 'import')"""


@pytest.fixture(scope="module")
def running():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(servers.directory("postgresql-18") / "bin"), prepend=os.pathsep)
        with (
            plain_server(servers.directory("postgresql-15") / "bin") as source,
            start_cluster({"cluster": {"lease_ttl_s": 6.0}}) as cluster,
        ):
            yield source, cluster


@pytest.fixture
def source(running):
    running[0].reset()
    return running[0]


@pytest.fixture
def cluster(running):
    yield (cluster := running[1])
    cluster.wait_until_ready()
    command(cluster, "import", "--cancel")
    admin(cluster, "DROP DATABASE IF EXISTS shop WITH (FORCE)")
    admin(cluster, f"DROP ROLE IF EXISTS {', '.join(ROLES)}")


def admin(cluster, statement, database="postgres"):
    with superuser(cluster.config, cluster.primary, database) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else None


def run(cluster, *words, code=0):
    done = command(cluster, "import", *words, "--json")
    assert done.returncode == code, done.stdout + done.stderr
    assert "secret" not in done.stdout + done.stderr
    return json.loads(done.stdout) if done.stdout else done.stderr


@contextmanager
def stopped_after(step, cluster, *words):
    argv = [sys.executable, "-c", STOPPING_AT, step, "import", *words]
    argv += ["--config", cluster.config_path]
    with subprocess.Popen(argv, stderr=subprocess.PIPE, text=True) as process:
        try:
            change = os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            assert change.si_code == os.CLD_STOPPED, process.stderr.read()
            yield process
        finally:
            process.kill()


def killed_after(step, cluster, *words):
    with stopped_after(step, cluster, *words):
        pass


def primary_crashes_after(step, cluster, *words):
    with stopped_after(step, cluster, *words) as process:
        cluster.kill()
        cluster.start()
        process.send_signal(signal.SIGCONT)
        errors = process.communicate()[1]
    assert (process.returncode, "Traceback" in errors) == (1, False), errors


def url_of(cluster, user):
    address = url_at(cluster, cluster.replicas[0]).partition("@")[2].partition("/")[0]
    return f"postgresql://{user}:{user}-secret@{address}/shop"


def refuses_writes(url):
    with psycopg.connect(url, autocommit=True) as connection:
        try:
            connection.execute("BEGIN READ WRITE; DELETE FROM ranks WHERE false; COMMIT")
        except psycopg.errors.ReadOnlySqlTransaction:
            return True
    return False


def schema_of(url):
    argv = ["pg_dump", "--schema-only", "--create", "--exclude-schema=primacy_import", url]
    lines = subprocess.check_output(argv, text=True).splitlines()
    skipped = ("--", "\\", "SET ")
    return [it for it in lines if it and not it.startswith(skipped) and "primacy_import" not in it]


@contextmanager
def moved_under_load(source, cluster):
    """Check afterwards that each acknowledged write has arrived once, and that more can follow."""
    with writing(source.url("web")) as tokens:
        until(lambda: tokens)
        yield
    assert refuses_writes(source.url())
    admin(cluster, "ALTER ROLE web PASSWORD 'web-secret'")
    with psycopg.connect(url_of(cluster, "web"), autocommit=True) as web:
        for table in ("orders", "audit", "events"):
            stored = web.execute(f"SELECT token FROM {table} WHERE token ~ 'new'").fetchall()
            assert sorted(token for (token,) in stored) == sorted(tokens)
        rest = "SELECT n, lo_get(7000, 0, %s), (SELECT count(*) FROM notes) FROM hits"
        last = tokens[-1].encode()
        assert web.execute(rest, [len(last)]).fetchall() == [(len(tokens), last, 1)]
        order(web)
    assert admin(cluster, LEFT_BEHIND, "shop") == [(0,)]
    assert query(source.url(), "SELECT count(*) FROM pg_replication_slots") == 0


def test_a_live_database_arrives_whole_through_a_failover(source, cluster):
    schema = schema_of(source.url())
    notes = run(cluster, source.url(), "--dry-run")["findings"]
    assert "public.audit" in notes[-1]["problem"]
    assert "nothing was changed" in run(cluster, source.url(), code=2)
    assert query(source.url(), LEFT_BEHIND) == 0
    with moved_under_load(source, cluster):
        assert run(cluster, source.url(), "--yes")["state"] == "copied"
        assert refuses_writes(url_of(cluster, "admin"))
        cluster.kill()
        cluster.start()
        until(lambda: run(cluster, "--status")["is_following"])
        assert "lack a password in the cluster: web" in run(cluster, "--cutover", code=1)
        admin(cluster, "ALTER ROLE web PASSWORD 'web-secret'")
        assert run(cluster, "--cutover")["table_count"] == 8
    assert schema_of(url_of(cluster, "admin")) == [it for it in schema if "pg_read_file" not in it]
    with psycopg.connect(url_of(cluster, "admin"), autocommit=True) as owner:
        assert owner.execute(
            "SELECT n, orders > 2000 FROM billing.derived, billing.totals"
        ).fetchone() == (1, True)
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            owner.execute("SELECT pg_read_file('PG_VERSION')")
        assert owner.execute("SELECT pg_has_role('pg_read_server_files', 'MEMBER')").fetchone() == (
            False,
        )
    assert query(url_of(cluster, "web"), "SHOW statement_timeout") == "1min"


def test_what_the_closed_source_still_accepts_does_not_reach_the_cluster(source, cluster):
    run(cluster, source.url(), "--yes")
    run(cluster, "--cutover")
    state = """SELECT to_regclass('later') IS NOT NULL, lo_get(7000, 0, 4) = 'late',
      (SELECT last_value = 9000 FROM notes_id_seq)"""
    changes = "SELECT lo_put(7000, 0, 'late'), setval('notes_id_seq', 9000); CREATE TABLE later ()"
    with psycopg.connect(source.url(), autocommit=True) as old:
        old.execute(changes)
        assert old.execute(state).fetchall() == [(True, True, True)]
    assert admin(cluster, state, "shop") == [(False, False, False)]


@pytest.mark.parametrize("interrupt", [killed_after, primary_crashes_after])
def test_each_step_can_be_interrupted_and_repeated(source, cluster, interrupt):
    with moved_under_load(source, cluster):
        for step in ("gate.briefly", "following.publish"):  # These do not use the cluster.
            killed_after(step, cluster, source.url(), "--yes")
        for step in ("roles:Roles.create_database", "loading:Load.run", "roles:Roles.hand_over"):
            interrupt(step, cluster, source.url(), "--yes")
            assert not refuses_writes(source.url())
        admin(cluster, "ALTER ROLE web PASSWORD 'web-secret'")
        for step in ("comparing.require_equal", "comparing.copy_the_rest"):
            interrupt(step, cluster, "--cutover", "--max-pause=120")
            assert refuses_writes(url_of(cluster, "admin"))
            assert not refuses_writes(source.url())
        interrupt("gate.set_source", cluster, "--cutover", "--max-pause=120")
        assert refuses_writes(url_of(cluster, "admin"))
        assert refuses_writes(source.url())
        killed_after("gate.set_copy", cluster, "--cutover")
        assert "has been opened" in run(cluster, "--cancel", code=1)
        admin(cluster, "ALTER TABLE public.hits SET LOGGED", "shop")  # A crash would empty it.
        interrupt("following.unsubscribe", cluster, "--cutover")
        run(cluster, "--cutover")


def test_an_owner_without_any_other_right_imports_offline(source, cluster):
    source.provider("-c", "ALTER ROLE admin NOREPLICATION NOCREATEROLE NOCREATEDB")
    [obstacle, *_] = run(cluster, source.url(), "--dry-run", code=1)["findings"]
    assert "cannot use replication" in obstacle["problem"]
    with moved_under_load(source, cluster):
        killed_after("gate.set_copy", cluster, source.url(), "--offline", "--yes")
        primary_crashes_after("loading:Load.run", cluster, source.url(), "--offline")
        assert run(cluster, source.url(), "--offline")["roles_without_password"] == ["web"]


@pytest.mark.parametrize(
    ("on_source", "in_copy", "error"),
    [
        ("ALTER TABLE events ALTER token TYPE text USING token || 'x'", "", "have changed"),
        ("CREATE TABLE events_2 PARTITION OF events FOR VALUES IN (2)", "", "have changed"),
        ("", "UPDATE public.orders SET share = 3 WHERE id = 7", "differs from the source"),
    ],
)
def test_a_difference_is_refused_and_cancelling_restores_the_source(
    source, cluster, on_source, in_copy, error
):
    run(cluster, source.url(), "--yes")
    query(source.url(), f"CREATE TEMPORARY TABLE t (id serial); TRUNCATE events; {on_source}")
    if in_copy:
        admin(cluster, f"SET session_replication_role = replica; SET ROLE admin; {in_copy}", "shop")
    assert error in run(cluster, "--cutover", code=2 if in_copy else 1)
    assert not refuses_writes(source.url())
    run(cluster, "--cancel")
    assert query(source.url(), LEFT_BEHIND) == 0
    assert (
        admin(cluster, "SELECT rolname FROM pg_roles WHERE rolname ~ '^(admin|web)|import'") == []
    )


def test_a_function_that_needs_a_search_path_is_named_before_and_when_it_fails(source, cluster):
    query(source.url(), NEEDING_A_PATH)
    notes = [each["problem"] for each in run(cluster, source.url(), "--dry-run")["findings"]]
    [named] = [each for each in notes if "naming its schema" in each]
    assert ("public.is_ranked" in named, "public.rank_count" in named) == (True, True)
    assert "public.note" not in named
    assert any("unlogged" in each and "public.hits" in each for each in notes)
    errors = run(cluster, source.url(), "--offline", "--yes", code=1)
    assert "cannot refresh public.counted" in errors
    assert "still refuses writes" in errors
    run(cluster, "--cancel")
    run(cluster, source.url(), "--yes")
    query(source.url(), "INSERT INTO checked VALUES (1)")
    errors = run(cluster, "--cutover", code=1)
    assert "fails to receive or apply" in errors
    assert "still refuses writes" not in errors


def test_the_dry_run_reports_all_obstacles_together(source, cluster):
    admin(cluster, "CREATE DATABASE shop")
    statements = "CREATE TABLE providers (); ALTER TABLE notes FORCE ROW LEVEL SECURITY"
    source.provider("-c", statements, database="shop")
    findings = run(cluster, source.url(), "--dry-run", code=1)["findings"]
    assert [each["problem"] for each in findings if each["is_blocking"]] == [
        "row security hides rows from the owners of these tables: public.notes",
        "the cluster already has a database shop",
        "the login lacks the rights of these owners: postgres",
        "the cluster reserves the names of these owners for itself: postgres",
    ]


def test_a_library_is_preloaded_by_apply_and_a_misspelt_one_stops_no_server(cluster):
    def with_libraries(names):
        document = tomlkit.parse(original)
        document["postgresql"]["settings"]["shared_preload_libraries"] = names
        return tomlkit.dumps(document)

    def starts():
        return [cluster.processes.pids(node)["database"] for node in cluster.nodes]

    original, before = cluster.config_path.read_text(), starts()
    (new := cluster.config_path.with_name("new.toml")).write_text(with_libraries("passwordcheck"))
    assert "by hand on every host" in command(cluster, "config", "apply", new).stderr
    cluster.config_path.write_text(with_libraries("pg_stat_statement"))
    refused = command(cluster, "restart", "--rolling", "--agents", "--databases")
    cluster.config_path.write_text(original)
    assert 'could not access file "pg_stat_statement"' in refused.stdout + refused.stderr
    assert starts() == before
    new.write_text(with_libraries("pg_stat_statements"))
    assert (done := command(cluster, "config", "apply", new)).returncode == 0, done.stderr
    admin(cluster, "CREATE EXTENSION pg_stat_statements SCHEMA public")
    assert admin(cluster, "SELECT count(*) > 0 FROM public.pg_stat_statements") == [(True,)]
