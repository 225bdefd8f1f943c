"""Runs a database's utility programs from blocking code, for backups and restores."""

import ctypes
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from primacy.engines.process import SEARCH_PATH, program_path
from primacy.errors import Unavailable
from primacy.runtime.files import sync_directory, sync_file

DIRECTORY = "\0directory"
"""An argument that is replaced by a short path to the working directory. The path also works for a
user who cannot enter that directory's parents."""
OUTPUT_BYTES_MAX = 64 << 10
SYNC_THREADS = 16
_PR_SET_PDEATHSIG = 1


@dataclass(frozen=True, slots=True)
class Tool:
    """A running program and the file that collects its messages."""

    name: str
    process: "subprocess.Popen[bytes]"
    log: IO[bytes]

    def output(self) -> str:
        """Return the end of the program's messages."""
        fd = self.log.fileno()
        start = max(0, os.fstat(fd).st_size - OUTPUT_BYTES_MAX)
        return os.pread(fd, OUTPUT_BYTES_MAX, start).decode(errors="replace")

    def failure(self) -> Unavailable:
        lines = self.output().strip().splitlines()
        errors = [each for each in lines if "[ERROR]" in each or "FATAL" in each] or lines
        return Unavailable(
            f"{self.name} failed: {' '.join(errors[-4:])}",
            hint="Check the free disk space and the program's version.",
        )

    def wait(self) -> str:
        """Wait for the program to succeed, and return its messages."""
        if self.process.wait() != 0:
            raise self.failure()
        return self.output()


@contextmanager
def start_tool(
    argv: Sequence[str], cwd: Path, *, owner: tuple[int, int] | None = None, is_piped: bool = False
) -> Iterator[Tool]:
    """Start a program, which is killed when the block ends or this process dies.

    A program with an `owner` must refer to `cwd` by the argument `DIRECTORY`.
    """
    user, group = owner or (None, None)
    prctl = ctypes.CDLL(None).prctl
    with ExitStack() as stack:
        log = stack.enter_context(tempfile.TemporaryFile())
        fd = os.open(cwd, os.O_PATH)
        stack.callback(os.close, fd)
        arguments = [f"/proc/self/fd/{fd}" if each == DIRECTORY else each for each in argv[1:]]
        process = subprocess.Popen(
            [program_path(argv[0]), *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE if is_piped else log,
            stderr=log,
            pass_fds=[fd],
            cwd=cwd if owner is None else "/",
            env={"PATH": SEARCH_PATH, "LC_ALL": "C.UTF-8"},
            user=user,
            group=group,
            extra_groups=None if user is None else [],
            preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, signal.SIGKILL),
        )
        stack.enter_context(process)
        stack.callback(process.kill)
        yield Tool(Path(argv[0]).name, process, log)


def run_tool(
    argv: Sequence[str],
    cwd: Path,
    *,
    source: IO[bytes] | None = None,
    sink: IO[bytes] | None = None,
    owner: tuple[int, int] | None = None,
) -> str:
    """Run a program that reads `source` or writes `sink`, and return its messages."""
    with start_tool(argv, cwd, owner=owner, is_piped=sink is not None) as tool:
        stdin, stdout = tool.process.stdin, tool.process.stdout
        if stdin is not None:
            with suppress(BrokenPipeError), stdin:  # The exit status reports an early end.
                if source is not None:
                    shutil.copyfileobj(source, stdin)
        if stdout is not None and sink is not None:
            shutil.copyfileobj(stdout, sink)
        return tool.wait()


def sync_tree(root: Path) -> None:
    """Make a directory durable. Concurrent syncs share the file system's journal commits."""
    with ThreadPoolExecutor(SYNC_THREADS) as pool:
        for folder, _, names in os.walk(root):
            list(pool.map(sync_file, (Path(folder, name) for name in names)))
            sync_directory(Path(folder))
