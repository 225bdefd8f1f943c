"""The foreign keys between the application's tables.

Other sites' changes are merged with foreign keys off, so the merge follows them itself:
`visibility.py` withholds the children of a withheld row, and `orphans.py` reports those of a
missing one. Names are *folded* to lower case.

A *withheld* row is one that a merge keeps out of its table. In a pair of columns, `theirs` is the
parent's and `ours` the child's.
"""

from collections import defaultdict
from collections.abc import Iterator
from itertools import groupby
from typing import NamedTuple

import apsw

from primacy.engines.sqlite.storage.merge.catalog import KEY_COLUMNS, LinkedTable
from primacy.engines.sqlite.storage.merge.definitions import fold
from primacy.engines.sqlite.storage.merge.messages import Key, Values
from primacy.sqlwire.quoting import quoted

_REFERENCES = """
SELECT s.name, f.id, f."table", f."from", f."to"
FROM sqlite_schema AS s, pragma_foreign_key_list(s.name) AS f
WHERE s.type = 'table' ORDER BY s.name, f.id, f.seq"""
_COLUMNS = "SELECT name FROM pragma_table_xinfo(?)"


class Reference(NamedTuple):
    """A foreign key, with folded names. `columns` maps the parent's columns to the child's."""

    child: str
    parent: str
    columns: dict[str, str]
    is_to_key: bool
    """It refers to the parent's primary key, and `columns` has the order of that key."""

    def children_sql(self, child: LinkedTable) -> str:
        """Selects the keys of the rows that refer to the given values."""
        matches = " AND ".join(f"{quoted(each)} = ?" for each in self.columns.values())
        return f"SELECT {child.key_sql} FROM {quoted(child.name)} AS c WHERE {matches}"

    def orphan_sql(self, child: LinkedTable) -> str:
        """Selects a row, given its key, if its parent is missing."""
        pairs = [(quoted(theirs), quoted(ours)) for theirs, ours in self.columns.items()]
        joined = " AND ".join(f"p.{theirs} = c.{ours}" for theirs, ours in pairs)
        return (
            f"SELECT 1 FROM {quoted(child.name)} AS c WHERE {child.where}"
            f" AND NOT EXISTS (SELECT 1 FROM {quoted(self.parent)} AS p WHERE {joined})"
        ) + "".join(f" AND {ours} NOT NULL" for _, ours in pairs)


class References:
    """The foreign keys of one version of the schema."""

    def __init__(self, connection: apsw.Connection) -> None:
        self.by_child: defaultdict[str, list[Reference]] = defaultdict(list)
        self.by_parent: defaultdict[str, list[Reference]] = defaultdict(list)
        self.with_other_keys: set[str] = set()
        """The tables to which some rows refer by other columns than the primary key."""
        self._depths: dict[str, int] = {}
        for each in _read(connection):
            self.by_child[each.child].append(each)
            self.by_parent[each.parent].append(each)
            if not each.is_to_key:
                self.with_other_keys.add(each.parent)

    def parents(self, name: str) -> list[str]:
        """The tables to whose primary keys this table refers."""
        return [each.parent for each in self.by_child[name] if each.is_to_key]

    def to_key_of(self, name: str) -> list[Reference]:
        """The foreign keys that refer to this table's primary key."""
        return [each for each in self.by_parent[name] if each.is_to_key]

    def parent_rows(self, name: str, row: Values) -> Iterator[tuple[str, Key]]:
        """The table and primary key of each row to which a row refers."""
        for each in self.by_child[name]:
            key = tuple(map(row.get, each.columns.values()))
            if each.is_to_key and None not in key:
                yield each.parent, key

    def depth(self, name: str) -> int:
        """The number of a table's ancestors, including itself, by which parents sort first.

        The tables of a cycle have the same depth.
        """
        if name not in self._depths:
            ancestors = {name}
            waiting = [name]
            while waiting:
                new_parents = set(self.parents(waiting.pop())) - ancestors
                ancestors |= new_parents
                waiting += new_parents
            self._depths[name] = len(ancestors)
        return self._depths[name]


def _read(connection: apsw.Connection) -> Iterator[Reference]:
    """Yield all foreign keys, except those whose parent table or columns do not exist."""
    for (child, _, parent), group in groupby(connection.execute(_REFERENCES), lambda row: row[:3]):
        key, existing = (
            [fold(name) for (name,) in connection.execute(sql, (parent,))]
            for sql in (KEY_COLUMNS, _COLUMNS)
        )
        pairs = [(fold(row[4] or ""), fold(row[3])) for row in group]
        # A foreign key that names no columns of its parent refers to the primary key.
        if len(pairs) == len(key):
            pairs = [
                (theirs or name, ours) for (theirs, ours), name in zip(pairs, key, strict=True)
            ]
        columns = dict(pairs)
        if columns.keys() == set(key):
            yield Reference(
                fold(child), fold(parent), {it: columns[it] for it in key}, is_to_key=True
            )
        elif columns.keys() <= set(existing):
            yield Reference(fold(child), fold(parent), columns, is_to_key=False)
