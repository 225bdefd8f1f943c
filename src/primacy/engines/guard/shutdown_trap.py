"""Has the kernel kill a MariaDB or MySQL primary that begins a clean shutdown.

Such a shutdown can report the commits that wait for a replica as successful. Before it wakes any
session, MariaDB deletes its socket, and MySQL the lock file of its socket. An inotify descriptor
watches that file, and its signal is SIGKILL for the server, which the kernel sends before the
deletion returns. So no other process has to run in time.

This module is part of the guard and uses only the standard library.
"""

import ctypes
import fcntl
import os
import select
import signal
import stat

NOT_SET = "a shutdown could confirm commits that no replica has, because the guard cannot watch"
"""The beginning of the guard's note about a failure."""

_LIBC = ctypes.CDLL(None, use_errno=True)
_IN_ATTRIB, _IN_DELETE_SELF = 0x4, 0x400


class ShutdownTrap:
    """Kills a process when a file is deleted, until `remove` is called."""

    def __init__(self, path: str, pid: int) -> None:
        """Watch `path`, and have the process `pid` killed when it is deleted.

        Raises `OSError` if the file is missing, or the user has too many inotify instances.
        """
        self._fd = _checked(_LIBC.inotify_init1(os.O_CLOEXEC))
        try:
            # Make an event on the descriptor send SIGKILL to `pid`, in place of the usual SIGIO.
            fcntl.fcntl(self._fd, fcntl.F_SETOWN, pid)
            fcntl.fcntl(self._fd, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(self._fd, fcntl.F_SETFL, os.O_ASYNC)
            # A socket counts as deleted only when its last connection has ended. Its count of links
            # changes at once, which inotify does not tell apart from a change of its mode or owner.
            is_socket = stat.S_ISSOCK(os.stat(path).st_mode)  # noqa: PTH116 - `path` is text.
            events = _IN_ATTRIB if is_socket else _IN_DELETE_SELF
            _checked(_LIBC.inotify_add_watch(self._fd, os.fsencode(path), events))
        except OSError:
            self.remove()
            raise

    @property
    def has_fired(self) -> bool:
        """Whether the file has been deleted."""
        return bool(select.select([self._fd], [], [], 0)[0])

    def remove(self) -> None:
        fcntl.fcntl(self._fd, fcntl.F_SETFL, 0)
        os.close(self._fd)


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
