"""Records the shards' tables in the map."""

from msgspec.structs import replace

from primacy.coordination.api import Store
from primacy.sharding.control import Control, operate
from primacy.sharding.map.model import ShardMap
from primacy.sharding.map.tables import with_schema
from primacy.sharding.map.url import ShardedUrl


async def publish_schema(store: Store, url: ShardedUrl) -> ShardMap:
    """Read the first shard's tables into the map, and make every router load that map."""
    return await operate(store, url, record_schema)


def record_schema(control: Control) -> ShardMap:
    tables = control.catalog(control.map.first_shard).map_tables()
    control.publish(
        lambda old: replace(with_schema(old, tables), schema_version=old.schema_version + 1),
        control.map.shards,
    )
    return control.map
