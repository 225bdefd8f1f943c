"""A cluster of the previous release follows the upgrade notes during the crash test's work."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import tomlkit
from tests import releases
from tests.integration.crash import checks, testbed
from tests.integration.crash.dialects import column
from tests.integration.crash.explanations import Causes
from tests.integration.crash.ledger import COMMITS
from tests.integration.crash.report import Report
from tests.integration.crash.schedule import WORK, Setup
from tests.integration.crash.work import Work
from tests.integration.partial.clients import ERRORS
from tests.integration.upgrade.support import wait_until_loaded

from primacy.runtime.features import NEWEST_LEVEL

pytestmark = [
    pytest.mark.integration,
    pytest.mark.servers,
    pytest.mark.release,
    pytest.mark.usefixtures("_disks_and_namespaces"),
]

LEASE_S = 10.0
COMMAND_WITHIN_S = 900.0
BURST_S = 3.0
PAUSE_S = 7.0
POLL_S = 1.0
SETUP = Setup(
    seed=1,
    work=WORK,
    log_file_bytes=None,
    statement_bytes_max=2 << 20,
    commit_every_s=0.05,
    backup_every_s=86400.0,
)
RECONFIGURE = """
import json, pathlib, sys, tomlkit
from primacy.config import load
from primacy.local.options import ClusterOptions, merged
from primacy.security import bundles

path, settings = pathlib.Path(sys.argv[1]), json.loads(sys.argv[2])
new = tomlkit.parse(path.read_text()).unwrap()
engine = new["cluster"]["engine"]
if engine == "sqlite":
    settings = merged(settings, {"sqlite": {"users_file": new["sqlite"]["users_file"]}})
tables = ClusterOptions(engine=engine, tls=True, settings=settings).initial()
path.write_text(tomlkit.dumps(merged(tables, {"nodes": new["nodes"]})))
bundles.create_certificates(load(path))
"""
ROLLING_RESTART = ("restart", "--rolling", "--agents", "--databases")


def reconfigure(path, settings):
    """Let the previous release write its own defaults and certificates."""
    for each in [*path.parent.glob("*.pem"), *path.parent.glob("ca.*"), *path.parent.glob("tls/*")]:
        each.unlink()
    settings = {name: table for name, table in settings.items() if name != "router"}
    subprocess.run([sys.executable, "-c", RECONFIGURE, path, json.dumps(settings)], check=True)


def run(bed, *words, code=0):
    """Run a command, and fail at once if a server panics or an agent crashes meanwhile."""
    bed.say(f"primacy {' '.join(words)}")
    program = [sys.executable, "-m", "primacy.cli.main"]
    command = [*program, *words, "--json", "--config", bed.cluster.config_path]
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(
            subprocess.run,
            command,
            input="",
            text=True,
            capture_output=True,
            timeout=COMMAND_WITHIN_S,
        )
        bed.wait(running.done, f"{words[0]} ends", 2 * COMMAND_WITHIN_S)
    done = running.result()
    assert code in (None, done.returncode), done.stdout + done.stderr
    return json.loads(done.stdout)


def commit_counts(bed):
    """Leave out the nodes that are restarting."""
    counts = []
    for node in bed.nodes:
        with suppress(*ERRORS), bed.direct(node) as connection:
            counts += column(connection, f"SELECT COUNT(*) FROM {COMMITS}")
    return counts


@contextmanager
def in_bursts(bed, work):
    """Let the replicas catch up after each burst, or they could not be compared or take over."""
    is_over = threading.Event()

    def repeat():
        while not is_over.is_set():
            with work.busy():
                is_over.wait(BURST_S)
            newest = max(commit_counts(bed), default=0)
            while not is_over.is_set() and any(each < newest for each in commit_counts(bed)):
                is_over.wait(POLL_S)
            is_over.wait(PAUSE_S)

    with ThreadPoolExecutor(1) as thread:
        bursts = thread.submit(repeat)
        try:
            yield
        finally:
            is_over.set()
        bursts.result()


def install_this_release(home):
    """Replace the files under the running processes, as pip does."""
    shutil.copytree(releases.REPOSITORY / "src", home / "new")
    (home / "src").rename(home / "old")
    (home / "new").rename(home / "src")


def is_upgraded(bed):
    """Follow the remedies of `status` for the processes that a rolling restart leaves."""
    findings = run(bed, "status", code=None)["findings"]
    remedies = " ".join(each["remedy"] for each in findings if each["name"] == "processes")
    for pid in re.findall(r"`kill (\d+)`", remedies):
        with suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGTERM)
    return not remedies and run(bed, "node", "list")["feature_level"] == NEWEST_LEVEL


def follow_upgrade_notes(bed):
    if bed.config.cluster.engine != "sqlite":
        document = tomlkit.parse(bed.config_path.read_text())
        document["router"]["direct_clients"] = [bed.processes.network.clients_host]
        bed.config_path.write_text(tomlkit.dumps(document))
    if bed.config.cluster.engine == "mariadb":
        run(bed, "verify")  # The notes ask for it before the next change of primary.
    run(bed, *ROLLING_RESTART)
    bed.wait(lambda: is_upgraded(bed), "every process runs this release")


@pytest.mark.parametrize("engine", ["sqlite", "postgresql", "mariadb", "mysql"])
def test_upgrade_during_bulk_work_loses_nothing_and_its_archive_restores(engine, monkeypatch):
    """A failure keeps the logs and the disks' images."""
    root, report = Path(tempfile.mkdtemp(prefix="crash-upgrade-")), Report()
    root.chmod(0o755)  # The servers run as other users.
    home = releases.unpack(releases.PREVIOUS, root / "installed")
    monkeypatch.setenv("PYTHONPATH", str(home / "src"))
    with testbed.running(root, engine, SETUP, report, LEASE_S, reconfigure) as bed:
        bed.say(f"the logs are in {root}/logs")
        earlier_backup = run(bed, "backup", "create")["id"]
        assert run(bed, "node", "list")["feature_level"] == 9
        work = Work(bed, 1)
        with work.running(), in_bursts(bed, work):
            bed.wait(work.has_loaded, "a bulk load is acknowledged")
            work.expects_errors = True  # A restart ends long transactions.
            loads_before = report.counts["Work done"]["load"]
            wait_until_loaded(bed.config)
            install_this_release(home)
            follow_upgrade_notes(bed)
            assert report.counts["Work done"]["load"] > loads_before
        checks.check_copies(bed)
        checks.check_explained(bed, Causes(elections=1))
        checks.check_restore(bed, "--backup", earlier_backup)
    bed.say(str(report))
    shutil.rmtree(root)
