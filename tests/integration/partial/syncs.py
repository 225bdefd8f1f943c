"""Delays or fails the `fsync` and `fdatasync` calls of other processes, by the file's path.

A seccomp filter passes each such call to a thread of this process. Unlike a preloaded library, the
filter reaches servers that are started with an empty environment. It needs root and Linux 5.19.
"""

import ctypes
import fcntl
import math
import os
import platform
import select
import struct
import threading
import time
from collections import Counter
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

# The numbers of the system calls seccomp, fsync and fdatasync.
SYSTEM_CALLS = {"x86_64": (317, 74, 75), "aarch64": (277, 82, 83)}
LOAD_WORD, JUMP_IF_EQUAL, RETURN = 0x20, 0x15, 0x06
ALLOW, NOTIFY = 0x7FFF0000, 0x7FC00000
SET_MODE_FILTER, NEW_LISTENER, WAIT_KILLABLE = 1, 8, 32
RECEIVE, SEND, CONTINUE = 0xC0502100, 0xC0182101, 1
NOTIFICATION = struct.Struct("QI20xQ40x")  # The call's id, its thread and its first argument.
RESPONSE = struct.Struct("QqiI")
POLL_S = 0.05


class SyncFault(NamedTuple):
    directory: Path
    delay_s: float = 0.0
    errno: int = 0


class Syncs:
    """Calls pass unchanged while `fault` is None."""

    def __init__(self) -> None:
        self.fault: SyncFault | None = None
        self.skipped = ""
        """The calls for files that match this pattern succeed without syncing anything."""
        self.counts: Counter[Path] = Counter()

    def intercept(self) -> None:
        """Filter the calling thread and every process that it starts, until they have all ended."""
        listener = Future()
        # This thread starts first, so that it does not inherit the filter and keep it in use.
        threading.Thread(target=lambda: self._serve(listener.result()), daemon=True).start()
        listener.set_result(_install_filter())

    def _serve(self, listener: int) -> None:
        poll = select.poll()
        poll.register(listener, select.POLLIN)
        delayed: dict[int, float] = {}
        while True:
            left_s = min(delayed.values(), default=math.inf) - time.monotonic()
            select.select([listener], [], [], min(max(left_s, 0), POLL_S))  # It is more exact.
            if (events := dict(poll.poll(0)).get(listener, 0)) & select.POLLHUP:
                break
            fault = self.fault
            if events & select.POLLIN and (received := _receive(listener)):
                call, path = received
                self.counts[path] += 1
                if self.skipped and path.match(self.skipped):
                    _answer(listener, call, errno=0)
                elif fault is None or not path.is_relative_to(fault.directory):
                    _answer(listener, call)
                elif fault.errno:
                    _answer(listener, call, fault.errno)
                else:
                    delayed[call] = time.monotonic() + fault.delay_s
            for call, due_s in list(delayed.items()):
                if fault is None or due_s <= time.monotonic():
                    del delayed[call]
                    _answer(listener, call)
        os.close(listener)


def _install_filter() -> int:
    seccomp, fsync, fdatasync = SYSTEM_CALLS[platform.machine()]
    instructions = [
        (LOAD_WORD, 0, 0, 0),
        (JUMP_IF_EQUAL, 2, 0, fsync),
        (JUMP_IF_EQUAL, 1, 0, fdatasync),
        (RETURN, 0, 0, ALLOW),
        (RETURN, 0, 0, NOTIFY),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *i) for i in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    libc = ctypes.CDLL(None, use_errno=True)
    listener = libc.syscall(seccomp, SET_MODE_FILTER, NEW_LISTENER | WAIT_KILLABLE, program)
    if listener < 0:
        raise OSError(ctypes.get_errno(), "the kernel refuses the seccomp filter")
    return listener


def _receive(listener: int) -> tuple[int, Path] | None:
    try:
        notification = fcntl.ioctl(listener, RECEIVE, bytes(NOTIFICATION.size))
    except FileNotFoundError, InterruptedError:  # A signal has interrupted one of the two sides.
        return None
    call, thread, descriptor = NOTIFICATION.unpack(notification)
    try:
        return call, Path(f"/proc/{thread}/fd/{descriptor}").readlink()
    except OSError:
        return call, Path()


def _answer(listener: int, call: int, errno: int | None = None) -> None:
    """Let the call proceed, or end it with `errno`, which is 0 for success."""
    response = (0, CONTINUE) if errno is None else (-errno, 0)
    with suppress(FileNotFoundError):  # The caller has been killed.
        fcntl.ioctl(listener, SEND, RESPONSE.pack(call, 0, *response))
