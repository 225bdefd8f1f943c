"""Carries withheld rows over into a rebuilt table, since the client that copies it cannot see them.

The client's INSERT ... SELECT is run on each withheld row, so that it gets the same renamed
columns, conversions and new values as the visible rows.

A *withheld* row is kept outside its table because it breaks a constraint (see `visibility.py`). A
*rebuild* is the usual migration: create a table, copy the rows, drop the old table and rename the
new one. `note_copy` sees the copying statement, and `rows` is called at the rename.
"""

from collections.abc import Iterator
from typing import NamedTuple

from primacy.engines.sqlite.storage.merge.catalog import LinkedTable
from primacy.engines.sqlite.storage.merge.definitions import fold, items_of
from primacy.engines.sqlite.storage.merge.keys import parts_of_insert
from primacy.engines.sqlite.storage.merge.messages import Key, Values
from primacy.engines.sqlite.storage.merge.metadata import Metadata
from primacy.engines.sqlite.storage.merge.visibility import ROW_ERRORS
from primacy.engines.sqlite.storage.merge.withheld import WithheldRows, dropped_name
from primacy.sqlwire.quoting import quoted


class _Copy(NamedTuple):
    source: LinkedTable
    target: str
    columns: list[str]
    query: str
    """Takes the source's columns as parameters, and returns those of the target."""


class CarryOver:
    """Remembers the latest statement that copied each table with withheld rows."""

    def __init__(self, metadata: Metadata, withheld: WithheldRows) -> None:
        self._metadata = metadata
        self._withheld = withheld
        self._copies: dict[str, _Copy] = {}

    def note_copy(self, source_name: str, target_name: str, sql: str) -> None:
        """Remember an INSERT ... SELECT, as a query that converts one row of its source."""
        source, target = map(self._metadata.table, (source_name, target_name))
        if source is None or target is None or source.name not in self._metadata.withholding:
            return
        # `spelling` has all columns, and `columns` those that are neither keys nor generated.
        if len(source.spelling) > len(source.columns) + len(source.key_names):
            return  # The values of generated columns are not kept.
        column_list, select_tokens = parts_of_insert(sql)
        stored = {*map(fold, target.key_names), *target.columns.values()}
        columns = [each for each in target.spelling if each in stored]
        if column_list is not None:
            columns = [item[0].name for item in items_of(sql, column_list)]
        query = (
            f"WITH {quoted(source.name)}({', '.join(map(quoted, source.spelling))}) "
            f"AS (VALUES({', '.join('?' * len(source.spelling))})) "
            # Two rows are enough to tell that there is more than one.
            f"SELECT * FROM ({sql[select_tokens[0].start : select_tokens[-1].end]}) LIMIT 2"
        )
        self._copies[source.name] = _Copy(source, target.name, columns, query)

    def rows(self, old_name: str, table: LinkedTable) -> Iterator[tuple[Key, Values]]:
        """The rows that a table takes over when it is renamed to the name of a dropped one."""
        metadata, withheld = self._metadata, self._withheld
        copy = self._copies.pop(table.name, None)
        for name, key in withheld.rows_of(dropped_name(table.name)):
            values = withheld.stored_values(name, key) or {}
            row = self._convert_row(copy, key, values) if copy and copy.target == old_name else None
            if row is None:  # Without a usable statement, the columns are matched by their names.
                record = metadata.conflict(withheld.conflict_of(name, key) or 0)
                row = dict(zip(map(fold, record.key), key, strict=True)) | values
            is_same_key = tuple(row.get(fold(each)) for each in table.key_names) == key
            if is_same_key and table.read(metadata.execute, key) is None:
                yield key, table.with_defaults(row)

    def _convert_row(self, copy: _Copy, key: Key, values: Values) -> Values | None:
        """Return what the copying statement makes of a row, or None unless that is one row."""
        old = copy.source.whole(key, values)
        try:
            cells = tuple(map(old.get, copy.source.spelling))
            rows = self._metadata.connection.execute(copy.query, cells).fetchall()
        except ROW_ERRORS:
            return None
        return dict(zip(copy.columns, rows[0], strict=False)) if len(rows) == 1 else None
