"""Keeps each table's declaration with its rows when a schema change renames or regroups tables.

A declaration belongs to a name. A table that gets a new name, leaves its partitioned table or
inherits from another therefore needs a declaration for that name, before any router can see it.

A *declaration* is the shard map's entry that says how a table is distributed. A name without one
counts as unsharded. After `ALTER TABLE orders RENAME TO sales`, queries of `sales` would thus read
only the first shard. `after_renames` and `after_change` find the entries that are needed, and
`announce` stores them. An entry without `columns` is that of a table which does not exist.

A `Name` is a pair of a schema and a table. A relation's `parent` is the table of which it is a
partition, and `inherits` names its parents by inheritance.
"""

from collections.abc import Callable

from msgspec.structs import replace

from primacy.coordination.api import Store
from primacy.sharding.map.model import ShardMap, Table
from primacy.sharding.map.storage import update_map
from primacy.sharding.map.tables import REBUILD_PREFIX, with_tables
from primacy.sharding.query.catalog.model import Catalog, Relation
from primacy.sharding.query.ddl.forms import Name
from primacy.sharding.query.refusal import refused

_REBUILD_NAME_CHARS_MAX = 50
"""Alembic cuts the name of its temporary table to this length."""


def declaration(shard_map: ShardMap, name: str) -> Table:
    """Return the map's entry for a name, or an unsharded one without columns."""
    return shard_map.table(name) or Table(name=name)


def is_alike(one: Table, other: Table) -> bool:
    """Whether two declarations distribute rows in the same way."""
    return (one.scheme, one.key.lower(), one.keyspace) == (
        other.scheme,
        other.key.lower(),
        other.keyspace,
    )


async def announce(tables: list[Table], store: Store) -> None:
    """Put tables into the map just before they come into existence."""
    if tables:
        await update_map(store, lambda old: with_tables(old, tables))


def after_renames(
    shard_map: ShardMap, catalog: Catalog, pairs: list[tuple[Name, Name]]
) -> list[Table]:
    """The declarations that a statement's renames need, on an engine without schemas."""
    # For each new name, the declaration of the table that ends up with it.
    origins: dict[str, Table] = {}
    for old, new in pairs:
        relation = catalog.find(*old)
        name = relation.name if relation else old[1]
        table = origins.pop(name, None) or (relation and declaration(shard_map, name))
        # The new name is qualified, and the catalog has no table under that database.
        is_elsewhere = new[0] and not any(catalog.find(new[0], each) for each in catalog.relations)
        if table and is_elsewhere and table.scheme != "unsharded":
            raise refused(f"{table.name} cannot be moved to another database", _COPY)
        origins[new[1]] = table or Table(name=name)
    return [each for name, table in origins.items() for each in _carried(shard_map, table, name)]


def after_change(
    shard_map: ShardMap, before: Catalog, after: Catalog, has_rows: Callable[[str], bool]
) -> list[Table]:
    """The declarations that the changed schema needs. Refuses a change that misplaces rows.

    `has_rows` asks the first shard. Renames are found only on PostgreSQL; see `after_renames`.
    """
    earlier = {each.oid or each.name: each for each in before.relations.values()}
    tables = [
        each
        for name, each in after.relations.items()
        if not each.view and each is not before.relations.get(name)
    ]
    needed: list[Table] = []
    new_map = shard_map
    for relation in sorted(tables, key=lambda each: bool(each.parent)):
        old = earlier.get(relation.oid or relation.name)
        new: list[Table] = []
        if old is None:
            new = [] if relation.parent else _for_new_table(new_map, relation)
        elif (old.name, old.parent) != (relation.name, relation.parent):
            old_declaration = declaration(shard_map, old.parent or old.name)
            if relation.parent:
                _check_partition(
                    old_declaration, declaration(new_map, relation.parent), relation, has_rows
                )
            else:
                new = _carried(shard_map, _with_columns(old_declaration, relation), relation.name)
        needed += new
        new_map = with_tables(new_map, new)
    for relation in tables:
        old = earlier.get(relation.oid or relation.name)
        if not relation.parent and (old is None or old.inherits != relation.inherits):
            _check_parents(new_map, relation)
    return needed


def _with_columns(table: Table, relation: Relation) -> Table:
    return replace(table, columns=tuple(relation.columns), primary_key=relation.primary_key)


def _carried(shard_map: ShardMap, table: Table, name: str) -> list[Table]:
    """The declaration that the rows of `table` need under the name `name`.

    The list is empty if none is needed. Refuses a name that is taken or declared differently.
    """
    target = declaration(shard_map, name)
    if is_alike(table, target) or (target.scheme == "unsharded" and not target.columns):
        is_needed = table.scheme != "unsharded" and not target.columns
        return [replace(table, name=name)] if is_needed else []
    if target.scheme == "unsharded":
        raise refused(
            f"{table.name} cannot be renamed to {name}, which is the name of an unsharded table",
            f"Drop or rename {name} first, and commit.",
        )
    raise refused(
        f"{table.name} cannot be renamed to {name}, which is declared differently",
        f"Declare {table.name} in the same way first, with `primacy shard table`.",
    )


def _for_new_table(shard_map: ShardMap, relation: Relation) -> list[Table]:
    """A child is distributed like its parent, and Alembic's copy of a table like the original."""
    declared = declaration(shard_map, relation.name)
    sources = [declaration(shard_map, name) for name in relation.inherits]
    if REBUILD_PREFIX in relation.name:
        sources += [each for each in shard_map.tables.values() if _rebuilt(each) == relation.name]
    source = next((each for each in (declared, *sources) if each.scheme != "unsharded"), None)
    if source is None or (declared.columns and declared.scheme == "unsharded"):
        return []
    return [replace(_with_columns(source, relation), name=relation.name)]


def _rebuilt(table: Table) -> str:
    """The name of the copy that Alembic makes to rebuild the table."""
    schema, dot, name = table.name.rpartition(".")
    return schema + dot + f"{REBUILD_PREFIX}{name}"[:_REBUILD_NAME_CHARS_MAX]


def _check_partition(
    was: Table, parent: Table, relation: Relation, has_rows: Callable[[str], bool]
) -> None:
    """Refuse to attach a table whose rows may not be where its new parent would put them."""
    if not is_alike(was, parent) and (was.scheme != "unsharded" or has_rows(relation.name)):
        raise refused(
            f"{relation.name} cannot be attached to {parent.name}, because its rows are"
            " distributed differently",
            f"Declare it like {parent.name} first, with `primacy shard table`.",
        )


def _check_parents(shard_map: ShardMap, relation: Relation) -> None:
    for name in relation.inherits:
        if not is_alike(declaration(shard_map, name), declaration(shard_map, relation.name)):
            raise refused(
                f"{relation.name} cannot inherit from {name}, which is distributed differently",
                "Declare both in the same way first, or use partitions.",
            )


_COPY = "Create a new table, then copy the rows with INSERT ... SELECT."
