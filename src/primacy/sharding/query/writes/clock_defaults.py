"""Writes out the column defaults that read the clock, so that they can be given the shared time.

`INSERT INTO t (id) VALUES (1)` becomes `INSERT INTO t (id, created) VALUES (1, now())`, and
`SET created = DEFAULT` becomes `SET created = now()`. `analysis/clock.py` then replaces the calls.
"""

from primacy.sharding.map.model import Column
from primacy.sharding.query.analysis.clock import reads_clock, time_input, with_time
from primacy.sharding.query.catalog.model import Catalog, Relation
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import (
    find,
    identifier,
    name_key,
    qualified_name,
    quote,
    top_level,
    words,
)
from primacy.sharding.query.sql.parameters import Values
from primacy.sharding.query.sql.syntax import Editor
from primacy.sharding.query.writes.insert_syntax import Insert, assignments, parse_insert
from primacy.sharding.sessions.clock import ShardClock
from primacy.sqlwire.lexer import Token, first_word

_WRITES = ("INSERT", "REPLACE", "UPDATE", "MERGE")
_AFTER_ITEMS = ("FROM", "WHERE", "GROUP BY", "HAVING", "WINDOW", "ORDER", "LIMIT", "OFFSET", "FOR")
"""The clauses that can follow the list of a SELECT."""


def clock_defaults(catalog: Catalog, relation: Relation) -> dict[str, str]:
    """The defaults that read the clock, by column."""
    defaults = {c.name: catalog.default_of(c) for c in relation.columns if not c.is_generated}
    return {name: f"({sql})" for name, sql in defaults.items() if reads_clock(sql, catalog.engine)}


def with_shared_time(catalog: Catalog, text: str, values: Values, shard: ShardClock) -> str:
    """Write the time into a request, wherever it or a default would read the clock."""
    return with_time(catalog, with_clock_defaults(catalog, text, values), values, shard)


def with_clock_defaults(catalog: Catalog, text: str, values: Values) -> str:
    """Rewrite a statement and the writes in its WITH clause."""
    engine = catalog.engine
    if first_word(text, engine) not in (*_WRITES, "WITH"):
        return text
    tokens = top_level(text, engine)
    verb = find(tokens, *_WRITES, "SELECT", "DELETE")
    editor = Editor(text)
    for group in (each for each in tokens[:verb] if each.kind == "group"):
        rewritten = with_clock_defaults(catalog, group.text[1:-1], values)
        editor.edits[group.start, group.end] = f"({rewritten})"
    keyword = tokens[verb].keyword if verb < len(tokens) else ""
    if keyword not in _WRITES:
        return str(editor)
    index = find(tokens, "INTO", start=verb) + 1 if keyword != "UPDATE" else verb + 1
    index += find(tokens, "ONLY", start=index) == index
    relation = catalog.find(*qualified_name(tokens, index, engine)[:2])
    if relation is None:
        return str(editor)
    defaults = clock_defaults(catalog, relation)
    if keyword == "MERGE" and defaults and words(text, engine) & {"insert", "default"}:
        raise _refusal(relation, "MERGE")
    _assign_defaults(catalog, relation, editor, tokens)
    if keyword in ("UPDATE", "MERGE"):
        return str(editor)
    text = str(editor)
    insert = parse_insert(text, top_level(text, engine) if editor.edits else tokens, engine)
    return _completed(catalog, relation, insert, values) or text


def _refusal(relation: Relation, form: str) -> Exception:
    return refused(
        f"on several shards, {form} cannot use a default of {relation.name} that reads the clock",
        "Give the column a value, such as now(), in a plain INSERT or UPDATE.",
    )


def _assign_defaults(
    catalog: Catalog, relation: Relation, editor: Editor, tokens: list[Token]
) -> None:
    """Replace DEFAULT in a SET list."""
    engine = catalog.engine
    defaults = clock_defaults(catalog, relation)
    for target, equals, value in zip(tokens, tokens[1:], tokens[2:], strict=False):
        if equals.text != "=":
            continue
        if value.keyword == "DEFAULT" and (default := defaults.get(identifier(target, engine))):
            editor.edits[value.start, value.end] = default
        elif target.kind == value.kind == "group" and "default" in words(value.text, engine):
            pairs = assignments(f"{target.text} = {value.text}", engine)
            if any(name in defaults and sql.upper() == "DEFAULT" for name, sql in pairs):
                raise _refusal(relation, "an assignment to a list of columns")


def _completed(catalog: Catalog, relation: Relation, insert: Insert, values: Values) -> str:
    """Return the INSERT with the defaults, and with a type for inputs such as 'now', or ""."""
    engine = catalog.engine
    defaults = clock_defaults(catalog, relation)
    names = insert.columns
    if names is None:
        # A query is taken to fill all columns. If it does not, the server reports that.
        width = len(insert.rows[0]) if insert.rows else None
        stored = (c for c in relation.columns if not (c.is_generated and engine == "sqlite"))
        names = [each.name for each in stored][:width]
    given = {name_key(name, engine) for name in names}
    added = {name: sql for name, sql in defaults.items() if name_key(name, engine) not in given}

    def written_out(name: str, cell: str) -> str:
        if cell.upper() == "DEFAULT":
            return defaults.get(name, cell)
        is_input = engine == "postgresql" and time_input(cell, values)
        return _typed(cell, catalog.column(relation, name)) if is_input else cell

    if insert.rows is None:
        if not (defaults and (added or insert.columns is None)):
            return ""
        body = _with_items(insert.query.removeprefix(insert.ctes), [*added.values()], engine)
    else:
        if any(len(row) != len(names) for row in insert.rows):  # The server reports it.
            return ""
        rows = [
            [*map(written_out, names, row, strict=True), *added.values()] for row in insert.rows
        ]
        if rows == insert.rows:
            return ""
        body = "VALUES " + ", ".join(f"({', '.join(row)})" for row in rows)
    if "subscript" in insert.loss:
        raise _refusal(relation, "an INSERT with subscripts")
    columns = ", ".join(quote(name, engine) for name in (*names, *added))
    tail = f"{insert.conflict} {insert.returning}"
    return f"{insert.ctes}{insert.head} ({columns}) {insert.overriding} {body} {tail}"


def _typed(cell: str, column: Column | None) -> str:
    """Cast an input such as 'now' to its column's type, which shows whether it is a time."""
    if column is None:
        return cell
    # A cast to varchar(n) would cut off a value that the column refuses.
    is_text = column.type.startswith("character")
    return f"{cell}::{'pg_catalog.text' if is_text else column.type}"


def _with_items(query: str, items: list[str], engine: str) -> str:
    """Add columns to a query. A subquery is the last resort, as it turns literals into text."""
    added = "".join(f", {each}" for each in items)
    tokens = top_level(query, engine)
    select = find(tokens, "SELECT")
    if select == len(tokens) or find(tokens, "UNION", "INTERSECT", "EXCEPT") < len(tokens):
        return f"SELECT *{added} FROM ({query}) _rows" if items else query
    end = find(tokens, *_AFTER_ITEMS, start=select)
    while end < len(tokens) and tokens[end - 1].keyword == "DISTINCT":  # IS DISTINCT FROM
        end = find(tokens, *_AFTER_ITEMS, start=end + 1)
    return f"{query[: tokens[end - 1].end]}{added}{query[tokens[end - 1].end :]}"
