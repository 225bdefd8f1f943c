"""The call with which one node's mirror takes earlier changes from another's. etcd has none.

The request is a `CompactRequest` with the newest revision that is wanted. The response is a
`WatchResponse` with one `Page`, whose `trimmed` is in `compact_revision`.
"""

import asyncio
from contextlib import suppress

from grpclib import GRPCError
from grpclib.client import Channel, UnaryUnaryMethod
from grpclib.exceptions import StreamTerminatedError
from grpclib.protocol import H2Protocol

from primacy.errors import PrimacyError
from primacy.gateway.etcd.failures import Failure
from primacy.gateway.etcd.history import Page, Update, Version
from primacy.gateway.etcd.messages import Message, pb
from primacy.gateway.etcd.mirror import Caller
from primacy.model import Address
from primacy.net.network import Network

RPC = "Primacy/History"
CONNECT_WITHIN_S = 2.0
PAGE_WITHIN_S = 10.0


async def answer(caller: Caller, request: Message) -> Message:
    if caller.user is not None:
        raise Failure.DENIED.error()
    await caller.mirror.reach(request.revision)
    page = caller.mirror.history.page(request.revision)
    events = [
        {"kv": after._asdict(), "prev_kv": before and before._asdict()}
        for before, after in page.updates
    ]
    return pb.WatchResponse(compact_revision=page.trimmed, events=events)


class _Channel(Channel):
    """Connects through primacy's TLS layer, which accepts only a node's certificate."""

    def __init__(self, network: Network, address: Address) -> None:
        super().__init__(address.host, address.port)
        self._network = network
        self._address = address

    async def _create_connection(self) -> H2Protocol:
        protocol = self._protocol_factory()
        return await self._network.connect(self._address, protocol, tcp_s=CONNECT_WITHIN_S)


async def fetch(network: Network, address: Address, cluster_id: int, until: int) -> Page | None:
    """Return None if the node is down, runs release 0.8.0 or is another cluster's."""
    with suppress(OSError, PrimacyError, GRPCError, StreamTerminatedError):
        async with asyncio.timeout(PAGE_WITHIN_S), _Channel(network, address) as channel:
            call: UnaryUnaryMethod[Message, Message] = UnaryUnaryMethod(
                channel, f"/etcdserverpb.{RPC}", pb.CompactRequest, pb.WatchResponse
            )
            response = await call(pb.CompactRequest(revision=until))
        if response.header.cluster_id == cluster_id:
            return Page(response.compact_revision, until, list(map(_update, response.events)))
    return None


def _update(event: Message) -> Update:
    before, after = (
        Version(kv.key, kv.mod_revision, kv.create_revision, kv.version, kv.value, kv.lease)
        for kv in (event.prev_kv, event.kv)
    )
    return Update(before if before.version else None, after)
