"""A process drops the input that arrived while it was frozen, and no other."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from tests.freezing import freeze

from primacy.clock import SystemClock
from primacy.errors import OutcomeUnknown
from primacy.gateway.libsql.relay import Call, Relay, Reply
from primacy.runtime.freezes import FREEZE_S, freeze_watch

pytestmark = pytest.mark.integration

WITHIN_S = 60


class Server:
    def __init__(self, stack):
        command = [sys.executable, Path(__file__).with_name("echo_server.py")]
        self.process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
        stack.callback(self.process.kill)
        self.pid = self.process.pid
        self._port = int(self.process.stdout.readline())
        self._stack = stack

    def connect(self):
        address = ("127.0.0.1", self._port)
        return self._stack.enter_context(socket.create_connection(address, WITHIN_S))

    def bytes_executed(self):
        self.process.kill()
        return sum(map(int, self.process.stdout))


@pytest.fixture
def server():
    with ExitStack() as stack:
        yield Server(stack)


def echo(client, line=b"."):
    client.sendall(line)
    assert client.recv(100) == line


def fill(client):
    """Send until the receive window is full, so that the end of the connection cannot follow."""
    client.settimeout(0.2)
    with suppress(TimeoutError):
        while True:
            client.sendall(bytes(1 << 20))


def test_only_requests_that_waited_through_a_freeze_are_dropped(server):
    idle, waiting, left, large = (server.connect() for _ in range(4))
    for each in (waiting, left, large, idle):
        echo(each)
    asyncio.run(freeze(server.pid))
    queued, queued_idle = server.connect(), server.connect()
    for each in (waiting, left, queued):
        each.sendall(b"abandoned")
    fill(large)
    left.close()
    large.close()
    time.sleep(2 * FREEZE_S)
    os.kill(server.pid, signal.SIGCONT)
    for each in (waiting, queued):
        with pytest.raises(ConnectionResetError):
            each.recv(100)
    for each in (server.connect(), idle, queued_idle):
        echo(each)
    assert server.bytes_executed() == 4 + 3


@pytest.mark.parametrize("stall", [b"wait for a disk\n", b"hold the GIL\n"])
def test_a_blocked_event_loop_is_no_freeze(server, stall):
    client = server.connect()
    echo(client, stall)
    echo(client)


async def test_libsql_process_drops_a_call_that_another_relayed_during_a_freeze(
    tmp_path, monkeypatch
):
    async def answer(_call):
        return Reply(200, b"")

    relay, baton = Relay(tmp_path), f"{os.getpid()}-baton"
    relay.baton_prefix = "0-"  # It takes itself for another process.
    call = Call(is_cursor=False, authorization="", idempotency_key=None, body=b"")
    async with relay.listening(answer):
        assert await relay.forward(baton, call) == Reply(200, b"")
        monkeypatch.setattr(freeze_watch(), "resumed_s", SystemClock().boottime_s() + WITHIN_S)
        with pytest.raises(OutcomeUnknown):
            await relay.forward(baton, call)


@pytest.mark.soak
def test_waiting_for_a_processor_is_no_freeze(server):
    client = server.connect()
    echo(client)
    processor = {min(os.sched_getaffinity(0))}
    for thread in Path(f"/proc/{server.pid}/task").iterdir():
        os.sched_setaffinity(int(thread.name), processor)
        os.sched_setscheduler(int(thread.name), os.SCHED_IDLE, os.sched_param(0))
    longest_s = 0.0
    with ExitStack() as stack:
        for _ in range(8):
            busy = stack.enter_context(subprocess.Popen(["sh", "-c", "while :; do :; done"]))
            stack.callback(busy.kill)
            os.sched_setaffinity(busy.pid, processor)
        until_s = time.monotonic() + WITHIN_S
        while longest_s < 2 * FREEZE_S and (began_s := time.monotonic()) < until_s:
            echo(client)
            longest_s = max(longest_s, time.monotonic() - began_s)
    echo(client)
    assert longest_s >= 2 * FREEZE_S, "the server was never kept waiting"
