"""Records the shards' tables in the map.

Routers keep the catalog until the map's `schema_version` changes, so every schema change ends by
*publishing* a map with a higher one. If its client dies first, the store's journal still shows the
change as *pending*, and the monitor finds it through `protect`.
"""

from functools import partial

from msgspec.structs import replace

from primacy.coordination.api import Store
from primacy.sharding.control import Control, operate
from primacy.sharding.guards import schema_locked, update_guards
from primacy.sharding.map.model import ShardMap
from primacy.sharding.map.tables import with_schema, with_tables
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.query.ddl.journal import Pending, read_pending
from primacy.sharding.query.ddl.repetition import moves_rows
from primacy.sharding.query.sql.lexer import words


async def publish_schema(store: Store, url: ShardedUrl, *, is_in_doubt: bool = False) -> ShardMap:
    """Read the first shard's tables into the map, and make every router load that map."""
    return await operate(store, url, partial(record_schema, is_in_doubt=is_in_doubt))


def record_schema(control: Control, *, is_in_doubt: bool = False) -> ShardMap:
    """Update the guards, and publish the first shard's tables under a new schema version.

    The caller holds the schema lock, unless there is only one shard.

    With `is_in_doubt`, a transaction that has changed the schema may still commit. Raising the
    fences waits until it has ended on every shard.
    """
    if is_in_doubt:
        control.retry(partial(control.switch, control.map.shards, lambda old: old))
    catalog = control.catalog(control.map.first_shard)
    tables = catalog.map_tables()
    update_guards(control, catalog, with_schema(control.map, tables))
    control.publish_schema_change(
        lambda old: replace(with_schema(old, tables), schema_version=old.schema_version + 1)
    )
    return control.map


def protect(control: Control) -> None:
    """Bring the guards up to date, and deal with a schema change whose client has died.

    - A pending transaction takes effect on all shards or on none, so its result is published.
    - Another pending change may have reached only some shards. It stays pending, and its tables are
      blocked if it moves rows.
    - With nothing pending and no job running, the guards are made to match the map.
    """
    with schema_locked(control) as journal:
        pending = control.call(read_pending(control.store))
        if pending is not None and pending.is_transaction:
            record_schema(control, is_in_doubt=True)
            control.call(journal.clear(control.store))
        elif pending is not None:
            _block(control, pending)
        elif not control.map.job:
            catalog = control.catalog(control.map.first_shard)
            if update_guards(control, catalog, with_schema(control.map, catalog.map_tables())):
                record_schema(control)


def _block(control: Control, pending: Pending) -> None:
    """Refuse the tables whose rows differ between the shards, until the schema is published."""
    current = control.map
    if pending.done >= current.shards.keys() or not moves_rows(pending.sql, current.engine):
        return
    names = words(pending.sql, current.engine)
    tables = [
        replace(table, is_blocked=True)
        for name, table in current.tables.items()
        if name.rpartition(".")[2].lower() in names and not table.is_blocked
    ]
    if tables:
        control.publish_schema_change(
            lambda old: replace(with_tables(old, tables), schema_version=old.schema_version + 1)
        )
