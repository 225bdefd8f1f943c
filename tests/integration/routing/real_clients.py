"""Connects a PostgreSQL or MySQL driver to a router's port."""

from urllib.parse import urlsplit

import psycopg
import pymysql

WITHIN_S = 300


def connect(url, port):
    if url.startswith("postgresql"):
        return psycopg.connect(url, port=port, autocommit=True, connect_timeout=WITHIN_S)
    parts = urlsplit(url)
    return pymysql.connect(
        host="127.0.0.1",
        port=port,
        user=parts.username,
        password=parts.password,
        database="app",
        autocommit=True,
        connect_timeout=WITHIN_S,
        ssl_disabled=True,
    )
