"""An application host's view of the cluster, through whichever node's router answers.

A router on an application's host has no access to the store. It sends each request to a node's
router instead, on a new connection, and `server.py` answers within that router's rights. A *survey*
is a request of `primacy sessions`, which each router answers in *pages*.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing

from primacy.coordination.api import Put, RangeResult, Txn, TxnResult, WatchBatch
from primacy.errors import Corrupt, Rejected, Unavailable
from primacy.model import Address, Epoch, NodeId, Revision
from primacy.net.network import Network
from primacy.routing.link import Link
from primacy.routing.pipe import ends_of
from primacy.routing.proxyprotocol import Forwarded, Purpose, encode
from primacy.routing.remote import protocol
from primacy.routing.remote.protocol import ClusterSettings, Failure, Reply, Request, Value
from primacy.routing.reports import ANSWERS_PREFIX
from primacy.routing.route import Intent

REQUEST_S = 5.0
REFUSED = "it closed the connection, as it does for a router that was removed or replaced"


class RemoteCluster:
    """The part of `Store` that a router uses. It stays with one node until a request fails.

    `name` and `key` identify this router, and `peers` has the peer port of each node's router. The
    options of the store's methods are ignored.
    """

    def __init__(
        self, name: str, key: bytes, peers: dict[NodeId, Address], network: Network
    ) -> None:
        self._name = name
        self._key = key
        self._network = network
        self._failure_count = 0
        """Counts the failed requests, and so selects the node to ask."""
        self.peers = peers
        self.silence_s = REQUEST_S
        """How long a watch may be silent."""

    async def settings(self) -> ClusterSettings:
        return await self._ask(protocol.ReadSettings(), ClusterSettings)

    async def verifier(self, role: bytes, node: NodeId) -> bytes:
        """Return a role's stored password. Raises `Rejected` if this router may not have it."""
        return (await self._ask(protocol.ReadVerifier(role), Value, node)).value

    async def range(self, key: str, *, is_prefix: bool = False, **_options: bool) -> RangeResult:
        return await self._ask(protocol.Read(key, is_prefix), RangeResult)

    async def txn(self, txn: Txn) -> TxnResult:
        """Carry out the puts, which can only be of session counts and of survey pages."""
        for put in txn.then:
            if isinstance(put, Put) and put.key.startswith(ANSWERS_PREFIX):
                survey, _, number = put.key.removeprefix(ANSWERS_PREFIX).split("/")
                await self._ask(protocol.WritePage(survey, int(number), put.value), Value)
            elif isinstance(put, Put):
                await self._ask(protocol.WriteCounts(put.value), Value)
        return TxnResult(is_success=True, revision=Revision(0))

    @asynccontextmanager
    async def watch(
        self, _prefix: str, *, from_revision: Revision, **_options: bool
    ) -> AsyncIterator[AsyncIterator[WatchBatch]]:
        async with self._request(protocol.Watch(from_revision), None) as link:
            yield self._batches(link)

    async def _batches(self, link: Link) -> AsyncIterator[WatchBatch]:
        """Yield the changes, until another request gives up on this node, which may be cut off."""
        earlier_failures = self._failure_count
        while earlier_failures == self._failure_count:
            async with asyncio.timeout(self.silence_s):
                reply = await _reply(link)
            # Any other reply is only a sign of life.
            if isinstance(reply, protocol.Changes):
                yield reply.batch

    async def _ask[R: Reply](
        self, request: Request, kind: type[R], node: NodeId | None = None
    ) -> R:
        async with self._request(request, node) as link, asyncio.timeout(REQUEST_S):
            reply = await _reply(link)
            if not isinstance(reply, kind):
                raise ConnectionError("it gave an unexpected reply")
            return reply

    @asynccontextmanager
    async def _request(self, request: Request, target: NodeId | None) -> AsyncIterator[Link]:
        """Send a request to `target`, or else to the current node, and yield the connection."""
        earlier_failures = self._failure_count
        node = target or sorted(self.peers)[earlier_failures % len(self.peers)]
        # Assume failure until the block has ended. Only a failure of the current node counts.
        has_failed = target is None
        try:
            with closing(Link(lambda: None, None)) as link:
                async with asyncio.timeout(REQUEST_S):
                    await self._network.connect(self.peers[node], link)
                # The header must have an intent and an epoch, but a control request uses neither.
                forwarded = Forwarded(Intent.RO, Epoch(0), Purpose.CONTROL, self._name)
                link.write(encode(ends_of(link), forwarded, self._key))
                protocol.send(link, request)
                yield link
            has_failed = False
        except (OSError, KeyError, Corrupt) as error:
            reason = REFUSED if isinstance(error, ConnectionResetError) else str(error)
            raise Unavailable(
                f"the router of {node}: {reason or 'no answer'}", hint="See `primacy status`."
            ) from None
        finally:
            if has_failed and earlier_failures == self._failure_count:
                self._failure_count += 1


async def _reply(link: Link) -> Reply:
    """Read one reply. A final failure raises `Rejected`, and any other `ConnectionError`."""
    reply = await protocol.receive(link, protocol.REPLIES, protocol.REPLY_BYTES_MAX)
    if isinstance(reply, Failure) and reply.is_final:
        raise Rejected(reply.what, hint="Run `primacy app-router add` again with that role.")
    if isinstance(reply, Failure):
        raise ConnectionError(reply.what)
    return reply
