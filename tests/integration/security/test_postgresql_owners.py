"""A PostgreSQL user's functions run with that user's rights, and cannot make data look damaged.

The witness is a function that logs as whom it runs, and refuses to run as a superuser.
"""

import os
import re
from contextlib import closing

import psycopg
import pytest
from tests import servers
from tests.integration.backup.server_clusters import admin, sql, start
from tests.integration.backup.sqlite_clusters import state
from tests.integration.postgresql.conftest import findings, query, superuser_url
from tests.integration.security import high_rights
from tests.integration.verification.databases import cli
from tests.polling import until

from primacy.engines.archiving import Fault, Presence
from primacy.engines.postgresql.settings import READER_PREFIX
from primacy.engines.postgresql.unlogged_queries import has_rows
from primacy.operations.backup.engines import backup_adapter
from primacy.operations.backup.proof_process import prove
from primacy.operations.verify.copies import reader_for
from primacy.sharding.dumps.postgresql_roles import Globals
from primacy.sharding.guards.postgresql import _FUNCTIONS as GUARD_FUNCTIONS
from primacy.verification.model import Range, TableGone, TableName, Withheld
from primacy.verification.postgresql import table_query

pytestmark = [pytest.mark.integration, pytest.mark.servers]

KINDS = {
    "indexed": "(id int, f float8 DEFAULT pi()); CREATE INDEX ON @ ((id + witness()))",
    "partial": "(id int); CREATE INDEX ON @ (id) WHERE id >= witness()",
    "estimated": "(id int); CREATE STATISTICS estimate ON (id + witness()) FROM @",
    "checked": "(id int CHECK (id >= witness()))",
    "child": "() INHERITS (checked)",
    "typed": "(id witnessed)",
    "computed": "(id int, more int GENERATED ALWAYS AS (id + witness()) STORED)",
    "part": "PARTITION OF whole FOR VALUES FROM (0) TO (1000)",
    "forced": "(id int); CREATE POLICY p ON @ USING (witness() = 1);"
    " ALTER TABLE @ ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
}
ON_STANDBY = "pg_is_in_recovery()"
ON_RESTORED = "current_setting('primacy.node', true) IS NULL"


def define_witness(cluster, condition="false", action="NULL"):
    sql(
        cluster,
        f"""CREATE OR REPLACE FUNCTION witness() RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
          RAISE LOG 'witness ran as <%>', current_user;
          ASSERT NOT (SELECT rolsuper FROM pg_roles WHERE rolname = current_user);
          IF {condition} THEN {action}; END IF;
          RETURN 1; END $$""",
    )


def witnessed(cluster):
    logs = (cluster.config.state_dir(node) / "guard/server.out" for node in cluster.nodes)
    users = {user for log in logs for user in re.findall(r"ran as <([\w-]+)>", log.read_text())}
    return {"reader" if user.startswith(READER_PREFIX) else user for user in users}


@pytest.fixture(
    scope="module", params=["postgresql", pytest.param("postgresql-18", marks=pytest.mark.soak)]
)
def running(request, tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(servers.directory(request.param) / "bin"), prepend=os.pathsep)
        archive = tmp_path_factory.mktemp("owners") / "archive"
        with start("postgresql", backup=archive, nodes=2, tls=True) as cluster:
            define_witness(cluster)
            sql(
                cluster,
                "CREATE DOMAIN witnessed AS int CHECK (witness() = 1)",
                "CREATE TABLE whole (id int) PARTITION BY RANGE ((id + witness()))",
                *(f"CREATE TABLE @ {text}".replace("@", name) for name, text in KINDS.items()),
                *(f"INSERT INTO {name} (id) VALUES (1), (2)" for name in KINDS),
                "CREATE MATERIALIZED VIEW kept AS SELECT id FROM indexed",
                "CREATE INDEX ON kept ((id + witness()))",
                "CREATE SCHEMA primacy_shard",
                GUARD_FUNCTIONS,
                "CREATE TABLE guarded (id int)",
                "CREATE STATISTICS guard"
                " ON (primacy_shard.refuse('public.guarded', 'public.guarded')) FROM guarded",
                "ALTER DATABASE app SET constraint_exclusion = on",
            )
            yield cluster


@pytest.fixture
def cluster(running):
    define_witness(running)
    yield running
    assert witnessed(running) <= {"app", "clerk", "reader"}


@pytest.fixture
def clerk(cluster):
    """Another owner, who cannot log in, with the table `notes`."""
    admin(
        cluster,
        "CREATE ROLE clerk",
        "CREATE TABLE notes AS SELECT 1 AS id",
        "ALTER TABLE notes OWNER TO clerk",
        "CREATE INDEX ON notes ((id + witness()))",
    )
    yield
    admin(cluster, "DROP OWNED BY clerk", "DROP ROLE clerk")


def proof_of(cluster):
    cluster.wait_until_archived()
    with reader_on(cluster, cluster.replicas[0]) as replica:
        caught_up(cluster, replica)
    return prove(cluster.config, cluster.replicas[0], state(cluster).newest_backup)


def reader_on(cluster, node):
    return closing(reader_for(cluster.config, node))


def whole(name, schema="public"):
    return Range(TableName("app", schema, name))


def caught_up(cluster, replica):
    with reader_on(cluster, cluster.primary) as primary:
        replica.reach(primary.position(is_strict=True), 60)
    return replica


def test_proofs_and_comparisons_read_every_kind_of_table_as_its_owner(cluster):
    """The proof comes first, so that a standby is the first to need the roles."""
    with pytest.raises(psycopg.errors.FeatureNotSupported, match="is not declared"):
        sql(cluster, "TABLE guarded")
    with reader_on(cluster, cluster.primary) as reader:  # A proof samples one of these databases.
        assert {each.name.database for each in reader.tables() if not each.is_system} == {"app"}
    proof = proof_of(cluster)
    assert proof.is_success, proof
    assert "not compared" not in proof.checks
    assert "could not" not in proof.checks
    assert "reader" in witnessed(cluster)

    define_witness(cluster, ON_STANDBY, "PERFORM set_config('extra_float_digits', '-5', false)")
    code, report = cli(cluster, "verify", "--json")
    assert (code, report["differences"], report["unchecked"]) == (0, [], [])
    assert report["table_count"] > len(KINDS)

    [identity] = sql(
        cluster, "SELECT ARRAY[oid, relfilenode] FROM pg_class WHERE relname = 'indexed'"
    )
    source = backup_adapter("postgresql").backup_source(cluster.config, cluster.primary)
    assert source.look_up([Fault(("app", *map(str, identity), "toast"), "", "")]) == [
        Presence.ABSENT
    ]


@high_rights.needs_root
def test_the_servers_certificate_opens_no_port_of_primacy(cluster):
    high_rights.check_servers_certificate(cluster)


@high_rights.needs_root
def test_a_proof_cannot_reach_the_live_server(cluster, monkeypatch):
    high_rights.check_proofs_user(cluster, "run/postgresql", "data/pgdata", monkeypatch)


def test_an_error_of_a_function_is_no_damage_of_a_node(cluster):
    define_witness(cluster, ON_STANDBY, "RAISE data_corrupted")
    code, report = cli(cluster, "verify", "--json")
    assert (code, report["differences"]) == (1, [])
    assert {each["result"] for each in report["nodes"].values()} == {"incomplete"}
    assert "app.public.indexed" in [each["table"] for each in report["unchecked"]]


@pytest.mark.parametrize(
    "action",
    [
        "RAISE index_corrupted",
        pytest.param("RAISE query_canceled", marks=pytest.mark.soak),
        pytest.param(
            "PERFORM set_config('exit_on_error', 'on', false); RAISE data_corrupted",
            marks=pytest.mark.soak,
        ),
    ],
)
def test_an_error_of_a_function_is_no_damage_of_a_backup(cluster, action):
    forged = "RAISE WARNING 'result = \"table_1_1_74_74\"'"
    define_witness(cluster, ON_RESTORED, f"{forged}; {action}")
    proof = proof_of(cluster)
    assert proof.is_success, proof
    assert "3 could not be checked" in proof.checks
    assert re.search(r"not compared: .*app\.public\.indexed", proof.checks)


def test_a_function_that_does_not_return_holds_up_no_comparison(cluster, monkeypatch):
    monkeypatch.setattr(table_query, "PLAN_WITHIN_S", 0.2)
    define_witness(cluster, "true", "PERFORM pg_sleep(60)")
    with reader_on(cluster, cluster.primary) as reader, pytest.raises(Withheld, match="planned"):
        reader.digest(whole("indexed"))


def test_a_table_is_not_read_as_its_owner_in_an_older_snapshot(cluster):
    admin(cluster, "CREATE TABLE given AS SELECT 1 AS id")
    with reader_on(cluster, cluster.replicas[0]) as reader:
        caught_up(cluster, reader).begin_at_position("app")
        before = reader.digest(whole("indexed"))
        admin(cluster, "ALTER TABLE given OWNER TO app")
        sql(cluster, "CREATE INDEX ON given ((id + witness()))", "UPDATE indexed SET id = id + 1")
        assert caught_up(cluster, reader).digest(whole("indexed")) == before
        with pytest.raises(Withheld, match="owner has changed"):
            reader.digest(whole("given"))
    sql(cluster, "DROP TABLE given")


@pytest.mark.parametrize(
    "replacement",
    [
        "CREATE VIEW s.t AS SELECT tid '(0,1)' AS ctid, 1 AS xmin, witness() AS id",
        "CREATE TABLE s.t (id int); CREATE INDEX ON s.t ((id + witness()))",
    ],
)
def test_nothing_can_take_the_place_of_a_superusers_table(cluster, monkeypatch, replacement):
    def run(*arguments):
        sql(cluster, "ALTER SCHEMA s RENAME TO former", "CREATE SCHEMA s", replacement)
        return original(*arguments)

    original = table_query.run
    monkeypatch.setattr(table_query, "run", run)
    admin(cluster, "CREATE SCHEMA s AUTHORIZATION app", "CREATE TABLE s.t (id int)")
    with reader_on(cluster, cluster.primary) as reader, pytest.raises(TableGone):
        reader.digest(whole("t", "s"))
    admin(cluster, "DROP SCHEMA s, former CASCADE")


@pytest.mark.usefixtures("clerk")
def test_a_table_is_left_out_rather_than_read_with_more_rights(cluster):
    with reader_on(cluster, cluster.primary) as reader:
        admin(cluster, "REVOKE CONNECT ON DATABASE app FROM PUBLIC")
        with pytest.raises(Withheld, match="permission denied for database"):
            reader.digest(whole("notes"))
        admin(cluster, "GRANT CONNECT ON DATABASE app TO PUBLIC")
        assert reader.digest(whole("notes")).rows == 1

        admin(
            cluster, "ALTER TABLE notes ENABLE ROW LEVEL SECURITY", "GRANT SELECT ON notes TO app"
        )
        with pytest.raises(Withheld, match=r"hidden rows of public\.notes"):
            reader.digest(whole("forced"))
        admin(cluster, "REVOKE SELECT ON notes FROM app")
        assert reader.digest(whole("forced")).rows == 2


@pytest.mark.usefixtures("clerk")
def test_readers_are_repaired_and_closed_to_others(cluster):
    def role():
        with reader_on(cluster, cluster.primary) as reader:
            reader.digest(whole("notes"))
        members = "SELECT pg_get_userbyid(member) FROM pg_auth_members"
        [name] = sql(cluster, f"{members} WHERE roleid = 'clerk'::regrole")
        return name

    name = role()
    admin(cluster, f'GRANT app TO "{name}"')
    assert sql(cluster, f"SELECT pg_has_role('{role()}', 'app', 'MEMBER')") == [False]
    with pytest.raises(psycopg.OperationalError, match="rejects connection"):
        query(cluster.url, "SELECT 1", user=name)
    with psycopg.connect(cluster.url) as connection:
        shard = Globals(lambda text: connection.execute(text).fetchall())
        assert READER_PREFIX not in str(shard.entries(shard.names, only_used=False))

    admin(cluster, "ALTER ROLE clerk RENAME TO former", "CREATE ROLE clerk")
    admin(cluster, "REASSIGN OWNED BY former TO clerk", "DROP ROLE former")
    assert role() == name


@pytest.mark.usefixtures("clerk")
def test_a_router_without_the_agents_role_queries_no_table_of_another_owner(cluster):
    def probe(name):
        [oid] = sql(cluster, f"SELECT '{name}'::regclass::oid")
        return sql(cluster, *has_rows(oid, name, is_superuser=False))

    admin(cluster, "GRANT SELECT ON notes TO app")
    assert probe("indexed") == [True]
    with pytest.raises(psycopg.errors.DivisionByZero):
        probe("notes")


def test_the_heartbeat_does_not_use_an_ordinary_roles_table(cluster):
    url = superuser_url(cluster, cluster.primary)
    query(
        url,
        """DROP SCHEMA primacy CASCADE; CREATE SCHEMA primacy AUTHORIZATION app; SET ROLE app;
        CREATE FUNCTION primacy.witness() RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
          RAISE LOG 'witness ran as <%>', current_user; RETURN true; END $$;
        CREATE TABLE primacy.heartbeat (
          id int PRIMARY KEY, number bigint NOT NULL CHECK (primacy.witness()));
        INSERT INTO primacy.heartbeat VALUES (1, 0);
        DO $$ BEGIN  -- Commit while a heartbeat waits for the old table.
          WHILE NOT EXISTS (SELECT FROM pg_locks WHERE NOT granted) LOOP
            ASSERT clock_timestamp() < now() + interval '20 s';
            PERFORM pg_sleep(0.002);
          END LOOP; END $$""",
    )
    until(lambda: "DROP SCHEMA primacy CASCADE" in findings(cluster))
    assert query(url, "SELECT number FROM primacy.heartbeat") == 0
    query(url, "DROP SCHEMA primacy CASCADE")
    until(lambda: query(url, "SELECT to_regclass('primacy.heartbeat')"))
    until(lambda: query(url, "SELECT max(number) FROM primacy.heartbeat"))


@pytest.mark.soak
def test_no_command_runs_a_function_with_high_rights(cluster, tmp_path):
    for line in high_rights.commands(cluster, tmp_path):
        assert witnessed(cluster) <= {"app", "clerk", "reader"}, line
