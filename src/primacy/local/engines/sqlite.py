"""Connections to a local SQLite cluster, which needs no login unless it has a users file."""

from contextlib import closing

from primacy.config import Config
from primacy.daemon.adapter import adapter_for

SETTINGS: dict[str, object] = {"sqlite": {"user": "auto"}}


def url(config: Config, *, is_read: bool) -> str:
    return adapter_for(config).url(config, user="", is_read=is_read)


def prepare(config: Config, _primary: str) -> None:
    from primacy.driver import connect

    if config.users_path is None:
        with closing(connect(url(config, is_read=False))) as connection:
            connection.execute("SELECT 1")


def shell(_config: Config) -> str:
    return "primacy sql"
