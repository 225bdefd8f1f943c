"""Proves that a trigger or policy uses only rows that have the shard key of its own row.

The row's key is replaced by a parameter. The code is confined if the planner would then send each
of its statements to the shard of that parameter.

For example, `UPDATE totals SET n = n + 1 WHERE tenant = NEW.tenant` is confined if `tenant` is the
key of both tables. The proof fails if the code may assign to `NEW.tenant` or hide the column behind
a variable, and for anything that cannot be parsed. The patterns that look for this are matched
against the code's *outline* (see `_outline`).

Among the tokens from `top_level`, a *group* is a whole parenthesized text. A *marker* is the
placeholder for a parameter. A statement is *pinned* to one if the key of every table must equal it.
"""

import re
from collections.abc import Iterator

from sqlglot import exp

from primacy.driver.exceptions import Error
from primacy.sharding.map.model import Table
from primacy.sharding.query.analysis.code import named
from primacy.sharding.query.analysis.expansion import expanded
from primacy.sharding.query.analysis.placement import Placement
from primacy.sharding.query.catalog.model import Relation
from primacy.sharding.query.context import Context
from primacy.sharding.query.routines.arguments import key_arguments
from primacy.sharding.query.sql.lexer import find, identifier, top_level, without_comments
from primacy.sharding.query.sql.parameters import marker
from primacy.sharding.query.sql.syntax import Editor, Unparsable
from primacy.sharding.query.writes.insert_syntax import conflict_assignments, parse_insert
from primacy.sharding.query.writes.kept_key import assigned_value, is_column, is_own_key
from primacy.sqlwire.lexer import Token

_KEY = marker("key")
"""The parameter that stands for the row's shard key."""
_EITHER_KEY = re.compile(rf"(?i:coalesce|ifnull)\s*\(\s*{_KEY}\s*,\s*{_KEY}\s*\)")
"""What `coalesce(NEW.key, OLD.key)` has become once both are replaced."""
_STATEMENTS = ("SELECT", "PERFORM", "WITH", "INSERT", "REPLACE", "UPDATE", "DELETE")
_ASSIGNMENT = (
    r"(?:^|[;,]|\b(?:BEGIN|THEN|ELSE|LOOP|SET|DIAGNOSTICS)) {0} (?:: )?="
    r"|\b(?:INTO|FOR|FOREACH) (?:STRICT )?(?:\S+ (?:\. \S+ )?, )*{0} (?!\.)"
)
"""An assignment to `{0}`: by `=` or `:=`, or as a target of INTO, FOR or FOREACH."""
_ROW = "(?:NEW|OLD|NULL)"
_OTHER_RESULT = re.compile(
    rf"\bRETURN (?!(?:{_ROW}|COALESCE \( {_ROW} , {_ROW} \)"
    rf"|CASE (?:(?!THEN )[^;])*THEN {_ROW} ELSE {_ROW} END) ;)"
)
"""A RETURN of anything but NEW, OLD, NULL, or a COALESCE or CASE that chooses among them."""


def assigns_key(context: Context, table: Table, code: str, row: str = "NEW") -> bool:
    """Whether the code may assign to the key of `row`, also by passing it to a procedure."""
    target = rf"{row} \. {_key_pattern(table)}"
    outline = _outline(context, code)
    # The names of the procedures that get the key as a whole argument.
    calls = re.findall(rf"CALL (?:\S+ \. )?(\S+) (?=(?:[^;]* )?[(,>] {target} [,)])", outline)
    is_passed = any(name.lower() in context.catalog.assigning for name in calls)
    is_assigned = re.search(_ASSIGNMENT.format(target), outline)
    return context.engine != "sqlite" and bool(is_assigned or is_passed)


def replaces_row(context: Context, code: str) -> bool:
    """Whether a PL/pgSQL trigger may return a row with another key."""
    outline = _outline(context, code)
    return bool(re.search(_ASSIGNMENT.format("NEW"), outline) or _OTHER_RESULT.search(outline))


def _key_pattern(table: Table) -> str:
    return re.escape(table.key.upper().replace(" ", "_"))


def _obscures_key(context: Context, table: Table, code: str) -> bool:
    """Whether `NEW.key`, `OLD.key` or a key column may stand for something else in the code."""
    if context.engine == "sqlite":
        return False
    keys = "|".join(_key_pattern(each) for each in context.map.tables.values() if each.key)
    # MySQL prefers a variable to a column of the same name. PL/pgSQL does so only with
    # `#variable_conflict use_variable`.
    hiding = rf"DECLARE (?:\S+ , )*(?:{keys}) " if context.is_mysql else "USE_VARIABLE"
    patterns = hiding, _ASSIGNMENT.format("(?:NEW|OLD)")
    return bool(re.search("|".join(patterns), _outline(context, code))) or assigns_key(
        context, table, code, "(?:NEW|OLD)"
    )


def _outline(context: Context, code: str) -> str:
    """The tokens in upper case between spaces, without quotes and the contents of strings."""
    texts = (
        "''" if each.kind == "string" else identifier(each, context.engine).replace(" ", "_")
        for each in without_comments(code, context.engine)
    )
    return f" {' '.join(texts).upper()} "


def is_confined(context: Context, relation: Relation, code: str, *, is_condition: bool) -> bool:
    """Whether code that runs for a row of `relation` uses only rows with that row's key.

    With `is_condition`, the code is an expression that names the row's columns directly.
    """
    table = context.table_of(relation)
    name = relation.name.rpartition(".")[2]
    key_spellings = {_KEY}
    if is_condition:
        key_spellings |= {f"{prefix}{table.key}" for prefix in ("", f"{name}.")}
    elif _obscures_key(context, table, code):
        return False
    code = _with_parameters(context, table, code)
    try:
        # A routine that is declared to run on the shard of an argument must be given this row's
        # key.
        for call in key_arguments(context, code):
            if call.text.replace('"', "") not in key_spellings:
                return False
        if is_condition and _uses_sharded(context, code):
            source = ".".join(map(context.quote, relation.name.split(".", 1)))
            code = f"SELECT 1 FROM {source} WHERE {context.quote(table.key)} = {_KEY} AND {code}"
        return _is_code_confined(context, code)
    except Unparsable, Error, RecursionError:
        return False


def _row_fields(context: Context, code: str) -> Iterator[tuple[Token, Token]]:
    """The two names in each `NEW.column` and `OLD.column`."""
    tokens = list(without_comments(code, context.engine))
    for row, dot, column in zip(tokens, tokens[1:], tokens[2:], strict=False):
        if row.keyword in ("NEW", "OLD") and dot.text == ".":
            yield row, column


def _with_parameters(context: Context, table: Table, code: str) -> str:
    """Replace the key of NEW and OLD with `_KEY`, and their other columns with unknown values."""
    editor = Editor(code)
    for row, column in _row_fields(context, code):
        name = context.column_key(identifier(column, context.engine))
        value = _KEY if name == context.column_key(table.key) else f"(0 + {marker('other')})"
        editor.edits[row.start, column.end] = marker("rowid") if name == "rowid" else value
    code = _EITHER_KEY.sub(_KEY, str(editor))
    # On SQLite, `rowid = NEW.rowid` is taken to select the row itself, and so its key.
    same_row = rf"(?i)\browid\s*=\s*{marker('rowid')}"
    return re.sub(same_row, lambda _: f"{context.quote(table.key)} = {_KEY}", code)


def _uses_sharded(context: Context, code: str) -> bool:
    relations = named(context.catalog, code).reads.values()
    return any(context.table_of(each).is_sharded for each in relations)


def _is_code_confined(context: Context, code: str) -> bool:
    """Check the statements in procedural code, and the subqueries in the rest of it."""
    if not _uses_sharded(context, code):
        return True
    tokens = top_level(code, context.engine)
    rest = []
    while tokens:
        token = tokens[0]
        is_function = token.keyword == "REPLACE" and tokens[1:2] and tokens[1].kind == "group"
        if token.keyword in _STATEMENTS and not is_function:
            ends = (n for n, each in enumerate(tokens) if each.text.upper() in (";", "LOOP"))
            end = next(ends, len(tokens))
            if not _is_statement_confined(context, code[token.start : tokens[end - 1].end]):
                return False
            del tokens[:end]
        elif tokens.pop(0).kind != "group":
            rest.append(token.text)
        elif not _is_code_confined(context, token.text[1:-1]):
            return False
    return not _uses_sharded(context, " ".join(rest))


def _is_statement_confined(context: Context, text: str) -> bool:
    """Whether one statement needs only the shard of `_KEY`, and gives no row another key."""
    if not _uses_sharded(context, text):
        return True
    text = _without_variables(re.sub("^(?i:PERFORM)", "SELECT", text), context.engine)
    if top_level(text, context.engine)[0].keyword in ("INSERT", "REPLACE"):
        return _is_insert_confined(context, text)
    names, _ = expanded(context, text)
    if any(each is not names.tree for each in names.tree.find_all(exp.DML)):
        return False
    keys = {each.table.key.lower() for each in names.sources if each.table}
    if isinstance(names.tree, exp.Update):
        targets = (c for each in names.tree.expressions for c in each.this.find_all(exp.Column))
        for key in keys & {each.name.lower() for each in targets}:
            value = assigned_value(names, names.tree, key)
            target = names.scope(names.tree).sources[0]
            if not (value and (names.text_of(value) == _KEY or is_own_key(names, value, target))):
                return False
    placement = Placement(names)
    return bool(placement.tables) and placement.is_pinned_to("key")


def _without_variables(text: str, engine: str) -> str:
    """Remove the clause that stores a statement's result in variables."""
    tokens = top_level(text, engine)
    start = 0 if tokens[0].keyword in ("SELECT", "WITH") else find(tokens, "RETURNING")
    into = find(tokens, "INTO", start=start)
    if into == len(tokens):
        return text
    end = find(tokens, "FROM", "WHERE", "FOR", "LOCK", start=into)
    return text[: tokens[into].start] + (text[tokens[end].start :] if end < len(tokens) else "")


def _is_insert_confined(context: Context, text: str) -> bool:
    """Whether every new row gets the key `_KEY`, and all its queries are confined too."""
    engine = context.engine
    insert = parse_insert(text, top_level(text, engine), engine)
    relation = context.catalog.find(insert.schema, insert.table)
    if relation is None or not (key := context.column_key(context.table_of(relation).key)):
        return False
    columns = insert.columns or [each.name for each in relation.visible_columns]
    key_index = next((n for n, each in enumerate(columns) if context.column_key(each) == key), None)
    changes_key = any(
        context.column_key(name) == key and value != _KEY and not is_column(context, value, key)
        for name, value in conflict_assignments(insert.conflict, engine)
    )
    if key_index is None or changes_key:
        return False
    rows = insert.rows
    if rows is None:
        names, _ = expanded(context, insert.query)
        if not isinstance(names.tree, exp.Select):
            return False
        outputs = names.outputs(names.tree) or []
        placement = Placement(names)
        # Treat the select list as one row of values. A shard key counts as `_KEY`, because the
        # query is required below to be confined.
        keys = (_KEY if placement.key_of(each.reference) else "" for each in outputs)
        rows = [
            [
                key_marker or (names.text_of(output.node) if output.node else "")
                for key_marker, output in zip(keys, outputs, strict=True)
            ]
        ]
    groups = [
        each.text
        for each in top_level(f"{insert.conflict} {insert.returning}", engine)
        if each.kind == "group"
    ]
    parts = [insert.query, *groups, *(cell for row in insert.rows or () for cell in row)]
    return all(row[key_index : key_index + 1] == [_KEY] for row in rows) and all(
        _is_code_confined(context, each) for each in parts
    )
