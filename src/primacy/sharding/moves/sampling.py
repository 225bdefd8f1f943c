"""Estimates how the rows of a keyspace are distributed."""

from primacy.sharding.control import Control
from primacy.sharding.map.model import ORDERED_SCHEMES
from primacy.sharding.moves.engines import rows_of
from primacy.sharding.moves.planner import Sample

SAMPLES_PER_SHARD = 10_000


def sample_keyspace(control: Control, name: str) -> list[Sample]:
    """Read up to about `SAMPLES_PER_SHARD` random keys from each shard of a keyspace.

    A sample has its key's position, the number of rows that it stands for, and, if the keys are
    ordered and not hashed, the key as text. Tables that have not been created are skipped.
    """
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
