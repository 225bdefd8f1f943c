"""Short rounds of the crash test, and proof that it can fail."""

import multiprocessing.util
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
from tests.integration.crash.groups.shards import Shards
from tests.integration.crash.report import Report
from tests.integration.crash.run import play
from tests.integration.crash.schedule import FREQUENT_WORK, STATEMENT_MOMENTS, Fault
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
@pytest.mark.parametrize("engine", ["mariadb", "mysql"])
def test_computed_values_survive_a_crash_during_their_check_and_their_repair(engine: str) -> None:
    report, setup = Report(), replace(SETUP, work=("update", "computed"))
    rounds = [[Fault("power-cut", "primary", each, stays_away=True)] for each in STATEMENT_MOMENTS]

    play(engine, setup, rounds, report, LEASE_S)

    assert report.counts["Moments reached"].keys() == set(STATEMENT_MOMENTS)
    assert report.counts["Agents' actions"]["repair of a table"] > 0


@pytest.mark.soak
@pytest.mark.release
def test_retry_that_is_confirmed_without_the_reply_gate_is_noticed() -> None:
    cut_off = [Fault("cut-links", "primary", stays_away=True)]
    setup = replace(SETUP, work=("readers",), has_reply_gate=False)
    with tempfile.TemporaryDirectory() as kept, pytest.MonkeyPatch.context() as patch:
        Path(kept).chmod(0o755)
        patch.setattr(tempfile, "tempdir", kept)
        with pytest.raises(AssertionError, match=r"commits has \d+ missing rows"):
            play("postgresql", setup, [cut_off], Report(), LEASE_S, restores=False)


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
    """The syncs are left out only briefly, because a node notices a longer loss by itself."""
    syncs = Syncs()
    row_changes = ("update", "delete", "savepoints", "contention")

    def cut_power_after_a_decision(bed, _victims, _doomed, _work, rng) -> None:
        syncs.skipped = "s1/a/data/log/*"
        (bed.root / "reached").unlink(missing_ok=True)
        time.sleep(0.3)
        bed.strike(["s1.a"], [], rng)
        syncs.skipped = ""

    multiprocessing.util.get_temp_dir()  # That of the clients must outlast the test's.
    with (
        tempfile.TemporaryDirectory() as kept,
        pytest.MonkeyPatch.context() as patch,
        ThreadPoolExecutor(1, initializer=syncs.intercept) as thread,
    ):
        Path(kept).chmod(0o755)
        patch.setattr(tempfile, "tempdir", kept)
        patch.setattr("tests.integration.crash.groups.bed.FAULTS", {"power-cut": 1})
        # After a lost ALTER TABLE, the table could not be read, and no rows would be compared.
        patch.setattr("tests.integration.crash.groups.shards.WORK", row_changes)
        patch.setattr(Shards, "_draw_operation", lambda *_: ())
        patch.setattr(Shards, "_draw_moment", lambda *_: "prepared")
        patch.setattr(Shards, "_strike_all", cut_power_after_a_decision)
        setup = replace(SETUP, shape="shards", log_file_bytes=None)
        run = thread.submit(play, "sqlite", setup, [[]] * 8, Report(), LEASE_S)
        with pytest.raises(AssertionError, match=r"lost or torn|missing|wrong balance") as failure:
            run.result()
    print(failure.value)  # noqa: T201 - it shows which check has noticed.
