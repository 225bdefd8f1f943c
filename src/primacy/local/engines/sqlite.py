"""Connections to a local SQLite cluster, which needs no login unless it has a users file."""

from contextlib import closing
from urllib.parse import urlsplit

from primacy.config import Config
from primacy.node.adapter import adapter_for

SETTINGS: dict[str, object] = {"sqlite": {"user": "auto"}}


def url(config: Config, *, is_read: bool) -> str:
    """Lists further nodes in the `hosts` option, because SQLAlchemy allows only one port."""
    parts = urlsplit(adapter_for(config).url(config, user="", is_read=is_read))
    first, _, others = parts.netloc.partition(",")
    query = "&".join(filter(None, (others and f"hosts={others}", parts.query)))
    return parts._replace(netloc=first, query=query).geturl()


def prepare(config: Config, _primary: str) -> None:
    from primacy.driver import connect

    if config.users_path is None:
        with closing(connect(url(config, is_read=False))) as connection:
            connection.execute("SELECT 1")


def shell(_config: Config) -> str:
    return "primacy sql"
