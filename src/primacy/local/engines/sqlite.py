"""Connections to a local SQLite cluster, which needs no login unless it has a users file.

This module is the `LocalEngine` of SQLite. `primacy up` takes from it the defaults of a new
cluster, the application's URL, and a check that the URL works.
"""

from contextlib import closing
from urllib.parse import urlsplit

from primacy.config import Config
from primacy.node.adapter import adapter_for
lazy from primacy.driver import connect

SETTINGS: dict[str, object] = {}


def url(config: Config, *, is_read: bool) -> str:
    """Return the URL for writes or reads, without a user name.

    The adapter lists all nodes before the path, where SQLAlchemy allows only one host and port. The
    others therefore move into an option: `primacy://a:1,b:2/db` becomes
    `primacy://a:1/db?hosts=b:2`.
    """
    parts = urlsplit(adapter_for(config).url(config, user="", is_read=is_read))
    first, _, others = parts.netloc.partition(",")
    query = "&".join(filter(None, (others and f"hosts={others}", parts.query)))
    return parts._replace(netloc=first, query=query).geturl()


def prepare(config: Config, _primary: str) -> None:
    """Check that the cluster answers a query. There is no user or database to create.

    With a users file, the check is skipped, since no password is known here.
    """
    if config.users_path is None:
        with closing(connect(url(config, is_read=False))) as connection:
            connection.execute("SELECT 1")
