"""Measures a node's database for the dashboard and the metrics."""

import asyncio
import os
from contextlib import suppress
from functools import cache
from pathlib import Path
lazy from importlib.metadata import version

from primacy.clock import Clock
from primacy.cluster.diagnostics import Usage
from primacy.engines.activity import Activity, ReportsActivity
from primacy.engines.api import Observation, ServerState
from primacy.errors import PrimacyError
from primacy.health.doctor.host_load import HostMeter

ACTIVITY_WITHIN_S = 3.0
PAUSE_PER_SCAN = 500
"""The pause after a scan of the data, as a multiple of its duration, to limit the scans' load."""
SCAN_PAUSE_MAX_S = 900.0


class UsageMeter:
    def __init__(self, engine: object, data: Path, clock: Clock) -> None:
        self._engine = engine
        self._data = data
        self._clock = clock
        self._host = HostMeter()
        self._data_bytes = 0
        self._next_scan_s = float("-inf")

    async def read(self, seen: Observation | None) -> Usage:
        clock = self._clock
        if (began_s := clock.now_s()) >= self._next_scan_s:
            self._data_bytes = await asyncio.to_thread(size_of_tree, self._data)
            pause_s = PAUSE_PER_SCAN * (clock.now_s() - began_s)
            self._next_scan_s = began_s + min(pause_s, SCAN_PAUSE_MAX_S)
        return Usage(
            at_s=clock.wall_s(),
            version=await asyncio.to_thread(own_version),
            data_bytes=self._data_bytes,
            activity=await self._activity() if seen and seen.state is ServerState.RUNNING else None,
            occupancy=seen.occupancy if seen else None,
            host=await asyncio.to_thread(self._host.read),
        )

    async def _activity(self) -> Activity | None:
        if isinstance(self._engine, ReportsActivity):
            with suppress(PrimacyError, TimeoutError):
                async with asyncio.timeout(ACTIVITY_WITHIN_S):
                    return await self._engine.activity()
        return None


@cache
def own_version() -> str:
    return version("primacy")


def size_of_tree(root: Path) -> int:
    size = 0
    for directory, _, names in os.walk(root):
        for name in names:
            with suppress(OSError):  # The server removes files meanwhile.
                size += Path(directory, name).lstat().st_size
    return size
