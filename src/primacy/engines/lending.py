"""Lets a program work on a directory of root as the server's user.

When primacy runs as root, the directories of a restore belong to root, but the database's programs
should not run as root. `lent` hands the directories to another user while such a program runs, and
then takes them back. An `Owner` is a user ID and a group ID, or None for the current user.

A *proof* is an automatic test restore. Anyone who can write to the archive decides what its server
does, so it runs as a user who is not the live server's.
"""

import os
import pwd
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from primacy.engines.private_ids import PROOF_IDS, private_id
from primacy.engines.programs import Owner, run_briefly
from primacy.errors import Unavailable

PROOF_USERS = ("primacy-proof", "nobody", "daemon")
"""`primacy deploy` creates the first. The others only lend their user ID; see `proof_owner`."""


class ProofOwner(NamedTuple):
    """The IDs of a proof's programs. With these, `lent` fails rather than fall back to root."""

    uid: int
    gid: int


def proof_owner(live: Owner, *, needs_account: bool = False) -> ProofOwner | None:
    """Choose IDs that no other program has, or None if this is not root. `live` are the server's.

    On a host without the proofs' own user, these belong to no account. A program that
    `needs_account` gets a shared user's ID instead, with a group of its own. The group keeps that
    user's other processes from tracing it, and the caller must keep them from its files.
    """
    if os.geteuid() != 0:
        return None
    for name in PROOF_USERS if needs_account else PROOF_USERS[:1]:
        with suppress(KeyError):
            account = pwd.getpwnam(name)
            gid = account.pw_gid if name == PROOF_USERS[0] else private_id(PROOF_IDS)
            if live is None or (account.pw_uid != live[0] and gid != live[1]):
                return ProofOwner(account.pw_uid, gid)
    if not needs_account:
        return ProofOwner(number := private_id(PROOF_IDS), number)
    raise Unavailable(
        "this host has no user for the server of a test restore",
        hint=f"Run `useradd --system {PROOF_USERS[0]}`.",
    )


@contextmanager
def lent(owner: Owner, program: str, *directories: Path) -> Iterator[Owner]:
    """Give `directories` to `owner` during the block, and yield the IDs to run `program` under.

    If that user cannot run the program or reach the directories, as below `/root`, this yields
    None and changes nothing. Afterwards the directories are root's again, so that root can write
    there without following a link that another process of that user puts in its way. Blocks.
    """
    needed = [program, *(str(each.absolute().parent) for each in directories)]
    if owner is None or not _can_search(owner, *needed):
        if isinstance(owner, ProofOwner):
            raise Unavailable(
                f"the test restore's user, ID {owner.uid}, cannot reach {' or '.join(needed)}",
                hint="Let that user enter the directories above them.",
            )
        yield None
        return
    try:
        for directory in directories:
            change_owner(directory, owner)
        yield owner
    finally:
        for directory in directories:
            change_owner(directory, (os.geteuid(), os.getegid()))


def owner_of(path: Path) -> Owner:
    """Return the IDs under which root runs a program that only reads this file.

    They are those of the file's owner. The result is None if that is root, or if this process is
    not.
    """
    with suppress(OSError):
        status = path.stat()
        if os.geteuid() == 0 and status.st_uid != 0:
            return status.st_uid, status.st_gid
    return None


def _can_search(owner: Owner, *paths: Path | str) -> bool:
    """Whether `owner` can execute each of these files, or enter each of these directories."""
    script = 'for path; do test -x "$path" || exit 1; done'
    return (
        run_briefly(["/bin/sh", "-c", script, "sh", *map(str, paths)], owner=owner).returncode == 0
    )


def change_owner(directory: Path, owner: tuple[int, int]) -> None:
    """Give a directory tree to `owner`, without following links.

    Root takes a tree from the top down and gives it from the bottom up, so that each directory
    belongs to root while its entries change.
    """
    is_to_root = owner[0] == 0
    for _, _, files, fd in os.fwalk(directory, topdown=is_to_root):
        if is_to_root:
            os.fchown(fd, *owner)
        for name in files:
            with suppress(FileNotFoundError):
                os.chown(name, *owner, dir_fd=fd, follow_symlinks=False)
        os.fchown(fd, *owner)
