"""Loads the table definitions that capture and apply need, and hashes the schema.

The hash covers tables, indexes, triggers, views, `user_version` and `application_id`. It leaves out
statistics and primacy's own tables.

Each log record carries the hash, so a replica notices a schema that differs from the primary's. The
schema is loaded again after each statement that changes it. To keep long migrations fast, `load`
reads only the new rows of `sqlite_schema` after a plain CREATE.

*Capture* is the recording of changed rows for the log. A *shadow* table is an ordinary table in
which a virtual table keeps its data.
"""

import re
from bisect import insort
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from hashlib import blake2b
from itertools import groupby
from operator import itemgetter

import apsw
import msgspec

from primacy.engines.sqlite.storage.images import TableMap, table_bytes
from primacy.errors import Rejected
from primacy.sqlwire.function_calls import uses_function
from primacy.sqlwire.keywords import folded
from primacy.sqlwire.lexer import first_word
from primacy.sqlwire.shards import COPY_PREFIX, GUARD_PREFIX, PART_PREFIX

OWN = "_primacy_"
"""The prefix of internal tables, which are replicated but hidden from clients and not hashed."""

LOCAL = f"{OWN}position"
"""The position table, which is local to each node and never logged."""

SITE = f"{OWN}site"
"""Exists at a linked site, and is the prefix of its other tables. Clients may read them."""

SEQUENCE = "sqlite_sequence"

ENFORCED = frozenset({"trigger", "references", "check"})
"""The keywords of the features that `enforcement.suspended` can turn off."""

_ENTRIES = """
SELECT type, name, tbl_name, sql FROM sqlite_schema
WHERE rowid > ? AND name NOT GLOB 'sqlite_stat*' ORDER BY type, name"""

_EXTENT = "SELECT (SELECT count(*) FROM sqlite_schema), (SELECT max(rowid) FROM sqlite_schema)"

_COLUMNS = """
SELECT l.name, l.type, l.wr, x.cid, x.name, x.type, x.pk, x.hidden
FROM pragma_table_list(?) AS l JOIN pragma_table_xinfo(l.name, 'main') AS x
WHERE l.schema = 'main' AND l.type IN ('table', 'shadow') ORDER BY l.name, x.cid"""

_SINGLE_QUERIES_MAX = 20
"""For more tables than this, one query reads the columns of all."""
_ROWID_MIN = -(1 << 63)

_PLAIN_KEYS = """
SELECT count(*) FROM pragma_index_list(?, 'main') WHERE origin = 'pk'"""

_ROWID_NAMES = ("rowid", "_rowid_", "oid")

# The patterns below are searched for in SQL text, without parsing it.
_CHANGES = re.compile(r"\b(?:alter|drop)\b", re.I)
_CONFLICTS = re.compile(r"\b(?:rollback|fail|ignore|replace)\b", re.I)
_DEFERRED = re.compile(r"\bdeferrable\b", re.I)
_COMPUTED = re.compile(r"\|\||->|\bcast\b|\bas\b|\bdefault\s*\(", re.I)
_AUTOINCREMENT = re.compile(r"\bautoincrement\b", re.I)


@dataclass(frozen=True, slots=True)
class Table:
    """A table that stores rows. This includes shadow tables, but not virtual tables or views."""

    name: str
    # The number by which log records refer to the table.
    number: int
    map: TableMap
    # `map`, the description that log records carry, in its encoded form.
    raw: msgspec.Raw
    is_keyed: bool
    """A WITHOUT ROWID table, whose rows are identified by their primary key."""
    rowid_name: str
    """The name of the rowid in SQL, or "" for a WITHOUT ROWID table."""
    is_opaque: bool
    """It has a VIRTUAL generated column: its rows cannot be captured."""
    # It uses AUTOINCREMENT.
    has_counter: bool
    sql: str
    """The table's current definition."""
    is_plain: bool
    """The definition computes no values, so rows are stored as given."""


Entry = tuple[str, str, str, str | None]
"""A row of `sqlite_schema`: its type, name, table and SQL."""


@dataclass(frozen=True)
class Schema:
    tables: dict[str, Table] = field(default_factory=dict)
    """In the order of their names."""
    texts: dict[str, str] = field(default_factory=dict)
    """Definitions by lower-case name, concatenated if a trigger has the same name as a table."""
    numbers: tuple[int, int] = (0, 0)
    """The values of `user_version` and `application_id`."""
    has_conflict_clauses: bool = False
    """Some definition may use ON CONFLICT or RAISE with ROLLBACK, FAIL, IGNORE or REPLACE."""
    has_deferred_keys: bool = False
    has_counters: bool = False
    """`sqlite_sequence` exists. It remains after the last AUTOINCREMENT table is dropped."""
    virtual: frozenset[str] = frozenset()
    triggered: frozenset[str] = frozenset()
    """Tables with a trigger."""
    enforced: frozenset[str] = frozenset()
    """The keywords of `ENFORCED` that occur in any definition."""
    guarded: frozenset[str] = frozenset()
    """On a shard, the tables whose rows are on another shard, in lower case."""
    guarded_triggers: frozenset[str] = frozenset()
    """The triggers of those tables, in lower case."""
    spread: dict[str, bool] = field(default_factory=dict)
    """The tables that span shards, in lower case, each with whether it is a reference table."""
    triggers: dict[str, str] = field(default_factory=dict)
    """The table of each trigger, both in lower case."""
    own_names: frozenset[str] = frozenset()
    """The keys of `texts` that begin with `OWN`."""
    # The entries that the hash covers, sorted.
    hashed: list[Entry] = field(default_factory=list)
    extent: tuple[int, int] = (0, 0)
    """The number of rows in `sqlite_schema`, and its largest rowid."""
    next_number: int = 0
    """No table has had this number or a higher one."""

    @cached_property
    def hash(self) -> int:
        """The schema's hash. It is computed lazily, since a transaction needs only its last one."""
        packed = msgspec.msgpack.encode([*self.hashed, self.numbers])
        return int.from_bytes(blake2b(packed, digest_size=8).digest(), "little")

    def tables_using(self, function: str) -> frozenset[str]:
        """The tables whose definitions or indexes call a function, given in lower case."""
        if function not in self._lower_text:
            return frozenset()
        if function not in self._users:
            self._users[function] = frozenset(
                table
                for kind, _, table, sql in self.hashed
                if kind in ("table", "index") and uses_function(sql or "", function)
            )
        return self._users[function]

    @cached_property
    def _lower_text(self) -> str:
        return folded("\n".join(self.texts.values()))

    @cached_property
    def _users(self) -> dict[str, frozenset[str]]:
        return {}


def load(connection: apsw.Connection, known: Schema | None = None, *, after: str = "") -> Schema:
    """Read the schema. Raises `Rejected` if a table's rows cannot be identified in the log.

    Tables that are defined as in `known` are not read again, and keep their numbers. `after` is
    all the SQL that has run since `known` was read. If it only creates objects, the rest is kept.
    """
    known = known or Schema()
    count, last_rowid = connection.execute(_EXTENT).get
    extent = count, last_rowid or 0
    # Rows were only appended if their count has risen by as much as the largest rowid.
    is_addition = (
        first_word(after, "sqlite") == "CREATE"
        and _CHANGES.search(after) is None
        and count - known.extent[0] == extent[1] - known.extent[1]
        and connection.pragma("encoding") == "UTF-8"  # Python then sorts names as SQLite does.
    )
    if is_addition:
        added: list[Entry] = list(connection.execute(_ENTRIES, (known.extent[1],)))
        if all(name != SEQUENCE for _, name, _, _ in added):
            return _extended(connection, known, added, {}, extent)
    entries: list[Entry] = list(connection.execute(_ENTRIES, (_ROWID_MIN,)))
    has_counters = any(name == SEQUENCE for _, name, _, _ in entries)
    empty = Schema(has_counters=has_counters, next_number=known.next_number)
    reusable = known.tables if has_counters == known.has_counters else {}
    return _extended(connection, empty, entries, reusable, extent)


def _extended(
    connection: apsw.Connection,
    base: Schema,
    entries: list[Entry],
    reusable: Mapping[str, Table],
    extent: tuple[int, int],
) -> Schema:
    """Return `base` with `entries` added to it."""
    defined = [(name.lower(), sql) for _, name, _, sql in entries if sql is not None]
    texts = base.texts.copy()
    for name, sql in defined:
        texts[name] = f"{texts[name]}\n{sql}" if name in texts else sql
    table_sql = {name: sql or "" for kind, name, _, sql in entries if kind == "table"}
    virtual = {name for name, sql in table_sql.items() if sql[:14].upper() == "CREATE VIRTUAL"}
    stored = {name: sql for name, sql in table_sql.items() if name not in virtual}
    tables, next_number = _with_tables(connection, base, stored, reusable)
    # The entries that count for the hash.
    counted = [each for each in entries if not each[2].startswith(OWN) and each[1] != SEQUENCE]
    hashed = base.hashed.copy() or counted
    for entry in counted if base.hashed else ():
        insort(hashed, entry)
    text = "\n".join(sql for *_, sql in counted if sql is not None)
    all_text = "\n".join(sql for _, sql in defined).lower()
    new_triggers = {name.lower(): on.lower() for kind, name, on, _ in entries if kind == "trigger"}
    triggers = base.triggers | new_triggers
    guarded = base.guarded.union(
        on for name, on in new_triggers.items() if name.startswith(GUARD_PREFIX)
    )
    spread = base.spread | {
        on: name.startswith(COPY_PREFIX)
        for name, on in new_triggers.items()
        if name.startswith((PART_PREFIX, COPY_PREFIX))
    }
    return Schema(
        tables=tables,
        texts=texts,
        numbers=(connection.pragma("user_version"), connection.pragma("application_id")),
        has_conflict_clauses=base.has_conflict_clauses or _CONFLICTS.search(text) is not None,
        has_deferred_keys=base.has_deferred_keys or _DEFERRED.search(text) is not None,
        has_counters=base.has_counters,
        virtual=base.virtual.union(name.lower() for name in virtual if not name.startswith(OWN)),
        triggered=base.triggered.union(on for kind, _, on, _ in counted if kind == "trigger"),
        enforced=base.enforced.union(word for word in ENFORCED if word in all_text),
        guarded=guarded,
        guarded_triggers=frozenset(name for name, on in triggers.items() if on in guarded),
        spread=spread,
        triggers=triggers,
        own_names=base.own_names.union(name for name, _ in defined if name.startswith(OWN)),
        hashed=hashed,
        extent=extent,
        next_number=next_number,
    )


_ColumnRow = tuple[str, str, int, int, str, str, int, int]
"""A row of `_COLUMNS`: the table's name, type and WITHOUT ROWID flag, and the column's position,
name, type, place in the primary key and `hidden` value, which is 2 if VIRTUAL and 3 if STORED."""


def _with_tables(
    connection: apsw.Connection, base: Schema, made: dict[str, str], reusable: Mapping[str, Table]
) -> tuple[dict[str, Table], int]:
    """Return the tables of `base` and those that `made` defines, and the next free number."""
    tables = base.tables.copy()
    for name, sql in made.items():
        if name in reusable and reusable[name].sql == sql:
            tables[name] = reusable[name]
    wanted = {
        name: sql
        for name, sql in made.items()
        if not (name in tables or name.lower().startswith("sqlite_") or name == LOCAL)
    }
    number = base.next_number
    # Query each table by name, or all at once, which None stands for.
    for asked in wanted if len(wanted) <= _SINGLE_QUERIES_MAX else [None]:
        query = _COLUMNS if asked is not None else _COLUMNS.replace("(?)", "")
        rows: list[_ColumnRow] = list(connection.execute(query, () if asked is None else (asked,)))
        for name, columns in groupby(rows, key=itemgetter(0)):
            if name in wanted:
                tables[name] = _table(connection, number, list(columns), wanted[name], base)
                number += 1
    return {name: tables[name] for name in sorted(tables)}, number


def _table(
    connection: apsw.Connection, number: int, columns: list[_ColumnRow], sql: str, base: Schema
) -> Table:
    """Describe a table from its rows of `_COLUMNS`."""
    name, is_without_rowid = columns[0][0], bool(columns[0][2])
    # The primary key's columns, each as its place in the key and its position in the table.
    keys = sorted((pk, cid) for _, _, _, cid, _, _, pk, _ in columns if pk)
    names = tuple(column[4] for column in columns)
    alias = None if is_without_rowid else _alias(connection, name, columns, keys)
    table = TableMap(
        number=number,
        name=name,
        columns=names,
        key=tuple(cid for _, cid in keys) if is_without_rowid else (),
        stored=tuple(cid for _, _, _, cid, _, _, _, hidden in columns if hidden == 3),
        alias=alias,
        primary=() if is_without_rowid or alias is not None else tuple(cid for _, cid in keys),
    )
    return Table(
        name=name,
        number=number,
        map=table,
        is_keyed=is_without_rowid,
        raw=table_bytes(table),
        rowid_name="" if is_without_rowid else _rowid_name(name, names, alias),
        is_opaque=any(column[7] == 2 for column in columns),
        is_plain=_COMPUTED.search(sql) is None,
        has_counter=base.has_counters and _AUTOINCREMENT.search(sql) is not None,
        sql=sql,
    )


def _alias(
    connection: apsw.Connection, name: str, columns: list[_ColumnRow], keys: list[tuple[int, int]]
) -> int | None:
    """Find the rowid alias: an INTEGER PRIMARY KEY, unless SQLite indexes it (as with DESC)."""
    # Item 5 of a row is the column's declared type.
    if len(keys) != 1 or columns[keys[0][1]][5].upper() != "INTEGER":
        return None
    indices: int = connection.execute(_PLAIN_KEYS, (name,)).get
    return None if indices else keys[0][1]


def _rowid_name(name: str, columns: tuple[str, ...], alias: int | None) -> str:
    """Return a name by which SQL can reach the rowid, and which no other column hides."""
    if alias is not None:
        return columns[alias]
    taken = {column.lower() for column in columns}
    for free in _ROWID_NAMES:
        if free not in taken:
            return free
    raise Rejected(
        f"table {name} has columns rowid, _rowid_ and oid and no INTEGER PRIMARY KEY, so its rows"
        " cannot be identified",
        hint="Rename one of the three columns, or give the table an INTEGER PRIMARY KEY.",
    )
