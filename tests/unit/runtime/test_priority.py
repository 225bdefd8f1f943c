"""Which threads and processes run at the agent's priority."""

import os
import subprocess
import sys

import pytest

from primacy.runtime.priority import AGENT_NICENESS

PROGRAM = """
import asyncio, os, subprocess
from primacy.runtime import loops
from primacy.runtime.priority import raise_priority

def work():
    return os.nice(0), int(subprocess.check_output("nice"))

if {is_raised}:
    raise_priority()
print(os.nice(0), *loops.run(asyncio.to_thread(work)))
"""


def priorities(*, is_raised: bool) -> list[int]:
    """The niceness of the main thread, of a worker thread, and of a process that it starts."""
    command = [sys.executable, "-c", PROGRAM.format(is_raised=is_raised)]
    return [int(each) for each in subprocess.check_output(command, timeout=60).split()]


@pytest.mark.servers
def test_threads_share_a_raised_priority_but_their_children_do_not() -> None:
    main, thread, child = priorities(is_raised=True)
    if main != AGENT_NICENESS:
        pytest.skip("unavailable: this user may not raise priorities")
    assert (thread, child) == (AGENT_NICENESS, 0)


def test_threads_of_other_processes_keep_their_priority() -> None:
    assert priorities(is_raised=False) == [os.nice(0)] * 3
