"""`primacy import` moves a live database exactly, whatever is interrupted."""

import os
import subprocess
import sys

import psycopg
import pytest
import tomlkit
from tests import releases
from tests.integration.importing.support import (
    LEFT_BEHIND,
    admin,
    cluster_objects,
    killed_after,
    moved_under_load,
    obstacles,
    primary_crashes_after,
    refuses_writes,
    run,
    schema_of,
    url_of,
)
from tests.integration.postgresql.conftest import command, query
from tests.polling import until

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak, pytest.mark.release]

NEEDING_A_PATH = """
CREATE FUNCTION rank_count() RETURNS int LANGUAGE plpgsql AS
  'BEGIN RETURN count(*) FROM ranks; END';
CREATE FUNCTION is_ranked(int) RETURNS bool LANGUAGE plpgsql AS
  'BEGIN RETURN $1 < rank_count(); END';
CREATE TABLE checked (id int PRIMARY KEY CHECK (is_ranked(id)));
CREATE MATERIALIZED VIEW counted AS SELECT rank_count()"""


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
        interrupt("roles:Roles.hand_over", cluster, source.url(), "--yes")  # In the rehearsal.
        for step in ("steps.write_record", "gate.briefly", "following.publish"):
            killed_after(step, cluster, source.url(), "--yes")
        for step in ("roles:Roles.create_database", "loading.restore", "roles:Roles.hand_over"):
            interrupt(step, cluster, source.url(), "--yes")
            assert not refuses_writes(source.url())
        admin(cluster, "ALTER ROLE web PASSWORD 'web-secret'")
        for step in ("comparing.require_equal", "cutover:Switch._settle_source"):
            interrupt(step, cluster, "--cutover", "--max-pause=120")
            assert refuses_writes(url_of(cluster, "admin"))
            assert not refuses_writes(source.url())
        interrupt("gate.set_source", cluster, "--cutover", "--max-pause=120")
        assert refuses_writes(url_of(cluster, "admin"))
        assert refuses_writes(source.url())
        killed_after("gate.set_copy", cluster, "--cutover")
        assert "has been opened" in run(cluster, "--cancel", code=1)
        admin(cluster, "ALTER TABLE public.hits SET LOGGED", "shop")  # A crash would empty it.
        killed_after("following.unsubscribe", cluster, "--cutover")
        run(cluster, "--cutover")


def test_an_owner_without_any_other_right_imports_offline(source, cluster):
    source.provider("-c", "ALTER ROLE admin NOREPLICATION NOCREATEROLE NOCREATEDB")
    [obstacle, *_] = run(cluster, source.url(), "--dry-run", code=1)["findings"]
    assert "cannot use replication" in obstacle["problem"]
    with moved_under_load(source, cluster):
        killed_after("gate.set_source", cluster, source.url(), "--offline", "--yes")
        primary_crashes_after("loading.restore", cluster, source.url(), "--offline")
        assert run(cluster, source.url(), "--offline")["roles_without_password"] == ["web"]


@pytest.mark.parametrize(
    ("on_source", "in_copy", "error"),
    [
        ("ALTER TABLE ranks ADD note text", "", "TABLE ranks in public"),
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
    query(source.url(), f"{NEEDING_A_PATH}; INSERT INTO checked VALUES (1)")
    assert "public.checked cannot be loaded" in obstacles(cluster, source.url(), "--dry-run")
    query(source.url(), "DELETE FROM checked")
    assert "cannot refresh public.counted" in obstacles(cluster, source.url(), "--offline", "--yes")
    assert not refuses_writes(source.url())
    query(source.url(), "REFRESH MATERIALIZED VIEW counted WITH NO DATA")
    notes = [each["problem"] for each in run(cluster, source.url(), "--dry-run")["findings"]]
    [named] = [each for each in notes if "naming its schema" in each]
    assert ("public.is_ranked" in named, "public.rank_count" in named) == (True, True)
    assert "public.note" not in named
    assert any("unlogged" in each and "public.hits" in each for each in notes)
    run(cluster, source.url(), "--yes")
    query(source.url(), "INSERT INTO checked VALUES (1)")
    errors = run(cluster, "--cutover", code=1)
    assert "fails to receive or apply" in errors
    assert "still refuses writes" not in errors
    for url in (source.url(), url_of(cluster, "admin")):
        query(url, "ALTER FUNCTION is_ranked SET search_path = public")
    run(cluster, "--cutover")


def test_an_import_that_release_0_7_0_began_is_cancelled_or_finished(source, cluster, tmp_path):
    earlier = os.environ | {"PYTHONPATH": str(releases.unpack("0.7.0", tmp_path) / "src")}
    begin = [sys.executable, "-m", "primacy.cli.main", "import", source.url(), "--yes"]
    document = tomlkit.parse(cluster.config_path.read_text())
    del document["router"]["interrupted_commits"]  # That release does not know the key.
    config = cluster.config_path.with_name("earlier.toml")
    config.write_text(tomlkit.dumps(document))
    begin += ["--config", config]
    before = cluster_objects(cluster)
    subprocess.run(begin, env=earlier, check=True)
    assert query(source.url(), "SELECT count(*) FROM primacy_import.marks") == 1
    run(cluster, "--cancel")
    assert (cluster_objects(cluster), query(source.url(), LEFT_BEHIND)) == (before, 0)
    with moved_under_load(source, cluster):
        subprocess.run(begin, env=earlier, check=True)
        admin(cluster, "ALTER ROLE web PASSWORD 'web-secret'")
        assert run(cluster, "--status")["problems"] == []
        run(cluster, "--cutover")


def test_the_dry_run_reports_all_obstacles_together(source, cluster):
    admin(cluster, "CREATE DATABASE shop")
    statements = "CREATE TABLE providers (); ALTER TABLE notes FORCE ROW LEVEL SECURITY"
    source.provider("-c", statements, database="shop")
    findings = run(cluster, source.url(), "--dry-run", code=1)["findings"]
    assert [each["problem"] for each in findings if each["is_blocking"]] == [
        "row security hides rows from the owners of these tables: public.notes",
        "the cluster already has a database shop",
        "the login lacks the rights of these owners: postgres",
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
    assert "edit it on every host" in command(cluster, "config", "apply", new).stderr
    cluster.config_path.write_text(with_libraries("pg_stat_statement"))
    refused = command(cluster, "restart", "--rolling", "--agents", "--databases")
    cluster.config_path.write_text(original)
    assert 'could not access file "pg_stat_statement"' in refused.stdout + refused.stderr
    assert starts() == before
    new.write_text(with_libraries("pg_stat_statements"))
    assert (done := command(cluster, "config", "apply", new)).returncode == 0, done.stderr
    admin(cluster, "CREATE EXTENSION pg_stat_statements SCHEMA public")
    assert admin(cluster, "SELECT count(*) > 0 FROM public.pg_stat_statements") == [(True,)]
