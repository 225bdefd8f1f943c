"""A major upgrade of PostgreSQL whose command and primary are killed in each of its phases."""

import asyncio
import subprocess
import time
from contextlib import suppress

import pytest
from tests.integration.upgrade.support import (
    WITHIN_S,
    Ledger,
    command,
    last_job,
    newer,
    run,
    started,
    versions,
)
from tests.polling import until

from primacy.clock import SystemClock
from primacy.cluster.restore import read_view
from primacy.coordination.jobs import Jobs
from primacy.engines.installations import program_version
from primacy.errors import OutcomeUnknown, Unavailable
from primacy.node.store.access import store_of
from primacy.operations.upgrade.request import Proposal, create_upgrade

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


def in_phase(phase):
    return lambda view, _: view.upgrade.phase == phase


def has_linked(_view, primary_data):
    """pg_upgrade has disabled the old cluster."""
    return (primary_data / "pgdata/global/pg_control.old").exists()


def is_elected(view, _):
    return view.primary is not None and view.primary.epoch == view.upgrade.first_epoch


def is_open(view, _):
    return view.durability.epoch == view.upgrade.first_epoch


MOMENTS = {
    "preparing": in_phase("preparing"),
    "draining": in_phase("draining"),
    "stopped": in_phase("stopped"),
    "linked": has_linked,
    "switched": in_phase("switched"),
    "elected": is_elected,
    "open": is_open,
}


@pytest.fixture(scope="module")
def cluster():
    with started("postgresql") as cluster:
        yield cluster


async def create_job(cluster):
    """Skip the checks, which have tests of their own and take as long as the upgrade."""
    bin_dir = newer("postgresql")
    proposal = Proposal(
        bin_dir=str(bin_dir),
        version=program_version(bin_dir / "postgres"),
        method="convert",
        is_major=True,
        held="any",
        pause_s=WITHIN_S,
    )
    async with store_of(cluster.config) as store:
        return (await create_upgrade(Jobs(store, SystemClock()), proposal)).id


async def wait_for(cluster, moment, job, primary):
    """If the moment is missed, return at the next one that is seen."""
    data = cluster.config.state_dir(primary) / "data"
    later = list(MOMENTS.values())[list(MOMENTS).index(moment) :]
    async with store_of(cluster.config) as store, asyncio.timeout(WITHIN_S):
        while True:
            with suppress(Unavailable, OutcomeUnknown):
                view = await read_view(store)
                is_own = view.upgrade is not None and view.upgrade.id == job
                if is_own and any(each(view, data) for each in later):
                    return view.upgrade
            await asyncio.sleep(0.05)


def interrupt(cluster, moment, victim_of):
    primary = cluster.wait_until_ready()
    job = asyncio.run(create_job(cluster))
    words = command(cluster, "jobs", "resume", job)
    with subprocess.Popen(words, stdout=subprocess.DEVNULL) as runner:
        try:
            record = asyncio.run(wait_for(cluster, moment, job, primary))
        finally:
            runner.kill()
    return cluster.kill(victim_of(record) or primary)


def check_outcome(cluster, ledger):
    """Return the major version that the job ends with."""
    until(lambda: has_ended(cluster), within_s=WITHIN_S)
    job = last_job(cluster)
    ledger.check()
    found = {version.partition(".")[0] for version in versions(cluster).values() if version}
    assert (job["state"], found) in (("done", {"18"}), ("cancelled", {"15"})), job
    print(job["state"], job["error"])  # noqa: T201 - for `pytest -s`.
    return found.pop()


def has_ended(cluster):
    time.sleep(2)  # Each look starts a process.
    return last_job(cluster)["state"] not in ("running", "interrupted")


@pytest.fixture
def ledger(cluster):
    with Ledger(cluster) as ledger:
        yield ledger
    cluster.start(wait=False)
    if last_job(cluster)["state"] == "done":
        run(cluster, "upgrade", "--rollback", "--accept-loss")
    cluster.wait_until_ready()


@pytest.mark.parametrize("moment", MOMENTS)
def test_primary_that_is_killed_and_restarted(cluster, ledger, moment):
    cluster.start(interrupt(cluster, moment, lambda _: None), wait=False)
    check_outcome(cluster, ledger)


@pytest.mark.parametrize("moment", ["stopped", "elected"])
def test_primary_that_stays_down(cluster, ledger, moment):
    interrupt(cluster, moment, lambda _: None)
    assert check_outcome(cluster, ledger) == "15"


def test_needed_replica_that_stays_down(cluster, ledger):
    def follower(record):
        return next(node for node in record.replicas if node != record.held)

    interrupt(cluster, "switched", follower)
    assert check_outcome(cluster, ledger) == "15"
