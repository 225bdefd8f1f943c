"""Decides whether only this host's administrator controls a program and its libraries.

The path of an upgrade's programs comes from the store, so it must not lead to anything that
another user, or the cluster itself, can write. The administrator is root or the agent's user.

`check_trusted` examines the programs, every place where the dynamic linker looks for their
libraries, and the folders of plugins beside them. Each directory and link on the way must belong to
the administrator, and nobody else may be able to write to it. A sticky directory such as /tmp may
lie on the way, but may not itself hold one of the files.
"""

import errno
import grp
import os
import pwd
import re
import stat
import struct
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path

from primacy.engines.programs import Owner, run_briefly
from primacy.errors import Rejected

LINKS_MAX = 40

LIBRARY_FOLDERS = [
    f"{top}/{below}"
    for top in ("lib", "lib64")
    for below in (".", "postgresql", "pgsql", "plugin", "mysql/plugin", "mariadb/plugin")
]
"""Beside the programs' directory, these hold the extensions and plugins that a server loads."""

_ACL_ENTRY = struct.Struct("<HHI")
_ACL_USER, _ACL_OWNING_GROUP, _ACL_GROUP = 2, 4, 8
_ACL_WRITE = 2
_TRACE = {"LD_TRACE_LOADED_OBJECTS": "1", "LD_DEBUG": "libs"}
"""The dynamic linker then lists the files that it tries and loads, and runs none of their code."""
# Finds the path in lines such as `trying file=/lib/libz.so.1` and `libz.so.1 => /lib/libz.so.1
# (0x7f00)`.
_TRACED = re.compile(r"(?:trying file=|=> |^\t)(/.*?)(?: \(0x[0-9a-f]+\))?$", re.MULTILINE)


def check_trusted(programs: Iterable[Path], state_dir: Path, owner: Owner = None) -> None:
    """Raise `Rejected` unless the programs may be run. `owner` is the server's user. Blocks."""
    inspection = _Inspection(state_dir.resolve())
    given_by_real_path = {inspection.program(each): each for each in programs}
    libraries = {path for file in given_by_real_path for path in _linker_paths(file, owner)}
    # A prefix is the directory above `bin`, both by a program's real path and by the given one.
    for prefix in {each.parent.parent for pair in given_by_real_path.items() for each in pair}:
        libraries.update(_plugin_paths(prefix))
    for path in sorted(libraries):
        inspection.library(path)


def check_loadable(file: Path, state_dir: Path, administrator: int) -> None:
    """Raise `Rejected` if a user other than root, this one and `administrator` controls a file."""
    _Inspection(state_dir.resolve(), administrator).library(file.absolute())


def _linker_paths(program: Path, owner: Owner) -> list[Path]:
    """Return every path at which the dynamic linker looks for the program's libraries."""
    try:
        done = run_briefly([str(program), "--version"], owner=owner, environment=_TRACE)
    except (OSError, subprocess.TimeoutExpired) as error:
        hint = "Let the server's user read and run the new programs."
        raise Rejected(f"{program} does not run: {error}", hint=hint) from error
    return [Path(each) for each in _TRACED.findall(done.stdout + done.stderr)]


def _plugin_paths(prefix: Path) -> Iterator[Path]:
    """Yield the plugin folders of an installation, and the libraries in them."""
    for folder in (prefix / name for name in LIBRARY_FOLDERS):
        if folder.is_dir():
            yield folder
            yield from folder.glob("*.so*")


class _Inspection:
    """Follows paths as the kernel does, and checks every directory and link on the way."""

    def __init__(self, state_dir: Path, administrator: int = 0) -> None:
        self._state_dir = state_dir
        self._administrators = {0, os.geteuid(), administrator}
        self._own_groups = {gid for gid in (0, os.getegid()) if self._has_no_other_member(gid)}

    def program(self, program: Path) -> Path:
        """Check a program and the way to it, and return its real path."""
        try:
            folder, file = self._resolve(program.parent), self._resolve(program)
            info = file.stat()
        except OSError as error:
            what = f"{program}: {error.strerror}"
            raise Rejected(what, hint="Install the new version there on every host.") from error
        if not stat.S_ISREG(info.st_mode) or not os.access(file, os.X_OK):
            raise Rejected(f"{program} is not a program", hint="Install the new version there.")
        for each in (folder, file.parent):
            self._check_containing_folder(each, program)
        return file

    def library(self, path: Path) -> None:
        """Check a library and the way to it.

        If it is missing, nobody else may be able to create it.
        """
        try:
            real = self._resolve(path)
        except (FileNotFoundError, NotADirectoryError, PermissionError) as error:
            # The first part of the path that is missing or cannot be reached.
            real = Path(error.filename)
        self._check_containing_folder(real if real.is_dir() else real.parent, path)

    def _check_containing_folder(self, folder: Path, file: Path) -> None:
        """Refuse `folder` as the place of `file` if it is sticky or in the state directory."""
        if folder.stat().st_mode & stat.S_ISVTX:
            raise _untrusted(folder, "every user can create files in it")
        if folder.is_relative_to(self._state_dir):
            what = f"{file} is in the node's state directory"
            raise Rejected(what, hint="Install the programs elsewhere.")

    def _resolve(self, path: Path, links_left: int = LINKS_MAX) -> Path:
        """Return the real path. Raises `Rejected` if another user controls any step of the way."""
        current = Path("/")
        for part in path.parts[1:]:
            entry = current.parent if part == ".." else current / part
            info = entry.lstat()
            if info.st_uid not in self._administrators:
                raise _untrusted(entry, f"it belongs to user {info.st_uid}")
            if stat.S_ISLNK(info.st_mode):
                if not links_left:
                    hint = "Give its real path."
                    raise Rejected(f"{path} has too many symbolic links", hint=hint)
                current = self._resolve(current / entry.readlink(), links_left - 1)
                continue
            is_sticky = stat.S_ISDIR(info.st_mode) and info.st_mode & stat.S_ISVTX
            if not is_sticky and (writer := self._other_writer(entry, info)):
                raise _untrusted(entry, f"{writer} can write to it")
            current = entry
        return current

    def _other_writer(self, path: Path, info: os.stat_result) -> str:
        """Describe who besides the administrator can write to a path, or return an empty string."""
        if info.st_mode & stat.S_IWOTH:
            return "every user"
        if not info.st_mode & stat.S_IWGRP:  # With an ACL, this bit limits all named entries.
            return ""
        # Without an ACL, the write bit belongs to the owning group.
        for tag, rights, entry_id in _acl(path) or [(_ACL_OWNING_GROUP, _ACL_WRITE, 0)]:
            group = info.st_gid if tag == _ACL_OWNING_GROUP else entry_id
            if not rights & _ACL_WRITE:
                continue
            if tag == _ACL_USER and entry_id not in self._administrators:
                return f"through its ACL, user {entry_id}"
            if tag in (_ACL_OWNING_GROUP, _ACL_GROUP) and group not in self._own_groups:
                return f"the members of group {group}"
        return ""

    def _has_no_other_member(self, gid: int) -> bool:
        """Whether only administrators belong to the group."""
        try:
            members = set(grp.getgrgid(gid).gr_mem)
        except KeyError:
            members = set()
        users = pwd.getpwall()
        members |= {each.pw_name for each in users if each.pw_gid == gid}
        return members <= {each.pw_name for each in users if each.pw_uid in self._administrators}


def _acl(path: Path) -> list[tuple[int, int, int]]:
    """Return the tag, rights and ID of each entry of a POSIX access control list."""
    try:
        # The entries follow a version number of four bytes.
        return list(_ACL_ENTRY.iter_unpack(os.getxattr(path, "system.posix_acl_access")[4:]))
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.ENOTSUP):
            raise
        return []


def _untrusted(path: Path, why: str) -> Rejected:
    return Rejected(
        f"{path} can be changed by a user other than the administrator: {why}",
        hint="Make root its owner, and remove the write permission of its group and of others.",
    )
