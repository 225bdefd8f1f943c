"""Turns clusters that were started from a restored database into a sharded database again.

The first shard's store starts with the map under `restored/`, without addresses, where no agent or
client uses it. It becomes the map once every shard has been given its new cluster.

A *move* transfers rows between shards, and the map's `job` names one that was running at the
restore point. A shard may then hold rows that it does not own, whose keys are in *hidden* lists.
`Notes` has further facts of the restore point. `operate` runs a function in a thread, and gives it
a `Control` with the map and the shards' sessions.
"""

from functools import partial

import msgspec
from msgspec.structs import replace

from primacy.coordination.api import Delete, Put, Store, Txn, absent, unchanged
from primacy.coordination.jobs import Report
from primacy.coordination.pagination import read_all
from primacy.errors import Conflict, NotFound, Rejected
from primacy.model import Revision
from primacy.sharding.admin.schema import record_schema
from primacy.sharding.control import Control, operate
from primacy.sharding.engines import DIALECTS
from primacy.sharding.guards import schema_locked
from primacy.sharding.map.authorities import AUTHORITIES_PREFIX, store_authority
from primacy.sharding.map.encoding import decode_map, encode_map
from primacy.sharding.map.model import Shard, ShardMap, Table
from primacy.sharding.map.storage import MAP_KEY, PREFIX
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.moves.engines import rows_of
from primacy.sharding.restore.points import Notes, read_serial
from primacy.sharding.restore.restoring import NOTES_KEY

RESTORED = "restored/"
CONNECT_WITHIN_S = 15.0


async def attach_shard(store: Store, url: ShardedUrl, shard: Shard, report: Report) -> list[str]:
    """Give a restored shard its cluster, and return the shards that still have none.

    The last one completes the database. It is safe to repeat until then.
    """
    restored, revision = await _restored_map(store)
    # Raises `NotFound` if the map has no such shard.
    restored.shard(shard.name)
    restored = replace(restored, shards=restored.shards | {shard.name: shard})
    notes = msgspec.json.decode(
        (await store.range(RESTORED + NOTES_KEY)).items[0].value, type=Notes
    )
    await operate(store, url, partial(_check_identity, shard, notes), restored)
    # Keep the certificate authority by which clients will verify the new cluster.
    await store_authority(store, shard)
    if missing := [name for name, each in restored.shards.items() if not each.url]:
        put = Put(RESTORED + MAP_KEY, encode_map(restored))
        if not (
            await store.txn(Txn((unchanged(RESTORED + MAP_KEY, revision),), (put,)))
        ).is_success:
            raise Conflict("another shard was attached meanwhile", hint="Try again.")
        return missing
    await _activate(store, url, restored, notes, report)
    return []


async def is_waiting(store: Store) -> bool:
    """Whether the store has a restored map that is not in use yet."""
    found = await store.range(RESTORED + NOTES_KEY)
    return bool(found.items) and not (await store.range(MAP_KEY)).items


async def _restored_map(store: Store) -> tuple[ShardMap, Revision]:
    if (await store.range(MAP_KEY)).items:
        raise Rejected(
            "this database already has all of its shards",
            hint="To record a shard's new URL, use `primacy shard add`.",
        )
    items = (await store.range(RESTORED + MAP_KEY)).items
    if not items or not await is_waiting(store):
        raise NotFound(
            "this cluster was not started from the first shard of a restored sharded database",
            hint="Restore the whole database, and give the configuration of its first shard.",
        )
    return decode_map(items[0].value), items[0].mod


def _check_identity(shard: Shard, notes: Notes, control: Control) -> None:
    """Refuse a cluster unless it is this shard, in a state no later than the restore point."""
    hint = f"Give the cluster that was started from the restored {shard.name}."
    session = control.connect(shard, CONNECT_WITHIN_S)
    # Log in first, so that a refused login is not taken for a missing identity table.
    session.query("SELECT 1")
    try:
        identities = session.query(
            f"SELECT name FROM {DIALECTS[control.map.engine].identity_table}"
        )
    except Rejected:
        identities = []
    if identities != [(f"{control.map.id}/{shard.name}",)]:
        raise Rejected(f"that cluster does not hold the restored shard {shard.name}", hint=hint)
    # The original raised this counter just after the restore point was taken.
    if read_serial(session) > notes.serials[shard.name]:
        what = f"that cluster is the original shard {shard.name}, or a copy from a later time"
        raise Rejected(what, hint=hint)


async def _activate(
    store: Store, url: ShardedUrl, restored: ShardMap, notes: Notes, report: Report
) -> None:
    """Clean up after any move that was running, and put the restored keys and map into use."""
    items = (await read_all(store, RESTORED + PREFIX)).items
    values = {each.key.removeprefix(RESTORED): each.value for each in items}
    del values[MAP_KEY], values[NOTES_KEY]
    if restored.job:
        await operate(store, url, partial(_end_move, notes.declaring, report), restored)
    for key, value in values.items():
        if not key.startswith(AUTHORITIES_PREFIX):  # Those are of the former clusters.
            await store.txn(Txn((absent(MAP_KEY),), (Put(key, value),)))
    current = replace(restored, version=restored.version + 1, hidden={}, job="", cutovers=0)
    swap = (Put(MAP_KEY, encode_map(current)), Delete(RESTORED + PREFIX, is_prefix=True))
    await store.txn(Txn((absent(MAP_KEY),), swap))
    await operate(store, url, _record_schema)


def _record_schema(control: Control) -> None:
    with schema_locked(control):
        record_schema(control)


def _end_move(declaring: list[str], report: Report, control: Control) -> None:
    """Delete the rows that their shard does not own, and the objects of the interrupted move.

    `declaring` names the tables that the move was distributing for the first time.
    """
    current = control.map
    for name in current.shards:
        rows = rows_of(control.session(name))
        leftovers = rows.leftovers()
        # Drop the move's triggers first. Its tables list the keys that are still to be deleted.
        for sql in leftovers:
            if "DROP TABLE" not in sql:
                rows.session.execute(sql, ())
        for table, keys in _foreign_rows(control, name, declaring, leftovers):
            report(f"{name}: deleting the rows of {table.name} that a move had left there")
            rows.bypass_checks(control.catalog(name), [table])
            if keys is None:
                rows.session.execute(f"DELETE FROM {rows.name(table)}", ())
                continue
            for page in rows.scan(table, keys):
                control.check_running()
                rows.delete(table, page)
        for sql in rows.leftovers():
            rows.session.execute(sql, ())


def _foreign_rows(
    control: Control, shard: str, declaring: list[str], leftovers: list[str]
) -> list[tuple[Table, str | None]]:
    """Tables with rows that the shard does not own, each with its list of keys or None for all."""
    current = control.map
    tables: list[tuple[Table, str | None]] = []
    for table in current.tables.values():
        keys = current.hidden_keys(shard, table)
        if table.scheme == "unsharded":
            if table.name in declaring and shard != current.first_shard:
                tables.append((table, None))
        elif keys and any(keys.rpartition(".")[2] in sql for sql in leftovers):
            tables.append((table, keys))  # Without its list, an earlier attempt has deleted them.
    return tables
