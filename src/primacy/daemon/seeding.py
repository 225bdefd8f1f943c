"""Prepares the data from which a new cluster starts, for any engine. See `engines/seed.py`."""

import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Protocol, runtime_checkable

from primacy.backup.keys import companion, read_companion
from primacy.config import Config, is_loopback
from primacy.daemon.adapter import adapter_for
from primacy.engines.seed import Report, ResultsDiffer, discard_seed
from primacy.errors import NotFound, Rejected
from primacy.runtime.files import replace_file, sync_directory

UNCONFIRMED = ".unconfirmed-seed"
"""The file that identifies a seed until the configuration that names it has been written."""


@runtime_checkable
class CopiesSeed(Protocol):
    """An adapter whose engine can start from existing data."""

    def copy_seed(self, config: Config, source: Path, target: Path, report: Report) -> list[str]:
        """Copy `source` durably and return warnings. Raises `Rejected` if it cannot be used."""
        ...


def stage(
    config: Config, source: Path, report: Report, *, accept_differences: bool = False
) -> list[str]:
    """Put a checked copy of `source` at `config.seed_path`, and return warnings about it.

    `source` is not modified, and a failure leaves nothing behind. Until `confirm_seed`, a repeated
    call replaces the copy. Blocks.
    """
    adapter = adapter_for(config)
    seed = config.seed_path
    if seed is None or not isinstance(adapter, CopiesSeed):
        raise Rejected(
            f"this {config.cluster.engine} cluster cannot start from existing files",
            hint="Start it empty and load a dump.",
        )
    _check_paths(config, source, seed)
    warnings = _check_restored_users(config, source)
    seed.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".seed-", dir=seed.parent) as scratch:
        copy = Path(scratch) / seed.name
        try:
            warnings += adapter.copy_seed(config, source, copy, report)
        except ResultsDiffer as error:
            if not accept_differences:
                raise
            warnings += error.warnings
        if seed == unconfirmed_seed(seed.parent):
            discard_seed(companion(seed))
            discard_seed(seed)
        replace_file(seed.with_name(UNCONFIRMED), [_identity(copy)])
        if config.cluster.epoch_floor and companion(source).exists():
            replace_file(companion(seed), [companion(source).read_bytes()])
        copy.rename(seed)
    sync_directory(seed.parent)
    return warnings


def _check_paths(config: Config, source: Path, seed: Path) -> None:
    if not source.exists():
        raise NotFound(f"{source} does not exist", hint="Check the path given with --from.")
    if seed.exists() and seed != unconfirmed_seed(seed.parent):
        raise Rejected(f"{seed} exists and is never overwritten", hint="Move it away.")
    if seed.resolve().is_relative_to(source.resolve()):
        raise Rejected(
            f"{source} contains the new cluster's directory", hint="Name the database itself."
        )
    for node in config.data_nodes:
        if (data := config.state_dir(node) / "data").exists():
            raise Rejected(f"{data} exists already", hint="Choose another state directory.")


def unconfirmed_seed(directory: Path) -> Path | None:
    """Return the copy that an interrupted command has left, and never a file of the user."""
    with suppress(FileNotFoundError, NotADirectoryError):
        identity = (directory / UNCONFIRMED).read_bytes()
        return next((each for each in directory.iterdir() if _identity(each) == identity), None)
    return None


def confirm_seed(directory: Path) -> None:
    """Call this once the configuration file exists."""
    with suppress(FileNotFoundError):
        (directory / UNCONFIRMED).unlink()
        sync_directory(directory)


def _identity(path: Path) -> bytes:
    status = path.lstat()
    return b"%d %d" % (status.st_ino, status.st_mtime_ns)


def _check_restored_users(config: Config, source: Path) -> list[str]:
    """Refuse to open restored data that had SQL users to anonymous clients on the network."""
    copy = read_companion(source)
    if copy is None or not copy.sql_users:
        return []
    if config.users_path is not None or config.tls.mode == "require":
        return copy.warnings
    if not all(is_loopback(node.listen or node.host) for node in config.nodes.values()):
        raise Rejected(
            f"{source} comes from a cluster with SQL users, but this one would need no password",
            hint="Add --user NAME, or leave out --insecure.",
        )
    return [*copy.warnings, "without --tls, any user of this machine can connect to this copy"]
