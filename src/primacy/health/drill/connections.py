"""Opens a DB-API connection in autocommit mode to a cluster of any engine."""

from pkgutil import resolve_name
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

lazy import psycopg
lazy import pymysql

from primacy.config.engines import DEFAULT_ENGINE, ENGINE_KEYS, engine_of_scheme
from primacy.net.keepalive import (
    libpq_keepalive,
)
from primacy.net.tunnels import routed_url
lazy from primacy.driver import connect

TIMEOUT_S = 30


def open_connection(url: str) -> Any:
    """Connect with the driver for the URL's scheme, using one of the functions below.

    An unknown scheme goes to primacy's own driver, which rejects it.
    """
    scheme, separator, _ = url.partition("://")
    engine = engine_of_scheme(scheme) if separator else None
    return resolve_name(ENGINE_KEYS[engine or DEFAULT_ENGINE].drill_connect)(routed_url(url))


def connect_postgresql(url: str) -> Any:
    options: dict[str, Any] = {"connect_timeout": TIMEOUT_S, **libpq_keepalive()}
    options.update(psycopg.conninfo.conninfo_to_dict(url))
    return psycopg.connect(autocommit=True, **options)


def connect_mysql(url: str) -> Any:
    parts = urlsplit(url)
    ca = dict(parse_qsl(parts.query)).get("ssl_ca")
    return pymysql.connect(
        host=parts.hostname,
        port=parts.port or 3307,  # The router's default read-write port.
        user=unquote(parts.username or ""),
        password=unquote(parts.password or ""),
        database=unquote(parts.path[1:]),
        ssl={"ca": ca} if ca else None,
        autocommit=True,
        read_timeout=TIMEOUT_S,
        write_timeout=TIMEOUT_S,
    )


def connect_sqlite(url: str) -> Any:
    return connect(url, autocommit=True)
