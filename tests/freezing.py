"""Stopping a multithreaded process with SIGSTOP."""

import asyncio
import os
import signal
from pathlib import Path


async def freeze(pid: int) -> None:
    """Send SIGSTOP and wait until every thread has stopped.

    One thread receives the signal and stops the others when it next runs, so on a busy machine the
    process can keep responding for a while.
    """
    os.kill(pid, signal.SIGSTOP)
    async with asyncio.timeout(20.0):
        while any(_runs(task) for task in Path(f"/proc/{pid}/task").iterdir()):
            await asyncio.sleep(0.005)


def _runs(task: Path) -> bool:
    try:
        stat = (task / "stat").read_text()
    except FileNotFoundError, ProcessLookupError:  # This thread has just ended.
        return False
    return stat.rpartition(")")[2].split()[0] != "T"
