"""Does on a cluster what a program means to do with its database file, or refuses it.

The hooks in `__init__.py` call this when the program opens, copies, deletes or replaces a
redirected path. An empty cluster counts as a file that does not exist yet. What is really at the
path is a *placeholder*, a small file without the data (`placeholder.py`).
"""

import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

from primacy.driver.bases import made_by, on_cluster
from primacy.driver.connection import Connection, ConnectionAsSqlite3
from primacy.driver.exceptions import NOT_APPLIED, NotSupportedError, StatementRefused
from primacy.driver.redirected_file import Database
from primacy.driver.target import Target, target_of
from primacy.integrations.redirection import placeholder
from primacy.integrations.redirection.file_access import Use

_PATH_OPTIONS = ("tls_ca", "tls_cert", "tls_key", "local")
_HAS_CONTENT = """SELECT user_version OR application_id
    OR EXISTS (SELECT 1 FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*')
    FROM pragma_user_version, pragma_application_id"""
_TO_COPY = "To copy the database, use shutil.copy(), VACUUM INTO, backup() or `primacy export`."
_TO_REPLACE = "To start afresh, drop the tables. To return to a backup, use `primacy restore`."


def is_empty(target: Target) -> bool:
    """Whether the cluster's database has no more in it than a file that does not exist."""
    # Ask the server, since a local copy could be out of date.
    with closing(Connection(replace(target, local=""))) as connection:
        return not connection.execute(_HAS_CONTENT).fetchone()[0]


class ClusterFile:
    """A redirected path and its cluster."""

    def __init__(self, path: str, url: str, directory: str) -> None:
        """Relative paths in the URL's options are taken from `directory`."""
        # As in a local SQLite file, foreign keys are off unless the URL says otherwise.
        defaults = {} if "foreign_keys=" in url.partition("?")[2] else {"foreign_keys": "off"}
        target = target_of(url, **defaults)
        files: dict[str, Any] = {
            name: str(Path(directory, file))
            for name in _PATH_OPTIONS
            if (file := getattr(target, name))
        }
        self._target = replace(target, **files)
        self._path = Path(path)

    def connect(self, options: dict[str, Any], instance: Any, *, is_read_only: bool) -> Any:
        """Return a new connection, or turn `instance` into one unless it is None."""
        database = Database(
            self._target,
            str(self._path),
            is_redirected=True,
            is_read_only=is_read_only,
            vacuum_into=self.vacuum_into,
        )
        factory = options.pop("factory", ConnectionAsSqlite3)
        if instance is None:
            return made_by(factory, ConnectionAsSqlite3, database, options)
        # Give the instance a class that derives from both its own and the driver's.
        instance.__class__ = on_cluster(type(instance), ConnectionAsSqlite3)
        Connection.__init__(instance, database, **options)
        return instance

    def ensure_placeholder(self, *, may_create: bool) -> None:
        """Write the placeholder where SQLite would create the file, and fail where SQLite would."""
        if placeholder.is_present(self._path):
            return
        if (local := placeholder.local_data(self._path)) is not None:
            raise _cannot_open(
                f"{local} was written outside the redirection, so the cluster lacks its data",
                placeholder.MOVE_AWAY,
            )
        if not (may_create or self._path.exists()) and is_empty(self._target):
            raise _cannot_open()
        try:
            placeholder.write(self._path)
        except OSError as error:
            raise _cannot_open() from error

    def is_missing(self) -> bool:
        """Whether the program should find no database: the path is absent and the cluster empty."""
        return not self._path.exists() and is_empty(self._target)

    def check(self, use: Use) -> None:
        """Refuse a use of the path as a file, if the cluster has data or the use would read some.

        The error is no `OSError`, which programs take to mean that there is no database yet.
        """
        reads_content = (
            use in ("read", "moved") and self._path.exists() and self._path.stat().st_size
        )
        if reads_content or not is_empty(self._target):
            raise NotSupportedError(
                f"{self._path} is redirected to a cluster, so it cannot be {use} as a file",
                hint=_TO_COPY if use in ("read", "moved") else _TO_REPLACE,
            )

    def vacuum_into(self, name: object, token: str = "") -> None:
        """Write a snapshot that includes the transaction `token` into a new or empty file."""
        if isinstance(name, str) and Path(name).resolve() == self._path:
            raise StatementRefused("output file already exists", hint="Choose another path.")
        with closing(Connection(self._target)) as connection:
            connection.token = token
            with connection._local_copy() as copy:  # noqa: SLF001 - subclasses share its names.
                copy.execute("VACUUM INTO ?", (name,))


def _cannot_open(
    what: str = "unable to open database file", hint: str = NOT_APPLIED
) -> StatementRefused:
    return StatementRefused(what, hint=hint, code=sqlite3.SQLITE_CANTOPEN, name="SQLITE_CANTOPEN")
