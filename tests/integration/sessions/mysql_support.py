"""Clusters and connections for the tests of MySQL and MariaDB sessions."""

import getpass
from contextlib import contextmanager
from functools import cache
from types import SimpleNamespace
from unittest.mock import patch
from urllib.parse import urlsplit

import pymysql
from tests import servers
from tests.polling import until

import primacy

APP = "'app'@'127.%'"


@contextmanager
def mysql_cluster(server, *, tls=False, router=None, variables=None, witness=None, **options):
    """`server` is a name in scripts/servers."""
    engine = server.removesuffix("-newest")
    router = {"lag_max_s": 600.0, "hold_s": 60.0, "drain_s": 20.0} | (router or {})
    own = {"server": servers.program(server, f"{engine}d")} if server != "mariadb" else {}
    servers.directory(server)
    settings = {"cluster": {"lease_ttl_s": 20.0}, "router": router}
    settings[engine] = own | ({"settings": variables} if variables else {})
    settings |= {"nodes": {witness: {"database": False}}} if witness else {}
    settings |= options.pop("sections", {})
    options |= {"partitions": False, "tls": tls or None, "timeout_s": 240}
    with primacy.local_cluster(engine=engine, settings=settings, **options) as made:
        yield made


@cache
def ca_file(cluster):
    return (tls := cluster.config.admin_tls()) and tls.ca_file


def opened(cluster, url, **options):
    parts = urlsplit(url)
    login = {"user": parts.username, "password": parts.password, "database": "app"}
    login |= {"ssl": {"ca": ca_file(cluster)}} if ca_file(cluster) else {"ssl_disabled": True}
    login |= {"autocommit": True, "client_flag": pymysql.constants.CLIENT.MULTI_STATEMENTS}
    login |= {"host": parts.hostname, "port": parts.port, "read_timeout": 120}
    return pymysql.connect(**login | options)


def opened_with_collation(cluster, url, number, **options):
    """Choose the character sets only in the login, as drivers other than PyMySQL do."""
    charset = SimpleNamespace(id=number, encoding="utf8")
    with (
        patch.object(pymysql.connections, "charset_by_name", lambda _name: charset),
        patch.object(pymysql.Connection, "set_character_set"),
    ):
        return opened(cluster, url, **options)


def root_of(cluster, node=None, **options):
    socket = cluster.config.state_dir(node or cluster.primary) / "run" / "db.sock"
    login = {"user": getpass.getuser(), "autocommit": True, "ssl_disabled": True}
    return pymysql.connect(unix_socket=str(socket), **login | options)


def rows(connection, statement, *values):
    with connection.cursor() as cursor:
        cursor.execute(statement, values or None)
        return cursor.fetchall()


def as_root(cluster, *statements):
    with root_of(cluster) as connection:
        return [rows(connection, each) for each in statements][-1]


def server_of(connection):
    return rows(connection, "SELECT @@port")[0][0]


def in_empty_database(cluster, **options):
    as_root(
        cluster,
        "DROP DATABASE IF EXISTS hazards",
        "CREATE DATABASE hazards",
        f"GRANT ALL ON hazards.* TO {APP}",
        f"GRANT CREATE USER ON *.* TO {APP}",
    )
    return opened(cluster, cluster.url, database="hazards", **options)


def answer_on_all_nodes(cluster, question):
    """Return the primary's answer, once every replica has applied its log and gives the same."""
    token = as_root(
        cluster,
        "CREATE TABLE IF NOT EXISTS app.marks (n serial)",
        "INSERT INTO app.marks VALUES ()",
        "SELECT MAX(n) FROM app.marks",
    )
    answers = []
    for node in (cluster.primary, *cluster.replicas):
        with root_of(cluster, node) as server:
            until(lambda at=server: rows(at, "SHOW TABLES FROM app LIKE 'marks'"), "it has marks")
            until(lambda at=server: rows(at, "SELECT MAX(n) FROM app.marks") == token, "it applies")
            rows(server, "USE hazards")
            answers.append(rows(server, question))
    assert answers == answers[:1] * len(answers)
    return answers[0]
