"""What `primacy up` and `primacy down` do about backups."""

import sys
import tempfile
from contextlib import redirect_stdout
from pathlib import Path

import tomlkit

from primacy.backup.location import parse_location
from primacy.cli.format import complain
from primacy.cli.options import run_to_end
from primacy.cli.progress import progress_printer
from primacy.local.backups import wait_for_archive
from primacy.local.cluster import Cluster
from primacy.textfile import read_text


def warn_unless_archived(cluster: Cluster, timeout_s: float) -> None:
    waiting = wait_for_archive(cluster.config, timeout_s, progress_printer("waiting: "))
    if reason := run_to_end(waiting):
        complain(f"warning: the newest writes are not backed up: {reason}")


def use_archive(cluster: Cluster, url: str | Path | None) -> None:
    """Make a running cluster back up to `url`, unless it does already."""
    if url is None or (url := parse_location(str(url)).url) == cluster.config.backup.url:
        return
    from primacy.cli.commands.config import apply
    from primacy.daemon.backup.access import check_unused

    settings = cluster.config.backup.model_copy(update={"url": url})
    check_unused(cluster.config.model_copy(update={"backup": settings}))
    document = tomlkit.parse(read_text(cluster.config_path))
    document.setdefault("backup", {})["url"] = url
    with tempfile.NamedTemporaryFile(suffix=".toml") as file, redirect_stdout(sys.stderr):
        Path(file.name).write_bytes(tomlkit.dumps(document).encode())
        apply(file=Path(file.name), config=cluster.config_path)
    cluster.start()
