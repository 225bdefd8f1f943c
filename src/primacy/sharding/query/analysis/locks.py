"""Finds the FROM items whose rows a locking clause, such as FOR UPDATE, applies to.

`Names` is the parsed statement, and a `Source` is an item of a FROM clause. In sqlglot's `Lock`,
`expressions` are the tables after OF, and `wait` is True for NOWAIT and False for SKIP LOCKED.
"""

from collections.abc import Iterator

from sqlglot import exp

from primacy.sharding.query.analysis.names import Names, Source
from primacy.sharding.query.sql.syntax import Node, subqueries


def locked_sources(names: Names) -> Iterator[tuple[exp.Lock, Source]]:
    """Each locking clause with each item that it covers. The tables of a CTE are not covered."""
    for lock in names.tree.find_all(exp.Lock):
        listed = [names.name(each.this) for each in lock.expressions]
        for source in _sources_of(names, lock.parent):
            if not listed or any(names.same(source.alias, each) for each in listed):
                yield from ((lock, each) for each in _with_inner_sources(names, source))


def _sources_of(names: Names, query: Node | None) -> list[Source]:
    """Return the FROM items of a SELECT, or of all SELECTs in a set operation."""
    selects: list[Node] = []
    for each in subqueries(query) if query else ():
        selects += [each] if isinstance(each, exp.Select) else each.find_all(exp.Select)
    return [source for each in selects for source in names.scope(each).sources]


def _with_inner_sources(names: Names, source: Source) -> Iterator[Source]:
    """Yield a source, and on PostgreSQL, which passes locks on, those of a derived table."""
    yield source
    if names.engine == "postgresql" and not source.cte:
        for inner in _sources_of(names, source.query):
            yield from _with_inner_sources(names, inner)


def wait_option(names: Names, lock: exp.Lock) -> str:
    """NOWAIT, SKIP LOCKED or WAIT with a leading space, or "" if the clause has none."""
    wait = lock.args.get("wait")
    if isinstance(wait, Node):
        return f" WAIT {names.text_of(wait)}"
    return {None: "", True: " NOWAIT", False: " SKIP LOCKED"}[wait]


def inner_locking_clause(names: Names, source: Source) -> str:
    """The clause that a derived table needs if it is to replace `source` and keep its locks.

    Only MariaDB and MySQL need one.
    """
    for lock, locked in locked_sources(names) if names.context.is_mysql else ():
        if locked is source:
            shared = "FOR SHARE" if names.engine == "mysql" else "LOCK IN SHARE MODE"
            strength = "FOR UPDATE" if lock.args.get("update") else shared
            return f" {strength}{wait_option(names, lock)}"
    return ""
