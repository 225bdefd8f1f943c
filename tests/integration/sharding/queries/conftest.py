from contextlib import ExitStack
from urllib.parse import urlsplit

import pymysql
import pytest
from tests.integration.sharding.clusters import engines, patient_settings
from tests.integration.sharding.queries import dataset
from tests.integration.sharding.queries.harness import SHARDS, MemorySession, Pair

import primacy
from primacy.engines.mariadb.accounts import agent_user
from primacy.sharding.sessions import open_session


@pytest.fixture(scope="module", params=engines("sqlite", "postgresql", "mariadb"))
def pair(request):
    engine, names = request.param, [*SHARDS, "whole"]
    with ExitStack() as stack:
        if engine == "sqlite":
            sessions = {name: MemorySession() for name in names}
            observers = {}
        else:
            urls = _databases(stack, engine, names)
            sessions = {name: stack.enter_context(open_session(urls[name])) for name in names}
            observers = {name: stack.enter_context(open_session(urls[name])) for name in names}
            for name in SHARDS:
                sessions[name].install()
        made = Pair(engine, sessions, sessions.pop("whole"))
        made.observers = observers
        made.create(dataset.schema(engine), dataset.TABLES, dataset.KEYSPACES)
        dataset.fill(made)
        yield made


def _databases(stack, engine, names):
    settings = patient_settings(engine)
    cluster = stack.enter_context(
        primacy.local_cluster(engine=engine, nodes=1, settings=settings, partitions=False)
    )
    url = urlsplit(cluster.url)
    if engine != "postgresql":
        socket = cluster.config.state_dir(next(iter(cluster.config.nodes))) / "run" / "db.sock"
        with pymysql.connect(unix_socket=str(socket), user=agent_user()) as admin:
            for name in names:
                admin.query(f"GRANT ALL ON {name}.* TO '{url.username}'@'127.%'")
            for row in dataset.SUMMER_TIME_ROWS:
                admin.query(f"INSERT INTO mysql.{row}")
            admin.commit()
    with open_session(cluster.url) as session:
        for name in names:
            session.execute(f"CREATE DATABASE {name}")
    return {name: url._replace(path=name).geturl() for name in names}
