"""Prepares the data from which a new cluster starts, for any engine. See `engines/seed.py`.

That data is the *seed*. It is copied and checked in a scratch directory, and then renamed into
place. Restored data has a *companion* file with the keys of its cluster's store.

A copy can act on the outside world as its original does, for example through subscriptions and
scheduled jobs. These are its *outbound* activities, and to *isolate* the seed is to turn them off.
"""

import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Protocol, runtime_checkable

from primacy.backup.keys import companion, read_companion
from primacy.config import Config, is_loopback
from primacy.engines.seed import Outbound, Report, ResultsDiffer, discard_seed
from primacy.errors import NotFound, Rejected
from primacy.node.adapter import adapter_for
from primacy.runtime.files import replace_file, sync_directory

UNCONFIRMED = ".unconfirmed-seed"
"""The file that identifies a seed until the configuration that names it has been written."""
OUTBOUND_SHOWN = 50

Isolate = bool | Callable[[list[str]], bool] | None
"""Whether to turn off what would act outside the new cluster. A function is given the list and
decides. With None, data that has any such thing is refused."""


@runtime_checkable
class CopiesSeed(Protocol):
    """An adapter whose engine can start from existing data."""

    def copy_seed(self, config: Config, source: Path, target: Path, report: Report) -> list[str]:
        """Copy `source` durably and return warnings. Raises `Rejected` if it cannot be used."""
        ...


@runtime_checkable
class IsolatesSeed(Protocol):
    """An adapter whose engine's data can act outside its cluster. No call lets it do so."""

    def find_outbound(self, config: Config, seed: Path, report: Report) -> Outbound:
        """List those ways. What cannot be examined on this host counts as active."""
        ...

    def isolate_seed(self, config: Config, seed: Path, report: Report) -> list[str]:
        """Durably turn off all that is active and return notes, or raise."""
        ...


def stage(
    config: Config,
    source: Path,
    report: Report,
    *,
    accept_differences: bool = False,
    isolate: Isolate = None,
) -> list[str]:
    """Put a checked copy of `source` at `config.seed_path`, and return warnings about it.

    `source` is not modified, and a failure leaves nothing behind. Until `confirm_seed`, a repeated
    call replaces the copy. Blocks.

    `accept_differences` allows data that would give other results under the server's version.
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
        if isinstance(adapter, IsolatesSeed):
            Path(scratch).chmod(0o711)  # The server's user has to reach the copy.
            warnings += _settle_outbound(adapter, config, copy, report, isolate)
        if seed == unconfirmed_seed(seed.parent):
            discard_seed(companion(seed))
            discard_seed(seed)
        replace_file(seed.with_name(UNCONFIRMED), [_identity(copy)])
        # `epoch_floor` is set only for a restored cluster, which takes over the store's keys.
        if config.cluster.epoch_floor and companion(source).exists():
            replace_file(companion(seed), [companion(source).read_bytes()])
        copy.rename(seed)
    sync_directory(seed.parent)
    return warnings


def _settle_outbound(
    adapter: IsolatesSeed, config: Config, seed: Path, report: Report, isolate: Isolate
) -> list[str]:
    """Isolate the seed if that is wanted, and return notes on the result."""
    outbound = adapter.find_outbound(config, seed, report)
    active = outbound.active
    if active and isolate is None:
        raise Rejected(
            f"this data would act as its original does, through: {'; '.join(_shown(active))}",
            hint="For a staging copy, add --isolate, which turns these off. If this cluster"
            " replaces the original, add --no-isolate. In Python, pass isolate=True or False.",
        )
    # A function decides, but is asked only if there is something to turn off.
    is_wanted = (bool(active) and isolate(_shown(active))) if callable(isolate) else isolate
    notes = adapter.isolate_seed(config, seed, report) if is_wanted else []
    lists = {
        "these are turned off": active if is_wanted else [],
        "statements can still reach other servers through these": outbound.on_request,
        "these are not taken over": outbound.dropped,
    }
    lines = [f"{text}: {'; '.join(_shown(each))}" for text, each in lists.items() if each]
    return [*lines, *notes, *_shown(outbound.warnings)]


def _shown(phrases: list[str]) -> list[str]:
    """Return the first phrases, with control characters in the names that users chose escaped."""
    shown = [each if each.isprintable() else ascii(each) for each in phrases[:OUTBOUND_SHOWN]]
    more = len(phrases) - len(shown)
    return [*shown, f"{more} more"] if more else shown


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
    """Return a path's inode and modification time, which a rename does not change."""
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
