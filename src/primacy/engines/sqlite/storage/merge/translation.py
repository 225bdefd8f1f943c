"""Rewrites the SQL of an index, view or trigger for renames that its writer did not know of.

The *writer* is the linked site that has created the object. Only SQLite can tell which words of a
statement name a table or column. The object is therefore created in an empty database, on tables
with the writer's names, and these are renamed there.

If this site has renamed column `a` to `b`, another site's `CREATE INDEX i ON t (a)` thus becomes an
index on `b`. A dropped column is renamed to a reserved name, whose presence in the result shows
that the object needs it.
"""

from collections.abc import Mapping
from contextlib import closing
from itertools import pairwise
from typing import NamedTuple

import apsw

from primacy.engines.sqlite.storage.merge.definitions import (
    check_definition,
    fold,
    normalized,
    tokens_of,
)
from primacy.engines.sqlite.storage.schema import OWN
from primacy.sqlwire.quoting import quoted

_DROPPED = f"{OWN}dropped"
_INTERIM = f"{OWN}interim"


class Renaming(NamedTuple):
    """The present name of a table and of each of its columns. None if it has been dropped."""

    name: str | None
    columns: Mapping[str, str | None] = {}


def translated(
    connection: apsw.Connection, sql: str, renamings: Mapping[str, Renaming]
) -> str | None:
    """Return the SQL in this site's names, or None if it uses something that has been dropped.

    `renamings` is keyed by the writer's table names. An object that is invalid for another reason
    is left as it is.
    """
    # These are the tokens in lower case, without quotes around names.
    words = normalized(sql)
    if renamings.keys().isdisjoint(words):
        return sql
    with closing(apsw.Connection(":memory:")) as scratch:
        _imitate(connection, scratch, words, renamings)
        # The object will be the only row of the schema after this one.
        before = scratch.execute("SELECT max(rowid) FROM sqlite_schema").get
        try:
            check_definition(scratch, sql)
            scratch.execute(sql)
            _rename(scratch, {it: renamings[it] for it in renamings.keys() & words})
        except apsw.SQLError as error:
            missing = fold(str(error)).partition("no such table: ")[2].removeprefix("main.")
            return None if missing in renamings and renamings[missing].name is None else sql
        new: str = scratch.execute("SELECT sql FROM sqlite_schema WHERE rowid > ?", (before,)).get
    return None if any(each.startswith(_DROPPED) for each in normalized(new)) else new


def translated_column(
    connection: apsw.Connection, table: str, sql: str, renaming: Renaming | None
) -> str | None:
    """Like `translated`, for a column's definition, whose CHECK may name other columns.

    Each CHECK is translated as the condition of a view.
    """
    tokens = tokens_of(sql)
    # A part in parentheses is one token. Going backwards keeps the earlier offsets valid.
    for keyword, group in reversed(list(pairwise(tokens))):
        if renaming is None or keyword.word != "check":
            continue
        column = tokens[0].name
        renamings = {table: Renaming(renaming.name, {**renaming.columns, column: column})}
        start = f"CREATE VIEW {_INTERIM}_view AS SELECT 1 FROM {quoted(table)} WHERE "
        if (
            view := translated(connection, start + sql[group.start : group.end], renamings)
        ) is None:
            return None
        sql = sql[: group.start] + view[tokens_of(view)[-1].start :] + sql[group.end :]
    return sql


def _imitate(
    connection: apsw.Connection,
    scratch: apsw.Connection,
    words: list[str],
    renamings: Mapping[str, Renaming],
) -> None:
    """Create stand-ins for the tables, views, functions and collations that the words may name."""
    scratch.execute(f"CREATE TABLE {_INTERIM}(a)")
    scratch.collation_needed(lambda _, name: scratch.create_collation(name, lambda *_: 0))
    known = {name for (name,) in scratch.execute("SELECT name FROM pragma_function_list")}
    for name in {word for word, following in pairwise(words) if following == "("} | {"regexp"}:
        if name not in known and name.isidentifier() and len(name.encode()) < 256:
            scratch.create_scalar_function(name, lambda *_: None, deterministic=True)
    kinds = "SELECT name, type FROM sqlite_schema WHERE type IN ('table', 'view')"
    existing = {fold(name): kind for name, kind in connection.execute(kinds)}
    # `head` begins with CREATE, the kind of object and its name.
    head = [each for each in words[:4] if each != "unique"]
    own_name = [] if head[1:2] == ["trigger"] else head[2:3]  # It may replace a view of that name.
    for name in set(words):
        if name in renamings:
            if renamings[name].name is not None:
                columns = ", ".join(map(quoted, renamings[name].columns))
                scratch.execute(f"CREATE TABLE {quoted(name)}({columns})")
        elif name in existing and name not in own_name:
            _imitate_one(connection, scratch, name, existing[name])


def _imitate_one(
    connection: apsw.Connection, scratch: apsw.Connection, name: str, kind: str
) -> None:
    """Create a table or view with the same columns in the scratch database."""
    try:
        names = list(connection.execute("SELECT name FROM pragma_table_xinfo(?)", (name,)))
        columns = ", ".join(quoted(column) for (column,) in names)
        query = f" AS SELECT {', '.join('0' * len(names))}" if kind == "view" else ""
        scratch.execute(f"CREATE {kind} {quoted(name)}({columns}){query}")
    except apsw.SQLError:
        return  # An invalid view, or one of SQLite's own tables.


def _rename(scratch: apsw.Connection, renamings: Mapping[str, Renaming]) -> None:
    """Carry the renames out in the scratch database, so that SQLite rewrites the object.

    Names may have been swapped, so everything gets an interim name first.
    """
    first, second = [f"ALTER TABLE {_INTERIM} RENAME a TO b"], []  # This one only validates.
    for number, (old, (new, columns)) in enumerate(sorted(renamings.items())):
        if new is None:
            continue
        alter = f"ALTER TABLE {quoted(old)} RENAME"
        changed = [(was, now) for was, now in columns.items() if now is None or fold(now) != was]
        # Every changed column gets a reserved name, and only the dropped ones keep it.
        for at, (was, _) in enumerate(changed):
            first.append(f"{alter} {quoted(was)} TO {_DROPPED}{at}")
        for at, (_, now) in enumerate(changed):
            first += [f"{alter} {_DROPPED}{at} TO {quoted(now)}"] if now is not None else []
        if fold(new) != old:
            first.append(f"{alter} TO {_INTERIM}{number}")
            second.append(f"ALTER TABLE {_INTERIM}{number} RENAME TO {quoted(new)}")
    for sql in (*first, *second):
        scratch.execute(sql)
