"""Short rounds of the crash test, and proof that it can fail."""

import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
from tests.integration.crash.groups.shards import Shards
from tests.integration.crash.report import Report
from tests.integration.crash.run import play
from tests.integration.crash.schedule import FREQUENT_WORK, Fault
from tests.integration.crash.short_rounds import SETUP
from tests.integration.partial.syncs import Syncs

pytestmark = [
    pytest.mark.integration,
    pytest.mark.servers,
    pytest.mark.usefixtures("_disks_and_namespaces"),
]

LEASE_S = 10.0
ONLY_REPLICAS_RETURN = [Fault("power-cut", "all", stays_away=True)]


@pytest.mark.parametrize("engine", ["sqlite", "postgresql", "mariadb", "mysql"])
def test_power_cut_during_bulk_work_loses_nothing(engine: str) -> None:
    """The tests of backups restore the other engines, which is slow."""
    report = Report()
    setup = replace(SETUP, work=SETUP.work + FREQUENT_WORK)

    play(engine, setup, [ONLY_REPLICAS_RETURN], report, LEASE_S, restores=engine == "sqlite")

    assert report.counts["Work done"]["load"] > 0
    assert report.counts["Agents' actions"]["Claim"] > 0


@pytest.mark.soak
@pytest.mark.release
@pytest.mark.parametrize("engine", ["sqlite", "postgresql", "mariadb", "mysql"])
def test_primary_that_is_cut_off_confirms_nothing(engine: str) -> None:
    """This tests the wait for replicas most directly, and seeds seldom draw it."""
    report, cut_off = Report(), [Fault("cut-links", "primary", stays_away=True)]
    setup = replace(SETUP, work=SETUP.work + FREQUENT_WORK, commit_every_s=0.05)

    play(engine, setup, [cut_off], report, LEASE_S, restores=False)

    assert report.counts["Agents' actions"]["Claim"] > 0


@pytest.mark.soak
@pytest.mark.release
def test_replica_that_acknowledges_without_syncing_is_noticed() -> None:
    syncs = Syncs()
    syncs.skipped = "relay.[0-9]*"
    setup = replace(SETUP, work=("readers",), log_file_bytes=None)
    with (
        tempfile.TemporaryDirectory() as kept,
        pytest.MonkeyPatch.context() as patch,
        ThreadPoolExecutor(1, initializer=syncs.intercept) as thread,
    ):
        Path(kept).chmod(0o755)
        patch.setattr(tempfile, "tempdir", kept)
        run = thread.submit(play, "mariadb", setup, [ONLY_REPLICAS_RETURN] * 10, Report(), LEASE_S)
        with pytest.raises(AssertionError, match=r"missing rows|is missing"):
            run.result()


@pytest.mark.soak
@pytest.mark.release
def test_shard_that_decides_without_syncing_is_noticed() -> None:
    syncs = Syncs()
    syncs.skipped = "s1/a/data/log/*"
    with (
        tempfile.TemporaryDirectory() as kept,
        pytest.MonkeyPatch.context() as patch,
        ThreadPoolExecutor(1, initializer=syncs.intercept) as thread,
    ):
        Path(kept).chmod(0o755)
        patch.setattr(tempfile, "tempdir", kept)
        patch.setattr("tests.integration.crash.groups.bed.FAULTS", {"power-cut": 1})
        patch.setattr(Shards, "draw_victims", lambda *_: ["s1.a"])
        patch.setattr(Shards, "_draw_operation", lambda *_: ())
        setup = replace(SETUP, shape="shards")
        run = thread.submit(play, "sqlite", setup, [[]] * 5, Report(), LEASE_S)
        with pytest.raises(AssertionError, match=r"lost or torn|missing|wrong balance"):
            run.result()
