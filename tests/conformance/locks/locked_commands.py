"""Runs commands under `primacy lock`, with or without a terminal."""

import os
import pty
import select
from contextlib import contextmanager

from tests.conformance.locks.support import PRIMACY, WITHIN_S, running


def locked(service, name, *rest, command="lock", **options):
    """A test run under `nohup` or in the background ignores signals that primacy must receive."""
    program = ("env", "--default-signal", *PRIMACY)
    return running(*program, command, name, "--store", service.url, *rest, **options)


@contextmanager
def terminal_shell():
    """Yield a function that types into an interactive shell and waits for some output."""
    master, slave = pty.openpty()
    ends = dict.fromkeys(("stdin", "stdout", "stderr"), slave)
    shell = ("env", "--default-signal", "setsid", "--ctty", "bash", "--norc", "-i")

    def converse(keys, expected):
        os.write(master, keys.encode())
        seen = b""
        while expected.encode() not in seen:
            assert select.select([master], [], [], WITHIN_S)[0], seen
            seen += os.read(master, 4096)

    try:
        with running(*shell, start_new_session=False, **ends) as process:
            converse("stty -echo; PS1=ready$((1 + 1))\n", "ready2")
            yield converse, process
    finally:
        os.close(master)
        os.close(slave)
