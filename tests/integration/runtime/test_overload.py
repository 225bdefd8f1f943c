"""An overloaded process tree is told apart from one that is stopped or idle."""

import os
import signal
import subprocess

import pytest
from tests.integration.administrator.administrator import becomes_true

from primacy.runtime.activity import RUNNABLE_PER_CPU, is_loop_overloaded, is_overloaded

pytestmark = pytest.mark.integration


def test_only_many_runnable_processes_are_an_overload():
    count = RUNNABLE_PER_CPU * len(os.sched_getaffinity(0)) + 1
    script = "while :; do :; done & " * count + "wait"
    with subprocess.Popen(["nice", "sh", "-c", script], process_group=0) as tree:
        try:
            assert becomes_true(lambda: is_overloaded(tree.pid))
            os.killpg(tree.pid, signal.SIGSTOP)
            assert becomes_true(lambda: not is_overloaded(tree.pid))
        finally:
            os.killpg(tree.pid, signal.SIGKILL)


def test_one_busy_thread_overloads_an_event_loop():
    with subprocess.Popen(
        ["nice", "sh", "-c", "read line; while :; do :; done"], stdin=subprocess.PIPE
    ) as loop:
        try:
            assert becomes_true(lambda: not is_loop_overloaded(loop.pid))
            loop.stdin.close()
            assert becomes_true(lambda: is_loop_overloaded(loop.pid))
            assert not is_overloaded(loop.pid)
            loop.send_signal(signal.SIGSTOP)
            assert becomes_true(lambda: not is_loop_overloaded(loop.pid))
        finally:
            loop.kill()
