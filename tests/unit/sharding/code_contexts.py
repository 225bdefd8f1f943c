"""The context in which stored code is analysed."""

from primacy.sharding.map.model import Column, Shard, ShardMap, Table
from primacy.sharding.map.ranges import even_keyspace
from primacy.sharding.map.tables import with_schema
from primacy.sharding.query.catalog.model import Catalog, Relation
from primacy.sharding.query.context import Context
from primacy.sharding.query.ids import IdAllocator
from primacy.sharding.query.planner import CLOCK_RULES, plan_statement


def context_of(engine="postgresql", shards=("s1", "s2")):
    catalog = Catalog(engine)
    for name in ("a", "b", "copied", "plain"):
        columns = [Column("id", "integer"), Column("n", "integer")]
        catalog.add(Relation(name, columns), name, "", "public")
    tables = {n: Table(name=n, scheme="hash", key="id", keyspace="hash") for n in "ab"}
    declared = ShardMap(
        id="test",
        engine=engine,
        shards={name: Shard(name=name, url="") for name in shards},
        tables=tables | {"copied": Table(name="copied", scheme="reference")},
        keyspaces={"hash": even_keyspace(list(shards))},
    )
    shard_map = with_schema(declared, catalog.map_tables())
    return Context(catalog, shard_map, 1 << 20, IdAllocator(), plan_statement, CLOCK_RULES)
