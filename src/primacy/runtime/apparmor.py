"""Finds the AppArmor profile of a server program, and edits the text of its local rules.

Packages of MySQL and MariaDB confine the server to their own directories, and leave a file in
`local/` for additions. The guard imports this module, so it uses only the standard library.
"""

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

POLICY_DIR = Path("/etc/apparmor.d")
ENABLED = Path("/sys/module/apparmor/parameters/enabled")
LOADED = Path("/sys/kernel/security/apparmor/profiles")
OWN_PROFILE = Path("/proc/self/attr/apparmor/current")

_LOCAL_INCLUDE = re.compile(r"^\s*#?include\s+(?:if exists\s+)?<(local/[\w.-]+)>", re.MULTILINE)
"""Matches `#include <local/usr.sbin.mysqld>`, and the same with `include if exists`."""
_CHANGE_USER_RULES = ("capability setgid,", "capability setuid,")
"""The guard's child enters the profile as root, and gives up all capabilities before its `exec`."""


class Profile(NamedTuple):
    name: str
    program: str
    file: Path
    local_file: Path | None
    """The file for additions, if the profile includes one."""

    @property
    def mode(self) -> str:
        """`enforce` or `complain`. Empty if the profile is not loaded or the caller is not root."""
        listed = re.search(rf"^{re.escape(self.name)} \((\w+)\)$", _text(LOADED), re.MULTILINE)
        return listed[1] if listed else ""

    def rules(self, directory: Path) -> list[str]:
        """Return the rules that let the server use a directory, and let primacy start it."""
        place = _escaped(str(directory.resolve()))
        # List the directory, and read, write and lock everything below it.
        access = [f'"{place}/" r,', f'"{place}/**" rwk,']
        return [*access, _execute_rule(self.program), *_CHANGE_USER_RULES]


def profile_of(program: str) -> Profile | None:
    """Return the profile that names this program, if AppArmor is enabled."""
    if _text(ENABLED).strip() != "Y":
        return None
    path = os.path.realpath(program)
    # Matches `/usr/sbin/mysqld {` and `profile NAME /usr/sbin/mysqld flags=(...) {`.
    header = re.compile(rf'^(?:profile +(?:(\S+) +)?)?"?{re.escape(path)}"? .*\{{', re.MULTILINE)
    for file in sorted(POLICY_DIR.glob(f"*{Path(path).name}")):
        text = _text(file)
        if attached := header.search(text):
            include = _LOCAL_INCLUDE.search(text)
            local_file = POLICY_DIR / include[1] if include else None
            return Profile(attached[1] or path, path, file, local_file)
    return None


def profile_to_enter(program: str) -> str:
    """Return the profile that a child should enter before it executes `program`, or "".

    The kernel clears the parent-death signal when a profile takes effect during `exec`. A child
    that is already confined keeps the signal, but needs a rule that lets it execute the program.
    """
    profile = profile_of(program)
    if profile is None:
        return ""
    lines = map(str.strip, _text(profile.local_file or profile.file).splitlines())
    return profile.name if _execute_rule(profile.program) in lines else ""


def enter(name: str) -> None:
    """Confine this process by a profile. If that fails, the kernel still applies it at `exec`."""
    if name:
        with suppress(OSError):
            OWN_PROFILE.write_bytes(f"changeprofile {name}".encode())


def with_rules(text: str, owner: str, rules: list[str]) -> str:
    """Return a local file's text in which `rules` replace the earlier rules of `owner`."""
    begin = f"# Added by `primacy service install` for {owner}.\n"
    end = f"# End of the rules for {owner}.\n"
    block = "".join([begin, *(f"{rule}\n" for rule in rules), end]) if rules else ""
    # The block goes first, so that it does not depend on how the administrator's last line ends.
    # An earlier block has only lines that begin with a quoted path or with `capability`.
    earlier = rf'{re.escape(begin)}(?:(?:"|capability ).*\n)*{re.escape(end)}'
    return block + re.sub(earlier, "", text)


def _execute_rule(program: str) -> str:
    """Return the rule that lets a process execute `program` and keep its profile (`ix`)."""
    return f'"{_escaped(program)}" ix,'


def _escaped(path: str) -> str:
    """Write as octal escapes all bytes that could be taken for patterns, variables or quotes."""
    return re.sub(rb"[^\w/.-]", lambda byte: b"\\%03o" % ord(byte[0]), os.fsencode(path)).decode()


def _text(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
