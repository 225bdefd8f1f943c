"""The tables in which a site keeps its positions, row versions, rules and conflicts.

They are written in the same transaction as the application's rows and reach the site's replicas
through the log. What is cached here is read again after a rollback.

An *origin* is the number under which a site writes, a *stamp* is a write's logical time, and the
*positions* are the latest stamp applied from each origin. A row's versions are a list of
*instances* (see `rows.py`). A row from before linking has none stored, and counts as inserted at
stamp 0. docs/contributors/protocols/merge.md describes each table.

A *site* is one of several linked clusters. A column's *rule* says how concurrent values are merged,
and is by default last writer wins (`LWW`). A row is *withheld* if it is kept aside because it
cannot be stored in its table, as under a UNIQUE constraint. The *lineage* changes whenever the site
may have lost writes.
"""

from collections.abc import Callable, Iterator

import apsw
import msgspec

from primacy.engines.sqlite.storage.images import encode
from primacy.engines.sqlite.storage.merge import rules
from primacy.engines.sqlite.storage.merge.catalog import LinkedTable
from primacy.engines.sqlite.storage.merge.definitions import fold
from primacy.engines.sqlite.storage.merge.messages import ConflictRecord, Key, Packed, Values
from primacy.engines.sqlite.storage.merge.references import References
from primacy.engines.sqlite.storage.merge.rows import Instance
from primacy.engines.sqlite.storage.merge.stamps import Positions, origin_of
from primacy.engines.sqlite.storage.recorder import ChangeRecorder
from primacy.engines.sqlite.storage.schema import OWN, SITE

ORIGINS = f"{SITE}_origins"
VERSIONS = f"{SITE}_versions"
SETTINGS = f"{SITE}_settings"
RENAMES = f"{SITE}_renames"
CONFLICTS = f"{SITE}_conflicts"
WITHHELD = f"{SITE}_withheld"


TABLES = {
    ORIGINS: "(origin INTEGER PRIMARY KEY, site, stamp, last_key)",
    VERSIONS: "(tbl, key, part, data, PRIMARY KEY(tbl, key, part)) WITHOUT ROWID",
    SETTINGS: "(kind, name, col, value, stamp, PRIMARY KEY(kind, name, col)) WITHOUT ROWID",
    RENAMES: "(id INTEGER PRIMARY KEY, data)",
    CONFLICTS: "(id, part, tbl, data, PRIMARY KEY(id, part))",
    SITE: "(name, origin, lineage, baseline, conflicts, cleared)",
}

PART_BYTES = 1 << 20
"""Several versions of a value can exceed the size limit of a row, so they are stored in parts."""

_LOAD = f"SELECT data FROM {VERSIONS} WHERE tbl = +? AND key = +? ORDER BY part"
"""Without the plus signs, SQLite would compile this query again for each new parameter."""
_SAVE = f"INSERT INTO {VERSIONS} VALUES(?, ?, ?, ?) ON CONFLICT DO UPDATE SET data = excluded.data"
_FORGET = f"DELETE FROM {VERSIONS} WHERE tbl = ? AND key = ?"
_SAVE_CONFLICT = f"""INSERT INTO {CONFLICTS} VALUES(?1, ?2, ?3, ?4)
ON CONFLICT DO UPDATE SET tbl = ?3, data = ?4"""
_decode_instances = msgspec.msgpack.Decoder(list[Instance]).decode


class PastRename(Packed):
    """A rename or drop, kept for the messages that were written without knowing of it."""

    parent: str | None
    """The current name of a column's table. None if a table was renamed."""
    old: str
    new: str | None
    definition: str
    stamps: list[int]
    """A writer that has seen any of these no longer means this object by the old name."""
    is_contested: bool = False
    """Two sites chose different names. A third concurrent rename could not be ordered with them."""


class Metadata:
    """Access to the site's tables on the writer's connection.

    The connection's authorizer must be set to `Caller.OWN`, which marks statements as primacy's own
    and exempts them from the restrictions on clients.
    """

    def __init__(
        self,
        connection: apsw.Connection,
        recording: ChangeRecorder,
        wall_s: Callable[[], float],
    ) -> None:
        self.connection = connection
        self.recording = recording
        self.wall_s = wall_s
        self.execute = connection.cursor().execute
        self.name = ""
        self.origin = 0
        self.lineage = ""
        self.positions: Positions = {}
        # The name of the site that writes under each origin.
        self.sites: dict[int, str] = {}
        self.renames: list[PastRename] = []
        # By table and column. An empty column stands for the whole table.
        self.rules: dict[tuple[str, str], str] = {}
        self.withholding: set[str] = set()
        """The tables that may have withheld rows."""
        self._tables: dict[str, LinkedTable | None] = {}
        self._references: References | None = None

    def load(self) -> None:
        identity = self.execute(f"SELECT name, origin, lineage FROM {SITE}").get
        self.name, self.origin, self.lineage = identity
        origins = list(self.execute(f"SELECT origin, site, stamp FROM {ORIGINS}"))
        self.positions = {origin: stamp for origin, _, stamp in origins}
        self.sites = {origin: site for origin, site, _ in origins}
        renames = self.execute(f"SELECT data FROM {RENAMES} ORDER BY id")
        self.renames = [msgspec.msgpack.decode(data, type=PastRename) for (data,) in renames]
        self.load_rules()
        self.withholding.clear()
        name = ""
        # Find the distinct tables with one index lookup each.
        next_table = f"SELECT min(tbl) FROM {WITHHELD} WHERE tbl > +?"
        while self.has_withheld_table and (name := self.execute(next_table, (name,)).get):
            self.withholding.add(name)

    @property
    def has_withheld_table(self) -> bool:
        return WITHHELD in self.recording.schema.tables

    @property
    def references(self) -> References:
        if self._references is None:
            self._references = References(self.connection)
        return self._references

    def load_rules(self) -> None:
        rows = self.execute(f"SELECT name, col, value FROM {SETTINGS} WHERE kind = 'rule'")
        stored_rules = {(table, column): rule for table, column, rule in rows}
        if stored_rules != self.rules:
            self.rules = stored_rules
            self.forget_tables()

    def forget_tables(self) -> None:
        self._tables.clear()
        self._references = None

    def table(self, name: str) -> LinkedTable | None:
        """An application's table, by its name in any case."""
        if name not in self._tables:
            self._tables[name] = self._describe(fold(name))
        return self._tables[name]

    def _describe(self, name: str) -> LinkedTable | None:
        tables = self.recording.schema.tables.values()
        stored = next((each for each in tables if fold(each.name) == name), None)
        # `OWN` is the prefix of the names of primacy's internal tables.
        if stored is None or name.startswith(OWN):
            return None
        table = LinkedTable(self.connection, stored)
        for column in table.columns.values():
            rule = self.rules.get((name, column)) or self.rules.get((name, ""), rules.LWW)
            # A rule that does not fit the column's type is ignored, which leaves the default.
            fits_type = table.type_needed(column, rule) == ""
            if rule != rules.LWW and fits_type:
                table.rules[column] = rule
        return table

    def site_of(self, stamp: int) -> str:
        return self.sites.get(origin_of(stamp), "")

    def add_origin(self, origin: int, site: str) -> None:
        self.execute(f"INSERT INTO {ORIGINS} VALUES(?, ?, 0, 0)", (origin, site))
        self.sites[origin] = site

    def put_setting(self, kind: str, name: str, column: str, value: str, stamp: int) -> bool:
        """Store a setting unless a later one is there, and return whether it was stored."""
        self.execute(
            f"INSERT INTO {SETTINGS} VALUES(?1, ?2, ?3, ?4, ?5) "
            "ON CONFLICT DO UPDATE SET value = ?4, stamp = ?5 WHERE stamp <= ?5",
            (kind, name, column, value, stamp),
        )
        return bool(self.connection.changes())

    def save_renames(self) -> None:
        sql = f"INSERT INTO {RENAMES} VALUES(?1, ?2) ON CONFLICT DO UPDATE SET data = ?2"
        self.connection.executemany(sql, enumerate(map(encode, self.renames)))

    def take_instances(self, table: str, key: Key) -> list[Instance]:
        """Read an existing row's instances in order to change them.

        The caller must then call `save_instances` in the same transaction, even if nothing has
        changed. Instances that are stored in several parts are deleted here, because saving a
        shorter list would leave the last parts behind.
        """
        parts = list(self.execute(_LOAD, (table, encode(key))))
        if len(parts) == 1:
            return _decode_instances(parts[0][0])
        if not parts:
            return [Instance(0)]
        self.save_instances(table, key, [])
        return _decode_instances(b"".join(data for (data,) in parts))

    def read_instances(self, table: str, key: Key) -> list[Instance]:
        """Read an existing row's instances only to inspect them. Nothing has to be saved."""
        data = b"".join(data for (data,) in self.execute(_LOAD, (table, encode(key))))
        return _decode_instances(data) if data else [Instance(0)]

    def save_instances(self, table: str, key: Key, instances: list[Instance]) -> None:
        """Store a row's instances. An empty list removes all that is stored for the row.

        Any other list overwrites only as many parts as it needs. If the row may have stored
        instances, get them with `take_instances` first, and not with `read_instances`.
        """
        if not instances:
            self.execute(_FORGET, (table, encode(key)))
        elif len(data := encode(instances)) <= PART_BYTES:
            self.execute(_SAVE, (table, encode(key), 0, data))
        else:
            for part in _parts(data):
                self.execute(_SAVE, (table, encode(key), *part))

    def keys_of(self, table: str) -> Iterator[Key]:
        """The rows that have a state, which the caller may change meanwhile."""
        after = b""
        sql = f"SELECT min(key) FROM {VERSIONS} WHERE tbl = +? AND key > +?"
        while after := self.execute(sql, (table, after)).get:
            yield tuple(msgspec.msgpack.decode(after))

    def keep_conflict(self, record: ConflictRecord) -> None:
        """Store a new record, or replace the one that has its id."""
        if record.id:
            self.execute(f"DELETE FROM {CONFLICTS} WHERE id = ? AND part > 0", (record.id,))
        else:
            next_id = f"UPDATE {SITE} SET conflicts = conflicts + 1 RETURNING conflicts"
            record.id, record.time_s = self.execute(next_id).get, self.wall_s()
        for part, data in _parts(encode(record)):
            self.execute(_SAVE_CONFLICT, (record.id, part, fold(record.table), data))

    def keep_loss(self, table: str, key: Values, lost: Values, stamp: int, reason: str) -> None:
        """Record a write that a concurrent schema change has made void."""
        site = self.site_of(stamp)
        self.keep_conflict(
            ConflictRecord(
                kind="schema", table=table, key=key, losing_site=site, losing=lost, reason=reason
            )
        )

    def conflict(self, number: int) -> ConflictRecord:
        parts = self.execute(f"SELECT data FROM {CONFLICTS} WHERE id = ? ORDER BY part", (number,))
        return msgspec.msgpack.decode(b"".join(data for (data,) in parts), type=ConflictRecord)

    def delete_conflicts(self, where: str, number: int) -> int:
        """Delete the records that meet a condition with one parameter, and return their count."""
        self.execute(f"DELETE FROM {CONFLICTS} WHERE part > 0 AND {where}", (number,))
        self.execute(f"DELETE FROM {CONFLICTS} WHERE {where}", (number,))
        count = self.connection.changes()
        self.execute(f"UPDATE {SITE} SET cleared = cleared + ?", (count,))
        return count


def _parts(data: bytes) -> Iterator[tuple[int, bytes]]:
    return enumerate(data[at : at + PART_BYTES] for at in range(0, len(data), PART_BYTES))
