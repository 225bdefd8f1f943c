"""The traffic to a bucket follows the writes, and an idle period can still be restored."""

import asyncio
import random

import pytest
from tests.unit.backup.counted_cluster import WRITE, CountedCluster
from tests.unit.backup.databases import SIZE_BYTES, database
from tests.unit.backup.given import Engine, ignore

from primacy.backup import inspection
from primacy.backup.catalog import BLOCKS, IDLE_UPLOAD_S
from primacy.backup.clock_steps import steps_in
from primacy.backup.downloading import read_chunks
from primacy.backup.restoring import restore_target
from primacy.backup.state import read_state, request_log
from primacy.backup.storage import Storage
from primacy.cli import archive_options
from primacy.coordination.jobs import Jobs
from primacy.engines.archiving import Target
from primacy.errors import Rejected
from primacy.operations.backup import base_job
from primacy.operations.backup.access import open_archive

__all__ = ["database"]
MONTH_S = 31 * 86_400


def opened(cluster):
    return open_archive(cluster.config.backup, cluster.config.directory)


def test_base_backup_does_not_wait_for_the_next_round_of_archiving(tmp_path):
    cluster = CountedCluster(tmp_path, log_every_s=60)

    async def scenario():
        await asyncio.sleep(200)
        jobs = Jobs(cluster.store, cluster.clock)
        for _ in range(3):
            job = await base_job.request_backup(jobs)
            await asyncio.sleep(5)
            assert (await jobs.get(job.id)).state == "done"

    cluster.run(scenario)


def test_idle_cluster_makes_few_requests(tmp_path):
    """The benchmark also counts the daily work, for which this leaves 40,000 requests."""
    cluster = CountedCluster(tmp_path)

    async def scenario():
        await asyncio.sleep(1900)
        requests, sizes = await cluster.count(1800)
        assert requests.total() * MONTH_S / 1800 < 160_000
        assert sizes["down"] < sizes["up"]
        state = await read_state(cluster.store)
        assert (state.error, state.backups) == ("", 1)
        assert state.lag_s(cluster.clock.wall_s()) <= 1
        archive = opened(cluster)
        catalog = archive.catalog()
        assert (catalog.problems, len(catalog.ranges)) == ([], 1)
        *_, last = read_chunks(archive, catalog.logs, catalog.logs[0].after.sequence, ignore)
        assert 0 <= len(cluster.database.log) - last.last.sequence <= IDLE_UPLOAD_S + 2

    cluster.run(scenario)


def test_write_and_request_are_archived_within_a_round(tmp_path):
    cluster, rng = CountedCluster(tmp_path), random.Random(1)

    async def scenario():
        for _ in range(10):
            await asyncio.sleep(rng.uniform(10, 90))
            position = cluster.database.append(WRITE)
            await asyncio.sleep(1.001)
            assert opened(cluster).tail().end >= position
        await asyncio.sleep(20)
        assert opened(cluster).tail().end < (position := cluster.database.acknowledged())
        await request_log(cluster.store)
        await asyncio.sleep(1.001)
        assert opened(cluster).tail().end >= position

    cluster.run(scenario)


def test_request_ends_a_long_pause_between_uploads(tmp_path):
    cluster = CountedCluster(tmp_path, log_every_s=60)

    async def scenario():
        await asyncio.sleep(10)
        assert (await read_state(cluster.store)).backups == 1
        position = cluster.database.append(WRITE)
        await asyncio.sleep(10)
        assert opened(cluster).tail().end < position
        await request_log(cluster.store)
        await asyncio.sleep(1.001)
        assert opened(cluster).tail().end >= position

    cluster.run(scenario)


@pytest.mark.parametrize("error_s", [-20, 20])
def test_step_of_the_clock_shows_in_an_idle_log(tmp_path, error_s):
    cluster = CountedCluster(tmp_path)

    async def scenario():
        await asyncio.sleep(100.5)
        before, cluster.clock.error_s = cluster.database.acknowledged(), error_s
        await asyncio.sleep(100)
        [step] = steps_in(opened(cluster).catalog())
        assert step.to_s - step.from_s == pytest.approx(error_s, abs=3)
        assert abs(step.after.sequence - before.sequence) <= 1

    cluster.run(scenario)


def test_time_after_the_last_upload_is_restored_only_if_it_was_idle(
    archive, primary, tmp_path_factory, monkeypatch
):
    def restored(time_s, wall_s):
        monkeypatch.setattr(archive_options.SystemClock, "wall_s", lambda _: end_s + wall_s)
        catalog = archive_options.recent_catalog(archive, end_s + time_s)
        output = tmp_path_factory.mktemp("output") / "data"
        target = Target(time_s=end_s + time_s)
        return restore_target(archive, catalog, target, Engine(), output, ignore).point

    end_s = archive.catalog().end_s
    with pytest.raises(Rejected, match="after the end"):
        restored(30, 1000)
    primary.archiver.note_idling(1.0)
    for wall_s in (40, 1000):
        point = restored(30, wall_s)
        assert point.position == primary.end
        assert any("has no write between" in each for each in point.warnings)
    with pytest.raises(Rejected, match="after the end"):
        restored(100, 1000)


@pytest.fixture
def downloads(monkeypatch):
    names, download = [], Storage.download
    monkeypatch.setattr(Storage, "download", lambda s, n, *a: names.append(n) or download(s, n, *a))
    return names


def test_pruning_reads_only_what_the_successor_has_added(archive, database, downloads):
    database.backup()
    database.change(3)
    second = database.backup()
    downloads.clear()
    database.prune()
    assert archive.catalog().bases == [second]
    read = sorted(each for each in downloads if each.startswith(BLOCKS))
    assert read == [second.part_name(0), second.part_name(1)]
    assert second.stored_bytes < SIZE_BYTES / 50


def test_damaged_object_is_read_again_only_when_it_has_changed(
    archive, database, downloads, tmp_path
):
    path = tmp_path / (name := database.backup().part_name(1))
    intact, known = path.read_bytes(), {}
    path.write_bytes(intact[1:])
    archive.mark([name])
    for _ in range(3):
        assert not inspection.spot_check(archive, archive.catalog(), random.Random(1), known)
    assert downloads.count(name) == 1
    path.write_bytes(intact)
    assert inspection.spot_check(archive, archive.catalog(), random.Random(1), known)
