"""The roles through which primacy queries a table with no more rights than its owner has.

The server runs functions of a table's owner while it plans a query, and such a function could undo
a SET ROLE. Each ordinary owner therefore gets a login that is a member of it and has no password.
These are created when they are first needed, and dropped some time after their owner.

Such a login is a *reader*, and comparisons of data use it. If a table forces row security even on
its owner, it is read by a second reader with BYPASSRLS, so that all rows are compared.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Self

from primacy.engines.postgresql.connection import (
    BlockingConnection,
    Login,
    connect_blocking,
    find_primary,
    peer_pool,
    socket_login,
)
from primacy.engines.postgresql.settings import READER_PREFIX, READERS, PostgresSettings
from primacy.errors import Unavailable

OWNER = """
pg_authid owner ON owner.oid = CASE WHEN relowner <> 'pg_database_owner'::regrole THEN relowner
  ELSE (SELECT datdba FROM pg_database WHERE datname = current_database()) END"""
"""Joins `pg_class` with the role whose rights the functions of a table may have."""
_NAME = f"'{READER_PREFIX}' || left(md5(owner.rolname), 16)"
"""The SQL for the name of an owner's reader.

It does not depend on an OID, so it is still right after a dump has been loaded elsewhere.
"""
BYPASSING = "-bypassrls"
READER = f"""
CASE WHEN owner.rolsuper THEN ''
  WHEN relrowsecurity AND relforcerowsecurity THEN {_NAME} || '{BYPASSING}' ELSE {_NAME} END"""
"""The role that reads a table, or an empty string for a superuser."""

_USABLE = f"""
SELECT reader.rolname FROM pg_authid reader
  JOIN pg_auth_members ON member = reader.oid JOIN pg_authid owner ON owner.oid = roleid
WHERE reader.rolname = {_NAME} || CASE WHEN reader.rolbypassrls THEN '{BYPASSING}' ELSE '' END
  AND reader.rolcanlogin AND reader.rolinherit AND reader.rolconnlimit = -1 AND NOT (owner.rolsuper
    OR reader.rolsuper OR reader.rolcreaterole OR reader.rolcreatedb OR reader.rolreplication)
  AND ARRAY(SELECT m.roleid FROM pg_auth_members m
    WHERE m.member IN (reader.oid, to_regrole('"{READERS}"')) AND m.roleid <> owner.oid
  ) = ARRAY[to_regrole('"{READERS}"')::oid]"""
"""The readers that can log in, and have the rights of their owner and no others."""
IN_ORDER = f"{_USABLE} AND reader.rolname = %s"
"""Returns a row if the reader with the given name is usable."""
MISSING = f"""
SELECT * FROM (SELECT DISTINCT {READER} AS name, owner.oid::int8 FROM pg_class JOIN {OWNER}
  WHERE relkind IN ('r', 'm') AND relpersistence = 'p' AND NOT owner.rolsuper) AS needed
WHERE name NOT IN ({_USABLE})"""
"""The readers that the current database needs and lacks, each with its owner."""
UNUSABLE = f"""
SELECT rolname FROM pg_authid WHERE rolname ~ '^{READER_PREFIX}[0-9a-f]{{16}}({BYPASSING})?$'
  AND rolname NOT IN ({_USABLE})"""
"""The readers that must be dropped, because their owner is gone or their rights have changed."""
EXPOSED_TABLE = """
SELECT c.oid::regclass::text FROM pg_class c, pg_authid owner
WHERE owner.oid = %s::oid AND NOT owner.rolbypassrls
  AND relrowsecurity AND NOT pg_has_role(owner.oid, relowner, 'USAGE')
  AND has_schema_privilege(owner.oid, relnamespace, 'USAGE')
  AND has_any_column_privilege(owner.oid, c.oid, 'SELECT') LIMIT 1"""
"""A table of which a reader with BYPASSRLS would see rows that its owner may not see."""


@dataclass(frozen=True, slots=True)
class Access:
    """The way to one server. Its calls block."""

    login: Login
    version: Callable[[], int]
    on_primary: Callable[[Sequence[str]], None] | None = None
    """Runs each statement on the server's primary. A restored copy has none."""

    @classmethod
    def of_node(cls, settings: PostgresSettings) -> Self:
        return cls(
            partial(socket_login, settings),
            lambda: settings.layout.version,
            lambda statements: asyncio.run(_on_primary(settings, statements)),
        )

    def connect(self, database: str, options: str, role: str = "") -> BlockingConnection:
        """Log in as `role` or else as a superuser, to any database if its name is empty."""
        with self.login() as login:
            return connect_blocking(
                login, self.version(), database=database, role=role, options=options
            )


def changes(missing: Sequence[tuple[str, int]], unusable: Sequence[str]) -> list[str]:
    """Return the statements for the rows of `MISSING` and `UNUSABLE`. They can be repeated."""
    created = [_creation(*each) for each in missing]
    return [*(f'DROP ROLE IF EXISTS "{name}"' for name in unusable), *created]


def _creation(name: str, owner: int) -> str:
    bypass = "BYPASSRLS" if name.endswith(BYPASSING) else ""
    return f"""DO $$ BEGIN
      IF to_regrole('"{READERS}"') IS NULL THEN CREATE ROLE "{READERS}"; END IF;
      IF to_regrole('"{name}"') IS NULL THEN
        EXECUTE 'CREATE ROLE "{name}" LOGIN {bypass} IN ROLE "{READERS}", ' || {owner:d}::regrole;
      END IF; END $$"""


async def _on_primary(settings: PostgresSettings, statements: Sequence[str]) -> None:
    with peer_pool(settings, await find_primary(settings)) as sql:
        for statement in statements:
            with suppress(Unavailable):  # One owner must not keep the others from being read.
                await sql.value(statement)
