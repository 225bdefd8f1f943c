"""A stall that all disks share delays commits, and does nothing else."""

import shutil
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest
from tests.integration.crash import checks, testbed
from tests.integration.crash.dialects import query
from tests.integration.crash.explanations import Causes
from tests.integration.crash.faults import frozen
from tests.integration.crash.report import Report
from tests.integration.crash.short_rounds import LEASE_S, SETUP
from tests.integration.crash.work import commit_row

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

STALLS_S = (2.5, 10, 28)
"""The printed URLs make clients give up after 30 s, and the SQLite driver somewhat sooner."""
SQLITE_STALLS_S = (2.5, 10, 20)


def check_stall(bed, stall_s):
    """Each router has one client that commits, and one that is idle."""
    until_s = time.monotonic() + stall_s + 3 * LEASE_S

    def commit(connection):
        while time.monotonic() < until_s:
            commit_row(bed, connection)
            time.sleep(0.1)

    with ExitStack() as stack:
        idle, busy = ([stack.enter_context(bed.routed(n)) for n in bed.nodes] for _ in range(2))
        threads = stack.enter_context(ThreadPoolExecutor())
        writers = [threads.submit(commit, each) for each in busy]
        time.sleep(1)
        bed.say(f"stalling all disks for {stall_s} s")
        with frozen(bed.disks.values()):
            time.sleep(stall_s)
        for each in writers:
            each.result()
        for each in idle:
            query(each, "SELECT 1")
    bed.watch()
    assert [each for each in bed.logs.decisions if each.action != "Wait"] == []


@pytest.mark.usefixtures("_disks_and_namespaces")
@pytest.mark.parametrize("engine", ["sqlite", "postgresql", "mariadb", "mysql"])
def test_shared_stall_changes_nothing(engine):
    root = Path(tempfile.mkdtemp(prefix="stall-"))
    root.chmod(0o755)  # The servers run as other users.
    setup = replace(SETUP, log_file_bytes=None)
    with testbed.running(root, engine, setup, Report(), LEASE_S) as bed:
        for stall_s in SQLITE_STALLS_S if engine == "sqlite" else STALLS_S:
            check_stall(bed, stall_s)
        checks.check_copies(bed)
        checks.check_explained(bed, Causes())
    shutil.rmtree(root)
