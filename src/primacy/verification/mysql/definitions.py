"""Hashes the definitions of schemas, tables, views, stored programs and accounts.

They are read from `information_schema`, because the text of `SHOW CREATE TABLE` depends on how a
table was created, which differs on a replica after `CREATE TABLE ... SELECT`.

On MariaDB, a view is hashed without its columns, because describing those can call its functions.

To a comparison, the definitions look like one table with a row for each object, whose key is its
`Name`. `hashes` lists the objects of a range, reads each one's rows from the `_SOURCES` of its
kind, and hashes them.

That table has two names, each for one way of hashing. `DEFINITIONS` takes the rows as they are.
`EXACT_OBJECTS` ignores harmless spellings, and adds the literals which
`information_schema` cannot show. In a `Name`, *outer* is the schema or host.

A `Range` covers the keys above `after` and up to `until`, and its `table` is one of those two
names. To *hold* or *freeze* a table is to keep schema changes away from it while it is read.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from hashlib import sha256
from itertools import groupby
from typing import Any

from primacy.errors import Corrupt, Unavailable
from primacy.sqlwire.column_literals import probe_of
from primacy.sqlwire.quoting import backquoted
from primacy.verification.model import (
    DEFINITIONS,
    EXACT_OBJECTS,
    Key,
    Range,
    TableGone,
    TableName,
    key_of,
    values_of,
)
from primacy.verification.mysql.session import Session, qualified

Name = tuple[str, str, str]
"""The kind of an object, its schema or host, and its name."""
Source = tuple[str, str, str]
"""A view, its two columns that name an object, and the columns that are hashed."""
Rows = list[list[object]]
Parts = list[list[Any]]
"""The rows of each source that describe one object."""

DESCRIBED_AT_ONCE = 256

LOCAL_SCHEMAS = (
    *("information_schema", "performance_schema", "mysql", "sys"),
    *("primacy", "primacy_site"),
)
"""Each server writes these by itself, at least in part."""

_OBJECTS = tuple(
    f"SELECT '{kind}', {schema}, {name} FROM information_schema.{view} WHERE {schema} NOT IN %s"
    for kind, view, schema, name in (
        ("schema", "SCHEMATA", "SCHEMA_NAME", "''"),
        ("table", "TABLES", "TABLE_SCHEMA", "TABLE_NAME"),
        ("routine", "ROUTINES", "ROUTINE_SCHEMA", "ROUTINE_NAME"),
        ("event", "EVENTS", "EVENT_SCHEMA", "EVENT_NAME"),
    )
)
_ACCOUNTS = """
SELECT 'account', Host, User FROM mysql.user
WHERE LEFT(User, 8) <> 'primacy_' AND LEFT(User, 6) <> 'mysql.' AND User <> 'mariadb.sys'"""

_TABLE = "TABLE_SCHEMA TABLE_NAME"
_CONSTRAINT = "CONSTRAINT_SCHEMA TABLE_NAME"
_PROGRAM = "DEFINER SQL_MODE"
_SOURCES: dict[str, tuple[Source, ...]] = {
    "schema": (("SCHEMATA", "SCHEMA_NAME ''", "DEFAULT_COLLATION_NAME"),),
    "table": (
        ("TABLES", _TABLE, "TABLE_TYPE ENGINE TABLE_COLLATION TABLE_COMMENT"),
        (
            "COLUMNS",
            _TABLE,
            "COLUMN_NAME ORDINAL_POSITION COLUMN_DEFAULT IS_NULLABLE COLUMN_TYPE COLLATION_NAME"
            " EXTRA COLUMN_COMMENT GENERATION_EXPRESSION SRS_ID",
        ),
        (
            "STATISTICS",
            _TABLE,
            "INDEX_NAME NON_UNIQUE SEQ_IN_INDEX COLUMN_NAME COLLATION SUB_PART INDEX_TYPE"
            " IS_VISIBLE IGNORED EXPRESSION",
        ),
        ("TABLE_CONSTRAINTS", _TABLE, "CONSTRAINT_NAME CONSTRAINT_TYPE ENFORCED"),
        (
            "KEY_COLUMN_USAGE",
            _TABLE,
            "CONSTRAINT_NAME COLUMN_NAME ORDINAL_POSITION REFERENCED_TABLE_SCHEMA"
            " REFERENCED_TABLE_NAME REFERENCED_COLUMN_NAME",
        ),
        ("REFERENTIAL_CONSTRAINTS", _CONSTRAINT, "CONSTRAINT_NAME UPDATE_RULE DELETE_RULE"),
        (
            "PARTITIONS",
            _TABLE,
            "PARTITION_NAME SUBPARTITION_NAME PARTITION_METHOD PARTITION_EXPRESSION"
            " SUBPARTITION_METHOD SUBPARTITION_EXPRESSION PARTITION_DESCRIPTION",
        ),
        ("VIEWS", _TABLE, "VIEW_DEFINITION CHECK_OPTION DEFINER SECURITY_TYPE"),
        (
            "TRIGGERS",
            "EVENT_OBJECT_SCHEMA EVENT_OBJECT_TABLE",
            "TRIGGER_NAME EVENT_MANIPULATION ACTION_ORDER ACTION_STATEMENT ACTION_TIMING"
            f" {_PROGRAM}",
        ),
    ),
    "routine": (
        (
            "ROUTINES",
            "ROUTINE_SCHEMA ROUTINE_NAME",
            "ROUTINE_TYPE DTD_IDENTIFIER ROUTINE_DEFINITION IS_DETERMINISTIC SQL_DATA_ACCESS"
            f" SECURITY_TYPE ROUTINE_COMMENT {_PROGRAM}",
        ),
        (
            "PARAMETERS",
            "SPECIFIC_SCHEMA SPECIFIC_NAME",
            "ROUTINE_TYPE ORDINAL_POSITION PARAMETER_MODE PARAMETER_NAME DTD_IDENTIFIER",
        ),
    ),
    "trigger": (  # It is named only by a schema change. Otherwise its table covers it.
        (
            "TRIGGERS",
            "TRIGGER_SCHEMA TRIGGER_NAME",
            f"EVENT_OBJECT_TABLE EVENT_MANIPULATION ACTION_STATEMENT ACTION_TIMING {_PROGRAM}",
        ),
    ),
    "event": (  # A replica has every event disabled.
        (
            "EVENTS",
            "EVENT_SCHEMA EVENT_NAME",
            f"EVENT_DEFINITION EVENT_TYPE INTERVAL_VALUE INTERVAL_FIELD ON_COMPLETION {_PROGRAM}",
        ),
    ),
}
"""For each kind: a view, its columns that name an object, and those that replication keeps."""

# The positions of some fields in the rows of TABLES and COLUMNS above.
_TABLE_TYPE = 0
_COLUMN_NAME, _DEFAULT, _EXTRA = 0, 2, 6

_CHECK = "CONSTRAINT_NAME CHECK_CLAUSE"
_MARIADB_CHECKS = ("CHECK_CONSTRAINTS", _CONSTRAINT, _CHECK)
_MYSQL_CHECKS = (
    "TABLE_CONSTRAINTS JOIN information_schema.CHECK_CONSTRAINTS"
    " USING (CONSTRAINT_SCHEMA, CONSTRAINT_NAME)",
    _TABLE,
    _CHECK,
)
_EXPRESSIONS = ("COLUMN_DEFAULT", "GENERATION_EXPRESSION", "CHECK_CLAUSE", "EXPRESSION")
_CONVERSIONS = re.compile(r"convert(?=\()| using \w+(?=\))|\b_[a-z0-9]+(?=\\?')|[()]")
"""A server adds these to an expression, depending on the session in which it was parsed."""
_INEXACT_DEFAULT = {
    True: re.compile(r"'(?=.*\?)([^']|'')*'", re.S),
    False: re.compile(r"0x.*|.*\?.*", re.S),
}
"""Matches a default whose text may have lost bytes. The key is whether the server is MariaDB.

Both show `?` for some characters, and MySQL's text of a binary default ends at a zero byte.
"""
_SEQUENCE = "minimum_value, maximum_value, start_value, increment, cache_size, cycle_option"
_GRANT_TABLES = ("user", "db", "tables_priv", "columns_priv", "procs_priv", "proxies_priv")
_LOCAL_GRANT_COLUMNS = ("TIMESTAMP", "GRANTOR", "PASSWORD_LAST_CHANGED", "ACCOUNT_LOCKED")
"""The agent locks an account on the primary alone if it acknowledges without being a node."""


def names_in(session: Session, within: Range) -> list[Name]:
    """List the objects of a range in order."""
    # With equal ends, a primary of release 0.8.0 asks for that object, whether or not it exists.
    if within.until is not None and within.after == within.until:
        kind, outer, inner = map(str, values_of(within.until))
        return [(kind, outer, inner)]
    listed = [row for query in _OBJECTS for row in session.rows(query, LOCAL_SCHEMAS)]
    names = {(kind, _text(a), _text(b)) for kind, a, b in (*listed, *session.rows(_ACCOUNTS))}
    after, until = (key and values_of(key) for key in (within.after, within.until))
    return sorted(
        name for name in names if (not after or name > after) and (not until or name <= until)
    )


def boundary(session: Session, within: Range, units: int) -> Key | None:
    """Return the key at which to cut the range after `units` objects, or None if none follow."""
    names = names_in(session, within)
    return key_of(names[units - 1]) if len(names) > units else None


def shown(name: Sequence[object]) -> str:
    kind, outer, inner = name
    if kind == "account":
        return f"account {inner!r}@{outer!r}"
    return f"{kind} {outer}.{inner}" if inner else f"{kind} {outer}"


def hashes(session: Session, within: Range) -> list[tuple[str, str]]:
    """Return the displayed name and the hash of each object in the range."""
    names = names_in(session, within)
    hashed = map(_hash, _all_described(session, names, within.table))
    return list(zip(map(shown, names), hashed, strict=True))


def fingerprints(session: Session, names: Sequence[Name]) -> list[str]:
    """Return the exact hash of each object, or an empty string for one that does not exist."""
    described = _all_described(session, names, EXACT_OBJECTS)
    return [_hash(parts) if any(parts) else "" for parts in described]


def _hash(parts: Parts) -> str:
    text = ascii([sorted(map(ascii, rows)) for rows in parts])
    return sha256(text.encode()).hexdigest()[:16]


def _all_described(session: Session, objects: Sequence[Name], table: TableName) -> Iterator[Parts]:
    for (kind, outer), group in groupby(objects, key=lambda name: name[:2]):
        names = [name for _, _, name in group]
        step = DESCRIBED_AT_ONCE if kind == "table" else 1
        for start in range(0, len(names), step):
            some = names[start : start + step]
            described = _described(session, kind, outer, some, is_verbatim=table == DEFINITIONS)
            for name, parts in zip(some, described, strict=True):
                if kind == "table" and table == EXACT_OBJECTS:
                    _complete(session, TableName("", outer, name), parts)
                yield parts


def _described(
    session: Session, kind: str, outer: str, names: Sequence[str], *, is_verbatim: bool
) -> list[Parts]:
    """Read the rows that describe each of the objects `names` of the schema or host `outer`.

    With `is_verbatim`, the rows keep their spelling. The samples of stored backups hash that
    text, so it must not change, not even in that the rows of CHECK constraints are tuples.
    """
    if kind == "account":
        return [_account(session, outer, name) for name in names]
    if kind == "table" and session.ignores_case:
        outer, names = outer.lower(), [name.lower() for name in names]
    checks = _MARIADB_CHECKS if session.is_mariadb else _MYSQL_CHECKS
    parts: dict[str, Parts] = {name: [] for name in names}
    for source in (*_SOURCES[kind], *([checks] if kind == "table" else [])):
        # MariaDB opens a view to list its columns, which can call the view's functions.
        is_opening = source[0] == "COLUMNS" and session.is_mariadb
        read = _columns_of_tables if is_opening else _read
        for name, rows in read(session, source, outer, names).items():
            if not is_verbatim:
                parts[name].append([_respelled(session, source, row) for row in rows])
            else:
                parts[name].append([tuple(row) if source is checks else row for row in rows])
    if kind == "table" and not is_verbatim:
        for name in names:
            if any(row[_TABLE_TYPE] == "SEQUENCE" for row in parts[name][0]):
                parts[name].append(_sequence(session, TableName("", outer, name)))
    return list(parts.values())


def _read(session: Session, source: Source, outer: str, names: Sequence[str]) -> dict[str, Rows]:
    """Return the rows of one source for each of the objects `names`.

    It asks only for the columns that are hashed. Others are slow, or would open a view.
    """
    view, key, columns = source
    outer_column, name_column = key.split()
    available = session.columns_of(f"information_schema.{view}")
    outputs = ", ".join(each if each in available else "NULL" for each in columns.split())
    # MariaDB tests this before it opens a table, but by default ignores case and accents.
    exactly = "BINARY " if session.is_mariadb and len(names) > 1 else ""
    rows = session.rows(
        f"SELECT {name_column}, {outputs} FROM information_schema.{view}"
        f" WHERE {outer_column} = %s AND {exactly}{name_column} IN %s",
        outer,
        tuple(names),
    )
    rows_by_name: dict[str, Rows] = {name: [] for name in names}
    for name, *values in rows:
        rows_by_name[names[0] if len(names) == 1 else _text(name)].append(values)
    return rows_by_name


def _columns_of_tables(
    session: Session, source: Source, schema: str, names: Sequence[str]
) -> dict[str, Rows]:
    """Like `_read`, for MariaDB's `COLUMNS`: skip views, whose functions it could call.

    The tables are held while they are read, so that none can be replaced by a view.
    """
    tables = session.base_tables(schema, names)
    if len(tables) > 1:
        with suppress(Corrupt, Unavailable), session.holding_all(schema, tables):
            return _read(session, source, schema, tables)
    rows_by_name: dict[str, Rows] = {}
    for name in tables:
        with session.freezing(TableName("", schema, name)):
            if session.base_tables(schema, [name]):
                rows_by_name |= _read(session, source, schema, [name])
    return rows_by_name


def _respelled(session: Session, source: Source, row: list[object]) -> list[object]:
    """Remove the differences of spelling that do not change a definition's meaning.

    They arise after `CREATE TABLE ... SELECT`, where a replica parses the primary's text of the
    table.
    """
    values = dict(zip(source[2].split(), row, strict=True))
    if session.is_mariadb and values.get("COLUMN_DEFAULT") == "NULL":
        values["COLUMN_DEFAULT"] = None
    for column in _EXPRESSIONS:
        if isinstance(value := values.get(column), str | bytes):
            values[column] = _CONVERSIONS.sub("", _text(value))
    return list(values.values())


def _complete(session: Session, table: TableName, parts: Parts) -> None:
    """Add what `information_schema` does not show of a table's columns.

    On MySQL, that includes a default which is an expression, if the table was created as a copy.
    Such defaults are therefore always replaced in `parts` by those in the text of the table.
    """
    tables, columns = parts[:2]  # The parts are in the order of `_SOURCES`.
    if not tables or tables[0][_TABLE_TYPE] == "VIEW":
        columns = []
    parts.append(_literals(session, table, columns))
    generated = (each for each in columns if "DEFAULT_GENERATED" in _text(each[_EXTRA]))
    if computed := [
        each for each in generated if not str(each[_DEFAULT]).startswith("CURRENT_TIME")
    ]:
        with suppress(TableGone), session.holding(table):
            text = _text(session.rows(f"SHOW CREATE TABLE {qualified(table)}")[0][1])
            for column in computed:
                name = re.escape(backquoted(_text(column[_COLUMN_NAME])))
                if default := re.search(rf"(?m)^  {name} .*? DEFAULT (\(.*\))", text):
                    column[_DEFAULT] = _CONVERSIONS.sub("", default[1])


def _literals(session: Session, table: TableName, columns: Sequence[Sequence[Any]]) -> Rows:
    """Read the bytes of the defaults and members whose description may have lost some.

    A default that is an expression is never evaluated, since it could draw from a sequence.
    """
    literals: Rows = []
    for name, _, default, _, declared, collation, extra, *_ in columns:
        is_literal = default is not None and "DEFAULT_GENERATED" not in _text(extra)
        is_string = (
            collation is not None or "binary" in _text(declared) or "blob" in _text(declared)
        )
        has_default = (
            is_literal and is_string and _INEXACT_DEFAULT[session.is_mariadb].fullmatch(default)
        )
        if has_default or "?" in _text(declared):
            names = backquoted(table.schema), backquoted(table.name), backquoted(_text(name))
            probe = probe_of(*names, _text(declared), has_default=bool(has_default))
            literals.append([name, session.probed(table, probe)])
    return literals


def _sequence(session: Session, sequence: TableName) -> list[object]:
    """Return a sequence's settings, but not its next value, which may be behind on a replica."""
    with suppress(TableGone), session.holding(sequence):
        return list(session.rows(f"SELECT {_SEQUENCE} FROM {qualified(sequence)}"))
    return []


def _account(session: Session, host: str, user: str) -> Parts:
    by_owner = "WHERE Host = %s AND User = %s"
    sources = [f"{table} {by_owner}" for table in _GRANT_TABLES]
    if session.is_mariadb:
        sources.append(f"roles_mapping {by_owner}")
    else:
        sources += [f"global_grants {by_owner}", f"default_roles {by_owner}"]
        sources.append("role_edges WHERE TO_HOST = %s AND TO_USER = %s")
    return [
        [
            [value for column, value in row.items() if column not in _LOCAL_GRANT_COLUMNS]
            for row in session.named_rows(f"SELECT * FROM mysql.{source}", host, user)
        ]
        for source in sources
    ]


def _text(value: str | bytes) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else value
