"""The users of a SQLite server.

They come from the users file, which is read at startup, and from the changes made with
`primacy user`, which the agent writes to a second file and which take precedence.
"""

from contextlib import suppress
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from primacy.sqlwire.scram import Verifier, parse_verifier, verifiers_in
from primacy.textfile import read_stream

USERS_BYTES_MAX = 1 << 20
CHANGES_FILE = "secrets/users.json"
"""The file with the changes, relative to the node's state directory."""
OUTDATED_FILE = "users-outdated"
"""A marker file in the state directory, which says that the users may be outdated.

It exists from the agent's start until the agent has read the users from the store.
"""

FeedRight = Literal["all", "links", "none"]
"""Which requests of the change feed a user may make. The log has deleted rows too."""


class UserEntry(msgspec.Struct, frozen=True, omit_defaults=True):
    """A user as the file of changes has it, with the SCRAM verifiers as text."""

    verifier: str
    is_read_only: bool = False
    old_verifier: str = ""
    feed: FeedRight | None = None
    """Entries before feature level 10 lack it. Links then had read-only users, which keep them."""

    @property
    def feed_right(self) -> FeedRight:
        return self.feed or ("links" if self.is_read_only else "all")


class UserChanges(msgspec.Struct, frozen=True):
    """All changes made with `primacy user`. A removed user has the entry None."""

    version: int = 0
    users: dict[str, UserEntry | None] = {}


class User(NamedTuple):
    verifier: Verifier
    is_read_only: bool = False
    old_verifier: Verifier | None = None
    """A previous password that still works. It has the same salt, so one challenge serves both."""
    feed: FeedRight = "all"

    @property
    def verifiers(self) -> tuple[Verifier, ...]:
        return (self.verifier, self.old_verifier) if self.old_verifier else (self.verifier,)


def users_in(path: Path) -> dict[str, Verifier]:
    """Read a users file. Raises `OSError`, or `Rejected` with the line that is wrong."""
    with path.open("rb") as file:
        text = read_stream(file, path.name, bytes_max=USERS_BYTES_MAX)
    return verifiers_in(text, source=path.name)


def mark_users_outdated(state_dir: Path) -> None:
    """Keep the server from accepting passwords until the agent has read the users from the store.

    A user may have been removed while the node was away, or its files may be an older copy.
    """
    with suppress(OSError):  # A node whose disk is full or read-only must still start.
        (state_dir / OUTDATED_FILE).touch()


def read_changes(path: Path) -> UserChanges:
    try:
        return msgspec.json.decode(path.read_bytes(), type=UserChanges)
    except FileNotFoundError:
        return UserChanges()


def merged(from_file: dict[str, Verifier], changes: UserChanges) -> dict[str, User]:
    """Return the users of the users file with the changes applied."""
    users = {name: User(each) for name, each in from_file.items() if name not in changes.users}
    for name, entry in changes.users.items():
        if entry is not None and (verifier := parse_verifier(entry.verifier)):
            old = parse_verifier(entry.old_verifier)
            users[name] = User(verifier, entry.is_read_only, old, entry.feed_right)
    return users


class UserTable:
    """The current users of a running server."""

    def __init__(self, from_file: dict[str, Verifier], changes_path: str) -> None:
        self._from_file = from_file
        self._path = Path(changes_path) if changes_path else None
        self._stamp: object = None
        """The inode and change time of the file of changes when it was last read."""
        self.is_current = self._path is None
        """Whether the agent has compared the users with the store's. It then stays true."""
        self.users = merged(from_file, UserChanges())
        self.reload()

    def reload(self) -> bool:
        """Read the changes if their file was replaced, and return whether it was."""
        # Look for the marker before reading the changes, because the agent removes it after it has
        # written them.
        if self._path is not None and not self.is_current:
            self.is_current = not (self._path.parent.parent / OUTDATED_FILE).exists()
        if self._path is None or not self._path.exists():
            return False
        stat = self._path.stat()
        if self._stamp == (stamp := (stat.st_ino, stat.st_ctime_ns)):
            return False
        self.users = merged(self._from_file, read_changes(self._path))
        self._stamp = stamp
        return True
