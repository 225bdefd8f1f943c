"""Chooses and opens the connection on which a table is read with the rights of its owner.

If no such connection can be had, the table is not read, and `Withheld` is raised.

Planning a query of a table can run its owner's functions, such as those in an index, and these must
not get a superuser's rights. A *reader* is a role that primacy creates in order to log in with one
owner's rights. A standby cannot create roles, so it has the primary do that and waits for them.
"""

from contextlib import suppress
from typing import NamedTuple

import psycopg

from primacy.engines.postgresql import readers
from primacy.engines.postgresql.connection import BlockingConnection
from primacy.errors import Unavailable
from primacy.verification.model import TableName, Withheld
from primacy.verification.postgresql import table_query
from primacy.verification.postgresql.session import OPTIONS, Session
from primacy.verification.waiting import attempts

ROLES_WITHIN_S = 5.0
"""How long a standby waits for the roles that it has created on the primary."""

OWNERSHIP = f"owner.oid::int8, {readers.READER}"
"""The outputs for an `Owner`, in a query that has `readers.OWNER`."""
_PRESENT_OWNER = f"SELECT {OWNERSHIP} FROM pg_class c JOIN {readers.OWNER} WHERE c.oid = %s::oid"


class Owner(NamedTuple):
    oid: int
    reader: str
    """The role to log in as, or an empty string if the owner is a superuser."""


class Owners:
    """Keeps the connection of the owner whose table was read last."""

    def __init__(self, access: readers.Access, session: Session) -> None:
        self._access = access
        self._session = session
        self._outside_snapshot = Session(access)
        # At most one connection, under its database and its reader's name.
        self._connections: dict[tuple[str, str], BlockingConnection] = {}

    @property
    def _current_session(self) -> Session:
        """A session outside any snapshot, which shows who owns a table now.

        The planner uses the newest indexes of a table, whichever owner a snapshot shows.
        """
        return self._outside_snapshot if self._session.has_snapshot else self._session

    def select(self, query: table_query.TableQuery, owner: Owner) -> list[tuple[str, ...]]:
        """Run a query on its table's owner's connection, and return the rows as text."""
        database = query.table.database

        def has_same_owner() -> bool:
            rows = self._current_session.rows(
                _PRESENT_OWNER, query.oid, database=database, is_frequent=True
            )
            return rows == [owner]

        if (key := (database, owner.reader)) not in self._connections:
            self._disconnect()
            self._connections[key] = self._connect(query.table, owner)
        try:
            return table_query.run(self._connections[key], query, has_same_owner)
        except BaseException:
            self._disconnect()
            raise

    def provide_roles(self, database: str) -> None:
        """Try to create the readers that a database needs, and to drop those without an owner."""
        session = self._current_session
        missing = session.rows(readers.MISSING, database=database)
        unusable = [name for (name,) in session.rows(readers.UNUSABLE)]
        if self._access.on_primary is None or not (missing or unusable):
            return
        with suppress(Unavailable):
            self._access.on_primary(readers.changes(missing, unusable))
            [(is_standby,)] = session.rows("SELECT pg_is_in_recovery()")
            for _ in attempts(ROLES_WITHIN_S if is_standby else 0):
                if not session.rows(readers.MISSING):
                    break

    def close(self) -> None:
        self._disconnect()
        self._outside_snapshot.close()

    def _connect(self, table: TableName, owner: Owner) -> BlockingConnection:
        if owner.reader:
            self._require_reader(table.database, owner)
        try:
            return self._access.connect(table.database, OPTIONS, owner.reader)
        except (psycopg.Error, OSError) as error:
            reason = " ".join(str(error).rpartition("FATAL:")[2].split())
            what = f"a login with its owner's rights was refused: {reason}"
            raise Withheld(what, hint="Let the owner connect to the database.") from error

    def _require_reader(self, database: str, owner: Owner) -> None:
        session = self._current_session
        if not session.rows(readers.IN_ORDER, owner.reader, database=database):
            self.provide_roles(database)
            if not session.rows(readers.IN_ORDER, owner.reader):
                what = f"the role {owner.reader}, with its owner's rights, could not be created"
                raise Withheld(what, hint="See the log of the primary's server.")
        # Such a reader ignores row security, so the owner's functions must not be able to reach
        # another table whose policies apply to the owner.
        if owner.reader.endswith(readers.BYPASSING):
            for (exposed,) in session.rows(readers.EXPOSED_TABLE, owner.oid):
                raise Withheld(
                    f"it forces row security, and a reader that bypasses this would show its owner"
                    f" the hidden rows of {exposed}",
                    hint="Give both tables one owner, or revoke the right to read that one.",
                )

    def _disconnect(self) -> None:
        while self._connections:
            self._connections.popitem()[1].close()
