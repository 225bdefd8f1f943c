"""Takes an INSERT or REPLACE apart. Long VALUES lists need no syntax tree, which is far faster.

It works on the statement's top-level tokens, in which anything in parentheses is one token of the
kind `group`. `find` returns the index of a keyword, or the number of tokens if it is absent. The
fields of `Insert` are these pieces of the text:

    WITH ...  INSERT INTO t  (a, b)   VALUES (1, 2)  ON CONFLICT ...  RETURNING ...
    ctes      head           columns  rows or query  conflict         returning
"""

from dataclasses import dataclass
from itertools import pairwise

from primacy.sharding.query.sql.lexer import (
    find,
    identifier,
    qualified_name,
    split_list,
    syntax_error,
    top_level,
    words,
)
from primacy.sqlwire.lexer import Token, first_word

_MODIFIERS = ("LOW_PRIORITY", "HIGH_PRIORITY", "DELAYED", "IGNORE")
_TAILS = ("ON CONFLICT", "ON DUPLICATE KEY", "RETURNING")


@dataclass
class Insert:
    ctes: str
    head: str
    """From INSERT to the table's name or alias."""
    schema: str
    table: str
    name_sql: str
    columns: list[str] | None = None
    """None if the statement has no list of columns."""
    overriding: str = ""
    rows: list[list[str]] | None = None
    """The SQL of each value, or None if the rows come from `query`."""
    query: str = ""
    conflict: str = ""
    returning: str = ""
    loss: str = ""
    """What an INSERT that is built from these parts would lack, if anything."""


def parse_insert(text: str, found: list[Token], engine: str) -> Insert:
    """Divide the statement `text`, whose top-level tokens are `found`, into its parts.

    `verb`, `index`, `tail` and `returning` are indexes of tokens, and `offsets` gives the place of
    each token in the text.
    """
    verb = find(found, "INSERT", "REPLACE")
    # Modifiers such as OR REPLACE or LOW_PRIORITY IGNORE may come before INTO.
    index = find(found[: verb + 5], "INTO", start=verb) + 1
    if found[min(index, len(found)) - 1].keyword != "INTO":  # MySQL does not require it.
        index = verb + 1 + sum(each.keyword in _MODIFIERS for each in found[verb : verb + 3])
    schema, table, end = qualified_name(found, index, engine)
    name_sql = text[found[index].start : found[end - 1].end]
    index = end
    # The padding lets an index beyond the last token stand for the end of the text.
    offsets = [each.start for each in found] + [len(text)] * 4
    if index < len(found) and found[index].keyword in ("AS", "PARTITION"):
        index += 2
    insert = Insert(
        text[: offsets[verb]],
        text[offsets[verb] : offsets[index]].rstrip(),
        schema,
        table,
        name_sql,
    )
    tail = find(found, *_TAILS, start=index)
    returning = find(found, "RETURNING", start=index)
    insert.conflict = text[offsets[tail] : offsets[returning]]
    insert.returning = text[offsets[returning] :]
    body = found[index:tail]
    # A leading group is the list of columns, unless it is a query in parentheses.
    if (
        len(body) > 1
        and body[0].kind == "group"
        and first_word(body[0].text.lstrip("( "), engine) not in ("SELECT", "WITH")
    ):
        listed = split_list(body.pop(0).text[1:-1], engine)
        insert.columns = [column_name(each, engine) for each in listed]
        if engine == "postgresql" and any(each.endswith("]") for each in listed):
            insert.loss = "a subscript in its list of columns"
    if verb > 0 and _uses_cte(found[:verb], text[offsets[tail] :], engine):
        insert.loss = "a WITH query in its upsert or RETURNING clause"
    if body and body[0].keyword == "OVERRIDING":
        insert.overriding = " ".join(each.keyword for each in body[:3])
        body = body[3:]
    if not body:
        raise syntax_error("the INSERT has no values")
    _read_body(insert, text, body, engine)
    return insert


def _uses_cte(with_clause: list[Token], sql: str, engine: str) -> bool:
    """Whether `sql` may refer to a query that the WITH clause defines."""
    used = words(sql, engine)
    return bool(used & {"select", "table", "in"}) and any(
        identifier(name, engine).lower() in used
        for before, name in pairwise(with_clause)
        if before.text.upper() in ("WITH", "RECURSIVE", ",")
    )


def _read_body(insert: Insert, text: str, body: list[Token], engine: str) -> None:
    """Fill in `rows` from DEFAULT VALUES, MySQL's SET or a VALUES list, and otherwise `query`."""
    keyword = body[0].keyword
    if (
        keyword in ("VALUES", "VALUE", "SET")
        and engine == "mysql"
        and (alias := find(body, "AS")) < len(body)
    ):
        # MySQL's alias for the new row, as in `VALUES (1) AS new`, stays with the upsert clause.
        insert.conflict = f"{text[body[alias].start : body[-1].end]} {insert.conflict}"
        body = body[:alias]
    rest = [each for each in body[1:] if each.keyword != "ROW"]
    # A list of rows has groups that alternate with commas.
    is_list = len(rest) % 2 and all(
        e.text == "," if n % 2 else e.kind == "group" for n, e in enumerate(rest)
    )
    if [each.keyword for each in body[:3]] == ["DEFAULT", "VALUES"]:
        insert.columns = []
        insert.rows = [[]]
    elif keyword == "SET":
        pairs = assignments(text[body[0].end : body[-1].end], engine)
        insert.columns = [name for name, _ in pairs]
        insert.rows = [[value for _, value in pairs]]
    elif keyword in ("VALUES", "VALUE") and is_list:
        insert.rows = [split_list(each.text[1:-1], engine) for each in rest[::2]]
        # `VALUES ()` assigns no column.
        insert.columns = insert.columns if insert.rows[0] else []
    else:
        query = text[body[0].start : body[-1].end]
        if insert.ctes and keyword == "WITH":
            query = f"SELECT * FROM ({query}) _rows"
        insert.query = insert.ctes + query


def column_name(text: str, engine: str) -> str:
    return qualified_name(top_level(text, engine), 0, engine)[1]


def assignments(text: str, engine: str) -> list[tuple[str, str]]:
    """The columns and values of a SET list. A value is empty if a subquery gives several."""
    pairs: list[tuple[str, str]] = []
    for item in split_list(text, engine):
        tokens = top_level(item, engine)
        if (equals := next((each for each in tokens if each.text == "="), None)) is None:
            raise syntax_error("an assignment has no =")
        value = item[equals.end :].strip()
        if tokens[0].kind != "group":
            pairs.append((column_name(item[: equals.start], engine), value))
            continue
        names = split_list(tokens[0].text[1:-1], engine)
        inner = tokens[-1].text[1:-1]
        values = (
            [] if first_word(inner, engine) in ("SELECT", "WITH") else split_list(inner, engine)
        )
        pairs += zip(
            [column_name(each, engine) for each in names], values + [""] * len(names), strict=False
        )
    return pairs


def conflict_assignments(conflict: str, engine: str) -> list[tuple[str, str]]:
    """Return the columns and values that DO UPDATE SET or ON DUPLICATE KEY UPDATE assigns."""
    tokens = top_level(conflict, engine)
    pairs = []
    index = 0
    while (index := find(tokens, "UPDATE SET", "KEY UPDATE", start=index) + 2) < len(tokens):
        end = find(tokens, "WHERE", "ON CONFLICT", start=index)
        pairs += assignments(conflict[tokens[index].start : tokens[end - 1].end], engine)
    return pairs
