"""Lets a rebuilt table take the name of a declared one that has been dropped.

The usual way to rebuild a table creates a copy under another name, drops the original and renames
the copy. The copy's rows are all on the first shard. It therefore takes the name as an unsharded
table, and its rows are then moved. The database gives the right answers at every step.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace as with_fields
from functools import partial

from msgspec.structs import replace

from primacy.driver.exceptions import OperationalError
from primacy.errors import PrimacyError, Rejected
from primacy.sharding.map.model import Table
from primacy.sharding.map.tables import with_table
from primacy.sharding.query.constraints import check_relation
from primacy.sharding.query.context import Context, Run
from primacy.sharding.query.ddl.forms import renames
from primacy.sharding.query.ddl.placement import announce
from primacy.sharding.query.refusal import refused
from primacy.sqlwire.lexer import first_word


@contextmanager
def replacing(run: Run, sql: str) -> Iterator[Table | None]:
    """If the statement is such a rename, withdraw the declaration for it, and yield that."""
    if (table := _replaced(run.context, sql)) is None:
        yield None
        return
    run.shards.with_store(partial(announce, [Table(name=table.name)]))
    try:
        yield table
    except Rejected:
        run.shards.with_store(partial(announce, [table]))
        raise


def _replaced(context: Context, sql: str) -> Table | None:
    """If the statement gives an unsharded table a dropped table's name, return that declaration.

    Refuses the statement if the table's columns or constraints do not fit the declaration.
    """
    pairs = [] if first_word(sql, context.engine) == "DO" else renames(sql, context.engine)
    relation = context.catalog.find(*pairs[0][0]) if len(pairs) == 1 else None
    if relation is None or relation.view or relation.parent or context.map.job:
        return None
    schema, dot, _ = relation.name.rpartition(".")
    table = context.map.table(schema + dot + pairs[0][1][1])
    if table is None or table.columns or context.table_of(relation).scheme != "unsharded":
        return None
    try:
        rebuilt = replace(table, columns=tuple(relation.columns), primary_key=relation.primary_key)
        renamed = with_fields(relation, name=table.name)
        check_relation(context.catalog, with_table(context.map, rebuilt), renamed)
    except Rejected as error:
        raise refused(
            f"{relation.name} cannot be renamed to {table.name}: {error.what}",
            f"{error.hint} Or run `primacy shard table {table.name} --unsharded` first.",
        ) from None
    return table


def distribute(run: Run, table: Table) -> None:
    try:
        run.shards.distribute(table)
    except PrimacyError as error:
        raise OperationalError(
            f"the table was renamed to {table.name}, but its rows are still on the first shard:"
            f" {error.what}",
            hint=f"Remove the cause, and run `primacy shard table {table.name}` again.",
        ) from error
