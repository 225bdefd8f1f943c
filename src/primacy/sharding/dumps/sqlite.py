"""The catalog of a SQLite shard, which is the text in `sqlite_schema`."""

from collections.abc import Sequence

from primacy.sharding.dumps.base import Dump, Entry

_OBJECTS = """
SELECT type, name, sql FROM sqlite_schema WHERE sql IS NOT NULL AND name NOT GLOB 'sqlite_*'
  AND tbl_name NOT GLOB '_primacy_*' AND name NOT GLOB '_primacy_*'
ORDER BY type <> 'table', rowid"""


class SqliteDump(Dump):
    def read(self) -> None:
        tables = self.session.query("PRAGMA table_list")
        # Shadow tables hold a virtual table's data, and are created and dropped with it.
        shadows = {row[1] for row in tables if row[2] == "shadow"}
        self._entries = [
            Entry(f"{kind} {name}", sql, [sql], kind=kind)
            for kind, name, sql in self.session.query(_OBJECTS)
            if name not in shadows
        ]

    def entries(self) -> list[Entry]:
        return self._entries

    def removal(self, entry: Entry) -> Sequence[str]:
        """Drop an index, a view or a trigger. A table is never dropped, since it may have rows."""
        name = self.session.quote(entry.label.partition(" ")[2])
        return () if entry.kind == "table" else [f"DROP {entry.kind.upper()} IF EXISTS {name}"]
