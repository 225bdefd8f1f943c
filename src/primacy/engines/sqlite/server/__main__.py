"""Runs a server: `python -m primacy.engines.sqlite.server SPEC.json`.

Exits with 0 after a signal, 1 after a failure and 2 for invalid input. The last line on stderr
gives the reason.
"""

import asyncio
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

from primacy.clock import SystemClock
from primacy.engines.sqlite.control import DAMAGED
from primacy.engines.sqlite.privileges import drop_privileges
from primacy.engines.sqlite.server.process import SqliteServer
from primacy.engines.sqlite.server.spec import Spec, read_spec
from primacy.errors import Corrupt, PrimacyError, Rejected
from primacy.net import names
from primacy.runtime import loops
from primacy.runtime.imports import resolve_lazy_imports
from primacy.telemetry import Event, log_time

EXIT_FAILED = 1
EXIT_REJECTED = 2

SWITCH_INTERVAL_S = 0.0005
"""With Python's default of 5 ms, the event loop and the writer thread would wait for the GIL long
enough to affect which requests join a group commit.
"""


def main(arguments: list[str]) -> int:
    if len(arguments) != 1:
        return _report_exit("one argument is needed: the server's JSON file", EXIT_REJECTED)
    try:
        sys.setswitchinterval(SWITCH_INTERVAL_S)
        spec = read_spec(Path(arguments[0]))
        if spec.allowed_path:
            names.use_file(Path(spec.allowed_path).parent)  # Both are in the state directory.
        resolve_lazy_imports()
        if spec.account is not None:
            drop_privileges(spec.account, Path(spec.page_path))
        reason = loops.run(serve(spec))
    except Corrupt as error:
        return _report_exit(f"{DAMAGED}{error}", EXIT_REJECTED)
    except Rejected as error:
        return _report_exit(str(error), EXIT_REJECTED)
    except (PrimacyError, OSError) as error:
        return _report_exit(str(error), EXIT_FAILED)
    return _report_exit(reason, EXIT_FAILED) if reason else 0


async def serve(spec: Spec) -> str:
    """Run the server. Returns "" after a stop signal, and otherwise the reason for its failure."""
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    async with SqliteServer(spec, clock=SystemClock(), events=_to_stderr) as server:
        _to_stderr(Event("sql-serving", {"host": spec.host, "port": spec.port}))
        async with asyncio.TaskGroup() as tasks:
            waiting = [tasks.create_task(stop.wait()), tasks.create_task(server.ended.wait())]
            _, running = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            for task in running:
                task.cancel()
    return server.why


def _to_stderr(event: Event) -> None:
    _write_line(f"{log_time(SystemClock().wall_s())} {event}")


def _report_exit(text: str, code: int) -> int:
    """Print the reason for exiting, and return the exit code."""
    _write_line(f"primacy: {text}")
    return code


def _write_line(line: str) -> None:
    """On a full disk, only the line is lost. A buffer that is left would change the exit code."""
    with suppress(OSError):
        os.write(sys.stderr.fileno(), f"{line}\n".encode(errors="backslashreplace"))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
