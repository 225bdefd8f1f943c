"""The methods of the etcd API, with the authentication and limits that both transports share."""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import NamedTuple

from primacy.coordination.api import StoreStatus
from primacy.coordination.embedded.access import Grants
from primacy.gateway.etcd import kv, leases, peers
from primacy.gateway.etcd.failures import Failure, translated, unsupported
from primacy.gateway.etcd.messages import Message, pb
from primacy.gateway.etcd.mirror import Caller, Mirror
from primacy.gateway.etcd.watches import Send, WatchStream
from primacy.net.tls import Identity, Kind
from primacy.runtime.tasks import watched

VERSION = "3.4.23"
"""The etcd release whose answers the tests compare with. Clients choose features by it."""
REQUEST_BYTES_MAX = 2 << 20
REQUEST_WITHIN_S = 10.0
CALLS_MAX = 4096
PENDING_BYTES_MAX = 64 << 20


class Member(NamedTuple):
    name: str
    peer_url: str
    client_url: str
    is_learner: bool = False


class Method(NamedTuple):
    rpc: str
    json_path: str
    request_type: Message
    handler: Callable[[Caller, Message], Awaitable[Message]] | None
    """None for Watch, whose responses do not correspond to requests."""
    is_stream: bool = False


def id_of(cluster: str, node: str = "") -> int:
    """Derive etcd's numeric id of a node, or of the cluster if `node` is empty."""
    return int.from_bytes(hashlib.sha256(f"{cluster}/{node}".encode()).digest()[:8])


class Service:
    """The etcd API of one node."""

    def __init__(
        self,
        mirror: Mirror,
        *,
        cluster: str,
        node: str,
        members: Callable[[], Sequence[Member]],
        requires_certificate: bool = False,
    ) -> None:
        self.mirror = mirror
        self._cluster = cluster
        self._node = node
        self._members = members
        self._requires_certificate = requires_certificate
        self._header = pb.Header(cluster_id=id_of(cluster), member_id=id_of(cluster, node))
        self._call_count = self._pending_bytes = 0
        lease = pb.LeaseRequest
        self.methods = (
            Method("KV/Range", "kv/range", pb.RangeRequest, kv.read),
            Method("KV/Put", "kv/put", pb.PutRequest, kv.put),
            Method("KV/DeleteRange", "kv/deleterange", pb.DeleteRequest, kv.delete),
            Method("KV/Txn", "kv/txn", pb.TxnRequest, kv.txn),
            Method("KV/Compact", "kv/compaction", pb.CompactRequest, kv.compact),
            Method("Watch/Watch", "watch", pb.WatchRequest, None, is_stream=True),
            Method("Lease/LeaseGrant", "lease/grant", pb.GrantRequest, leases.grant),
            Method("Lease/LeaseRevoke", "lease/revoke", lease, leases.revoke),
            Method(
                "Lease/LeaseKeepAlive", "lease/keepalive", lease, leases.keep_alive, is_stream=True
            ),
            Method("Lease/LeaseTimeToLive", "lease/timetolive", lease, leases.time_to_live),
            Method("Lease/LeaseLeases", "lease/leases", pb.Empty, leases.list_all),
            Method("Cluster/MemberList", "cluster/member/list", pb.Empty, self._member_list),
            Method("Maintenance/Status", "maintenance/status", pb.Empty, self._status),
            Method("Maintenance/Alarm", "maintenance/alarm", pb.AlarmRequest, _alarms),
            Method("Auth/Authenticate", "auth/authenticate", pb.Empty, _authenticate),
            Method(peers.RPC, "primacy/history", pb.CompactRequest, peers.answer),
        )

    async def refresh_status(self) -> StoreStatus:
        """Read the store's status, and use its term in later response headers."""
        status = await self.mirror.store.status()
        self._header.raft_term = max(self._header.raft_term, status.term)
        return status

    async def call(
        self,
        method: Method,
        peer: Identity | None,
        requests: AsyncIterator[Message],
        send: Send,
        *,
        requires_leader: bool = False,
    ) -> None:
        """Answer the requests of one call, or raise `GRPCError`.

        With `requires_leader`, a call is refused while there is none, and a stream is also ended.
        A single call that has begun goes on, because its write may still take effect.
        """

        async def send_with_header(response: Message) -> None:
            response.header.MergeFrom(self._header)
            response.header.revision = response.header.revision or self.mirror.history.revision
            await send(response)

        async def serve() -> None:
            if method.handler is None:
                await WatchStream(caller, send_with_header).run(requests)
                return
            async for request in requests:
                await send_with_header(await self._answer(method.handler, caller, request))

        async def fail_without_leader() -> None:
            await self.mirror.leaderless.wait()
            raise Failure.NO_LEADER.error()

        if peer is None and self._requires_certificate:
            raise Failure.NO_USER.error()
        if requires_leader and self.mirror.leaderless.is_set():
            raise Failure.NO_LEADER.error()
        if self._call_count >= CALLS_MAX:
            raise Failure.BUSY.error()
        caller = Caller(self.mirror, peer.name if peer and peer.kind is Kind.USER else None)
        self._call_count += 1
        try:
            with translated():
                if requires_leader and method.is_stream:
                    await watched(serve(), fail_without_leader())
                else:
                    await serve()
        finally:
            self._call_count -= 1

    async def _answer(
        self,
        handler: Callable[[Caller, Message], Awaitable[Message]],
        caller: Caller,
        request: Message,
    ) -> Message:
        size = request.ByteSize()
        if self._pending_bytes + size > PENDING_BYTES_MAX:
            raise Failure.BUSY.error()
        self._pending_bytes += size
        try:
            async with asyncio.timeout(REQUEST_WITHIN_S):
                # The mirror may not be loaded yet, or may lack a user that has just been added.
                if caller.grants == Grants() or not self.mirror.history.revision:
                    await self.mirror.sync()
                if caller.grants == Grants():
                    raise Failure.DENIED.error()
                return await handler(caller, request)
        finally:
            self._pending_bytes -= size

    async def _member_list(self, _caller: Caller, _request: Message) -> Message:
        response = pb.MembersResponse()
        for name, peer_url, client_url, is_learner in self._members():
            urls = {"peerURLs": [peer_url], "clientURLs": [client_url]}
            response.members.add(
                ID=id_of(self._cluster, name), name=name, isLearner=is_learner, **urls
            )
        return response

    async def _status(self, _caller: Caller, _request: Message) -> Message:
        status = await self.refresh_status()
        return pb.StatusResponse(
            version=VERSION,
            dbSize=self.mirror.history.size_bytes,
            dbSizeInUse=self.mirror.history.size_bytes,
            leader=id_of(self._cluster, status.leader) if status.leader else 0,
            raftIndex=status.commit_index,
            raftTerm=status.term,
            raftAppliedIndex=status.applied_index,
            errors=[] if status.leader else [Failure.NO_LEADER.error().message],
            isLearner=any(each.is_learner for each in self._members() if each.name == self._node),
        )


async def _alarms(_caller: Caller, request: Message) -> Message:
    """Answer with an empty list of alarms, which `etcdctl endpoint health` asks for."""
    if request.action != request.GET:
        raise unsupported("changing alarms")
    return pb.HeaderResponse()


async def _authenticate(_caller: Caller, _request: Message) -> Message:
    raise Failure.NO_PASSWORDS.error()
