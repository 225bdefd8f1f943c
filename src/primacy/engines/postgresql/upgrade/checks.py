"""Finds what blocks an upgrade, or would not survive it, besides what pg_upgrade itself checks.

`VersionCheck` reads what the running server uses, such as settings, extensions, collations and
views of the catalog. It then creates an empty cluster of the new version (`workspace.py`), and asks
that in single-user mode whether it has each of them. A *blocker* is a sentence with a remedy, which
stops the upgrade before it begins.

The *rehearsal* is a trial of the upgrade on the primary, which also measures its duration. The
*pause* is the time for which the real upgrade will stop writes.
"""

import re
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass, field

import msgspec

from primacy.engines.postgresql.collations import COLLATIONS
from primacy.engines.postgresql.config_file import overrides
from primacy.engines.postgresql.connection import peer_pool
from primacy.engines.postgresql.initial_settings import FILE_NAME, initial_settings
from primacy.engines.postgresql.notices import listed
from primacy.engines.postgresql.server import Server
from primacy.engines.postgresql.upgrade.rehearsal import rehearse
from primacy.engines.postgresql.upgrade.workspace import Workspace, note_install_user
from primacy.engines.seed import Report
from primacy.engines.upgrading import Assessment
from primacy.errors import Rejected
from primacy.runtime.files import free_bytes

KEEPS_SUBSCRIPTIONS_VERSION = 17
CATALOG_QUERY_S = 300.0
RESERVE_BYTES = 256 << 20
START_S = 2.0
PER_DATABASE_S = 0.7
PER_OBJECT_S = 0.003
"""The pause is estimated from these, which were measured on two cores."""

# In these queries, OIDs from 16384 on are those of users' objects, and a `datconnlimit` of -2 marks
# a database whose DROP was interrupted.
_CLUSTER = r"""
SELECT json_strip_nulls(json_build_object(
  'databases', (SELECT json_agg(datname) FROM pg_database WHERE datallowconn AND datconnlimit > -2),
  'tablespaces', (SELECT json_agg(spcname) FROM pg_tablespace WHERE oid >= 16384),
  'prepared', (SELECT json_agg(gid) FROM pg_prepared_xacts WHERE prepared < now() - interval '5s'),
  'subscriptions', (SELECT json_agg(subname) FROM pg_subscription),
  'slots', (SELECT json_object_agg(slot_name, slot_type) FROM pg_replication_slots
            WHERE slot_type = 'logical' OR NOT temporary AND slot_name NOT LIKE 'primacy\_%'),
  'defaults', (SELECT json_agg(DISTINCT split_part(item, '=', 1))
               FROM pg_db_role_setting, unnest(setconfig) item)))::text
"""
_DATABASE = f"""
{COLLATIONS}
SELECT json_strip_nulls(json_build_object(
  'extensions', (SELECT json_agg(extname) FROM pg_extension),
  'collations', (SELECT json_agg(c) FROM collations c WHERE is_used AND version IS NOT NULL),
  'catalog_views', (SELECT json_object_agg(oid::regclass, pg_get_viewdef(oid)) FROM (
    SELECT c.oid FROM pg_class c JOIN pg_rewrite r ON ev_class = c.oid AND rulename = '_RETURN'
    WHERE c.oid >= 16384 AND relpersistence <> 't' AND NOT EXISTS (
      SELECT FROM pg_depend WHERE (classid, objid) = (r.tableoid, r.oid)
      AND refobjid >= 16384 AND (refclassid, refobjid) <> (c.tableoid, c.oid))
    ORDER BY 1 LIMIT 1000) views),
  'function_settings', (SELECT json_agg(DISTINCT split_part(item, '=', 1))
                        FROM pg_proc, unnest(proconfig) item),
  'catalog_bytes', (SELECT sum(pg_total_relation_size(oid))::int8 FROM pg_class
                    WHERE oid < 16384 AND relkind = 'r' AND relname <> 'pg_largeobject'),
  'objects', (SELECT count(*) FROM pg_class WHERE oid >= 16384)
             + (SELECT count(*) FROM pg_largeobject_metadata) / 10))::text
"""
_PROVIDERS = {"c": "libc", "i": "icu", "b": "builtin"}


class _Cluster(msgspec.Struct, frozen=True):
    databases: list[str] = []
    tablespaces: list[str] = []
    prepared: list[str] = []
    subscriptions: list[str] = []
    slots: dict[str, str] = {}
    """The type of each slot that would be lost, by its name."""
    defaults: list[str] = []
    """The names of the settings that have a default for some role or database."""


class _Collation(msgspec.Struct, frozen=True):
    name: str
    provider: str
    locale: str
    version: str
    actual: str = ""
    """The version in the running server's library."""


class _Database(msgspec.Struct, frozen=True):
    catalog_bytes: int
    objects: int
    extensions: list[str] = []
    collations: list[_Collation] = []
    catalog_views: dict[str, str] = {}
    """The definitions of the views that use nothing but system objects."""
    function_settings: list[str] = []


@dataclass(slots=True)
class VersionCheck:
    """One assessment. Each check yields blockers."""

    server: Server
    workspace: Workspace
    databases: dict[str, _Database] = field(default_factory=dict)

    async def _read(self) -> _Cluster:
        server = self.server
        cluster = msgspec.json.decode(await server.sql.value(_CLUSTER), type=_Cluster)
        for name in cluster.databases:
            with peer_pool(server.settings, server.settings.node, name) as sql:
                text = await sql.value(_DATABASE, within_s=CATALOG_QUERY_S)
            self.databases[name] = msgspec.json.decode(text, type=_Database)
        return cluster

    async def minor(self) -> list[str]:
        """Return the blockers of a minor upgrade, which can only be collations.

        Programs from another source can bring another version of ICU or the C library.
        """
        await self._read()
        if not any(each.collations for each in self.databases.values()):
            return []
        await self.workspace.create()
        return [each async for each in self._of_collations(only_changed=True)]

    async def major(self, version: str, report: Report) -> Assessment:
        """Run all checks, including the primary's rehearsal, and estimate the pause."""
        cluster = await self._read()
        await note_install_user(self.server)
        await self.workspace.create()
        blockers = list(self._of_cluster(cluster))
        setting_blockers = [each async for each in self._of_settings(cluster)]
        blockers += setting_blockers
        blockers += [each async for each in self._of_databases()]
        blockers += [each async for each in self._of_collations(only_changed=False)]
        try:
            if not setting_blockers:  # Otherwise the new server would not start.
                await self.workspace.check()
        except Rejected as error:
            # `_of_cluster` reports those that are older than 5 s. Newer ones will soon end.
            if "prepared transactions" not in error.what:
                blockers.append(error.what)
        began_s = self.server.clock.now_s()
        if self.server.role.is_primary and not blockers:  # Only the primary runs pg_upgrade.
            blockers += await rehearse(self.server, self.workspace, cluster.databases, report)
        rehearsed_s = self.server.clock.now_s() - began_s
        objects = sum(each.objects for each in self.databases.values())
        estimate_s = PER_DATABASE_S * len(self.databases) + PER_OBJECT_S * objects
        return Assessment(
            version=version,
            blockers=blockers,
            warnings=[
                f"the replication slot {name} is not kept. Copy its standby again afterwards."
                for name, kind in cluster.slots.items()
                if kind == "physical"
            ],
            pause_s=START_S + max(rehearsed_s, estimate_s),
        )

    def _of_cluster(self, cluster: _Cluster) -> Iterable[str]:
        """Yield the blockers among the server's shared objects, and a lack of disk space."""
        if names := cluster.tablespaces:
            yield (
                f"tablespaces are not supported: {listed(names)}. Move their contents to"
                " pg_default, and drop them."
            )
        if names := cluster.prepared:
            yield (
                f"these transactions are prepared: {listed(names)}. End them with COMMIT PREPARED"
                " or ROLLBACK PREPARED."
            )
        if names := [name for name, kind in cluster.slots.items() if kind == "logical"]:
            yield (
                f"logical replication slots would be lost: {listed(names)}. Let their consumers"
                " catch up, drop the slots, and create them again afterwards."
            )
        if cluster.subscriptions and self.server.version < KEEPS_SUBSCRIPTIONS_VERSION:
            yield (
                f"subscriptions would lose their position: {listed(cluster.subscriptions)}. Drop"
                " them, and create them again afterwards."
            )
        if (wal := self.server.wal.directory).is_symlink():
            yield f"{wal} must not be a link. Rebuild the node with `primacy reinit`."
        needed = RESERVE_BYTES + 3 * sum(each.catalog_bytes for each in self.databases.values())
        if (free := free_bytes(self.server.layout.root)) < needed:
            yield f"{needed >> 20} MiB are needed, and {free >> 20} MiB are free. Free some space."

    async def _of_settings(self, cluster: _Cluster) -> AsyncIterator[str]:
        """Yield a blocker for each setting in use that the new version does not have."""
        settings = self.server.settings
        in_functions = [name for each in self.databases.values() for name in each.function_settings]
        places = {
            "Remove it from [postgresql.settings].": settings.parameters,
            "Remove it with ALTER SYSTEM RESET on each node.": overrides(settings.layout.pgdata),
            f"Remove it from {FILE_NAME} in each node's data directory.": initial_settings(
                settings.layout.pgdata
            ),
            "Remove it with ALTER ROLE or ALTER DATABASE ... RESET.": cluster.defaults,
            "Remove it with ALTER FUNCTION ... RESET.": in_functions,
        }
        names = sorted({name for each in places.values() for name in each if "." not in name})
        values = await self._ask(f"SELECT current_setting({_text(n)}, true) IS NULL" for n in names)
        removed = {name for name, value in zip(names, values, strict=True) if value != "f"}
        for remedy, used in places.items():
            for name in sorted(removed.intersection(used)):
                yield f"the new version has no setting {name}. {remedy}"

    async def _of_databases(self) -> AsyncIterator[str]:
        """Yield the extensions that the new version lacks, and the views that it cannot create."""
        names = sorted({name for each in self.databases.values() for name in each.extensions})
        query = "SELECT (SELECT count(*) FROM pg_available_extensions WHERE name = {})"
        counts = await self._ask(query.format(_text(name)) for name in names)
        for name in (name for name, count in zip(names, counts, strict=True) if count != "1"):
            yield f"the extension {name} is not installed for the new version. Install or drop it."
        for database, found in self.databases.items():
            views = found.catalog_views
            results = await self._ask(map(_create_view, views.values()))
            if names := [name for name, result in zip(views, results, strict=True) if not result]:
                yield (
                    f"these views in database {database} use parts of the catalog that the new"
                    f" version lacks: {listed(names)}. Drop them, and adapt them afterwards."
                )

    async def _of_collations(self, *, only_changed: bool) -> AsyncIterator[str]:
        """Yield the collations whose version in the new programs is not that of their indexes.

        With `only_changed`, a difference that the running server has too is left out.
        """
        used = [(name, each) for name, found in self.databases.items() for each in found.collations]
        versions = await self._ask(_collation_version(each) for _, each in used)
        for (database, each), version in zip(used, versions, strict=True):
            if version != each.version and not (only_changed and version == each.actual):
                change = f"version {version}" if version else "no version"
                yield (
                    f"indexes in database {database} are sorted by version {each.version} of the"
                    f" collation {each.name}, and the new programs have {change} of it. Use"
                    " programs built with the same library, or drop those indexes and create them"
                    " again afterwards."
                )

    async def _ask(self, queries: Iterable[str]) -> list[str]:
        """Return each query's value in the empty new cluster, or an empty string if it fails."""
        answers = []
        lines = [f"{each} AS answer{number}; ROLLBACK\n" for number, each in enumerate(queries)]
        for first in range(0, len(lines), 30):  # Only the end of a program's output is kept.
            script = "".join(f"BEGIN; {line}ROLLBACK\n" for line in lines[first : first + 30])
            arguments = ("--single", "-D", str(self.workspace.pgdata), "--log-min-messages=panic")
            answers.append(
                await self.workspace.run("postgres", *arguments, "postgres", script=script)
            )
        found = dict(re.findall(r'answer(\d+) = "(.*?)"', "".join(answers)))
        return [found.get(str(number), "") for number in range(len(lines))]


def _text(value: str) -> str:
    """Return a string constant on one line."""
    return "U&'" + "".join(f"\\+{ord(letter):06x}" for letter in value) + "'"


def _create_view(definition: str) -> str:
    """Return one line of SQL that tries to create a view, and selects 1 if that works."""
    return (
        f"SET LOCAL primacy.definition = {_text(definition)};"
        " DO $$ BEGIN EXECUTE 'CREATE VIEW probe AS ' || current_setting('primacy.definition');"
        " END $$; SELECT 1"
    )


def _collation_version(collation: _Collation) -> str:
    """Return one line of SQL that selects the collation's version in the new programs."""
    provider = _PROVIDERS.get(collation.provider, "libc")
    return (
        f"CREATE COLLATION probe (provider = {provider}, locale = {_text(collation.locale)});"
        " SELECT (SELECT collversion FROM pg_collation WHERE collname = 'probe')"
    )
