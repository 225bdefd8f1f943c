"""Lets an UPDATE that assigns to the shard key run in place, as long as no row has to move.

Frameworks send every column of a row, so most such statements change no key. The assignment is
replaced by an expression that fails for the first row that might leave its shard. The statement
thus has the locks and needs the privileges of any other UPDATE. If it fails in that way, it is
undone and `key_change.py` takes over.

A constant key fails on all shards but its own, and any other expression fails unless its text is
that of the present key. PostgreSQL also logs this error, with the text of `_SIGNAL`. A key that is
random, reads the clock or is `DEFAULT` counts as changed. In an upsert or a `WITH` clause, the
value must be the key column itself, or a constant that belongs to the same shard.
"""

from sqlglot import exp

from primacy.errors import Rejected
from primacy.sharding.engines import DIALECTS
from primacy.sharding.query.analysis.names import Names, Source
from primacy.sharding.query.context import Context
from primacy.sharding.query.sql.lexer import qualified_name, top_level
from primacy.sharding.query.sql.syntax import Node, has_span, unwrapped

_SIGNAL = "primacy: the shard key changes"


def assigned_value(names: Names, update: Node, column: str) -> Node | None:
    """The expression that an UPDATE assigns to the whole column, if there is exactly one."""
    values: list[Node | None] = []
    for item in update.expressions:
        targets = item.this.expressions if isinstance(item.this, exp.Tuple) else [item.this]
        is_list = isinstance(item.this, exp.Tuple) and isinstance(item.expression, exp.Tuple)
        given = item.expression.expressions if is_list else [item.expression]
        for index, target in enumerate(targets):
            if any(each.name.lower() == column.lower() for each in target.find_all(exp.Column)):
                is_plain = isinstance(target, exp.Column) and len(given) == len(targets)
                values.append(given[index] if is_plain else None)
    value = values[0] if len(values) == 1 else None
    if value is None or not has_span(value) or names.text_of(value).upper() == "DEFAULT":
        return None
    return value


def is_own_key(names: Names, value: Node | None, target: Source) -> bool:
    """Whether an expression is just the shard key of the row that is being updated."""
    reference = value and names.resolve(unwrapped(value))
    if not reference or reference[0] is not target or target.table is None:
        return False
    column = names.stored_column(reference)
    return column is not None and column.name == target.table.key


def is_column(context: Context, value: str, column: str) -> bool:
    """Whether a value in an upsert is that column of the old or of the new row."""
    parts = top_level(value, context.engine)
    if len(parts) == 2 and parts[0].keyword in ("VALUE", "VALUES") and parts[1].kind == "group":
        parts = top_level(parts[1].text[1:-1], context.engine)
    if not parts or parts[-1].kind not in ("word", "quoted"):
        return False
    _, name, end = qualified_name(parts, 0, context.engine)
    return end == len(parts) and context.column_key(name) == context.column_key(column)


def failing(key: str, engine: str) -> str:
    """An expression of the key's type that fails for any row."""
    condition = DIALECTS[engine].failing_condition.format(message=_SIGNAL, column=key)
    return f"CASE WHEN {condition} THEN {key} ELSE {key} END"


def unchanged_or_failing(key: str, value: str, engine: str) -> str:
    """An expression that gives the key if `value` is equal to it, and otherwise fails."""
    exact = DIALECTS[engine].exact_form.format
    return f"CASE WHEN {exact(key)} = {exact(value)} THEN {key} ELSE {failing(key, engine)} END"


def has_met_changed_key(error: Rejected) -> bool:
    return _SIGNAL in error.what
