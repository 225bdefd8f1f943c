"""File handling for a seed: the data from which a new cluster's first primary starts.

The primary copies the seed into its data directory and deletes it once that is in place, so a crash
in between loses nothing. The other nodes clone the primary. All functions block.
"""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from primacy.errors import NotFound, Rejected
from primacy.runtime.files import new_file, sync_directory, sync_file

Report = Callable[[str], None]
"""Receives progress messages."""


class ResultsDiffer(Rejected):
    """The copy is complete and usable, but would not give all the results that its source gave."""

    def __init__(self, what: str, *, warnings: list[str], hint: str = "") -> None:
        super().__init__(
            what, hint=hint or "Change these in the file, or add --accept-differences."
        )
        self.warnings = warnings
        """What to tell a user who accepts the differences."""


@dataclass(slots=True, kw_only=True)
class Outbound:
    """The ways in which a seed can act outside its cluster, each as a phrase for the user."""

    active: list[str] = field(default_factory=list)
    """These act by themselves, unless the seed is isolated."""
    on_request: list[str] = field(default_factory=list)
    """These act only when a statement uses them, and are never turned off."""
    dropped: list[str] = field(default_factory=list)
    """These are never taken over."""
    warnings: list[str] = field(default_factory=list)
    """Whole sentences about anything else that the search has noticed."""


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
    """Copy a directory durably and privately, into an absent or empty one.

    Sockets are left out, and links are followed. Under root, a link that another user could have
    made must lead to that user's own files, or `Rejected` is raised.
    """
    target.mkdir(mode=0o700, exist_ok=True)
    if owner is not None:  # That user must not be able to put links there meanwhile.
        os.chown(target, os.geteuid(), os.getegid())
    with _pinned(source) as directory:
        _copy_entries(_Entry(directory, source), target, owner, report)


@dataclass(frozen=True, slots=True)
class _Entry:
    """A file or directory of the source, held open by `_pinned` so that it cannot be replaced."""

    path: Path
    shown: Path
    """The path by which the user knows it, for messages."""
    linkers: frozenset[int] = frozenset()
    """The users other than root who control the links that have led here."""
    parents: tuple[Path, ...] = ()
    """The directories above it, by which a link that forms a loop is recognised."""


@contextmanager
def _pinned(path: Path, flags: int = 0) -> Iterator[Path]:
    """Yield a path that keeps leading to the same file, even if `path` is replaced."""
    fd = os.open(path, os.O_PATH | os.O_CLOEXEC | flags)
    try:
        yield Path(f"/proc/self/fd/{fd}")
    finally:
        os.close(fd)


def _copy_entries(
    folder: _Entry, target: Path, owner: tuple[int, int] | None, report: Report | None
) -> None:
    if any(map(folder.path.samefile, folder.parents)):
        raise Rejected(f"{folder.shown} leads to a directory above it", hint="Remove the link.")
    for entry in folder.path.iterdir():
        if entry.name == "lost+found" or not (entry.is_dir() or entry.is_file()):
            continue
        copy = target / entry.name
        with _pinned_entry(folder, entry) as inner:
            if inner.path.is_dir():
                copy.mkdir(mode=0o700)
                _copy_entries(inner, copy, owner, report)
                continue
            if report is not None:
                report(f"copying {inner.shown}")
            os.close(new_file(copy))
            shutil.copyfile(inner.path, copy)
        sync_file(copy)
        if owner is not None:
            os.chown(copy, *owner)
    if owner is not None:
        os.chown(target, *owner)
    sync_directory(target)


@contextmanager
def _pinned_entry(folder: _Entry, entry: Path) -> Iterator[_Entry]:
    """Pin an entry of `folder`, after following it if it is a link."""
    shown, linkers = folder.shown / entry.name, folder.linkers
    with _pinned(entry, os.O_NOFOLLOW) as unfollowed, _pinned(entry) as path:
        if os.geteuid() == 0 and not path.samefile(unfollowed):
            linkers |= {folder.path.stat().st_uid, unfollowed.stat().st_uid} - {0}
        # A user's link may lead only to that user's files, or root would copy others' for them.
        if others := linkers - {path.stat().st_uid}:
            raise Rejected(
                f"{shown} is reached through a link of user {min(others)}, who does not own it",
                hint="Remove the link, or replace it with a copy of what it leads to.",
            )
        try:
            yield _Entry(path, shown, linkers, (*folder.parents, folder.path))
        except OSError as error:
            if str(error.filename) == str(path):
                error.filename = str(shown)
            raise


def discard_seed(seed: Path) -> None:
    """Delete a seed. One in a read-only directory is left for the operator to delete."""
    if not (os.path.lexists(seed) and os.access(seed.parent, os.W_OK)):
        return
    if seed.is_dir():
        shutil.rmtree(seed, ignore_errors=True)
    else:
        seed.unlink(missing_ok=True)
    sync_directory(seed.parent)
