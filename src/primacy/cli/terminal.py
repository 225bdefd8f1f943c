"""The controlling terminal, which a guarded command shares with primacy."""

import os
import signal
import termios
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress


@contextmanager
def _opened() -> Iterator[int]:
    fd = os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK)
    try:
        yield fd
    finally:
        os.close(fd)


def has_terminal() -> bool:
    with suppress(OSError), _opened():
        return True
    return False


def save_terminal() -> Callable[[], None]:
    """Return a function that undoes what a killed command has done to the terminal."""
    modes = None
    with suppress(OSError, termios.error), _opened() as fd:
        if os.tcgetpgrp(fd) == os.getpgrp():  # This process is in the foreground.
            modes = termios.tcgetattr(fd)

    def restore() -> None:
        # A process that changes the terminal from the background would be stopped by SIGTTOU.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        with suppress(OSError, termios.error), _opened() as fd:
            owner = os.tcgetpgrp(fd)
            if modes is not None and (owner == os.getpgrp() or _has_ended(owner)):
                os.tcsetpgrp(fd, os.getpgrp())
                termios.tcsetattr(fd, termios.TCSANOW, modes)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    return restore


def _has_ended(group: int) -> bool:
    try:
        os.killpg(group, 0)  # Signal 0 only tests whether the group exists.
    except ProcessLookupError:
        return True
    return False
