"""Tells the statements that any shard could answer from those that use a shard's own rows.

Every shard has a copy of each *reference* table. `reach` finds what a statement uses, also through
routines, views and triggers, and sets `unknown` if it may use more.
"""

from primacy.sharding.query.analysis.code import reach
from primacy.sharding.query.context import Context
from primacy.sharding.query.copies import table_sql


def copies_read(context: Context, sql: str) -> set[str] | None:
    """The reference tables that a statement reads, or None if it uses other rows or writes any."""
    uses = reach(context.catalog, sql)
    tables = [each for each in uses.reads.values() if not each.view]
    if uses.unknown or uses.writes or uses.locks:
        return None
    if any(context.table_of(each).scheme != "reference" for each in tables):
        return None
    return {table_sql(context, each) for each in tables}
