"""Routines, triggers, views, policies, session state and DDL behave as on one plain database.

Each scenario is drawn from its own seed, and a failure prints its statements. To repeat some, set
SCENARIOS to their seeds, as in `SCENARIOS=17,203 pytest -k "postgresql and many"`.
"""

import os
import sqlite3
from contextlib import closing, contextmanager
from functools import partial
from urllib.parse import urlsplit

import psycopg
import pymysql
import pytest
from tests.integration.sharding.clusters import engines, patient_settings
from tests.integration.sharding.differential.commands import (
    assert_mostly_accepted,
    check,
    command,
    connect,
)
from tests.integration.sharding.differential.comparison import (
    Comparison,
    Databases,
    execute,
)
from tests.integration.sharding.differential.script import (
    DECLARATIONS,
    Command,
    tables,
)

import primacy
from primacy.engines.mariadb.accounts import agent_user
from primacy.local.shards import local_shards

pytestmark = pytest.mark.integration
FIRST_SEEDS = 8
"""On MariaDB and MySQL, the first trigger is one that must be refused, so a second one follows."""


@pytest.fixture(scope="module", params=engines("postgresql"))
def comparison(request, tmp_path_factory):
    with (
        databases(request.param, tmp_path_factory.mktemp("plain")) as found,
        Comparison(found) as made,
    ):
        for table, declaration in DECLARATIONS.items():
            if declaration:
                made.run(Command(f"table {table} {declaration}"))
        made.force(tables())
        yield made


@contextmanager
def databases(engine, folder):
    settings = patient_settings(engine)
    with local_shards(2, engine=engine, nodes=1, settings=settings, partitions=False) as group:
        yield Databases(
            engine,
            partial(primacy.connect, group.url, autocommit=True),
            plain_database(engine, group.first, folder),
            [partial(connect, engine, each.url) for each in group.members.values()],
            partial(command, group.url),
            (primacy.Error, psycopg.Error, pymysql.Error, sqlite3.Error),
        )


def plain_database(engine, cluster, folder):
    """Create an empty database beside the first shard, and return how to connect to it."""
    if engine == "sqlite":
        return partial(connect_to_file, folder / "plain.db")
    url = urlsplit(cluster.url)
    if engine != "postgresql":
        socket = cluster.config.state_dir(next(iter(cluster.config.nodes))) / "run" / "db.sock"
        with pymysql.connect(unix_socket=str(socket), user=agent_user()) as admin:
            admin.query(f"GRANT ALL ON plain.* TO '{url.username}'@'127.%'")
    with closing(connect(engine, cluster.url)) as connection:
        execute(connection, "CREATE DATABASE plain")
    return partial(connect, engine, url._replace(path="plain").geturl())


def connect_to_file(path):
    connection = sqlite3.connect(path, isolation_level=None)
    connection.execute("PRAGMA journal_mode = WAL")
    connection.execute("PRAGMA synchronous = OFF")
    connection.execute("PRAGMA foreign_keys = ON")  # As it is by default in a cluster.
    return connection


def test_one_scenario_of_each_area(comparison):
    assert_mostly_accepted(check(comparison, range(FIRST_SEEDS)))


@pytest.mark.soak
@pytest.mark.parametrize("first", range(0, 400, 100))
def test_many_scenarios(comparison, first):
    seeds = range(max(first, FIRST_SEEDS), first + 100)
    if chosen := os.environ.get("SCENARIOS"):
        check(comparison, [each for each in map(int, chosen.split(",")) if each in seeds])
    else:
        assert_mostly_accepted(check(comparison, seeds))
