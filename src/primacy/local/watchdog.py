"""Stops a local cluster if the process that owns it dies without doing so, as after SIGTERM."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_SCRIPT = """
read -r _ && exit
"$0" -m primacy.cli.main down --dir "$1" || exit
[ "$2" != temporary ] || rm -rf -- "$1"
"""
"""A line on standard input dismisses the script. The input ends without one if the owner has died.
Its arguments are the Python interpreter, the cluster's directory, and `temporary` or nothing."""


@contextmanager
def watched(directory: Path, *, is_temporary: bool) -> Iterator[None]:
    """Within the block, a shell waits to stop the cluster and remove a temporary directory."""
    shell = subprocess.Popen(
        ["/bin/sh", "-c", _SCRIPT, sys.executable, directory, "temporary" if is_temporary else ""],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,  # A signal to the owner's process group must not reach it.
    )
    try:
        yield
    finally:
        shell.communicate(b"\n")
