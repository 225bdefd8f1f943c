"""Process file descriptors, also on Python builds that lack them, such as conda-forge's.

The guard imports this module, so it uses only the standard library.
"""

import ctypes
import os
import signal

# Linux numbers these calls alike on all architectures except Alpha and MIPS.
_SYS_PIDFD_SEND_SIGNAL = 424
_SYS_PIDFD_OPEN = 434
_SYSCALL = ctypes.CDLL(None, use_errno=True).syscall


def pidfd_open(pid: int) -> int:
    """Open a descriptor for a process, as `os.pidfd_open` does."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return _call(_SYS_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Signal the process behind a descriptor, as `signal.pidfd_send_signal` does."""
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(pidfd, number)
    else:
        _call(_SYS_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def _call(*arguments: int) -> int:
    result = int(_SYSCALL(*map(ctypes.c_long, arguments)))
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
