"""Run the SQLite server without root privileges.

The server gives them up itself, before it opens the database or a port. If its state directory or
its Python installation is below a directory that only root may enter, it keeps the one capability
that lets it read through that directory.
"""

import ctypes
import os
import pwd
import signal
import sys
from pathlib import Path

import msgspec

from primacy.engines.private_ids import SQLITE_IDS, private_id
from primacy.errors import Rejected, Unavailable
from primacy.runtime.systems import is_linux

AUTO = "auto"
AUTO_USER = "primacy"
"""If this user does not exist, `auto` means an ID that belongs to no account."""

_LIBC = ctypes.CDLL(None, use_errno=True)
_PR_SET_PDEATHSIG = 1
_PR_SET_KEEPCAPS = 8
_PR_SET_NO_NEW_PRIVS = 38
_CAPABILITY_VERSION = 0x20080522
_DAC_READ_SEARCH = 1 << 2
_AGENT_NEEDS = 0b1110_1011
"""CHOWN, DAC_OVERRIDE, FOWNER, KILL, SETGID and SETUID: to manage a server of another user."""


class Account(msgspec.Struct, frozen=True):
    uid: int
    gid: int
    needs_search: bool = False
    """The server keeps CAP_DAC_READ_SEARCH, to pass a directory that it may not enter."""

    @property
    def owner(self) -> tuple[int, int]:
        return self.uid, self.gid


def account_for(user: str, state_dir: Path) -> Account | None:
    """Resolve `sqlite.user`. None means that the server keeps the agent's user.

    Raises `Rejected` if a named user cannot be used; `auto` then returns None.
    """
    if not user or os.geteuid() != 0 or not is_linux():
        return None
    reason = "there is no such user"
    if (ids := _ids_of(user)) is not None:
        uid, gid = ids
        places = (state_dir, Path(__file__).parent, Path(sys.prefix), Path(sys.base_prefix))
        closed = [each for place in places for each in _closed_to(uid, place.absolute())]
        needed = _AGENT_NEEDS | (_DAC_READ_SEARCH if closed else 0)
        if _capabilities() & needed == needed and _is_mapped(uid):
            return Account(uid, gid, bool(closed))
        reason = f"it may not enter {closed[0]}" if closed else "this process may not change users"
    if user == AUTO:
        return None
    raise Rejected(
        f"the SQLite server cannot run as {user}: {reason}",
        hint="Create the user and let it reach the state directory, or change sqlite.user.",
    )


def chown_directory(directory: Path, account: Account) -> None:
    """Make the account own a directory tree, without following symbolic links."""
    directory.mkdir(mode=0o700, exist_ok=True)
    for _, _, names, descriptor in os.fwalk(directory.resolve()):
        os.fchown(descriptor, *account.owner)
        for name in names:
            os.chown(name, *account.owner, dir_fd=descriptor, follow_symlinks=False)


def drop_privileges(account: Account, page: Path) -> None:
    """Become the account for good. Call it before any thread is started."""
    guard = os.getppid()
    os.chown(page, -1, account.gid)
    page.chmod(0o640)
    _check(_LIBC.prctl(_PR_SET_KEEPCAPS, int(account.needs_search), 0, 0, 0))
    os.setgroups([])
    os.setresgid(account.gid, account.gid, account.gid)
    os.setresuid(account.uid, account.uid, account.uid)
    if account.needs_search:
        # The first two of the six words are the effective and the permitted capabilities.
        _check(_LIBC.capset(_header(), (ctypes.c_uint32 * 6)(_DAC_READ_SEARCH, _DAC_READ_SEARCH)))
    _check(_LIBC.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
    # Fencing needs the server to die with its guard, and changing users has cleared that signal.
    _check(_LIBC.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0))
    if os.getppid() != guard:
        raise Unavailable("the guard exited during startup", hint="The agent starts it again.")


def _ids_of(user: str) -> tuple[int, int] | None:
    try:
        entry = pwd.getpwnam(AUTO_USER if user == AUTO else user)
    except KeyError:
        return (number := private_id(SQLITE_IDS), number) if user == AUTO else None
    return entry.pw_uid, entry.pw_gid


def _closed_to(uid: int, place: Path) -> list[Path]:
    """The directories on the way to `place` that the user neither owns nor may enter as "other".

    The way includes the directory of each symbolic link, and the way to the link's target.
    """
    closed = []
    for each in filter(Path.exists, (place, *place.parents)):
        if each.is_symlink():
            closed += _closed_to(uid, each.parent / each.readlink())
        elif (stat := each.stat()).st_uid != uid and not stat.st_mode & 0o001:
            closed.append(each)
    return closed


def _is_mapped(uid: int) -> bool:
    """Whether the user id exists in this process's user namespace."""
    path = Path("/proc/self/uid_map")
    if not path.exists():
        return True
    ranges = (map(int, line.split()) for line in path.read_text().splitlines())
    return any(first <= uid < first + count for first, _, count in ranges)


def _capabilities() -> int:
    """Return the first 32 bits of this process's effective capabilities."""
    data = (ctypes.c_uint32 * 6)()
    _check(_LIBC.capget(_header(), data))
    return int(data[0])


def _header() -> object:
    """Return the header for `capget` and `capset`. The process ID 0 means this process."""
    return (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION, 0)


def _check(result: int) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
