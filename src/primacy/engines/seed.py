"""File handling for a seed: the data from which a new cluster's first primary starts.

The primary copies the seed into its data directory and deletes it once that is in place, so a crash
in between loses nothing. The other nodes clone the primary. All functions block.
"""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

from primacy.errors import NotFound, Rejected
from primacy.runtime.files import sync_directory, sync_file

Report = Callable[[str], None]
"""Receives progress messages."""


class ResultsDiffer(Rejected):
    """The copy is complete and usable, but would not give all the results that its source gave."""

    def __init__(self, what: str, *, warnings: list[str]) -> None:
        super().__init__(what, hint="Change these in the file, or add --accept-differences.")
        self.warnings = warnings
        """What to tell a user who accepts the differences."""


def require_seed(seed: Path) -> None:
    """Refuse to start empty in place of data that has not been copied to this host."""
    if not seed.exists():
        raise Rejected(
            f"the cluster is to start from {seed}, which does not exist on this host",
            hint="Copy it here. To start empty, remove cluster.seed from the configuration.",
        )


def move_seed(seed: Path, target: Path) -> None:
    """Rename a seed to `target`, which is absent or an empty directory on the same file system."""
    if not seed.exists():
        raise NotFound(f"the restored data at {seed} is gone", hint="It must be restored again.")
    seed.replace(target)


def copy_tree(
    source: Path,
    target: Path,
    *,
    owner: tuple[int, int] | None = None,
    report: Report | None = None,
) -> None:
    """Copy a directory durably and privately. Links are followed and sockets are left out."""
    target.mkdir(mode=0o700, exist_ok=True)
    for path in source.iterdir():
        copy = target / path.name
        if path.name == "lost+found":
            continue
        if path.is_dir():
            copy_tree(path, copy, owner=owner, report=report)
        elif path.is_file():
            if report is not None:
                report(f"copying {path}")
            shutil.copyfile(path, copy)
            copy.chmod(0o600)
            sync_file(copy)
            if owner is not None:
                os.chown(copy, *owner)
    if owner is not None:
        os.chown(target, *owner)
    sync_directory(target)


def discard_seed(seed: Path) -> None:
    """Delete a seed. One in a read-only directory is left for the operator to delete."""
    if not (os.path.lexists(seed) and os.access(seed.parent, os.W_OK)):
        return
    if seed.is_dir():
        shutil.rmtree(seed, ignore_errors=True)
    else:
        seed.unlink(missing_ok=True)
    sync_directory(seed.parent)
