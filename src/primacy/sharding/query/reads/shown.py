"""Finds the gathered columns that a query only shows, on MariaDB and MySQL.

Some types cannot be restored exactly, and their values are refused. A column that goes straight to
the client needs no more than a type with the same text, which its `ColumnType.shown_as` names.
"""

from contextlib import suppress

from sqlglot import exp

from primacy.sharding.query.analysis.names import Names
from primacy.sharding.query.context import Run
from primacy.sharding.query.reads.inputs import Input
from primacy.sharding.query.sql.lexer import words
from primacy.sharding.query.sql.syntax import Editor, Unparsable, clauses, unwrapped


def simplify_shown_columns(run: Run, text: str, inputs: list[Input]) -> None:
    """Change the inputs' types, for a last step that has a placeholder for each input."""
    if not any(kind.shown_as for each in inputs for kind in each.types):
        return
    with suppress(Unparsable):
        names = Names(run.context, text)
        tree = names.tree
        terms = (each for c in clauses(tree, "order", "group") for each in c.expressions)
        has_position = any(
            unwrapped(e.this if isinstance(e, exp.Ordered) else e).is_int for e in terms
        )
        if not isinstance(tree, exp.Select) or tree.args.get("distinct") or has_position:
            return
        items = [each for each in tree.expressions if isinstance(unwrapped(each), exp.Column)]
        rest = Editor(text)
        for item in items:
            rest.replace(item, " ")
        used = words(str(rest), names.engine)
        used |= {unwrapped(each).name.lower() for each in items if each.alias.lower() in used}
        tables = {
            names.text_of(e.query)
            for e in names.scope(tree).sources
            if isinstance(e.query, exp.Select)
        }
        for each in inputs:
            if each.placeholder in tables and "natural" not in used:
                each.types = [
                    kind if words(name, names.engine) & used else kind.shown_as or kind
                    for name, kind in zip(each.names, each.types, strict=True)
                ]
