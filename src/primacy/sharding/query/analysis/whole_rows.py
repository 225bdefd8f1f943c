"""Keeps the type of a whole-row value on PostgreSQL, such as `o` in `SELECT o FROM orders o`."""

from sqlglot import exp

from primacy.sharding.query.analysis.names import Names, Source
from primacy.sharding.query.sql.syntax import Editor, is_within


def keep_row_type(names: Names, editor: Editor, source: Source) -> None:
    """Prepare a table or view for being replaced by a subquery, whose rows are anonymous records.

    The cast goes through text, because a direct one would turn the NULL of an outer join into a
    row of NULLs.
    """
    if names.engine != "postgresql" or source.relation is None:
        return
    table = names.name(source.node.this)
    schema = source.relation.name.removesuffix(table).removesuffix(".") or "public"
    row_type = ".".join(map(names.context.quote, (schema, table)))
    for column in names.tree.find_all(exp.Column):
        if not column.table and _denotes_row(names, column, source):
            editor.replace(column, f"CAST(CAST({names.text_of(column)} AS text) AS {row_type})")


def _denotes_row(names: Names, column: exp.Column, source: Source) -> bool:
    """Whether a bare name stands for the whole row of `source`.

    A column of that name takes precedence, and so does a nearer table with the same alias.
    """
    if names.name(column) != source.alias:
        return False
    reference = names.resolve(column)
    if names.alias_target(column) or (reference and reference[0].columns is not None):
        return False
    enclosing = [each for each in names.scopes if is_within(column, each.node)]
    for scope in sorted(enclosing, key=lambda each: -each.node.depth):
        for each in scope.sources:
            if each.alias == source.alias:
                return each is source
    return False
