"""A member of etcd on each host, with a disk of its own."""

import subprocess
from collections.abc import Sequence
from pathlib import Path

from tests import servers
from tests.power import Disk

from primacy.local.network import Network
from primacy.runtime.processes import ProcessName, process_start_time

CLIENT_PORT, PEER_PORT = 2379, 2380


def store_url(network: Network, nodes: Sequence[str]) -> str:
    hosts = ",".join(f"{network.host(node)}:{CLIENT_PORT}" for node in nodes)
    return f"etcd://{hosts}/primacy?accept_lost_leases=true"  # It is Debian 12's etcd.


class Etcd:
    """Without nodes it does nothing, which stands for the embedded store."""

    def __init__(self, root: Path, network: Network, nodes: Sequence[str]) -> None:
        self.disks = {
            node: Disk(root / f"etcd-{node}.image", root / f"etcd-{node}") for node in nodes
        }
        self._members: dict[str, subprocess.Popen] = {}
        self._logs = root / "logs"
        self._network = network

    def start(self, node: str) -> None:
        if node not in self.disks or self.processes(node):
            return
        peer_urls = {each: f"http://{self._network.host(each)}:{PEER_PORT}" for each in self.disks}
        client_url = f"http://{self._network.host(node)}:{CLIENT_PORT}"
        options = {
            "name": node,
            "data-dir": self.disks[node].place / "data",
            "listen-client-urls": client_url,
            "advertise-client-urls": client_url,
            "listen-peer-urls": peer_urls[node],
            "initial-advertise-peer-urls": peer_urls[node],
            "initial-cluster": ",".join(map("=".join, peer_urls.items())),
        }
        argv = [servers.program("etcd", "etcd"), *(f"--{k}={v}" for k, v in options.items())]
        with (self._logs / f"{node}-etcd.log").open("ab") as log:
            self._members[node] = subprocess.Popen(
                self._network.inside(node, argv), stdout=log, stderr=log
            )

    def processes(self, node: str) -> list[ProcessName]:
        member = self._members.get(node)
        if member is None or member.poll() is not None:
            return []
        return [ProcessName(member.pid, process_start_time(member.pid))]

    def kill(self, node: str) -> None:
        if member := self._members.pop(node, None):
            member.kill()
            member.wait()

    def close(self) -> None:
        for node, disk in self.disks.items():
            self.kill(node)
            disk.unmount()
