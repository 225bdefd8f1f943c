"""Decides whether the primary may put off uploading log that has only heartbeats.

An idle cluster still logs the primary's heartbeats, and each upload to a bucket costs money. Such
log is held back for up to `IDLE_UPLOAD_S`, unless a job is waiting for the archive, or some process
has asked for the log by writing `WANTED_KEY`.
"""

import asyncio
import math

from primacy.backup.catalog import IDLE_UPLOAD_S
from primacy.backup.state import PROVING_KEY, WANTED_KEY
from primacy.clock import Clock
from primacy.coordination.api import KeyValue, Store
from primacy.coordination.jobs import ACTIVE_PREFIX
from primacy.errors import PrimacyError
from primacy.model import Position
from primacy.operations.backup import base_job
from primacy.operations.membership.change import JOB_GROUP

STORE_WITHIN_S = 0.5
WANTED_FOR_S = 5.0
"""A request also covers the next heartbeats, which show that the log has passed its time."""

_WAITING_KEYS = (ACTIVE_PREFIX + base_job.KIND, ACTIVE_PREFIX + JOB_GROUP, PROVING_KEY)
"""Base backups, restores in place, upgrades and proofs wait for exact positions."""


class Idling:
    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        self._request: tuple[KeyValue, ...] = ()
        """What `WANTED_KEY` held when it was last read. Any change of it is a new request."""
        self._requested_s = self._holding_since_s = -math.inf
        """When the last request was first seen, and when the archive's end last moved."""
        self._last_archived: Position | None = None

    async def may_hold(self, archived: Position) -> bool:
        """Whether the log after `archived` may still wait. Call it in each round that holds log."""
        if archived != self._last_archived:
            self._last_archived, self._holding_since_s = archived, self._clock.now_s()
        try:
            async with asyncio.timeout(STORE_WITHIN_S):
                request = await self._read(WANTED_KEY)
                waiting_jobs = [key for key in _WAITING_KEYS if await self._read(key)]
        except PrimacyError, TimeoutError:
            return False
        now_s = self._clock.now_s()
        if request != self._request:
            self._request, self._requested_s = request, now_s
        is_wanted = bool(waiting_jobs) or now_s - self._requested_s < WANTED_FOR_S
        return not is_wanted and now_s - self._holding_since_s < IDLE_UPLOAD_S

    async def _read(self, key: str) -> tuple[KeyValue, ...]:
        """Read from the nearest member. What that does not have yet is seen in the next round."""
        return tuple((await self._store.range(key, is_serializable=True)).items)
