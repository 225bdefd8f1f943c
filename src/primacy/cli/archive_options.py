"""The options by which `primacy backup` and `primacy restore` find an archive.

A command works with a URL alone, as on a new host after a disaster. If the cluster's configuration
is at hand and names the same archive, it supplies the key, the credentials and the server's
programs.

A *catalog* is a listing of the archive, and its `end_s` is the time up to which the log reaches.
"""

import math
import os
import signal
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

import typer

from primacy.backup.archive import Archive
from primacy.backup.catalog import IDLE_UPLOAD_S, Catalog
from primacy.backup.faults import LookUp
from primacy.backup.location import parse_location
from primacy.cli.options import loaded, run_to_end
from primacy.cli.progress import progress_printer
from primacy.clock import SystemClock
from primacy.config import Config
from primacy.config.backup import Backup
from primacy.engines.archiving import Restorer
from primacy.errors import Rejected
from primacy.model import NodeId
from primacy.operations.backup.access import open_archive
from primacy.operations.backup.engines import backup_adapter
from primacy.runtime.memory import use_one_heap

CATCH_UP_S = 4.0
POLL_S = 0.1

UrlArgument = Annotated[
    str | None,
    typer.Argument(help="The archive: a directory or a storage URL.", show_default="backup.url"),
]
KeyFileOption = Annotated[Path | None, typer.Option(help="File with the archive's encryption key.")]
CredentialsOption = Annotated[
    Path | None, typer.Option(help="File of NAME=VALUE lines with the storage's credentials.")
]
BaseOption = Annotated[
    str | None,
    typer.Option(
        "--backup", metavar="ID", help="The base backup to start from.", show_default="the newest"
    ),
]


@dataclass(frozen=True, slots=True)
class Opened:
    """An open archive, and what this host knows about its cluster."""

    archive: Archive
    config: Config | None
    """The configuration, if it was given explicitly or names this archive."""
    is_configured: bool
    """Whether `config` names this archive."""

    def restorer(self) -> Restorer:
        # Treat SIGTERM like Ctrl-C, so that scratch data is removed.
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        engine = self.archive.label.engine
        config = self.config
        is_same = config is not None and config.cluster.engine == engine
        return backup_adapter(engine).restorer(config if is_same else None)

    def live_look_up(self) -> LookUp | None:
        """Return the means to check the archive's live database, if this host has a node of it."""
        config, node = self.config, self._local_node()
        if config is None or node is None:
            return None
        return backup_adapter(config.cluster.engine).backup_source(config, node).look_up

    def _local_node(self) -> NodeId | None:
        if (config := self.config) is None or not self.is_configured:
            return None
        for node in config.data_nodes:
            is_here = os.access(config.state_dir(node) / "data", os.F_OK)
            if is_here and not config.node(node).delay_s:
                return node
        return None


def configured(path: Path | None) -> Config:
    config = loaded(path)
    if not config.backup.url:
        raise Rejected(
            "backups are not configured for this cluster",
            hint="Set backup.url; see docs/manual/backups.md.",
        )
    return config


def opened(
    url: str | None, path: Path | None, key: Path | None, credentials: Path | None
) -> Opened:
    """Open `url`, or the configured archive. The latter uses the configured key and credentials."""
    use_one_heap()  # Otherwise each thread that downloads would keep memory of its own.
    config = configured(path) if url is None else loaded(path) if path else None
    with suppress(Rejected, OSError):
        config = config or loaded(None)
    settings = Backup(url=url or "")
    directory = Path()
    is_configured = False
    if config is not None and config.backup.url:
        configured_location = parse_location(config.backup.url, config.directory)
        if url is None or parse_location(url) == configured_location:
            settings = config.backup
            directory = config.directory
            is_configured = True
    files = {"key_file": key, "credentials_file": credentials}
    overrides = {name: str(file.absolute()) for name, file in files.items() if file}
    archive = open_archive(
        settings.model_copy(update=overrides), directory, progress_printer("retrying: ")
    )
    return Opened(archive, config if is_configured or path else None, is_configured)


def recent_catalog(archive: Archive, time_s: float | None = None) -> Catalog:
    """List the archive. If it is being written, wait briefly for it to reach `time_s` or now."""
    clock = SystemClock()
    wanted_s = min(time_s or math.inf, clock.wall_s())

    catalog = archive.catalog()
    # This is set if the cluster uploads writes within that time, but other log only rarely.
    if within_s := catalog.head.write_within_s:
        return _after_last_write(archive, catalog, wanted_s, within_s if time_s else 0.0)

    # An archive that has not grown for `CATCH_UP_S` is not being written, so waiting is useless.
    def is_behind(found: Catalog) -> bool:
        return found.end_s < wanted_s and clock.wall_s() < found.end_s + CATCH_UP_S

    if not is_behind(catalog):
        return catalog
    # `tail` lists only the end of the log, which is cheap enough to poll.
    while is_behind(archive.tail()):
        run_to_end(clock.sleep(POLL_S))
    return archive.catalog()


def _after_last_write(
    archive: Archive, catalog: Catalog, wanted_s: float, within_s: float
) -> Catalog:
    """Return the catalog once any write up to `wanted_s` must have been archived.

    An idle cluster uploads rarely, so this waits only for as long as a write would take to appear:
    `within_s`, plus a margin. After `silence_max_s` without an upload, the cluster counts as
    stopped.
    """
    clock = SystemClock()
    silence_max_s = IDLE_UPLOAD_S + 2 * catalog.head.write_within_s + CATCH_UP_S
    due_s = wanted_s + within_s + CATCH_UP_S

    def is_behind(found: Catalog) -> bool:
        return found.end_s < wanted_s and clock.wall_s() < min(due_s, found.end_s + silence_max_s)

    if is_behind(catalog):
        report = progress_printer()
        while is_behind(archive.tail()):
            report("waiting for the cluster's next upload of the log; see backup.log_every_s")
            run_to_end(clock.sleep(5 * POLL_S))
        catalog = archive.catalog()
    # A write before `quiet_until_s` would have been archived by now, so there was none.
    return replace(catalog, quiet_until_s=min(wanted_s, catalog.end_s + silence_max_s))
