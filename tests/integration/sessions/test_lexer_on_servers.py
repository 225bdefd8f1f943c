"""Each server reads random comments, strings and quoted names as the lexer does."""

import random
from contextlib import closing
from urllib.parse import urlsplit

import psycopg
import pymysql
import pytest
from pymysql.constants import CLIENT
from tests import awkward_sql
from tests.integration.sharding.clusters import patient_settings

import primacy
from primacy.sqlwire.lexer import syntax

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

MYSQL_MODES = {
    "SET sql_mode = ''": {},
    "SET sql_mode = 'NO_BACKSLASH_ESCAPES,ANSI_QUOTES'": {
        "backslash_escapes": False,
        "ansi_quotes": True,
    },
}
POSTGRESQL_MODES = {
    "SET standard_conforming_strings = on": {},
    "SET standard_conforming_strings = off": {"backslash_escapes": True},
}


def connect(cluster, engine):
    port = cluster.config.node(cluster.primary).database_port
    if engine == "postgresql":
        return psycopg.connect(cluster.url, port=port, autocommit=True, prepare_threshold=None)
    url = urlsplit(cluster.url)
    login = {"user": url.username, "password": url.password}
    return pymysql.connect(
        host=url.hostname, port=port, client_flag=CLIENT.MULTI_STATEMENTS, **login
    )


@pytest.mark.parametrize("engine", ["postgresql", "mariadb", "mysql"])
def test_server_agrees_with_the_lexer(engine):
    options = {"nodes": 1, "partitions": False, "settings": patient_settings(engine)}
    with primacy.local_cluster(engine=engine, **options) as c, closing(connect(c, engine)) as db:

        def run(sql):
            try:
                with db.cursor() as cursor:
                    cursor.execute(sql)
                    rows = [cursor.fetchone()]
                    while cursor.nextset():
                        rows.append(cursor.fetchone())
                return [each for each in rows if each is not None]
            except psycopg.Error, pymysql.Error:
                return None

        version = None
        if engine != "postgresql":
            major, minor, patch = map(int, run("SELECT @@version")[0][0].split("-")[0].split("."))
            version = 10_000 * major + 100 * minor + patch
        for setting, mode in (POSTGRESQL_MODES if version is None else MYSQL_MODES).items():
            db.cursor().execute(setting)
            dialect = syntax(engine, server_version=version, **mode)
            awkward_sql.check_against(run, dialect, random.Random(1), 15_000)
