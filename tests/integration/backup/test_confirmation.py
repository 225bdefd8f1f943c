"""A restore in place on PostgreSQL names what it discards, although the log has no statements."""

import time

import psycopg
import pytest
from tests.integration.backup import clusters as in_place
from tests.integration.backup.clusters import run, sql, start
from tests.integration.backup.server_clusters import admin, superuser_session

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]
engine = in_place.engine
DISCARDED = {
    "CREATE ROLE clerk": "(changes to roles)",
    "GRANT SELECT ON orders TO clerk": "(changes to the definitions or privileges of tables)",
    "SELECT setval('numbers', 900)": "(changes to sequence numbers)",
    "SELECT lo_from_bytea(0, 'scan')": "(changes to large objects)",
    "CREATE FUNCTION one() RETURNS int RETURN 1": "(changes to functions)",
    "BEGIN; INSERT INTO orders VALUES (1); PREPARE TRANSACTION 'late'": "PREPARE TRANSACTION",
}


@pytest.mark.parametrize("engine", ["postgresql"], indirect=True)
def test_every_kind_of_change_and_a_latin1_table_are_named(engine, tmp_path):
    with start(tmp_path, engine, nodes=1) as cluster:
        admin(
            cluster,
            "CREATE DATABASE old ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0",
            "CREATE TABLE early (id int); CREATE TABLE orders (id int); CREATE SEQUENCE numbers",
            "CREATE TABLE wide AS SELECT md5(n::text) a, sha512(n::text::bytea) b"
            " FROM generate_series(1, 100) n, generate_series(1, 3)",
            "CREATE STATISTICS pairs ON a, b FROM wide",
            "BEGIN; INSERT INTO early VALUES (1); PREPARE TRANSACTION 'early'",
            "COMMENT ON TABLE orders IS 'the last commit before the target'",
        )
        with superuser_session(cluster) as session:
            login = {"dbname": "old", "client_encoding": "UTF8"}
            with psycopg.connect(session.info.dsn, **login) as old:
                old.execute('CREATE UNLOGGED TABLE "größe" (n int)')
        target = f"@{time.time()}"
        admin(cluster, "ANALYZE", *DISCARDED)  # Autovacuum can do the same at any moment.
        done = run(cluster, "restore", "--in-place", "--to-time", target, "--yes")
        texts = {each["text"] for each in done["discards"]["statements"]}
        assert texts == {*DISCARDED.values(), "INSERT INTO orders"}
        assert done["discards"]["transactions"] == len(DISCARDED)
        assert done["discards"]["emptied_tables"] == ['old.public."größe"']
        assert 'unlogged tables are empty: old.public."größe"' in done["warnings"]
        assert sql(cluster, "SELECT gid FROM pg_prepared_xacts") == ["early"]
