"""Acts as the init process when `primacy run` is the first process of a container.

The kernel kills everything in a container when its first process exits, and makes that process the
parent of all orphans. So the agent runs as a child here, while this process reaps orphans, passes
the database's log on, and turns SIGTERM into a switchover and an orderly shutdown.
"""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from primacy.config import Config, load
from primacy.errors import PrimacyError
from primacy.health.diagnostics.logs import log_path, read_log
from primacy.local.shutdown import hand_over, shut_down
from primacy.runtime.log_tail import read_last
from primacy.runtime.stderr import print_error
from primacy.runtime.temporary import SPARE_NAME
from primacy.web.logs import LogsQuery

LOG_POLL_S = 0.5
LAST_LINES_WITHIN_S = 2.0
SWITCHOVER_WITHIN_S = 20.0
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


def run_as_init(config_path: Path, node: str, *, is_json: bool, note: Callable[[str], None]) -> int:
    """Run this command line again as a child until it exits or a stop signal arrives.

    Returns the container's exit status: 0 after a requested stop, otherwise the agent's.
    """
    config = load(config_path)
    # Remove the temporary files that the previous container has left.
    shutil.rmtree(config.state_dir(node) / SPARE_NAME, ignore_errors=True)
    with _showing_database_log(config, node, is_json=is_json):
        return _supervise(config_path, node, note)


def _supervise(config_path: Path, node: str, note: Callable[[str], None]) -> int:
    # Each signal writes its number into the pipe, so the handlers themselves do nothing.
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    for number in (*STOP_SIGNALS, signal.SIGCHLD):
        signal.signal(number, lambda *_: None)
    # In a session of its own, the agent survives a Ctrl-C long enough to hand over.
    agent = subprocess.Popen([sys.executable, *sys.orig_argv[1:]], start_new_session=True)
    while os.read(reader, 1)[0] not in STOP_SIGNALS:
        # `child` is a process ID and its status. The ID is 0 once no further child has exited.
        while (child := os.waitpid(-1, os.WNOHANG))[0]:
            if child[0] == agent.pid:
                code = os.waitstatus_to_exitcode(child[1])
                return code if code >= 0 else 128 - code  # As a shell reports a fatal signal.
    config = load(config_path)  # Nodes may have been added since the start.
    asyncio.run(hand_over(config, node, timeout_s=SWITCHOVER_WITHIN_S, force=True, note=note))
    asyncio.run(shut_down(config, node, config_path))
    return 0


@contextmanager
def _showing_database_log(config: Config, node: str, *, is_json: bool) -> Iterator[None]:
    """Copy new lines to standard error, without the cluster's secrets."""
    is_over = threading.Event()

    def follow(cursor: str) -> None:
        is_last = False
        while not is_last:
            is_last = is_over.wait(LOG_POLL_S)
            with suppress(PrimacyError, OSError):  # The file keeps the lines.
                answer = read_log(config, node, LogsQuery(process="database", after=cursor))
                cursor = answer.cursor
                for line in answer.lines:
                    fields = {"node": node, "process": "database", "line": line}
                    print_error(json.dumps(fields) if is_json else f"{node} database: {line}")

    start = ""
    with suppress(PrimacyError):  # A witness has no such log.
        start = read_last(log_path(config, node, "database"), 1).cursor
    thread = threading.Thread(target=follow, args=(start,), name="database-log", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join(LAST_LINES_WITHIN_S)
