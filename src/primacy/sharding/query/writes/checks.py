"""Refuses writes whose triggers, foreign keys or upserts would need rows on other shards.

A server runs these with only its own shard's rows, and would not notice that others are missing. An
*unsharded* table has its rows on the first shard, and a *reference* table has a copy on each.
"""

from sqlglot import exp

from primacy.sharding.map.model import Table
from primacy.sharding.query.catalog.model import Relation
from primacy.sharding.query.context import Context
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import qualified_name, without_comments
from primacy.sharding.query.sql.syntax import own_nodes, parse
from primacy.sharding.query.writes.sequences import (
    check_stored_code,
    has_sequence,
    sequence_refusal,
)


def check_writable(context: Context, relation: Relation) -> None:
    """Refuse a write to the table in any of these cases:

    - It is unsharded, and has a foreign key to a table with rows on other shards.
    - It is a reference table, and one of its triggers uses a table that is not.
    - The write can reach a trigger of a sharded table whose code is not safe on one shard.
    """
    table = context.table_of(relation)
    for key in relation.foreign_keys if table.scheme == "unsharded" else ():
        parent = context.map.table(key.parent)
        is_spread = parent and context.map.shards_of(parent) != (context.map.first_shard,)
        if parent and parent.is_sharded and is_spread:
            raise refused(
                f"{relation.name} is not sharded, but refers to the sharded table {parent.name}",
                f"Declare it with `primacy shard table {relation.name} --key COLUMN`.",
            )
    for name, code in relation.triggers.items() if table.scheme == "reference" else ():
        if problem := _trigger_problem(context, table, code):
            raise refused(
                f"the trigger {name} on {relation.name} {problem}",
                "A trigger runs on one shard. Co-locate the tables, or drop the trigger.",
            )
    for each in context.catalog.changed_with(relation):
        for name, code in each.triggers.items() if context.table_of(each).is_sharded else ():
            check_stored_code(context, code, f"the trigger {name} on {each.name}")


def check_defaults(context: Context, relation: Relation, assigned: dict[str, str]) -> None:
    """Refuse `SET column = DEFAULT` if each shard would draw the value from its own sequence.

    `assigned` has the values of a SET list by `Context.column_key`.
    """
    for column in relation.columns if context.table_of(relation).is_sharded else ():
        is_reset = assigned.get(context.column_key(column.name), "").upper() == "DEFAULT"
        if is_reset and has_sequence(context, column):
            raise sequence_refusal(f"SET {column.name} = DEFAULT")


def _trigger_problem(context: Context, table: Table, code: str) -> str:
    """Say which differently distributed table a trigger of `table` uses, or return ""."""
    tokens = list(without_comments(code, context.engine))
    for index, token in enumerate(tokens[:-1]):
        if token.keyword not in ("INTO", "UPDATE", "FROM", "JOIN"):
            continue
        if relation := context.catalog.find(*qualified_name(tokens, index + 1, context.engine)[:2]):
            other = context.table_of(relation)
            writes = token.keyword in ("INTO", "UPDATE") or tokens[index - 1].keyword == "DELETE"
            is_alike = (other.scheme, other.keyspace) == (table.scheme, table.keyspace)
            # Reading a reference table is safe, because every shard has a copy.
            if not is_alike and (writes or other.scheme != "reference"):
                return f"uses {relation.name}, which is distributed differently"
    return ""


def check_reads_only_target(context: Context, relation: Relation, assigned: dict[str, str]) -> None:
    """Refuse an ON DUPLICATE KEY UPDATE that reads a column of another table than its target.

    The rows of MySQL's INSERT ... SELECT reach the shards without the tables they came from.
    `assigned` has the SQL of the clause's values.
    """
    values = parse(f"SELECT {', '.join(assigned.values())}", context.engine).expressions
    for node in own_nodes(*values):
        if not isinstance(node, exp.Column) or node.name.upper() == "DEFAULT":
            continue
        if node.table not in ("", relation.name) or not context.catalog.column(relation, node.name):
            raise refused(
                f"ON DUPLICATE KEY UPDATE cannot read {node.name} from the SELECT",
                "Use VALUES(column).",
            )
