"""Networks for a local cluster: plain loopback, or one network namespace per node.

Namespaces are joined by a bridge and get random names and addresses, so that clusters can run side
by side. Traffic between two nodes can be dropped by direction and by port, while clients still
reach every node. This needs root, ip, nft and nsenter; `relay_network` works without them. Stop all
nodes before closing a network.
"""

import os
import random
import shutil
from collections.abc import Collection, Mapping, Sequence
from typing import Protocol

from primacy.errors import Rejected, Unavailable
from primacy.local.programs import SEARCH_PATH, run, tried
from primacy.model import NodeId

LOOPBACK = "127.0.0.1"
PROGRAMS = {"ip": "iproute2", "nft": "nftables", "nsenter": "util-linux"}
"""The Debian package of each required program."""
TRIES = 20
CLIENTS = 254
"""The last octet of the clients' address."""


class Network(Protocol):
    """The addresses of a local cluster's nodes, and how to run a program on one of them."""

    clients_host: str
    """The source address of clients on this machine."""

    def host(self, node: NodeId) -> str:
        """Return the address on which the node listens and local clients reach it."""
        ...

    def seen(self, node: NodeId, by: NodeId) -> str:
        """Return the address at which `by` reaches `node`."""
        ...

    def open(self, ports: Mapping[NodeId, Collection[int]], private: Collection[int] = ()) -> None:
        """Register each node's ports. Call it before starting any node.

        A relay lets no other Unix user through to the ports in `private`.
        """
        ...

    def inside(self, node: NodeId, argv: Sequence[str]) -> list[str]:
        """The command that runs `argv` on that node's host."""
        ...

    def close(self) -> None: ...


class CuttableNetwork(Network, Protocol):
    """A network that can be partitioned between nodes. Clients still reach every node."""

    def cut(self, sender: NodeId, receiver: NodeId, *, ports: Collection[int] = ()) -> None:
        """Block traffic from `sender` to `receiver`, or only TCP from or to `ports`."""
        ...

    def heal(self) -> None:
        """Remove all partitions."""
        ...


class Loopback:
    """Puts all nodes on the loopback address. It cannot be partitioned."""

    clients_host = LOOPBACK

    def host(self, node: NodeId) -> str:
        del node
        return LOOPBACK

    def seen(self, node: NodeId, by: NodeId) -> str:
        del node, by
        return LOOPBACK

    def open(self, ports: Mapping[NodeId, Collection[int]], private: Collection[int] = ()) -> None:
        del ports, private

    def inside(self, node: NodeId, argv: Sequence[str]) -> list[str]:
        del node
        return list(argv)

    def close(self) -> None:
        return


class Namespaces:
    """Gives each node a network namespace, joined to the others by a bridge.

    The methods block for some milliseconds, so call them in a thread.
    """

    def __init__(self, names: Sequence[str], rng: random.Random) -> None:
        """Create the namespaces, or none on failure. Raises `Rejected` if unsupported here."""
        missing = why_no_namespaces()
        if missing:
            raise Rejected(f"cannot create network namespaces: {missing}", hint=_HINT)
        self._nodes = [NodeId(name) for name in names]
        self._tag = ""
        self._is_private = False
        for _ in range(TRIES):
            self._net = f"10.{rng.randrange(64, 256)}.{rng.randrange(256)}"
            # The tag names this network's devices and namespaces, as `prm40ff` for 10.64.255.
            self._tag = "prm{:02x}{:02x}".format(*map(int, self._net.split(".")[1:]))
            if self._create_bridge():
                break
        else:
            raise Unavailable(f"no free subnet was found in {TRIES} attempts", hint="Run it again.")
        try:
            for node in self._nodes:
                self._add_namespace(node)
        except BaseException:
            self.close()
            raise
        self.clients_host = f"{self._net}.{CLIENTS}"

    def host(self, node: NodeId) -> str:
        return f"{self._net}.{self._nodes.index(node) + 1}"

    def seen(self, node: NodeId, by: NodeId) -> str:
        del by
        return self.host(node)

    def open(self, ports: Mapping[NodeId, Collection[int]], private: Collection[int] = ()) -> None:
        del ports, private

    def inside(self, node: NodeId, argv: Sequence[str]) -> list[str]:
        return ["nsenter", f"--net=/run/netns/{self._namespace(node)}", "--", *argv]

    def cut(self, sender: NodeId, receiver: NodeId, *, ports: Collection[int] = ()) -> None:
        rule = f"ip saddr {self.host(sender)}"
        numbers = ", ".join(str(port) for port in sorted(ports))
        rules = (
            [f"{rule} tcp dport {{ {numbers} }} drop", f"{rule} tcp sport {{ {numbers} }} drop"]
            if ports
            else [f"{rule} drop"]
        )
        run(
            self.inside(receiver, ["nft", "-f", "-"]),
            given="".join(f"add rule inet cut hears {each}\n" for each in rules),
        )

    def heal(self) -> None:
        for node in self._nodes:
            run(self.inside(node, ["nft", "flush", "chain", "inet", "cut", "hears"]))

    def admit_only_root(self) -> None:
        """Keep this machine's other users out. A node cannot see the users of another namespace."""
        chain = "chain {0} {{ type filter hook {0} priority 0; oifname {1} {2} reject; }}"
        local = chain.format("output", self._tag, "meta skuid != 0")
        routed = chain.format("forward", self._tag, "")  # For example, from a container.
        run(["nft", "-f", "-"], given=f"table inet {self._tag} {{\n{local}\n{routed}\n}}\n")
        self._is_private = True

    def close(self) -> None:
        """Remove the namespaces and the link, even if only some were created."""
        # The link goes first. Once the hub is gone, the kernel may remove it at any moment.
        if os.path.exists(f"/sys/class/net/{self._tag}"):  # noqa: PTH110 -- a device, not a file
            run(["ip", "link", "delete", "dev", self._tag])
        existing = run(["ip", "netns", "list"]).split()
        for namespace in (*map(self._namespace, self._nodes), self._hub):
            if namespace in existing:
                run(["ip", "netns", "delete", namespace])
        if self._is_private:
            self._is_private = False
            run(["nft", "delete", "table", "inet", self._tag])

    # ---- Setup

    @property
    def _hub(self) -> str:
        return f"{self._tag}-hub"

    def _namespace(self, node: NodeId) -> str:
        return f"{self._tag}-{node}"

    def _create_bridge(self) -> bool:
        """Create the bridge and the clients' link to it. Return False if the name is taken."""
        try:
            run(["ip", "netns", "add", self._hub])
        except Unavailable as error:
            if "exists" in error.what:
                return False
            raise
        try:
            run(["ip", "-n", self._hub, "link", "add", "name", "lan", "type", "bridge"])
            run(["ip", "-n", self._hub, "link", "set", "dev", "lan", "up"])
            self._attach(["ip"], device=self._tag, port="uplink", number=CLIENTS)
        except BaseException:
            run(["ip", "netns", "delete", self._hub])
            raise
        return True

    def _add_namespace(self, node: NodeId) -> None:
        namespace = self._namespace(node)
        run(["ip", "netns", "add", namespace])
        run(["ip", "-n", namespace, "link", "set", "dev", "lo", "up"])
        number = self._nodes.index(node) + 1
        # The name of a network device has at most 15 characters.
        self._attach(["ip", "-n", namespace], device="eth0", port=f"to-{node}"[:15], number=number)
        run(
            self.inside(node, ["nft", "-f", "-"]),
            given="add table inet cut\n"
            "add chain inet cut hears { type filter hook input priority 0; policy accept; }\n",
        )

    def _attach(self, ip: list[str], *, device: str, port: str, number: int) -> None:
        """Connect `device`, in the namespace of the `ip` command, to a port of the bridge."""
        peer = ["peer", "name", port, "netns", self._hub]
        run([*ip, "link", "add", "name", device, "type", "veth", *peer])
        run(["ip", "-n", self._hub, "link", "set", "dev", port, "master", "lan", "up"])
        run([*ip, "address", "add", f"{self._net}.{number}/24", "dev", device])
        run([*ip, "link", "set", "dev", device, "up"])


_HINT = "Run it as root with iproute2 and nftables, or name faults that do not cut the network."


def why_no_namespaces() -> str:
    """Return why network namespaces are unavailable, or an empty string if they work."""
    if os.geteuid() != 0:
        return "that needs root"
    missing = [each for each in PROGRAMS if shutil.which(each, path=SEARCH_PATH) is None]
    if missing:
        packages = " ".join(sorted({PROGRAMS[each] for each in missing}))
        return f"{', '.join(missing)} not found (apt-get install {packages})"
    trial = tried(["unshare", "--net", "nft", "list", "tables"])
    return "" if trial.returncode == 0 else f"the kernel refuses: {trial.stderr.strip()}"
