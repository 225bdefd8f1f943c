"""Hides the rows that a move has copied to a shard which does not own them.

A statement that is restricted to one shard's keys cannot match such rows. Every statement that
goes to several shards is sent through `ShardStatement`.

During a move, a row can exist on two shards and would be counted twice. The map then names, for
each shard and table, a table that lists the keys to skip. `SELECT count(*) FROM t` becomes:

    SELECT count(*) FROM t WHERE t.id NOT IN (SELECT k FROM that_list)
"""

from primacy.sharding.query.analysis.expansion import replace_source, source_span
from primacy.sharding.query.analysis.locks import inner_locking_clause
from primacy.sharding.query.analysis.names import Names, Scope, Source
from primacy.sharding.query.api import Request
from primacy.sharding.query.context import Context, Run
from primacy.sharding.query.sql.syntax import Editor, clauses, span


class ShardStatement:
    """A statement for several shards, which gets each shard's filters when it is sent."""

    def __init__(self, text: str) -> None:
        self.text = text
        self._filtered: dict[str, tuple[dict[str, str], str]] = {}
        """By shard, the rewritten text, after the key lists for which it was written."""

    def requests(self, run: Run, shards: list[str]) -> list[Request]:
        return [run.request(shard, self._text_for(run.context, shard)) for shard in shards]

    def _text_for(self, context: Context, shard: str) -> str:
        if not (hidden := context.map.hidden.get(shard)):
            return self.text
        if shard not in self._filtered or self._filtered[shard][0] != hidden:
            names = Names(context, self.text)
            editor = Editor(self.text)
            for scope in reversed(names.scopes):  # Inner queries first.
                _filter_scope(names, editor, scope, shard)
            self._filtered[shard] = hidden, str(editor)
        return self._filtered[shard][1]


def _filter_scope(names: Names, editor: Editor, scope: Scope, shard: str) -> None:
    """Add the filters for the tables of one SELECT, UPDATE or DELETE.

    They go into its WHERE clause, except for a table on the nullable side of an outer join, whose
    hidden rows must count as absent. That one is filtered in its ON clause or in a derived table.
    """
    filters = []
    for source in scope.sources:
        if not (condition := _owned(names, source, shard)):
            continue
        on = source.join and source.join.args.get("on")
        if not source.is_nullable or source.node is scope.node.this:
            filters.append(condition)
        elif on and source.side == "LEFT" and not scope.is_irregular:
            editor.replace(on, f"({editor.of(on)}) AND {condition}")
        else:
            table = editor.between(*source_span(source))
            query = f"SELECT * FROM {table} WHERE {condition}"
            replace_source(names, editor, source, query + inner_locking_clause(names, source))
    if not filters:
        return
    if where := scope.node.args.get("where"):
        editor.replace(where, f"WHERE ({editor.of(where.this)}) AND {' AND '.join(filters)}")
    else:
        last = max(clauses(scope.node, "this", "expressions", "using", "from_", "joins"), key=span)
        editor.replace(last, f"{editor.of(last)} WHERE {' AND '.join(filters)} ")


def _owned(names: Names, source: Source, shard: str) -> str:
    """Return the condition that the shard owns a row of the table, or "" if it hides none."""
    table = source.table
    if table is None or not (keys := names.context.map.hidden_keys(shard, table)):
        return ""
    stored = ((name, names.stored_column((source, name))) for name in source.columns or ())
    key = names.sql_of(
        (source, next((n for n, c in stored if c and c.name == table.key), table.key))
    )
    if names.engine == "postgresql":
        return f"NOT EXISTS (SELECT FROM {keys} _hidden WHERE _hidden.k = {key})"
    return f"{key} NOT IN (SELECT k FROM {keys})"
