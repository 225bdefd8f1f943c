"""Finds the tables that a statement which writes or locks rows only reads, on each shard.

Such a statement runs on one shard after another, and all must see the same version of these *side
reads*. `client/versions.py` ensures that. Unsharded tables are left out, because only one shard
reads them.
"""

from collections.abc import Iterable

from sqlglot import exp

from primacy.sharding.query.analysis.code import named, reach
from primacy.sharding.query.analysis.locks import locked_sources
from primacy.sharding.query.analysis.names import Names, Source
from primacy.sharding.query.api import SideReads
from primacy.sharding.query.catalog.model import Relation
from primacy.sharding.query.context import Context
from primacy.sharding.query.sql.lexer import calls


def side_reads_among(
    names: Names, sources: Iterable[Source], *, skips_locked: bool = True
) -> SideReads | None:
    """Return the side reads among `sources`, by default without those that the statement locks."""
    locked = {source for _, source in locked_sources(names) if skips_locked}
    relations = [each.relation for each in sources if each.relation and each not in locked]
    is_write = isinstance(names.tree, exp.DML)
    return side_reads_of(names.context, relations, names.text, is_write=is_write)


def side_reads_of(
    context: Context, relations: Iterable[Relation], code: str, *, is_write: bool
) -> SideReads | None:
    """Return `relations` and what the functions and policies in `code` read, or None if empty."""
    catalog = context.catalog
    bodies = [catalog.routines[n] for n in calls(code, context.engine) & catalog.routines.keys()]
    bodies += [p for each in named(catalog, code).reads.values() for p in each.policies.values()]
    indirect = [each for body in bodies for each in reach(catalog, body).reads.values()]
    tables = {table.name: table for table in map(context.table_of, [*relations, *indirect])}
    spread = [table for _, table in sorted(tables.items()) if table.scheme != "unsharded"]
    return SideReads(spread, are_named_by_write=is_write and not indirect) if spread else None
