"""The writer's part in sharding: the fence check and prepared transactions.

The *fence* is a row with the oldest version of the shard map that this shard serves. PREPARE,
COMMIT, ROLLBACK and ABORT are *directives*, the steps of a commit across shards.

PREPARE undoes the client's transaction and commits its changes as rows of a private table instead.
They replicate and survive a failover like any rows, while readers, backups and the change feed see
the user's tables unchanged. No other client may write until COMMIT replays the changes or ROLLBACK
deletes them, so they still fit when they are replayed.
"""

from typing import cast

import msgspec

from primacy.engines.sqlite.server.directives import READ_FENCE, stale_map
from primacy.engines.sqlite.server.idempotency import StoredAnswer
from primacy.engines.sqlite.server.jobs import Job
from primacy.engines.sqlite.storage.recorder import Change
from primacy.engines.sqlite.storage.writer import Writer
from primacy.errors import Rejected
from primacy.replication.log.record import PART_PREFIX, Kind
from primacy.sqlwire import shards
from primacy.sqlwire.protocol import ConnectionState, Failure, Row

PREPARED_BYTES_MAX = 64 << 20
CHUNK_BYTES = 1 << 20

_TABLE = shards.PREPARED_TABLE
_ABORT = (
    f"INSERT INTO {shards.DECISIONS_TABLE} VALUES (?, 0, ?)"
    " ON CONFLICT (id) DO UPDATE SET decided_s = decided_s + 1 RETURNING committed"
)
"""Records that a transaction is aborted unless it is already decided, and returns the decision.

It changes a row in either case, so its answer waits until replicas have the decision.
"""


def fence_failure(writer: Writer, job: Job) -> Failure | None:
    """Return the failure for a job whose shard map is outdated, or None if it is current."""
    rows = writer.shard.read(shards.FENCE_TABLE, READ_FENCE)
    is_current = bool(rows) and type(fence := rows[0][0]) is int and fence <= job.map_version
    return None if is_current else stale_map(job.request.number)


def has_prepared(writer: Writer) -> bool:
    return bool(writer.shard.read(_TABLE, f"SELECT id FROM {_TABLE} LIMIT 1"))


def prepare(writer: Writer, name: str, transaction_bytes_max: int) -> None:
    """End the open transaction, and leave the change that saves it for `writer.change`."""
    # This rolls the transaction back and returns its changes, or None if it has made none.
    change = writer.withdraw()
    if change is None:
        return
    _check_size(change, transaction_bytes_max)
    data = msgspec.msgpack.encode(_payloads(change))
    with writer.transaction():
        if not writer.shard.has_table(_TABLE):
            writer.execute_own(f"CREATE TABLE {_TABLE}(id TEXT NOT NULL, changes BLOB NOT NULL)")
        for start in range(0, len(data), CHUNK_BYTES):
            chunk = data[start : start + CHUNK_BYTES]
            writer.execute_own(f"INSERT INTO {_TABLE} VALUES (?, ?)", (name, chunk))


def _payloads(change: Change) -> list[bytes]:
    """Return the encoded changes, one payload for each part. A schema change raises `Rejected`."""
    if (change.parts or change).kind is Kind.DDL:
        raise Rejected(
            "a transaction that changes the schema cannot be prepared",
            hint="Run the schema change outside the transaction.",
        )
    if change.parts is None:
        return [change.payload]
    return [part[PART_PREFIX.size :] for part in change.parts.drain()]


def _check_size(change: Change, transaction_bytes_max: int) -> None:
    # COMMIT logs the changes and the deleted copy of them, and must not fail for its size.
    limit = min(PREPARED_BYTES_MAX, transaction_bytes_max // 3)
    if (change.parts.size_bytes if change.parts else len(change.payload)) > limit:
        raise Rejected(
            f"a transaction across shards may change at most {limit / 2**20:.3g} MiB on each",
            hint="Split it into several transactions.",
        )


def resolve(writer: Writer, job: Job, now_s: float) -> StoredAnswer:
    """Run the directive COMMIT, ROLLBACK or ABORT as a transaction. Each is safe to repeat."""
    rows: list[Row] = []
    name = job.transaction
    # Run with default pragmas instead of the client's. The 0 is the unused `data_version`.
    writer.client.enter(ConnectionState(), 0, is_in_transaction=False)
    try:
        with writer.transaction():
            if job.directive == shards.ABORT:
                rows = writer.execute_own(_ABORT, (name, int(now_s))).rows
            elif writer.shard.has_table(_TABLE):
                sql = f"DELETE FROM {_TABLE} WHERE id = ? RETURNING rowid, changes"
                chunks = sorted(writer.execute_own(sql, (name,)).rows)
                if chunks and job.directive == shards.COMMIT:
                    data = b"".join(cast(bytes, chunk) for _, chunk in chunks)
                    writer.shard.replay(msgspec.msgpack.decode(data, type=list[bytes]))
    finally:
        writer.client.enter(job.state, 0, is_in_transaction=False)
    return StoredAnswer(["committed"] if rows else None, rows, 0, 0)
