"""Acts as the init process when `primacy run` is the first process of a container.

The kernel kills everything in a container when its first process exits, and makes that process the
parent of all orphans. So the agent runs as a child here, while this process reaps orphans and
turns SIGTERM into a switchover and an orderly shutdown.
"""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from primacy.config import load
from primacy.local.shutdown import hand_over, shut_down

SWITCHOVER_WITHIN_S = 20.0
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


def run_as_init(config_path: Path, node: str, *, note: Callable[[str], None]) -> int:
    """Run this command line again as a child until it exits or a stop signal arrives.

    Returns the container's exit status: 0 after a requested stop, otherwise the agent's.
    """
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    for number in (*STOP_SIGNALS, signal.SIGCHLD):
        signal.signal(number, lambda *_: None)
    # In a session of its own, the agent survives a Ctrl-C long enough to hand over.
    agent = subprocess.Popen([sys.executable, *sys.orig_argv[1:]], start_new_session=True)
    while os.read(reader, 1)[0] not in STOP_SIGNALS:
        while (child := os.waitpid(-1, os.WNOHANG))[0]:
            if child[0] == agent.pid:
                code = os.waitstatus_to_exitcode(child[1])
                return code if code >= 0 else 128 - code
    config = load(config_path)  # Nodes may have been added since the start.
    asyncio.run(hand_over(config, node, timeout_s=SWITCHOVER_WITHIN_S, force=True, note=note))
    asyncio.run(shut_down(config, node, config_path))
    return 0
