"""The gate of an import stops every write to a table, and never leaves writers waiting."""

import psycopg
import pytest
from tests import servers
from tests.integration.importing.sources import plain_server

from primacy.engines.postgresql.programs import find_bin_dir
from primacy.errors import Conflict
from primacy.operations.importing import gate
from primacy.operations.importing.servers import connect_source, parse_source

pytestmark = [pytest.mark.integration, pytest.mark.servers]

WRITES = (
    "INSERT INTO events VALUES (DEFAULT, 0, 'parent')",
    "INSERT INTO events_1 VALUES ('partition', 1, 0)",
    "UPDATE hits SET n = n + 1",
    "DELETE FROM ranks WHERE false",
    "TRUNCATE audit",
    "WITH gone AS (DELETE FROM notes RETURNING id) SELECT count(*) FROM gone",
    "MERGE INTO hits USING ranks ON place = 1 WHEN MATCHED THEN UPDATE SET n = 0",
    "SET session_replication_role = replica; UPDATE hits SET n = 0",
    "COPY ranks FROM '/dev/null'",
)


@pytest.fixture(scope="module")
def source():
    servers.directory("postgresql")
    with plain_server(find_bin_dir()) as server:
        server.reset()
        server.provider("-c", "CREATE ROLE provider LOGIN SUPERUSER PASSWORD 'provider-secret'")
        yield server


@pytest.fixture
def owner(source):
    with connect_source(parse_source(source.url())) as connection:
        gate.install(connection, lambda _: None)
        yield connection


@pytest.mark.parametrize("write", WRITES)
def test_even_a_superuser_with_an_old_snapshot_is_refused(source, owner, write):
    with psycopg.connect(source.url("provider")) as writer:
        writer.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        gate.set_source(owner, is_closed=False)
        writer.execute(write)
        writer.rollback()
        writer.execute("SELECT count(*) FROM orders")
        with gate.paused(owner, 30):
            gate.set_source(owner, is_closed=True)
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
            writer.execute(write)


def test_the_source_ends_the_pause_of_a_frozen_command(source, owner):
    gate.set_source(owner, is_closed=False)
    with psycopg.connect(source.url("web"), autocommit=True) as writer:

        def write_in_a_pause():
            with gate.paused(owner, 1):
                writer.execute("UPDATE hits SET n = 7")

        with pytest.raises(Conflict, match="the source has ended it"):
            write_in_a_pause()
        assert writer.execute("SELECT n FROM hits").fetchall() == [(7,)]
