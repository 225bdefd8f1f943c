"""Reads the versions of the collations that a server's databases use.

An update of the C library or of ICU can change the order of text. An index that was built in the
old order then misses rows, without an error.
"""

from contextlib import suppress

from primacy.engines.postgresql.connection import peer_pool
from primacy.engines.postgresql.server import Server
from primacy.errors import Unavailable
from primacy.replication.records import Collation

DATABASES_PER_ROUND = 5
PUBLISHED_MAX = 8

COLLATIONS = """
WITH used AS (
  SELECT unnest(indcollation::oid[]) AS oid FROM pg_index WHERE indexrelid >= 16384
  UNION SELECT unnest(partcollation::oid[]) FROM pg_partitioned_table),
collations (name, provider, locale, version, actual, is_used) AS (
  SELECT collname::text, collprovider,
         coalesce(j ->> 'colllocale', j ->> 'colliculocale', j ->> 'collcollate'), collversion,
         CASE WHEN collversion IS NOT NULL THEN pg_collation_actual_version(oid) END, true
  FROM pg_collation c JOIN used USING (oid), to_json(c) j
  UNION ALL
  SELECT 'default', datlocprovider,
         coalesce(j ->> 'datlocale', j ->> 'daticulocale', datcollate), datcollversion,
         pg_database_collation_actual_version(oid), 100 IN (SELECT oid FROM used)
  FROM pg_database d, to_json(d) j
  WHERE datname = current_database())
"""
"""The database's default collation, and the others that its indexes and partitions use.

OIDs from 16384 on are those of users' objects, and 100 is the collation "default". The columns for
the locale differ between versions, so they are read through JSON.
"""
_VERSIONS = f"""{COLLATIONS}
SELECT json_agg(json_build_array(name, version, coalesce(actual, 'none')))
FROM collations WHERE version IS NOT NULL
"""
# A `datconnlimit` of -2 marks a database whose DROP was interrupted.
_DATABASES = """
SELECT ARRAY(SELECT datname::text FROM pg_database WHERE datallowconn AND datconnlimit > -2)
"""


class CollationWatch:
    """Visits the databases in turn, a few in each round."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._by_database: dict[str, list[Collation]] = {}
        self._pending: list[str] = []
        self.current: tuple[Collation, ...] = ()
        """A few collations for the node's status, beginning with those whose version changed."""

    async def refresh(self) -> None:
        """Read the next few databases, and update `current`."""
        settings = self._server.settings
        if not self._pending:
            self._pending = await self._server.sql.value(_DATABASES)
            self._by_database = {name: self._by_database.get(name, []) for name in self._pending}
        for name in self._pending[:DATABASES_PER_ROUND]:
            with suppress(Unavailable), peer_pool(settings, settings.node, name) as sql:
                rows = await sql.value(_VERSIONS) or ()
                self._by_database[name] = [Collation(name, *row) for row in rows]
        del self._pending[:DATABASES_PER_ROUND]
        collations = [each for used in self._by_database.values() for each in used]
        collations.sort(key=lambda each: (each.actual == each.recorded, each.database, each.name))
        self.current = tuple(collations[:PUBLISHED_MAX])
