"""Rewrites views and CTEs as derived tables, so that the planner sees the tables behind them.

`SELECT * FROM v` becomes `SELECT * FROM (the view's query) AS v`. Each round replaces one level and
parses the text again, until nothing is left to replace.

A *loss* is a way in which the new text behaves differently, for example by locking other rows. Such
a text still shows which shards are needed. If that is only one, it gets the original statement, and
otherwise the statement is refused.

A `Source` is an item of a FROM clause. An `Editor` collects replacements for *spans* of the text,
which are pairs of offsets, and `str` applies them.
"""

from sqlglot import exp

from primacy.sharding.query.analysis.clock import reads_clock
from primacy.sharding.query.analysis.code import named
from primacy.sharding.query.analysis.locks import inner_locking_clause, locked_sources
from primacy.sharding.query.analysis.names import Names, Source
from primacy.sharding.query.analysis.whole_rows import keep_row_type
from primacy.sharding.query.context import Context
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.accounting import lost_clause
from primacy.sharding.query.sql.lexer import find, top_level
from primacy.sharding.query.sql.syntax import Editor, Span, clauses, is_within, parse, span

EXPANSIONS_MAX = 32
ADDED_CHARS_MAX = 100_000


def expanded(context: Context, text: str) -> tuple[Names, str]:
    """Return the parsed statement after the rewrite, and its loss, or "" if there is none."""
    loss = ""
    limit = len(text) + ADDED_CHARS_MAX
    for _ in range(EXPANSIONS_MAX):
        names = Names(context, text)
        editor = Editor(text)
        if not _inline_ctes(names, editor):
            _expand_views(names, editor)
        if not editor.edits:
            return names, loss
        replaced = (each for each in names.sources if _is_replaced(each, editor))
        loss = loss or next(filter(None, (_loss(names, each) for each in replaced)), "")
        if len(text := str(editor)) > limit:
            break
    raise refused("the views and CTEs are nested too deeply", "Simplify the query.")


def _is_replaced(source: Source, editor: Editor) -> bool:
    has_definition = source.cte or (source.relation and source.relation.view)
    return bool(has_definition) and source_span(source) in editor.edits


def _loss(names: Names, source: Source) -> str:
    """How a derived table would differ from the view or CTE that it replaces, or ""."""
    tree = names.tree
    if source.cte and names.engine == "postgresql":
        # PostgreSQL moves conditions and locks into a derived table, but not into such a CTE.
        is_filtered = source.node.parent_select is not tree or clauses(
            tree, "where", "joins", "limit"
        )
        if is_filtered and isinstance(tree, exp.Query) and source.cte.find(exp.Lock):
            return f"on several shards, the WITH query {source.alias} would lock too few rows"
        if source.cte.find(exp.Table) and any(it is source for _, it in locked_sources(names)):
            return f"on several shards, a lock without OF would also apply to {source.alias}"
    # Any other part of the FROM item, such as TABLESAMPLE, has no place on a derived table.
    return lost_clause(source.node, "this", "db", "catalog", "alias", "joins", "only", "hints")


def source_span(source: Source) -> Span:
    """The text of a FROM item without the joins that sqlglot may attach to it."""
    start, end = span(source.node)
    joins = clauses(source.node, "joins")
    return start, span(joins[0])[0] if joins else end


def replace_source(names: Names, editor: Editor, source: Source, query: str) -> None:
    """Replace a FROM item with the derived table `query`, under the same alias."""
    renamed = [
        each for alias in clauses(source.node, "alias") for each in clauses(alias, "columns")
    ]
    quote = names.context.quote
    columns = f"({', '.join(quote(names.name(each)) for each in renamed)})" if renamed else ""
    editor.edits[source_span(source)] = f"({query}) AS {quote(source.alias)}{columns} "
    # A derived table has no row type of its own, on which an expression may rely.
    keep_row_type(names, editor, source)
    for column in names.tree.find_all(exp.Column):
        # A column that is qualified with the view's schema must now use only the alias.
        if column.db and (reference := names.resolve(column)) and reference[0] is source:
            editor.replace(column, names.sql_of(reference))


def _expand_views(names: Names, editor: Editor) -> None:
    """Replace each view that uses a sharded or reference table, or the clock, with its query."""
    # `_view` is the CTE by which the SQLite catalog gives a view its column names.
    ctes = {each.alias.lower() for each in names.tree.find_all(exp.CTE)} - {"_view"}
    for source in names.sources:
        if not source.relation or not (query := source.relation.view):
            continue
        name = source.relation.name
        # The catalog has a single space for a query that the user may not see.
        if query.isspace():
            raise refused(f"the view {name} cannot be read", "Grant SHOW VIEW to this user.")
        is_target = isinstance(source.node.parent, exp.DML) and source.node.arg_key == "this"
        is_unsharded = all(each.scheme == "unsharded" for each in names.context.mentioned(query))
        if is_unsharded and (is_target or not _needs_shared_time(names.context, query)):
            continue
        if is_target:
            raise refused(f"the view {name} cannot be written", "Write to its tables.")
        tables = parse(query, names.engine).find_all(exp.Table) if ctes else ()
        if any(each.name.lower() in ctes for each in tables):
            raise refused(f"a CTE has a name that the view {name} uses", "Rename the CTE.")
        replace_source(names, editor, source, query + inner_locking_clause(names, source))


def _needs_shared_time(context: Context, query: str) -> bool:
    """Whether a view reads a clock that no setting can change. See `sessions/clock.py`."""
    inner = (each.view for each in named(context.catalog, query).reads.values())
    return not context.is_mysql and any(reads_clock(it, context.engine) for it in (query, *inner))


def _inline_ctes(names: Names, editor: Editor) -> bool:
    """Inline the statement's WITH clause, unless evaluating a CTE twice could change the result.

    Returns whether it has done so. Either all its CTEs are inlined or none is.
    """
    with_clauses = list(names.tree.find_all(exp.With))
    if len(with_clauses) != 1 or with_clauses[0].parent is not names.tree:
        return False
    ctes = with_clauses[0].expressions
    start, end = span(with_clauses[0])
    tokens = top_level(names.text[start:end], names.engine)
    bodies = [each for each in tokens if each.kind == "group"]
    if len(bodies) != len(ctes) or find(tokens, "SEARCH", "CYCLE") < len(tokens):
        return False
    trial = Editor(names.text)
    for index, (cte, body) in enumerate(zip(ctes, bodies, strict=True)):
        uses = [each for each in names.sources if each.cte is cte]
        is_recursive = any(is_within(use.node, each) for use in uses for each in ctes[: index + 1])
        is_arbitrary = cte.find(exp.Limit, exp.Fetch, exp.Window) and len(uses) > 1
        query = trial.between(start + body.start + 1, start + body.end - 1)
        if is_recursive or is_arbitrary or names.is_volatile(cte) or cte.find(exp.DML):
            return False
        if len(query) * len(uses) > ADDED_CHARS_MAX // 10:
            return False
        for use in uses:
            replace_source(names, trial, use, query)
    editor.edits |= trial.edits | {(start, end): ""}
    return True
