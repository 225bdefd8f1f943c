"""The first PostgreSQL user can skip triggers only on a shard, or by an administrator's grant."""

import os
import signal

import psycopg
import pytest
from tests import servers
from tests.polling import until

import primacy
from primacy.engines.postgresql.settings import AGENT_ROLE
from primacy.local.engines.postgresql import superuser
from primacy.runtime.processes import find_processes
from primacy.sharding.sessions import open_session

pytestmark = [pytest.mark.integration, pytest.mark.servers]

GRANT = "GRANT SET ON PARAMETER session_replication_role TO app, loader"
HOLDERS = (
    "SELECT array_agg(name) FROM unnest('{app,loader}'::text[]) name"
    " WHERE has_parameter_privilege(name, 'session_replication_role', 'SET')"
)
IS_MARKED = f"SELECT shobj_description('{AGENT_ROLE}'::regrole, 'pg_authid') IS NOT NULL"


@pytest.fixture(scope="module")
def cluster():
    servers.directory("postgresql")
    options = {"nodes": 1, "partitions": False, "settings": {"cluster": {"lease_ttl_s": 30}}}
    with primacy.local_cluster(engine="postgresql", **options) as started:
        yield started


def admin(cluster, sql):
    with superuser(cluster.config, "a") as connection:
        cursor = connection.execute(sql)
        return cursor.fetchone()[0] if cursor.description else None


def holders_after_upgrade(cluster):
    """Give the server the state that release 0.8.0 leaves, and start a new agent."""
    admin(cluster, f"{GRANT}; COMMENT ON ROLE {AGENT_ROLE} IS NULL")
    os.kill(cluster.processes.pids("a")["agent"], signal.SIGKILL)
    until(lambda: not cluster.processes.is_agent_alive("a"))
    cluster.start()
    until(lambda: admin(cluster, IS_MARKED))
    return admin(cluster, HOLDERS)


def test_only_the_old_grant_outside_shards_is_taken_back(cluster):
    with psycopg.connect(cluster.url) as db, pytest.raises(psycopg.errors.InsufficientPrivilege):
        db.execute("SET session_replication_role = replica")
    assert admin(cluster, IS_MARKED)  # So a grant on a new cluster is the administrator's.
    admin(cluster, "CREATE ROLE loader")
    admin(cluster, "CREATE DATABASE loader OWNER loader")
    assert holders_after_upgrade(cluster) == ["loader"]
    with open_session(cluster.url) as session:
        session.install()
    assert holders_after_upgrade(cluster) == ["app", "loader"]


def test_no_open_file_or_command_line_shows_a_secret(cluster):
    top = cluster.config.directory
    secrets = [(top / name).read_text().strip() for name in ("app.password", "primacy.secret")]
    assert find_processes(lambda line: any(each in " ".join(line) for each in secrets)) == []
    for path in top.rglob("*"):
        folders = [each for each in path.parents if each.is_relative_to(top)]
        if all(each.stat().st_mode & 0o001 for each in folders) and path.is_file():
            is_open = path.stat().st_mode & 0o004
            assert not (is_open and any(s.encode() in path.read_bytes() for s in secrets)), path
