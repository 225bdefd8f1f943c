"""Refuses constraints that the shards cannot enforce, since each sees only its own rows.

A unique key of a sharded table must include the shard key, so that any duplicates would be on one
shard. A foreign key must find its parent row on the child's own shard.
"""

from collections.abc import Iterable

from primacy.sharding.map.model import ShardMap, Table
from primacy.sharding.query.catalog.model import Catalog, ForeignKey, Relation
from primacy.sharding.query.refusal import refused
from primacy.sharding.query.sql.lexer import name_key


def check_table(catalog: Catalog, shard_map: ShardMap, name: str) -> None:
    """Check a table against its declaration in `shard_map`. Raises `NotSupportedError`.

    Foreign keys of undeclared tables are accepted, so that parents can be declared first.
    """
    table = shard_map.table(name)
    if table is None or table.name not in catalog.relations:
        return
    check_relation(catalog, shard_map, catalog.relations[table.name])
    for child in catalog.relations.values():
        if any(shard_map.table(key.parent) is table for key in child.foreign_keys):
            check_relation(catalog, shard_map, child)


def check_relation(catalog: Catalog, shard_map: ShardMap, relation: Relation) -> None:
    """Refuse a unique or foreign key of one declared table that its shards cannot enforce."""
    # A partition is distributed like its `parent`, which is not the parent of a foreign key.
    table = shard_map.table(relation.parent or relation.name)
    if table is None or table.scheme == "unsharded":
        return
    for unique in relation.unique_keys:
        if table.is_sharded and name_key(table.key, catalog.engine) not in _keys(
            catalog, unique.columns
        ):
            raise refused(
                f"the unique key {unique.name} ({', '.join(unique.columns)}) of {table.name} "
                f"cannot be enforced across shards, because it lacks the shard key {table.key}",
                f"Add {table.key} to the constraint, or choose another shard key.",
            )
    for key in relation.foreign_keys:
        if not _is_local(catalog, shard_map, table, key):
            raise refused(
                f"the foreign key ({', '.join(key.columns)}) from {table.name} to {key.parent} "
                "cannot be enforced across shards",
                f"First declare {key.parent} as a reference table, or shard it in the same way "
                "by the referenced column. No referential action may change a shard key.",
            )


def _is_local(catalog: Catalog, shard_map: ShardMap, table: Table, key: ForeignKey) -> bool:
    """Whether the parent row of a foreign key of `table` is always on the child's shard.

    That holds for a reference table as the parent, unless a referential action could change the
    child's shard key. It holds for a co-located parent if the foreign key pairs the two shard keys.
    """
    if (parent := shard_map.table(key.parent)) is None:
        return False
    child_columns = _keys(catalog, key.columns)
    child_key, parent_key = _keys(catalog, (table.key, parent.key))
    if parent.scheme == "reference":
        return not (key.changes_child and child_key in child_columns)
    if not table.is_sharded or parent.keyspace != table.keyspace:
        return False
    if table.key_type and parent.key_type and not table.is_colocated_with(parent):
        return False
    relation = catalog.relations.get(parent.name)
    parent_columns = key.parent_columns or (relation.primary_key if relation else (parent.key,))
    return (child_key, parent_key) in zip(
        child_columns, _keys(catalog, parent_columns), strict=False
    )


def _keys(catalog: Catalog, columns: Iterable[str]) -> list[str]:
    """The columns' names in a form that ignores letter case where the engine does."""
    return [name_key(each, catalog.engine) for each in columns]
