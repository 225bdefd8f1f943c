"""What must be true before rows are moved.

A `Move` copies rows from its source to its targets, and its `apply` returns the map as it will be
afterwards. A `Reassignment` moves ranges of sharded tables. The other kinds fill tables that must
still be empty on the targets.
"""

from collections.abc import Collection, Iterable

from primacy.errors import PrimacyError, Rejected
from primacy.sharding.control import Control
from primacy.sharding.dumps import described, differences, drift_error, dumped
from primacy.sharding.map.model import ShardMap, Table
from primacy.sharding.moves.engines import rows_of
from primacy.sharding.moves.engines.base import identity, unmovable
from primacy.sharding.moves.move import Move, Reassignment
from primacy.sharding.query.catalog import Catalog
from primacy.sharding.query.constraints import check_table
from primacy.sharding.sessions.base import pause

RECHECK_AFTER_S = 0.5
"""A GRANT can run during a move, and reaches the shards a moment apart."""


def check_move(control: Control, move: Move, tables: list[Table], targets: list[str]) -> None:
    """Raise `Rejected` unless the rows of `tables` can go from the move's source to `targets`.

    The shards must replicate synchronously and have equal schemas. Each table needs columns that
    identify its rows, and the mover must be able to write without firing triggers or foreign keys.
    """
    after = move.apply(control.map)
    if tables:
        check_durability(control, move, [move.source, *targets], Rejected)
    catalog = check_schemas(control, [move.source, *targets], tables)
    for table in tables:
        check_table(catalog, after, table.name)
        if not (table.primary_key or table.key) or any(c.is_generated for c in identity(table)):
            raise unmovable(table.name, "it has no primary key of ordinary columns", "Add one.")
        if not isinstance(move, Reassignment):
            check_empty(control, targets, table)
        elif children := unsharded_children(catalog, after, table):
            why = f"the unsharded table {children[0]} has a foreign key to it"
            raise unmovable(table.name, why, "Declare that table with `primacy shard table`.")
    for shard in (move.source, *targets):
        rows_of(control.session(shard)).bypass_checks(catalog, tables)


def check_durability(
    control: Control, move: Move, shards: list[str], error: type[PrimacyError]
) -> None:
    """Raise `error` if one of `shards` has replicas but does not wait for them.

    A failover must lose neither the copies on a target nor the fence that closes the source.
    """
    after = move.apply(control.map)
    for name in shards:
        if not (after.shard(name).is_single_node or control.session(name).is_synchronous()):
            raise error(
                f"{name} replicates asynchronously, so a failover could lose moved rows",
                hint="Set durability.acks to 1 or more and wait for its replicas. If it has none,"
                " register it with `primacy shard add --single-node`.",
            )


def check_schemas(control: Control, shards: list[str], tables: Collection[Table]) -> Catalog:
    """Return the schema, which the shards and the map must agree on."""
    if len(shards) > 1 and _drift(control, shards):
        pause(RECHECK_AFTER_S)
        if drift := _drift(control, shards):
            raise drift_error(drift, "See `primacy shard repair --catalog`.")
    catalog = control.catalog(shards[0])
    actual = {t.name: (t.columns, t.primary_key) for t in catalog.map_tables()}
    for table in tables:
        if actual.get(table.name) != (table.columns, table.primary_key):
            raise unmovable(table.name, "it was altered meanwhile", "Start the move again.")
    return catalog


def _drift(control: Control, shards: list[str]) -> list[str]:
    """Describe each difference between the catalogs of these shards and the first shard's."""
    names = dict.fromkeys([control.map.first_shard, *shards])
    with dumped(control.url, map(control.shard, names)) as dumps:
        return described(differences(dumps))


def check_empty(control: Control, shards: Iterable[str], table: Table) -> None:
    for shard in shards:
        if rows_of(control.session(shard)).has_rows(table):
            raise Rejected(
                f"{table.name} already has rows on {shard}, where the map expects none",
                hint="Export and delete them there, then insert them through the sharded URL.",
            )


def unsharded_children(catalog: Catalog, current: ShardMap, table: Table) -> list[str]:
    """The unsharded tables that have a foreign key to `table`."""
    return [
        name
        for name, relation in catalog.relations.items()
        if (child := current.table(name)) and child.scheme == "unsharded"
        if any(current.table(key.parent) == table for key in relation.foreign_keys)
    ]
