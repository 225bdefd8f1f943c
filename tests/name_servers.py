"""Two name servers that can fail, and nodes that know each other only through them.

All of it runs in network and mount namespaces of its own, so the machine's resolver is never asked
and its files are not changed.
"""

import ctypes
import os
import random
import select
import socket
import tempfile
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from dns import message, rcode, rdatatype, rrset

from primacy.local.network import Namespaces
from primacy.local.programs import run, tried

CLONE_NEWNS, CLONE_NEWNET = 0x20000, 0x40000000
TROUBLES = {
    "none": ("answer", "answer"),
    "first-silent": ("silent", "answer"),
    "both-silent": ("silent", "silent"),
    "both-fail": ("fail", "fail"),
}
_THREAD = threading.local()


def enter_namespaces() -> None:
    """Isolate the calling thread, and the threads and processes that it starts from now on."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS | CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    run(["mount", "--make-rprivate", "/"])
    run(["ip", "link", "set", "lo", "up"])
    _THREAD.is_isolated = True


def isolated(work: Callable[[], None]) -> None:
    """Run `work` in a thread that has entered new namespaces."""
    with ThreadPoolExecutor(1, initializer=enter_namespaces) as thread:
        thread.submit(work).result()


def cover(path: str, text: str) -> None:
    """Let the calling thread's mount namespace see `text` in a file of the machine."""
    assert hasattr(_THREAD, "is_isolated"), "this thread has not called enter_namespaces()"
    with tempfile.NamedTemporaryFile("w") as file:
        Path(file.name).write_text(text)
        Path(file.name).chmod(0o644)
        tried(["umount", path])  # A file that has been deleted cannot be covered again.
        run(["mount", "--bind", file.name, path])


class NameServers:
    """Answers from `addresses`, and becomes the resolver's configuration."""

    def __init__(self, hosts: Sequence[str] = ("127.0.53.1", "127.0.53.2"), spared: str = ""):
        """Queries from the address `spared` are answered even during trouble."""
        self.addresses: dict[str, str] = {}
        self.queries: Counter[str] = Counter()
        self.own_address = ""
        """If set, what a host is told when it asks for its own name."""
        self._behaviours = TROUBLES["none"]
        self._spared = spared
        self._is_closed = False
        cover("/etc/resolv.conf", "".join(f"nameserver {host}\n" for host in hosts))
        self._ports = [socket.socket(type=socket.SOCK_DGRAM) for _ in hosts]
        for port, host in zip(self._ports, hosts, strict=True):
            port.bind((host, 53))
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    @contextmanager
    def troubled(self, trouble: str) -> Iterator[None]:
        self._behaviours = TROUBLES[trouble]
        try:
            yield
        finally:
            self._behaviours = TROUBLES["none"]

    def close(self) -> None:
        self._is_closed = True
        self._thread.join()
        for port in self._ports:
            port.close()

    def _serve(self) -> None:
        while not self._is_closed:
            for port in select.select(self._ports, [], [], 0.2)[0]:
                packet, sender = port.recvfrom(4096)
                behaviour = self._behaviours[self._ports.index(port)]
                if sender[0] == self._spared:
                    behaviour = "answer"
                if behaviour != "silent":
                    with suppress(OSError):  # The sender's address may be gone.
                        port.sendto(self._reply(packet, sender[0], behaviour), sender)

    def _reply(self, packet: bytes, sender: str, behaviour: str) -> bytes:
        reply = message.make_response(message.from_wire(packet), recursion_available=True)
        (question,) = reply.question
        name = question.name.to_text(omit_final_dot=True)
        self.queries[name] += 1
        address, fails = self.addresses.get(name), behaviour == "fail"
        if address == sender and self.own_address:
            address = self.own_address
        if fails or address is None:
            reply.set_rcode(rcode.SERVFAIL if fails else rcode.NXDOMAIN)
        elif question.rdtype == (rdatatype.AAAA if ":" in address else rdatatype.A):
            reply.answer.append(rrset.from_text(question.name, 0, "IN", question.rdtype, address))
        return reply.to_wire()


class NamedNamespaces(Namespaces):
    """Gives the nodes host names. The test's own look-ups are spared from trouble."""

    def __init__(self, names: Sequence[str], rng: random.Random) -> None:
        self._numbers = {name: number for number, name in enumerate(names, 1)}
        super().__init__(names, rng)
        servers = [f"{self._net}.{number}" for number in (252, 253)]
        for address in servers:
            run(["ip", "address", "add", f"{address}/24", "dev", self._tag])
        # A query to one of the machine's own addresses would otherwise come from that address.
        for address in servers:
            route = ["local", address, "dev", self._tag, "src", self.clients_host]
            run(["ip", "route", "replace", *route, "table", "local"])
        self.name_servers = NameServers(servers, spared=self.clients_host)
        self._publish()

    def host(self, node: str) -> str:
        return f"{node}.nodes.test"

    def cut(self, sender: str, receiver: str, *, ports: Collection[int] = ()) -> None:
        assert not ports
        rule = f"add rule inet cut hears ip saddr {self._address(sender)} drop"
        run(self.inside(receiver, ["nft", rule]))

    def exchange(self, one: str, other: str) -> None:
        """Give two hosts whose nodes are down each other's addresses."""
        self._numbers |= {one: self._numbers[other], other: self._numbers[one]}
        for node in (one, other):
            run(self.inside(node, ["ip", "-4", "address", "flush", "dev", "eth0"]))
        for node in (one, other):
            address = f"{self._address(node)}/24"
            run(self.inside(node, ["ip", "address", "add", address, "dev", "eth0"]))
        run(["ip", "neighbour", "flush", "dev", self._tag])
        for node in self._numbers:
            run(self.inside(node, ["ip", "neighbour", "flush", "dev", "eth0"]))
        self._publish()

    def close(self) -> None:
        if hasattr(self, "name_servers"):  # A failed constructor closes the network too.
            self.name_servers.close()
        super().close()

    def _address(self, node: str) -> str:
        return f"{self._net}.{self._numbers[node]}"

    def _publish(self) -> None:
        self.name_servers.addresses = {self.host(n): self._address(n) for n in self._numbers}
