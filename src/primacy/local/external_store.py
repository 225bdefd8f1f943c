"""Local clusters on an external store: a connection check, and partitions that include it."""

import random
from collections.abc import Collection, Mapping, Sequence

from primacy.coordination.connect import open_store
from primacy.coordination.url import parse_url
from primacy.errors import Rejected
from primacy.local.network import LOOPBACK
from primacy.local.relay_network import RelayNetwork
from primacy.model import NodeId

STORE = NodeId("(store)")
"""The store's name as one more node of the relay, which can cut the traffic between nodes."""


async def check_store(url: str) -> None:
    """Connect to the store once, to raise the error that the agents would meet."""
    async with open_store(url) as store:
        await store.status()


class StoreRelayNetwork(RelayNetwork):
    """A relay in which a node that is cut off from all other nodes also loses the store."""

    def __init__(self, names: Sequence[str], url: str) -> None:
        self._url = url
        self._store = store = parse_url(url)
        # Only a store on this machine and without TLS can be reached through the relay.
        self._is_relayed = not store.uses_tls and {each.host for each in store.hosts} == {LOOPBACK}
        self._members = {NodeId(name) for name in names}
        self._cuts: set[tuple[NodeId, NodeId]] = set()
        super().__init__([*names, STORE], random.Random())

    def store_url(self, node: NodeId) -> str:
        """Return the URL at which a node reaches the store."""
        if not self._is_relayed:
            return self._url
        return self._url.replace(LOOPBACK, self.seen(STORE, node), len(self._store.hosts))

    def open(self, ports: Mapping[NodeId, Collection[int]], private: Collection[int] = ()) -> None:
        relayed = [each.port for each in self._store.hosts if self._is_relayed]
        super().open({**ports, STORE: relayed}, private)

    def cut(self, sender: NodeId, receiver: NodeId, *, ports: Collection[int] = ()) -> None:
        if not self._is_relayed:
            raise Rejected(
                f"nodes cannot be partitioned from {self._store}",
                hint=f"Use a store on {LOOPBACK} without TLS, or another fault.",
            )
        super().cut(sender, receiver, ports=ports)
        if ports:
            return
        self._cuts.add((sender, receiver))
        if all((sender, each) in self._cuts for each in self._members - {sender}):
            super().cut(sender, STORE)
        if all((each, receiver) in self._cuts for each in self._members - {receiver}):
            super().cut(STORE, receiver)

    def heal(self) -> None:
        self._cuts.clear()
        super().heal()
