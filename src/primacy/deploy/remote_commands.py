"""Runs programs on a host, and answers the administrator. It is sent along with `remote.py`.

The code runs as root in the host's own Python, at the far end of an SSH session. Each answer is a
line of JSON after `MARK`, which tells it apart from anything else that the login prints.
"""

import json
import os
import shlex
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any

MARK = "primacy-deploy "
COMMAND_WITHIN_S = 3600
OUTPUT_LINES_MAX = 12


class Failure(Exception):
    """An operation failed for the reason in the message."""


def send(**message: object) -> None:
    """Write one message to the administrator's machine: a result, an error or progress."""
    with suppress(OSError):  # The connection may be lost.
        os.write(1, f"{MARK}{json.dumps(message)}\n".encode())


def run(
    *command: str | Path, shown: str = "", timeout_s: float = COMMAND_WITHIN_S, **options: Any
) -> str:
    """Return a program's output, or raise `Failure`, which names the program as `shown`.

    Descriptors stay open, so that the program inherits the lock that keeps other deployments off
    this host. It may outlive the caller.
    """
    done = subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        errors="replace",
        timeout=timeout_s,
        close_fds=False,
        check=False,
        **options,
    )
    if done.returncode != 0:
        last_lines = "\n".join(done.stdout.splitlines()[-OUTPUT_LINES_MAX:])
        raise Failure(f"`{shown or shlex.join(map(str, command))}` failed:\n{last_lines}")
    return str(done.stdout)
