"""The failed background tasks of a node's processes, which the agent publishes for `status`.

A side process or a router leaves them in a file that is named after it, and that counts only as
long as the process runs.
"""

import os
from contextlib import suppress
from pathlib import Path

from primacy.runtime.files import new_file
from primacy.runtime.processes import process_start_time
from primacy.telemetry import Event, Sink

KEPT_MAX = 5
REASON_CHARS_MAX = 200
_SUFFIX = ".failed"


class TaskFailures:
    """An event sink that remembers failed tasks, and passes all events on."""

    def __init__(self, events: Sink) -> None:
        self._events = events
        self._failed: dict[str, str] = {}

    def __call__(self, event: Event) -> None:
        self._events(event)
        if event.name == "task-failed" and len(self._failed) < KEPT_MAX:
            task, reason = str(event.fields["task"]), str(event.fields["reason"])
            self._failed[task] = f"{task} ({' '.join(reason[:REASON_CHARS_MAX].split())})"

    def described(self) -> list[str]:
        return [*self._failed.values()]


def noting_failures(events: Sink, run_dir: Path, process: str) -> Sink:
    """Return a sink that also tells the agent of this process's failed tasks."""
    failures = TaskFailures(events)

    def note(event: Event) -> None:
        failures(event)
        if event.name == "task-failed":
            path = run_dir / _file_name(os.getpid())
            lines = [f"{each} in its {process} process" for each in failures.described()]
            with suppress(OSError), os.fdopen(new_file(path), "wb") as file:
                file.write("\n".join(lines).encode(errors="replace"))

    return note


def noted_failures(run_dir: Path) -> list[tuple[int, str]]:
    """Return each failure with its process ID, and remove those of ended processes. Blocks."""
    failures = []
    for path in sorted(run_dir.glob(f"*{_SUFFIX}")):
        with suppress(OSError, ValueError):
            pid = int(path.name.partition("-")[0])
            if path.name != _file_name(pid):
                path.unlink()
            elif not path.is_symlink():
                failures += [(pid, line) for line in path.read_text().splitlines()]
    return failures[:KEPT_MAX]


def _file_name(pid: int) -> str:
    return f"{pid}-{process_start_time(pid)}{_SUFFIX}"
