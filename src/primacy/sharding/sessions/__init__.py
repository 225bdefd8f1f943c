"""One interface to a shard for all engines. `base.py` defines it."""

from primacy.driver.exceptions import InterfaceError
from primacy.sharding.sessions.base import Branch, ShardSession
from primacy.sharding.sessions.errors import LockTimeout, StaleMap
from primacy.sharding.sessions.results import Result

__all__ = ["Branch", "LockTimeout", "Result", "ShardSession", "StaleMap", "open_session"]


def open_session(url: str, *, timeout_s: float = 30.0) -> ShardSession:
    """Return a session for a cluster's ordinary URL. It connects when it is first used.

    A statement waits for up to `timeout_s` for the cluster to have a primary.
    """
    scheme = url.partition("://")[0]
    try:
        if scheme == "primacy":
            from primacy.sharding.sessions.sqlite import SqliteSession

            return SqliteSession(url, timeout_s)
        if scheme in ("postgresql", "postgres"):
            from primacy.sharding.sessions.postgresql import PostgresSession

            return PostgresSession(url, timeout_s)
        if scheme in ("mysql", "mariadb"):
            from primacy.sharding.sessions.mysql import MySqlSession

            return MySqlSession(url, timeout_s)
    except ModuleNotFoundError as error:
        extra = "postgresql" if scheme == "postgres" else scheme
        raise InterfaceError(
            f"{error.name} is not installed", hint=f"Run: pip install 'primacy[{extra}]'"
        ) from error
    raise InterfaceError(
        "the shard's URL has an unknown scheme", hint="Use primacy://, postgresql:// or mysql://."
    )
