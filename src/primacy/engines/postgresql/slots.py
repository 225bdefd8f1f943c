"""The replication slots that retain WAL for other nodes.

Slots are not replicated. Each standby therefore keeps copies of its upstream's, so that a node that
is down, slow or being copied can still catch up after a failover.

A node's slot has the same name as its database role. A standby's *upstream* is the server that it
replicates from, and the *donor* is the one from which a node is being copied.
"""

import asyncio
import shutil
from collections.abc import Collection, Mapping
from contextlib import suppress

import msgspec

from primacy.engines.postgresql.connection import Pool, peer_pool
from primacy.engines.postgresql.settings import NODE_PREFIX, PostgresSettings, node_role
from primacy.engines.postgresql.timelines import format_lsn
from primacy.errors import Unavailable
from primacy.model import NodeId

RETENTION_MIN_MB = 256
PEER_S = 2.0
ADVANCE_EVERY_S = 5.0

# Builds a `Slot` for each name. Columns that older versions lack are read through `to_json`.
_LIST = """
SELECT coalesce(json_object_agg(slot_name, json_strip_nulls(json_build_object(
  'is_active', active, 'restart', restart_lsn - '0/0', 'is_logical', slot_type = 'logical',
  'holds_vacuum', xmin IS NOT NULL OR catalog_xmin IS NOT NULL,
  'is_temporary', temporary, 'is_failover', (to_json(s) ->> 'failover')::bool,
  'is_lost', wal_status = 'lost' OR (to_json(s) ->> 'conflicting')::bool,
  'is_synced', (to_json(s) ->> 'synced')::bool, 'pid', active_pid,
  'confirmed', confirmed_flush_lsn - '0/0',
  'awaits_standbys', CASE WHEN slot_type = 'logical' AND active THEN (
    SELECT wait_event = 'WaitForStandbyConfirmation' FROM pg_stat_get_activity(active_pid)) END
))), '{}')::text
FROM pg_get_replication_slots() s
"""
_IS_USELESS = "(restart_lsn IS NULL OR wal_status = 'lost' OR slot_type <> 'physical')"
_IS_READY = (
    f"SELECT NOT (active OR {_IS_USELESS}) FROM pg_get_replication_slots() WHERE slot_name = %s"
)


class Slot(msgspec.Struct, frozen=True, kw_only=True):
    """A replication slot, as in `pg_replication_slots`."""

    is_active: bool
    restart: int = 0
    """The oldest LSN that it retains, or 0 if it has lost its WAL."""
    is_logical: bool
    holds_vacuum: bool
    is_synced: bool = False
    is_temporary: bool = False
    is_failover: bool = False
    is_lost: bool = False
    """Whether the server has invalidated it."""
    pid: int = 0
    """The process that uses it."""
    confirmed: int = 0
    """The LSN that the consumer of a logical slot has confirmed, or 0 while it is being created."""
    awaits_standbys: bool = False
    """Whether its consumer is waiting for `synchronized_standby_slots`."""


async def read_slots(sql: Pool) -> dict[str, Slot]:
    return msgspec.json.decode(await sql.value(_LIST), type=dict[str, Slot])


async def create_slots(sql: Pool, names: list[str]) -> None:
    """Create the physical slots that are missing, and replace those that cannot serve."""
    await drop_slots(sql, f"slot_name = ANY(%s) AND {_IS_USELESS}", names)
    await sql.value(
        "SELECT count(pg_create_physical_replication_slot(name, true)) FROM unnest(%s::text[]) name"
        " WHERE name NOT IN (SELECT slot_name FROM pg_get_replication_slots())",
        names,
    )


async def drop_slots(sql: Pool, condition: str, *values: object) -> None:
    """Drop the slots that match an SQL condition and are not in use."""
    await sql.value(
        "SELECT count(pg_drop_replication_slot(slot_name)) FROM pg_get_replication_slots()"
        f" WHERE NOT active AND {condition}",
        *values,
    )


async def hold(sql: Pool, name: str, lsn: int) -> None:
    """Make a slot retain the WAL from `lsn`, or as much of it as the server can."""
    await create_slots(sql, [name])
    await sql.value(
        "SELECT count(pg_replication_slot_advance(slot_name, lsn)) FROM pg_get_replication_slots(),"
        " least(%s::pg_lsn, CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() END) lsn"
        " WHERE slot_name = %s AND NOT active AND restart_lsn < lsn",
        format_lsn(lsn),
        name,
    )


async def free_slot(sql: Pool, name: str, *, is_own_spared: bool) -> None:
    """End the WAL sender that uses a node's slot.

    With `is_own_spared`, one that has logged in with the node's own role is left alone.
    """
    await sql.value(
        "SELECT count(pg_terminate_backend(pid, 1000)) FROM pg_get_replication_slots()"
        " JOIN pg_stat_get_activity(NULL) ON pid = active_pid"
        " WHERE slot_name = %s AND backend_type = 'walsender'"
        " AND NOT (%s AND pg_get_userbyid(usesysid) = slot_name)",
        name,
        is_own_spared,
    )


async def claim(sql: Pool, name: str) -> bool:
    """Make a node's slot available to it. Return False if the server has none to spare."""
    if await sql.value(_IS_READY, name):
        return True
    await free_slot(sql, name, is_own_spared=True)
    try:
        await create_slots(sql, [name])
    except Unavailable as error:
        if "all replication slots are in use" not in error.what:
            raise
        return False
    return True


async def mirror(sql: Pool, names: Collection[str], upstream: Mapping[str, Slot]) -> None:
    """On a standby, make the unused slots in `names` retain what the upstream's do."""
    own_slots = await read_slots(sql)
    for name in names:
        own_slot = own_slots.get(name)
        upstream_slot = upstream.get(name)
        if own_slot is not None and own_slot.is_active:
            continue
        restart = upstream_slot.restart if upstream_slot else 0
        # Drop a slot that the upstream does not keep. Also drop one that holds back vacuum, as a
        # former primary's can, because standby feedback would pass that on to the new primary.
        if own_slot is not None and (own_slot.holds_vacuum or not restart):
            await drop_slots(sql, "slot_name = %s AND pg_is_in_recovery()", name)
        if restart:
            await hold(sql, name, restart)


def is_node_slot(name: str) -> bool:
    return name.startswith(NODE_PREFIX)


def retention_mb(settings: PostgresSettings) -> int:
    """Return the default of `max_slot_wal_keep_size`: half of the space that WAL could use."""
    directory = settings.layout.pgdata / "pg_wal"
    used_bytes = 0
    for path in directory.iterdir():
        with suppress(FileNotFoundError):
            used_bytes += path.stat().st_size
    # The shift by 21 converts bytes to megabytes, and halves them.
    return max(RETENTION_MIN_MB, (shutil.disk_usage(directory).free + used_bytes) >> 21)


class CopySlots:
    """This node's slots on all other nodes, while it is being copied from `donor`."""

    def __init__(self, settings: PostgresSettings, donor: NodeId) -> None:
        self._settings = settings
        self._donor = donor
        self.name = node_role(settings.node)

    async def create(self) -> bool:
        """Replace the slots. Return False if the donor has no slot to spare."""
        await self._on_others(0)
        with peer_pool(self._settings, self._donor) as sql:
            await self._drop(sql)
            return await claim(sql, self.name)

    async def advance(self) -> None:
        """Move the other slots to the donor's, which follows the end of the copy's WAL."""
        with peer_pool(self._settings, self._donor) as sql:
            if (slot := (await read_slots(sql)).get(self.name)) and slot.restart:
                await self._on_others(slot.restart)

    async def _drop(self, sql: Pool) -> None:
        await free_slot(sql, self.name, is_own_spared=False)
        await drop_slots(sql, "slot_name = %s", self.name)

    async def _on_others(self, lsn: int) -> None:
        """Advance the slot on every node but the donor, or create it anew if `lsn` is 0."""

        async def update(node: NodeId) -> None:
            with suppress(Unavailable, TimeoutError), peer_pool(self._settings, node) as sql:
                async with asyncio.timeout(PEER_S):
                    if not lsn:
                        await self._drop(sql)
                    await hold(sql, self.name, lsn)

        async with asyncio.TaskGroup() as tasks:
            for node in self._settings.others:
                if node != self._donor:
                    tasks.create_task(update(node))
