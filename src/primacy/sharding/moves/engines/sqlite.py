"""Moving rows on SQLite. `base.py` describes the methods.

Changes come from the change feed, so no triggers are needed. `time_limit_s` and `skip_triggers` are
pragmas of primacy's server.
"""

import re
from collections.abc import Sequence

from primacy.sharding.map.model import Table
from primacy.sharding.moves.engines.base import (
    IDLE_LIMIT_S,
    MOVE_PREFIX,
    Row,
    ShardRows,
    column,
    unmovable,
)
from primacy.sharding.query.catalog import Catalog

_VIRTUAL_COLUMN = 2
"""The last field of `PRAGMA table_xinfo` for a generated column that is not stored."""
_SHORT_LIMIT = f"PRAGMA time_limit_s = {IDLE_LIMIT_S}"
_LONG_LIMIT = "PRAGMA time_limit_s = 600"
"""The limit for queries that may read a whole table.

Transactions keep the short one, or a frozen mover would hold the write lock that long.
"""


class SqliteRows(ShardRows):
    _settings = ("PRAGMA foreign_keys = OFF", _SHORT_LIMIT)
    _random = "(random() & 0xffffffff) / 4294967296.0"
    _size = (
        "SELECT (page_count - freelist_count) * page_size"
        " FROM pragma_page_count, pragma_freelist_count, pragma_page_size"
    )
    _insert = "INSERT OR ABORT"
    _insert_new = "INSERT OR IGNORE INTO {} {}"

    def quote(self, name: str) -> str:
        return self.session.quote(name)

    def _long_query(self, sql: str, values: Row = ()) -> list[Row]:
        try:
            self.session.query(_LONG_LIMIT)
            return self.session.query(sql, values)
        finally:
            self.session.is_configured = False  # The next statement restores the settings.

    def bypass_checks(self, catalog: Catalog, tables: Sequence[Table]) -> None:
        for table in tables:
            columns = self.session.query(f"PRAGMA table_xinfo({self.name(table)})")
            is_virtual = re.match("CREATE VIRTUAL", catalog.definitions[f"table {table.name}"])
            if is_virtual or any(row[-1] == _VIRTUAL_COLUMN for row in columns):
                why = "the change feed omits virtual tables and tables with virtual columns"
                raise unmovable(table.name, why, "Use an ordinary table with STORED columns.")
            if catalog.relations[table.name].triggers:
                self._configure("PRAGMA skip_triggers = ON")

    def create_key_list(self, name: str, table: Table) -> None:
        key = column(table, table.key)
        declared = "" if key.type.upper() in ("", "ANY") else self.quote(key.type)
        self.session.execute(
            f"CREATE TABLE IF NOT EXISTS {name}"
            f" (k {declared} COLLATE {key.collation} NOT NULL PRIMARY KEY) WITHOUT ROWID"
        )

    def leftovers(self) -> list[str]:
        sql = f"SELECT name FROM sqlite_schema WHERE type = 'table' AND name GLOB '{MOVE_PREFIX}*'"
        return [f"DROP TABLE IF EXISTS {self.quote(name)}" for (name,) in self.session.query(sql)]
