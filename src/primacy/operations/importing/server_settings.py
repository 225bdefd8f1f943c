"""Finds the source's server-wide settings that would give other query results in the cluster.

An import makes them settings of the copied database, where they reach no other one.
"""

from collections.abc import Iterator

from primacy.engines.postgresql.initial_settings import DECIDE_RESULTS
from primacy.operations.importing.servers import Connection

_SERVER_WIDE = ("default", "environment variable", "configuration file", "command line")
_OF_DATABASE = ("global", "database")
_OF_SOURCE = "SELECT name, setting, source FROM pg_catalog.pg_settings"
_OF_CLUSTER = """
SELECT lower(s.name), coalesce(f.setting, boot_val, '') FROM pg_settings s
LEFT JOIN pg_file_settings f ON lower(f.name) = lower(s.name) AND applied"""
"""It reads the files, because the session has settings of its own."""


def differing(source: Connection, admin: Connection) -> Iterator[tuple[str, str | None]]:
    """Yield each setting with its value, which is None if the login's own setting hides it."""
    of_cluster: dict[str, str] = dict(admin.execute(_OF_CLUSTER).fetchall())
    with source.transaction(force_rollback=True):
        source.execute("RESET ALL")
        found = source.execute(_OF_SOURCE).fetchall()
    for name, text, origin in sorted(found):
        if name.lower() not in DECIDE_RESULTS or origin in _OF_DATABASE:
            continue
        if origin not in _SERVER_WIDE:
            yield name, None
        elif _plain(name, text) != _plain(name, of_cluster.get(name.lower(), "")):
            yield name, text


def _plain(name: str, text: str) -> str:
    """The server shows the date style in upper case, whereas initdb writes it in lower case."""
    return text.lower() if name == "DateStyle" else text
