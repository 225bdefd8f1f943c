"""Finds where a statement first took effect, for those that do so before their final commit.

- DROP DATABASE marks the database as invalid in place, outside any transaction.
- DROP INDEX CONCURRENTLY and DETACH PARTITION CONCURRENTLY commit preparatory steps.

To undo such a statement, a restore must stop before its first effect, and not just before its
commit. `summary.py` therefore reports each change of a catalog row that may be a first step. When
it meets the last step, the matching method returns the LSN of the first:

- `updated_in_place` is followed by `database_deleted`.
- `index_updated` is followed by `index_dropped_concurrently`.
- `detach_started` is followed by `detach_finished`.
"""

import struct
from collections import defaultdict
from collections.abc import Set

from primacy.engines.postgresql.backup.names import image_row
from primacy.engines.postgresql.backup.records import Block

# The OIDs of the catalogs that the two CONCURRENTLY statements change first.
PG_INDEX = 2610
PG_INHERITS = 2611
_CONNECTION_LIMIT = struct.Struct("=80xi")
"""The place of `datconnlimit` in a row of pg_database."""
_INVALID = -2
"""The value of `datconnlimit` that marks a database as being dropped."""
_INDEX_STEPS = 2
"""DROP INDEX CONCURRENTLY updates pg_index twice before it drops the index."""

Relations = Set[tuple[int, int]]
"""Relations by database and OID."""


class EarlyEffects:
    """Follows consecutive WAL. All results are the LSNs at which records begin."""

    def __init__(self) -> None:
        self._databases: dict[tuple[int, int], tuple[int, bool]] = {}
        """For each row of pg_database, by page and item number: the LSN of its update in place, and
        whether that is known to have marked the database as invalid.
        """
        self._index_steps: defaultdict[tuple[int, int], list[int]] = defaultdict(list)
        self._detaching: dict[tuple[int, int], int] = {}

    def updated_in_place(self, block: Block, item: int, lsn: int) -> None:
        """Note the first update that marks a row of pg_database as invalid.

        If the row cannot be read, as in a compressed page image, the update is assumed to be that
        one until another follows.
        """
        key = (block.number, item)
        row = block.data or image_row(block, item)
        if len(row) < _CONNECTION_LIMIT.size:
            if not self._databases.get(key, (0, False))[1]:
                self._databases[key] = lsn, False
        elif _CONNECTION_LIMIT.unpack_from(row)[0] != _INVALID:
            self._databases.pop(key, None)
        elif not self._databases.get(key, (0, False))[1]:
            self._databases[key] = lsn, True

    def database_deleted(self, block: Block, item: int, lsn: int) -> int:
        return self._databases.pop((block.number, item), (lsn, False))[0]

    def index_updated(self, relations: Relations, lsn: int) -> None:
        for each in relations:
            self._index_steps[each] = [*self._index_steps[each], lsn][-_INDEX_STEPS:]

    def index_dropped_concurrently(self, index: tuple[int, int], lsn: int) -> int:
        return min(self._index_steps.pop(index, [lsn]))

    def detach_started(self, relations: Relations, lsn: int) -> None:
        self._detaching |= dict.fromkeys(relations, lsn)

    def detach_finished(self, relations: Relations, lsn: int) -> int:
        lsn = min([lsn, *(self._detaching.get(each, lsn) for each in relations)])
        self._detaching = {key: start for key, start in self._detaching.items() if start != lsn}
        return lsn
