"""A move: a change of the map for which rows have to be copied from one shard to others.

The three kinds have the same methods. `apply` returns the map as it will be after the move. Given
that map, `tables` returns the tables whose rows are copied, and `targets` the shards that get them.
"""

import msgspec
from msgspec.structs import replace

from primacy.errors import Rejected
from primacy.sharding.map.model import Keyspace, Shard, ShardMap, Table
from primacy.sharding.map.ranges import Span, assign, coalesce, spans
from primacy.sharding.map.tables import with_table


class Reassignment(msgspec.Struct, frozen=True, tag="ranges"):
    """Ranges of `source` get new owners."""

    source: str
    spans: dict[str, list[Span]]
    """By keyspace, the ranges that move, each with its new shard."""
    joins_ranges: bool = False
    """Whether adjacent ranges of one shard are merged afterwards."""

    def apply(self, current: ShardMap) -> ShardMap:
        keyspaces = dict(current.keyspaces)
        for name, moved in self.spans.items():
            for span in moved:
                if any(s.shard != self.source and s.overlaps(span) for s in spans(keyspaces[name])):
                    hint = "Run the command again."
                    raise Rejected(f"{self.source} no longer owns the range {span}", hint=hint)
                keyspaces[name] = assign(keyspaces[name], span)
            if self.joins_ranges:
                keyspaces[name] = coalesce(keyspaces[name])
        return replace(current, keyspaces=keyspaces)

    def tables(self, after: ShardMap) -> list[Table]:
        return [each for each in after.tables.values() if each.keyspace in self.spans]

    def targets(self, _after: ShardMap) -> set[str]:
        return {span.shard for moved in self.spans.values() for span in moved} - {self.source}


class Declaration(msgspec.Struct, frozen=True, tag="table"):
    """A table whose rows are all on `source` becomes a sharded or a reference table."""

    source: str
    table: Table
    keyspace: Keyspace | None
    """The new ranges for the table, or None if it uses existing ones or needs none."""

    def apply(self, current: ShardMap) -> ShardMap:
        new = {self.table.keyspace: self.keyspace} if self.keyspace else {}
        changed = with_table(replace(current, keyspaces=current.keyspaces | new), self.table)
        used = {each.keyspace for each in changed.tables.values()}
        keyspaces = {name: each for name, each in changed.keyspaces.items() if name in used}
        return replace(changed, keyspaces=keyspaces, schema_version=current.schema_version + 1)

    def tables(self, after: ShardMap) -> list[Table]:
        return [after.tables[self.table.name]]

    def targets(self, after: ShardMap) -> set[str]:
        return set(after.shards_of(self.table)) - {self.source}


class Addition(msgspec.Struct, frozen=True, tag="shard"):
    """A new shard receives the schema and the reference tables of `source`."""

    source: str
    shard: Shard

    def apply(self, current: ShardMap) -> ShardMap:
        return replace(current, shards=current.shards | {self.shard.name: self.shard})

    def tables(self, after: ShardMap) -> list[Table]:
        return [each for each in after.tables.values() if each.scheme == "reference"]

    def targets(self, _after: ShardMap) -> set[str]:
        return {self.shard.name}


Move = Reassignment | Declaration | Addition
