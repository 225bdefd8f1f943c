"""The first start creates the user of `primacy init`, and no later one changes it."""

import asyncio
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pymysql
import pytest
import tomlkit
from tests import servers
from tests.integration.mariadb.conftest import folder_for_all
from tests.polling import until
from tests.ports import free_range

from primacy.config import load
from primacy.config.sections import PORTS_PER_NODE
from primacy.deploy import tasks

pytestmark = [pytest.mark.integration, pytest.mark.servers]

PRIMACY = Path(sys.executable).with_name("primacy")
ENGINES = ["postgresql", "mariadb", "mysql"]
USER = "my_app-1"
PASSWORD = 'it\'s "a" \\ $ecret'


def init(directory, engine, *options):
    directory.mkdir(mode=0o755)
    line = [PRIMACY, "init", "--name", "shop", "--engine", engine, "--profile", "wan"]
    line += ["--node", "a=127.0.0.1", "--base-port", str(free_range(PORTS_PER_NODE)), *options]
    subprocess.run(line, cwd=directory, input=PASSWORD, text=True, check=True)
    path = directory / "primacy.toml"
    servers.directory(engine)
    if engine == "mysql":
        tree = tomlkit.parse(path.read_text())
        tree[engine] = {"server": servers.program(engine, "mysqld"), "user": "nobody"}
        path.write_text(tomlkit.dumps(tree))
    return path


@contextmanager
def running(path):
    """Yield a function that runs SQL as the administrator, once the node accepts writes."""
    options = ["--config", path]
    log = path.with_name("output")

    def is_open():
        assert agent.poll() is None, log.read_text()
        assert "action-failed" not in log.read_text()
        return "doors-open" in log.read_text()

    with (
        log.open("w") as output,
        subprocess.Popen([PRIMACY, "run", "--node", "a", *options], stderr=output) as agent,
    ):
        try:
            until(is_open, within_s=240)
            yield lambda statement: administer(load(path), statement)
        finally:
            subprocess.run([PRIMACY, "stop", "--node", "a", "--force", *options], check=False)
            agent.kill()


def administer(config, statement):
    socket = str(config.state_dir("a") / "run" / config.engine.admin_socket)
    if config.cluster.engine == "postgresql":
        port = config.node("a").database_port
        db = psycopg.connect(host=socket, port=port, user="postgres", autocommit=True)
        statement = statement.replace("`", '"').replace("IDENTIFIED BY", "PASSWORD")
    else:
        db = pymysql.connect(unix_socket=socket, user="root", autocommit=True)
    with db, db.cursor() as cursor:
        cursor.execute(statement)
        return list(cursor.fetchall()) if cursor.description else None


def refusal(path, password, user=USER):
    return asyncio.run(tasks.log_in(config=str(path), node="a", user=user, password=password))


def data_of(path, engine):
    return load(path).state_dir("a") / ("data/pgdata" if engine == "postgresql" else "data")


@pytest.mark.soak_on("mysql")
@pytest.mark.parametrize("engine", ENGINES)
def test_dropped_user_stays_dropped(engine):
    with folder_for_all() as root:
        path = init(root / "one", engine, "--user", USER, "--password-file", "/dev/stdin")
        with running(path) as sql:
            assert refusal(path, PASSWORD) == ""
            if engine == "postgresql":
                owned = "pg_database d JOIN pg_roles r ON r.oid = datdba AND NOT rolsuper"
                assert sql(f"SELECT least(d.oid, r.oid) >= 16384 FROM {owned}") == [(True,)]
            else:
                assert sql(f"SELECT Db FROM mysql.db WHERE User = '{USER}'") == [(r"my\_app-1",)]
            sql(f"DROP DATABASE `{USER}`")
            if engine == "postgresql":
                sql(f"DROP OWNED BY `{USER}`")
            sql(f"DROP USER `{USER}`")
        with running(path) as sql:
            sql(f"CREATE USER `{USER}`")  # Each fails if its object exists.
            sql(f"CREATE DATABASE `{USER}`")


@pytest.mark.soak
@pytest.mark.parametrize("engine", ENGINES)
def test_imported_data_keeps_a_changed_password_and_gets_a_missing_user(engine):
    with folder_for_all() as root:
        old = init(root / "old", engine, "--user", USER)
        with running(old) as sql:
            sql(f"ALTER USER `{USER}` IDENTIFIED BY 'changed'")
        for user, password in ((USER, "changed"), ("other", PASSWORD)):
            options = ("--user", user, "--password-file", "/dev/stdin")
            path = init(root / user, engine, *options, "--from", data_of(old, engine))
            with running(path):
                assert refusal(path, password, user) == ""
