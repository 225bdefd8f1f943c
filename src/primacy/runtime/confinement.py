"""Keeps a child process from writing outside some directories and from using TCP.

This uses Landlock, which needs no privileges. Linux restricts files from version 5.19 and TCP from
6.7. On an older kernel, or in a container that filters these calls, nothing is restricted.
"""

import ctypes
import os
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

# The numbers of Landlock's system calls, and constants for their arguments.
_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_ASK_VERSION = 1
_PATH_BENEATH = 1
_PR_SET_NO_NEW_PRIVS = 38
# Access rights of <linux/landlock.h>. The last is for TCP, and the others are for files.
_WRITE_FILE = 1 << 1
_REMOVE_AND_MAKE = 0x1FF0
_REFER = 1 << 13
_TRUNCATE = 1 << 14
_BIND_AND_CONNECT = 0b11
FILES_VERSION = 2
"""Version 1, before Linux 5.19, would forbid every move between two directories."""
TCP_VERSION = 4

_libc = ctypes.CDLL(None, use_errno=True)


def landlock_version() -> int:
    """The version that the kernel offers, or 0."""
    return max(0, int(_libc.syscall(_CREATE_RULESET, None, ctypes.c_size_t(0), _ASK_VERSION)))


@contextmanager
def confinement(writable: Sequence[Path]) -> Iterator[Callable[[], None]]:
    """Yield a function for a child process to call before it executes its program."""
    version = landlock_version()
    if version < FILES_VERSION:
        yield lambda: None
        return
    writes = _WRITE_FILE | _REMOVE_AND_MAKE | _REFER | (_TRUNCATE if version > FILES_VERSION else 0)
    # `landlock_ruleset_attr`: the file and TCP rights that are denied unless a rule allows them.
    handled = struct.pack("=QQ", writes, _BIND_AND_CONNECT if version >= TCP_VERSION else 0)
    ruleset = _checked(_libc.syscall(_CREATE_RULESET, handled, ctypes.c_size_t(len(handled)), 0))

    def restrict() -> None:
        _checked(_libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
        _checked(_libc.syscall(_RESTRICT_SELF, ruleset, 0))

    try:
        for directory in writable:
            _allow(ruleset, directory, writes)
        _allow(ruleset, Path(os.devnull), writes & (_WRITE_FILE | _TRUNCATE))
        yield restrict
    finally:
        os.close(ruleset)


def _allow(ruleset: int, path: Path, access: int) -> None:
    """Add a rule that grants `access` to `path` and to everything below it."""
    fd = os.open(path, os.O_PATH | os.O_CLOEXEC)
    try:
        rule = struct.pack("=Qi", access, fd)
        _checked(_libc.syscall(_ADD_RULE, ruleset, _PATH_BENEATH, rule, 0))
    finally:
        os.close(fd)


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(code := ctypes.get_errno(), f"Landlock: {os.strerror(code)}")
    return result
