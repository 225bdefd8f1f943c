"""Keeps a PostgreSQL statement on several shards from missing a row that changes its shard.

Such a row is deleted and inserted, so a statement that waits for it finds it gone, and may already
have passed its new shard. Each table therefore has an advisory lock on every shard. Changing a key
takes it exclusively, and changing or locking rows on several shards takes it shared. A statement
for one shard needs none, since the row no longer matches it.

InnoDB's gap locks and SQLite's single writer have the same effect.

Tables that have triggers or are referenced by a foreign key need no lock, because their keys cannot
change across shards. In `pg_locks`, the first half of a lock's key is 1886546285.
"""

import zlib
from collections.abc import Iterable, Sequence

from primacy.sharding.query.catalog.model import Relation
from primacy.sharding.query.context import Context, Run

KEY_LOCK_CLASS = int.from_bytes(b"prim")
"""The first half of the locks' keys."""


def obstacle_to_moving(context: Context, relation: Relation) -> str:
    """Say why the table's rows cannot be deleted and inserted for an UPDATE, or return ""."""
    if relation.triggers:
        return "its triggers would see a DELETE and an INSERT"
    for other in context.catalog.relations.values():
        if any(key.parent.lower() == relation.name.lower() for key in other.foreign_keys):
            return f"{other.name} has a foreign key to it"
    return ""


def key_locks(context: Context, relations: Iterable[Relation | None]) -> list[int]:
    """Return the second halves of the locks' keys, for the tables whose rows can change shard."""
    tables = {
        table.name
        for each in (relations if context.engine == "postgresql" else ())
        if each and (table := context.table_of(each)).is_sharded
        if not obstacle_to_moving(context, each)
    }
    # The shift makes the checksum fit a signed 32-bit integer.
    return sorted(zlib.crc32(name.encode()) >> 1 for name in tables)


def lock_keys(
    run: Run, locks: Sequence[int], shards: Sequence[str], *, is_exclusive: bool = False
) -> None:
    """Take the locks on `shards`. Call it inside `atomic`, before the statement's snapshots."""
    if locks and len(shards) > 1:
        function = f"pg_catalog.pg_advisory_xact_lock{'' if is_exclusive else '_shared'}"
        sql = f"SELECT {', '.join(f'{function}({KEY_LOCK_CLASS}, {each})' for each in locks)}"
        run.shards.write([run.request(shard, sql) for shard in shards])
