"""Keeps track of whether this node could start again, which its running processes do not show.

The check is a new Python process, so it runs only now and then, and after a file that a start
needs has changed.
"""

import asyncio
import errno
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path
from subprocess import DEVNULL, PIPE

import msgspec

from primacy.codes import FindingCode
from primacy.engines.installed_programs import InstalledPrograms
from primacy.model import Finding
from primacy.node.components import Components
from primacy.runtime.files import last_change_ns

PROGRAM = "primacy.daemon.start_check"
"""The released name of `daemon/start_check.py`; see `moved.py`."""
LOOK_EVERY_S = 5.0
"""A *look* only reads the modification times of files, whereas a *check* runs `PROGRAM`. The
intervals with FAILED in their names apply while there are problems."""
LOOK_FAILED_EVERY_S = 1.0
CHECK_EVERY_S = 600.0
CHECK_FAILED_EVERY_S = 30.0
CHECK_WITHIN_S = 120.0
PROBLEMS_MAX = 3
PROBLEM_CHARS_MAX = 400

_SHORTAGES = (errno.EAGAIN, errno.ENOMEM, errno.EMFILE, errno.ENFILE)
_REPAIR = (
    "Run `primacy deploy`, which restores a spoiled configuration or certificate, or correct that"
    " on the host. Until then, do not restart the node or reboot the host."
)
_REINSTALL = (
    "Run `primacy deploy`, which rebuilds it. After an installation by hand, install primacy again"
    " on that host. Until then, do not reboot the host."
)


async def start_problems(parts: Components) -> list[Finding]:
    """Run the check. Raises `OSError` if the host is too busy to tell."""

    def finding(reason: str, remedy: str) -> Finding:
        reason = " ".join(reason.split())[:PROBLEM_CHARS_MAX].rstrip(".")
        message = f"{parts.node} would not start again: {reason}"
        return Finding(
            "processes",
            "critical",
            message,
            remedy,
            is_problem=True,
            code=FindingCode.WOULD_NOT_START,
        )

    def broken(error: str) -> list[Finding]:
        return [finding(f"its Python environment in {sys.prefix} is broken: {error}", _REINSTALL)]

    command = (sys.executable, "-P", "-m", PROGRAM, str(parts.path), parts.node)
    try:
        child = await asyncio.create_subprocess_exec(
            *command, stdin=DEVNULL, stdout=PIPE, stderr=PIPE
        )
    except OSError as error:
        if error.errno in _SHORTAGES:
            raise
        return broken(f"{sys.executable}: {error.strerror}")
    try:
        async with asyncio.timeout(CHECK_WITHIN_S):
            output, errors = await child.communicate()
    except TimeoutError:
        raise TimeoutError("the check whether the node could start again timed out") from None
    finally:
        if child.returncode is None:
            child.kill()
    if child.returncode in (-signal.SIGKILL, -signal.SIGTERM):
        raise InterruptedError("the check whether the node could start again was killed")
    with suppress(msgspec.DecodeError):
        problems = msgspec.json.decode(output.rpartition(b"\n")[2], type=list[str])
        return [finding(each, _REPAIR) for each in problems[:PROBLEMS_MAX]]
    last_line = errors.decode(errors="replace").strip().rpartition("\n")[2]
    return broken(last_line or f"exit code {child.returncode}")


class StartWatch:
    """Repeats the check and keeps its `problems`. `run` it in a task of the agent."""

    def __init__(self, parts: Components) -> None:
        self._parts = parts
        self.problems: list[Finding] = []
        self.programs: InstalledPrograms | None = None
        """Set once the engine exists, if its server is a program of its own."""

    async def run(self) -> None:
        clock = self._parts.clock
        started_ns = int(clock.wall_s() * 1e9)  # The agent's own start was the first check.
        checked_change_ns = change_ns = started_ns
        checked_at_s = clock.now_s()
        while True:
            await clock.sleep(LOOK_FAILED_EVERY_S if self.problems else LOOK_EVERY_S)
            previous_change_ns = change_ns
            change_ns = max(started_ns, await asyncio.to_thread(self._last_change_ns))
            # An installation takes a while, so wait until two looks see the same change.
            is_change_complete = checked_change_ns != change_ns and change_ns == previous_change_ns
            every_s = CHECK_FAILED_EVERY_S if self.problems else CHECK_EVERY_S
            if is_change_complete or clock.now_s() - checked_at_s >= every_s:
                with suppress(OSError):
                    self.problems = await start_problems(self._parts)
                checked_change_ns, checked_at_s = change_ns, clock.now_s()

    def _last_change_ns(self) -> int:
        """Return the time of the latest change to a file or directory that a start needs."""
        interpreter = Path(sys.executable)
        real = Path(os.path.realpath(interpreter))
        paths = [self._parts.path, self._parts.config.secret_path, real, real.parent]
        paths += [interpreter.parent, Path(sys.prefix), Path(sys.base_prefix, "bin")]
        paths.append(Path("/etc/ld.so.cache"))
        # Python notes each directory in which it has looked for a module.
        paths += [Path(name) for name, finder in sys.path_importer_cache.copy().items() if finder]
        return max(last_change_ns(paths), self.programs.changed_ns if self.programs else 0)
