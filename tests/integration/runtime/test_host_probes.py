"""The probes of a node's disk and connections, against the real kernel."""

import asyncio
import errno
import os
import socket
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest
import uvloop

from primacy.clock import SystemClock
from primacy.runtime import disk_probe
from primacy.runtime.disk_probe import DiskProbe
from primacy.runtime.tcp_statistics import accepted_connections, sent_and_lost_packets

pytestmark = pytest.mark.integration

WITHOUT_INODES = """
import contextlib, pathlib, subprocess, sys
from primacy.clock import SystemClock
from primacy.runtime.disk_probe import DiskProbe

disk = pathlib.Path(sys.argv[1])
subprocess.run(["mount", "-t", "tmpfs", "-o", "nr_inodes=100", "tmpfs", disk], check=True)
probe = DiskProbe(disk, SystemClock())
with contextlib.suppress(OSError):
    for number in range(100):
        (disk / str(number)).touch()
for freed_count in (0, 0, 3, 50):
    for path in list(disk.iterdir())[:freed_count]:
        path.unlink()
    probe.probe()
    print(probe.error.errno if probe.error else 0)
"""


@pytest.mark.servers
@pytest.mark.skipif(os.geteuid() != 0, reason="unavailable: mounting needs root")
def test_disk_without_inodes_fails_until_many_are_free(tmp_path):
    command = ["unshare", "--mount", sys.executable, "-c", WITHOUT_INODES, tmp_path]
    codes = subprocess.check_output(command, timeout=60).split()
    assert list(map(int, codes)) == [0, errno.ENOSPC, errno.ENOSPC, 0]


def test_missing_directory_is_no_fault_of_the_disk(tmp_path):
    probe = DiskProbe(tmp_path / "data", SystemClock())
    for _ in range(disk_probe.FAILURES_MIN):
        probe.probe()
    assert probe.error is None


def test_disk_is_slow_only_after_several_slow_syncs(tmp_path, monkeypatch):
    monkeypatch.setattr(disk_probe, "SLOW_SYNC_S", 0.01)
    monkeypatch.setattr(os, "fdatasync", lambda _: time.sleep(0.01))
    probe = DiskProbe(tmp_path, SystemClock())
    for _ in range(disk_probe.SLOW_SYNCS_MIN):
        assert not probe.is_slow
        probe.probe()
    assert probe.is_slow
    assert not any(tmp_path.iterdir())


def test_counters_are_those_of_the_accepting_side():
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as server,
    ):
        server.sendall(bytes(999))
        client.sendall(client.recv(999)[:1])
        server.recv(1)  # The reply has acknowledged the data.
        (counters,) = accepted_connections(listener.getsockname()[1])
    assert (counters.peer, counters.delivered_bytes) == ("localhost", 999)
    assert (counters.sent_packets, counters.lost_packets, counters.timeouts) == (1, 0, 0)


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="The machine has no IPv6.")
def test_connections_of_both_families_are_listed_and_those_of_other_ports_are_not():
    with ExitStack() as stack:
        opened = stack.enter_context
        port = opened(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
        opened(socket.create_server(("::1", port), family=socket.AF_INET6))
        other = opened(socket.create_server(("127.0.0.1", 0))).getsockname()
        for address in (("127.0.0.1", port), ("::1", port), other):
            opened(socket.create_connection(address))
        assert [each.peer for each in accepted_connections(port)] == ["localhost"] * 2


def test_a_connection_that_uvloop_has_closed_has_no_counters():
    async def counters(address):
        _, writer = await asyncio.open_connection(*address)
        sock = writer.get_extra_info("socket")
        while_open = sent_and_lost_packets(sock)
        writer.close()
        await writer.wait_closed()
        return while_open, sent_and_lost_packets(sock)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        while_open, afterwards = uvloop.run(counters(listener.getsockname()))
    assert while_open is not None
    assert afterwards is None
