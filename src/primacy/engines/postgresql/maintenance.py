"""Periodic upkeep of a running server: roles, slots, configuration files and the log."""

import asyncio

from primacy.engines.postgresql import catalog
from primacy.engines.postgresql.config_file import SLOT_SYNC_VERSION, remove_overrides
from primacy.engines.postgresql.parameters import STANDBY_MINIMUMS
from primacy.engines.postgresql.primary import Primary
from primacy.engines.postgresql.server import Server
from primacy.engines.postgresql.settings import NODE_PREFIX

UNUSED_SLOT_S = 60.0
"""How long a slot that no direct standby needs may be inactive before it is dropped."""

_SLOTS = (
    "SELECT json_object_agg(slot_name, active) FROM pg_replication_slots"
    f" WHERE starts_with(slot_name, '{NODE_PREFIX}')"
)


class Maintenance:
    """Brings a server in line with the current node list. Every step can be repeated."""

    def __init__(self, server: Server, primary: Primary) -> None:
        self._server = server
        self._primary = primary
        self._peers = dict(server.settings.peers)
        self.nodes_seen = set(self._peers)
        self._unused_since_s: dict[str, float] = {}
        self._checkpointed_epoch = 0

    async def run_once(self) -> None:
        try:
            await self._reconcile()
        finally:  # The log grows fastest while the server has trouble.
            await asyncio.to_thread(self._server.rotate_log)

    async def _reconcile(self) -> None:
        server, settings = self._server, self._server.settings
        peers = dict(settings.peers)
        self.nodes_seen.update(peers)
        had_overrides = await asyncio.to_thread(remove_overrides, settings, server.layout.pgdata)
        if had_overrides or peers != self._peers:
            await server.configure()
            self._peers = peers
        sample = await server.sample()
        if sample.startup.wait == "RecoveryPause" and await self._has_lower_limits():
            await server.kill()  # The next start takes the primary's values.
            return
        if not sample.in_recovery:
            await catalog.sync_roles(server.sql, settings)
        elif sample.is_streaming and server.version >= SLOT_SYNC_VERSION:
            # A former primary's own failover slots would block the synchronised copies.
            await catalog.drop_slots(server.sql, "failover AND NOT synced AND pg_is_in_recovery()")
        await self._tidy_slots()

    async def checkpoint_new_timeline(self) -> None:
        """Finish the checkpoint after a promotion early, because pg_rewind depends on it."""
        role, sql = self._server.role, self._server.sql
        if role.is_open and role.epoch != self._checkpointed_epoch:
            timeline = await sql.value("SELECT timeline_id FROM pg_control_checkpoint()")
            if timeline != self._server.wal.history().timeline:
                await sql.value("CHECKPOINT", within_s=None)
            self._checkpointed_epoch = role.epoch

    async def _has_lower_limits(self) -> bool:
        """Replay pauses for good when the primary raises a limit above this standby's."""
        server = self._server
        control = await server.programs.control_data(server.layout.pgdata)
        for name, (label, _) in STANDBY_MINIMUMS.items():
            if int(await server.sql.value(f"SHOW {name}")) < int(control[label]):
                return True
        return False

    async def _tidy_slots(self) -> None:
        server, now_s = self._server, self._server.clock.now_s()
        slots: dict[str, bool] = await server.sql.value(_SLOTS) or {}
        wanted = self._primary.wanted_slots if server.role.is_primary else frozenset()
        if (present := wanted.intersection(slots)) != server.role.slots:
            await server.configure(slots=present)
        self._unused_since_s = {
            name: self._unused_since_s.get(name, now_s)
            for name, is_active in slots.items()
            if not is_active and name not in wanted
        }
        for name, since_s in self._unused_since_s.items():
            if now_s - since_s >= UNUSED_SLOT_S:
                await catalog.drop_slots(server.sql, "slot_name = %s", name)
