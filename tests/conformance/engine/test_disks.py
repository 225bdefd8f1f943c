"""A full disk is reported for exactly as long as it is full."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.conformance.engine.conftest import Scene
from tests.conformance.engine.harness import A, B, C, D
from tests.conformance.engine.stage import Stage

from primacy.clock import SystemClock
from primacy.engines.api import ServerState
from primacy.local.disks import SmallDisk, why_no_disk

Run = Callable[[Scene], None]
LOOKS_FOR_SPACE_S = 80.0
"""A MariaDB thread that finds the disk full sleeps for a minute before it retries."""

WHY_NOT = why_no_disk(supports_user_namespace=False)
pytestmark = pytest.mark.skipif(WHY_NOT != "", reason=f"no disk can be mounted: {WHY_NOT}")


@contextmanager
def small_disk(place: Path) -> Iterator[SmallDisk]:
    place.mkdir(mode=0o755)
    disk = SmallDisk(place, SystemClock())
    try:
        yield disk
    finally:
        disk.close(is_kept=False)


def test_full_disk_is_reported_until_freed_and_loses_nothing(run: Run) -> None:
    async def scene(stage: Stage) -> None:
        await stage.ready()
        with small_disk(stage.harness.root(D)) as disk:
            await stage.harness.make(D)
            assert not (await stage.seen(D)).is_disk_full
            await stage[D].start(as_primary=False)
            await stage.attach(A, D)
            await stage.caught_up(A, D)
            async with stage.impatient(D):  # The server may hang while the disk is full.
                await disk.fill()
                seen = await stage.until(D, lambda seen: seen.is_disk_full)
                assert seen.state in (ServerState.RUNNING, ServerState.STOPPED, ServerState.HUNG)
                for _ in range(3):
                    await stage.write(A)  # The other replicas acknowledge it.
                disk.free()
                await stage.until(D, lambda seen: not seen.is_disk_full)
                if (await stage.seen(D)).state is not ServerState.RUNNING:
                    await stage[D].kill()
                    await stage[D].start(as_primary=True)
            await stage.attach(A, D)
            end = await stage.end(A)
            await stage.until(D, lambda seen: seen.applied >= end, within_s=LOOKS_FOR_SPACE_S)
            await stage.equal(A, B, C, D)
            await stage[D].kill()

    run(scene)
