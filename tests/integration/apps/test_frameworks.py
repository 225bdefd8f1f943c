"""SQLAlchemy, Alembic and Django on a real cluster."""

import asyncio
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
import sqlalchemy as sa
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker
from tests.integration.apps.support import EXAMPLES, lost_commit, pipeline
from tests.integration.security.support import cli
from tests.polling import until

import primacy
from primacy.integrations.sqlalchemy import transactional
from primacy.local.processes import processes_under

pytestmark = pytest.mark.integration

T = sa.table("t", sa.column("v"))


@pytest.fixture
def engine(cluster):
    engine = sa.create_engine(
        cluster.url + "&time_limit_s=90", connect_args={"check_same_thread": False}
    )
    yield engine
    engine.dispose()


def test_a_batch_migration_keeps_child_rows(engine, db):
    db.executescript("""
        CREATE TABLE parent (id INTEGER PRIMARY KEY, name TEXT);
        CREATE TABLE child (parent INTEGER REFERENCES parent (id) ON DELETE CASCADE);
        INSERT INTO parent VALUES (1, 'a'); INSERT INTO child VALUES (1);
    """)
    with engine.begin() as connection:
        assert connection.exec_driver_sql("PRAGMA time_limit_s").scalar() == 90
        operations = Operations(MigrationContext.configure(connection))
        with operations.batch_alter_table("parent") as batch:
            batch.alter_column("name", nullable=False)
    metadata = sa.MetaData()
    metadata.reflect(engine)
    assert not metadata.tables["parent"].c.name.nullable
    assert not [name for name in metadata.tables if name.startswith("_")]
    assert db.execute("SELECT * FROM child").fetchall() == [(1,)]


def test_a_released_savepoint_is_rolled_back_with_its_transaction(engine, db):
    with engine.connect() as connection, connection.begin_nested():
        connection.execute(T.insert().values(v=1))
    assert db.execute("SELECT * FROM t").fetchall() == []


@pytest.mark.parametrize("applied", [True, False])
def test_transactional_commits_once(cluster, engine, db, applied):
    async def insert(unit, value):
        await unit.execute(T.insert().values(v=value))

    async def main():
        engine = create_async_engine(cluster.url + "&foreign_keys=on", pool_pre_ping=True)
        for source in (engine, async_sessionmaker(engine)):
            with lost_commit(applied=applied):
                await transactional(source)(insert)(2)
        async with engine.connect() as connection:
            assert await connection.scalar(sa.text("PRAGMA foreign_keys")) == 1
            rows = [v async for (v,) in await connection.stream(T.select())]
        await engine.dispose()
        return rows

    for source in (engine, sessionmaker(engine)):
        with lost_commit(applied=applied):
            transactional(source)(lambda unit: unit.execute(T.insert().values(v=1)))()
    assert asyncio.run(main()) == [1, 1, 2, 2]


@pytest.mark.soak  # On a busy machine a transaction can outlast the grace period.
def test_a_switchover_causes_no_error_for_short_transactions(cluster, engine, db):
    def pooled():
        with engine.begin() as connection:
            connection.execute(T.insert().values(v=1))
            time.sleep(0.02)

    def repeat(write):
        count = 0
        while not switchovers.done():
            write()
            count += 1
        return count

    def over_http():
        status, body = pipeline(url, "INSERT INTO t VALUES (2)")
        assert (status, body["results"][0]["type"]) == (200, "ok"), body

    url = cluster.http_url
    over_http()
    with ThreadPoolExecutor(4) as pool:
        switchovers = pool.submit(lambda: [cluster.switchover() for _ in range(2)])
        written = sum(pool.map(repeat, [pooled, pooled, over_http]))
    assert len(set(switchovers.result())) == 2
    assert db.execute("SELECT count(*) FROM t").fetchone() == (written + 1,)


@pytest.mark.parametrize("workers", ["1", pytest.param("2", marks=pytest.mark.release)])
def test_django_test_runner(workers):
    """The configured URL has no host, so the runner must not use it."""
    labels = ["guestbook", "tests.integration.apps.django_cases"]
    done = subprocess.run(
        [sys.executable, "manage.py", "test", "--parallel", workers, *labels],
        cwd=EXAMPLES / "django",
        env=os.environ | {"DATABASE_URL": "primacy://", "PYTHONPATH": str(EXAMPLES.parent)},
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "Ran 11 tests" in done.stderr


@pytest.mark.soak
def test_a_paused_transaction_leaves_the_cluster_healthy():
    settings = {"cluster": {"lease_ttl_s": 30}}
    with primacy.local_cluster(partitions=False, settings=settings) as cluster:
        with closing(primacy.connect(cluster.url)) as connection, connection:
            connection.execute("CREATE TABLE t (v)")
            connection.execute("INSERT INTO t VALUES (1)")
            time.sleep(12)
            status = cli(cluster, "status")
        assert [each["is_problem"] for each in status["findings"] if "long" in each["message"]] == [
            False
        ]


DATABASE_URL = """
import dj_database_url, django.conf, django.db, environ
databases = {"default": environ.Env().db()}
import primacy.integrations.django
databases["other"] = dj_database_url.config(conn_max_age=60, conn_health_checks=True)
django.conf.settings.configure(DATABASES=databases)
for name in databases:
    with django.db.connections[name].cursor() as cursor:
        print(cursor.execute("PRAGMA foreign_keys").fetchone())
"""


def test_database_url(cluster):
    env = os.environ | {"DATABASE_URL": cluster.url + "&foreign_keys=false&timeout_s=20"}
    output = subprocess.check_output([sys.executable, "-c", DATABASE_URL], env=env, timeout=100)
    assert output.split() == [b"(0,)", b"(0,)"]


def test_django_turns_foreign_keys_on_itself_as_on_a_file(cluster):
    program = DATABASE_URL + "print(django.db.connection.connection.session_state.pragmas)"
    env = os.environ | {"DATABASE_URL": cluster.url}
    output = subprocess.check_output([sys.executable, "-c", program], env=env, timeout=100)
    assert b"'foreign_keys': 1" in output


@pytest.mark.soak
def test_a_temporary_cluster_stops_when_its_owner_is_killed():
    program = (
        "import os, primacy\nwith primacy.local_cluster(nodes=1) as cluster:"
        " print(cluster.directory, flush=True); os.kill(os.getpid(), 15)"
    )
    with subprocess.Popen(
        [sys.executable, "-c", program], stdout=subprocess.PIPE, text=True
    ) as owner:
        directory = Path(owner.stdout.readline().strip())
    assert directory.name.startswith("primacy-")
    until(lambda: not directory.exists())
    assert processes_under(directory) == []
