"""Runs SQL on linked MariaDB sites."""

from urllib.parse import urlsplit

import pymysql


def session(site):
    url, tls = urlsplit(site.url), site.config.admin_tls()
    return pymysql.connect(
        host=url.hostname,
        port=url.port,
        user=url.username,
        password=url.password,
        database="app",
        ssl=tls and {"ca": tls.ca_file},
        autocommit=True,
    )


def run(site, sql):
    with session(site) as connection:
        cursor = connection.cursor()
        cursor.execute(sql)
        return [row[0] for row in cursor]


def script(site, text):
    for statement in text.split(";"):
        run(site, statement)


def root_session(site):
    socket = site.config.state_dir("a") / "run/db.sock"
    return pymysql.connect(unix_socket=str(socket), autocommit=True)


def values(site):
    return run(site, "SELECT v FROM t ORDER BY v")
