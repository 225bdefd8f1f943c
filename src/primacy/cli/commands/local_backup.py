"""What `primacy up` and `primacy down` do about backups."""

import sys
from pathlib import Path

import tomlkit

from primacy.backup.location import parse_location
from primacy.cli.format import complain
from primacy.cli.options import run_to_end
from primacy.cli.progress import progress_printer
from primacy.cluster.control.rolling_restart import Progress
from primacy.config import load
from primacy.local.backups import wait_for_archive
from primacy.local.cluster import Cluster
from primacy.textfile import read_text
lazy from primacy.operations.backup.access import check_unused
lazy from primacy.operations.config_apply import TEXT_BYTES_MAX, apply_plan, plan_change


def warn_unless_archived(cluster: Cluster, timeout_s: float) -> None:
    waiting = wait_for_archive(cluster.config, timeout_s, progress_printer("waiting: "))
    if reason := run_to_end(waiting):
        complain(f"warning: the newest writes are not backed up: {reason}")


def use_archive(cluster: Cluster, url: str | Path | None) -> None:
    """Make a running cluster back up to `url`, unless it does already."""
    if url is None or (url := parse_location(str(url)).url) == cluster.config.backup.url:
        return
    settings = cluster.config.backup.model_copy(update={"url": url})
    check_unused(cluster.config.model_copy(update={"backup": settings}))
    path = cluster.config_path
    document = tomlkit.parse(read_text(path, bytes_max=TEXT_BYTES_MAX))
    document.setdefault("backup", {})["url"] = url
    plan = plan_change(load(path), path, tomlkit.dumps(document), str(path))
    outcome = run_to_end(apply_plan(plan, Progress(), report=_print_step, warn=complain))
    for each in outcome.warnings:
        complain(f"warning: {each}")
    sys.stderr.write(f"done: {outcome.detail}\n")
    cluster.start()  # All nodes run, so this waits until they are ready again.


def _print_step(message: str) -> None:
    """Use stderr, because stdout may be the JSON output of `primacy up`."""
    sys.stderr.write(f"  {message}\n")
