"""Estimates how the rows of a keyspace are distributed."""

from primacy.sharding.control import Control
from primacy.sharding.map.model import ORDERED_SCHEMES
from primacy.sharding.moves.engines import rows_of
from primacy.sharding.moves.planner import Sample

SAMPLES_PER_SHARD = 10_000


def sample_keyspace(control: Control, name: str) -> list[Sample]:
    tables = [t for t in control.map.tables.values() if t.keyspace == name and t.columns]
    samples: list[Sample] = []
    for shard in control.map.keyspaces[name].shards:
        rows = rows_of(control.session(shard))
        weight = max(1.0, sum(map(rows.count, tables)) / SAMPLES_PER_SHARD)
        for table in tables:
            is_ordered = table.scheme in ORDERED_SCHEMES
            samples += [
                Sample(table.position(key), weight, str(key) if is_ordered else "")
                for key in rows.sample_keys(table, 1 / weight)
            ]
    return samples
