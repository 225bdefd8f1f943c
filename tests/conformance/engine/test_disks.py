"""A full disk is reported for exactly as long as it is full."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.conformance.engine.cluster import EngineCluster
from tests.conformance.engine.harness import A, B, C, D

from primacy.clock import SystemClock
from primacy.engines.api import ServerState
from primacy.local.disks import SmallDisk, why_no_disk

LOOKS_FOR_SPACE_S = 80.0
"""A MariaDB thread that finds the disk full sleeps for a minute before it retries."""

WHY_NOT = why_no_disk(supports_user_namespace=False)
pytestmark = [
    pytest.mark.skipif(WHY_NOT != "", reason=f"unavailable: no disk can be mounted: {WHY_NOT}"),
    pytest.mark.soak_on("mariadb", "mysql", "postgresql"),
    pytest.mark.servers,
]


@contextmanager
def small_disk(place: Path) -> Iterator[SmallDisk]:
    place.mkdir(mode=0o755)
    disk = SmallDisk(place, SystemClock())
    try:
        yield disk
    finally:
        disk.close(is_kept=False)


async def test_full_disk_is_reported_until_freed_and_loses_nothing(cluster: EngineCluster) -> None:
    await cluster.ready()
    with small_disk(cluster.harness.root(D)) as disk:
        await cluster.harness.make(D)
        assert not (await cluster.seen(D)).is_disk_full
        await cluster[D].start(as_primary=False)
        await cluster.attach(A, D)
        await cluster.caught_up(A, D)
        async with cluster.impatient(D):  # The server may hang while the disk is full.
            await disk.fill()
            seen = await cluster.until(D, lambda seen: seen.is_disk_full)
            assert seen.state in (ServerState.RUNNING, ServerState.STOPPED, ServerState.HUNG)
            for _ in range(3):
                await cluster.write(A)  # The other replicas acknowledge it.
            disk.free()
            await cluster.until(D, lambda seen: not seen.is_disk_full)
            if (await cluster.seen(D)).state is not ServerState.RUNNING:
                await cluster[D].kill()
                await cluster[D].start(as_primary=True)
        await cluster.attach(A, D)
        end = await cluster.end(A)
        await cluster.until(D, lambda seen: seen.applied >= end, within_s=LOOKS_FOR_SPACE_S)
        await cluster.equal(A, B, C, D)
        await cluster[D].kill()
