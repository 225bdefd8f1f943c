"""etcd as a `Store` and a lock backend, through its v3 JSON gateway.

etcd cannot recognise a repeated write, so a transaction whose reply is lost raises
`OutcomeUnknown` and is never sent again.

A *probe* is a linearizable read, which succeeds only if the member can reach a majority. Its header
has the current revision and Raft term.
"""

import asyncio
import math
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress

import aiohttp
import msgspec

from primacy.clock import Clock
from primacy.coordination.api import (
    Lease,
    LeaseId,
    Range,
    RangeResult,
    StoreStatus,
    Txn,
    TxnResult,
    WatchBatch,
)
from primacy.coordination.backends import etcd_messages as messages
from primacy.coordination.backends.etcd_login import Login
from primacy.coordination.backends.etcd_messages import Json
from primacy.coordination.backends.etcd_version import check_version
from primacy.coordination.backends.http import REPLY_S, Http, open_http
from primacy.coordination.backends.requests import check_request, external_status
from primacy.coordination.embedded.commands import Commit, Grant
from primacy.coordination.guarantees import ALL, Guarantee
from primacy.coordination.lock_backend import POLL_S, LockBackend
from primacy.coordination.prefixed import PrefixedStore
from primacy.coordination.store_locks import NativeStoreLocks, ServiceStore
from primacy.coordination.url import StoreUrl
from primacy.errors import Compacted, LeaseLost, Rejected, Unavailable
from primacy.model import Revision
from primacy.net.keepalive import (
    SILENT_S,
    keepalive_within,
    set_keepalive,
)

PROBE_AFTER_S = 1.0
"""After this much silence, a watch checks that its member can still reach a majority."""


@asynccontextmanager
async def open_store(url: StoreUrl, clock: Clock) -> AsyncIterator[ServiceStore]:
    async with open_http(url) as http, aclosing(EtcdStore(http, clock)) as store:
        # The locks are built from the store's own leases and transactions.
        locks = NativeStoreLocks(PrefixedStore(store, url.prefix), clock)
        yield ServiceStore(store, locks, url.prefix)


@asynccontextmanager
async def open_locks(url: StoreUrl, clock: Clock) -> AsyncIterator[LockBackend]:
    async with open_store(url, clock) as store:
        yield store.locks


class EtcdStore:
    """The whole key space of an etcd cluster."""

    guarantees = ALL - {Guarantee.EXACTLY_ONCE_WRITES}

    def __init__(self, http: Http, clock: Clock) -> None:
        self._http = http
        self._clock = clock
        self._login = Login(http, clock)
        self._probe_key = f"{http.url.prefix}primacy"
        """The key that was last read, since the user may have no right to any other."""
        self._may_grant = http.url.accepts_lost_leases

    async def aclose(self) -> None:
        await self._login.aclose()

    async def range(
        self, key: str, *, is_prefix: bool = False, is_serializable: bool = False
    ) -> RangeResult:
        op = Range(key, is_prefix)
        check_request(op)
        request = messages.range_request(op) | {"serializable": is_serializable}
        reply = await self._call("kv/range", request)
        self._probe_key = key or self._probe_key
        return messages.range_result(reply)

    async def txn(self, txn: Txn) -> TxnResult:
        check_request(Commit(txn))
        request = messages.txn_request(txn)
        is_read = all(isinstance(op, Range) for op in (*txn.then, *txn.otherwise))
        reply = await self._call("kv/txn", request, is_repeatable=is_read)
        self._probe_key = txn.compares[0].key if txn.compares else self._probe_key
        return messages.txn_result(request, reply)

    async def grant(self, ttl_s: float) -> Lease:
        """Grant a lease, or raise `Rejected` if this version of etcd might revoke it early."""
        check_request(Grant(ttl_s))
        if not self._may_grant:
            await check_version(self._http)
            self._may_grant = True
        reply = await self._call("lease/grant", {"TTL": math.ceil(ttl_s)})
        return Lease(LeaseId(int(reply["ID"])), float(reply["TTL"]))

    async def renew(self, lease: LeaseId) -> Lease:
        """Renew a lease, or raise `LeaseLost` if it has ended.

        A deposed leader may still answer, so a quorum read must confirm its term.
        """
        reply = (await self._call("lease/keepalive", {"ID": str(lease)})).get("result")
        if reply and int(reply.get("TTL", 0)) <= 0:
            raise _lease_ended()
        if not reply or reply["header"]["raft_term"] != (await self._probe())["raft_term"]:
            raise Unavailable("etcd is changing its leader", hint="Retry shortly.")
        return Lease(lease, float(reply["TTL"]))

    async def revoke(self, lease: LeaseId) -> None:
        with suppress(LeaseLost):
            await self._call("lease/revoke", {"ID": str(lease)})

    async def status(self) -> StoreStatus:
        header = await self._probe()
        return external_status("etcd", int(header["revision"]), term=int(header["raft_term"]))

    def watch(
        self, key: str, *, is_prefix: bool = False, from_revision: Revision
    ) -> aclosing[AsyncGenerator[WatchBatch]]:
        check_request(Range(key, is_prefix))
        return aclosing(self._batches(messages.span(key, is_prefix=is_prefix), from_revision))

    async def _batches(self, span: Json, start: int) -> AsyncGenerator[WatchBatch]:
        """Yield the changes to the keys from revision `start` on, reconnecting after failures.

        `span` is etcd's form of a key or a prefix. Raises `Compacted` if `start` is no longer kept.
        """
        while True:
            with suppress(Unavailable, aiohttp.ClientError, OSError):
                async with aclosing(self._stream(span | {"start_revision": start})) as replies:
                    async for reply in replies:
                        if oldest := int(reply.get("compact_revision", 0)):
                            raise Compacted(asked=start, oldest=oldest)
                        if reply.get("canceled"):
                            raise Rejected(
                                f"etcd cancelled a watch: {reply.get('cancel_reason')}",
                                hint="Check the user's permissions.",
                            )
                        for batch in messages.watch_batches(reply):
                            start = batch.revision + 1
                            yield batch
            await self._clock.sleep(POLL_S)

    async def _stream(self, request: Json) -> AsyncGenerator[Json]:
        """Yield the replies to one watch request until its member fails."""
        await self._probe()
        http, base = self._http, self._http.base
        async with asyncio.timeout(REPLY_S):
            response = await http.session.post(
                f"{base}/v3/watch",
                json={"create_request": request},
                headers=await http.headers(),
                timeout=aiohttp.ClientTimeout(),
                allow_redirects=False,
            )
        async with response:
            response.raise_for_status()
            # The probes use other connections, so they cannot tell that this one is silent.
            if response.connection and (transport := response.connection.transport):
                set_keepalive(transport.get_extra_info("socket"), keepalive_within(SILENT_S))
            buffer = b""
            # `base` is the member's address. It changes when any request gives up on that member.
            while http.base == base and not response.content.at_eof():
                try:
                    async with asyncio.timeout(PROBE_AFTER_S):
                        buffer += await response.content.readany()
                except TimeoutError:
                    await self._probe()
                *lines, buffer = buffer.split(b"\n")
                for line in filter(None, lines):
                    yield msgspec.json.decode(line).get("result", {})

    async def _probe(self) -> Json:
        """Return the header of a linearizable read."""
        try:
            reply = await self._call(
                "kv/range", messages.span(self._probe_key) | {"count_only": True}
            )
        except Rejected as error:
            if "permission denied" not in error.what:
                raise
            reply = await self._call("kv/txn", {})  # It needs no rights, and follows the read.
        return dict(reply["header"])

    async def _call(self, method: str, body: Json, *, is_repeatable: bool = True) -> Json:
        """Send a request and return its reply. After a refusal, log in again and retry once.

        `is_repeatable` allows the HTTP client to send it again if the reply is lost.
        """
        url = self._http.url
        is_retry = False
        while True:
            token = await self._login.token()
            reply = await self._http.request(
                "POST",
                f"/v3/{method}",
                json=body,
                accept=(400, 401, 404),
                is_repeatable=is_repeatable,
            )
            if reply.status == 200:
                return dict(reply.json())
            if b"lease not found" in reply.body:
                raise _lease_ended()
            if is_retry or not url.user:
                raise self._http.refusal(reply)
            self._login.discard(token)  # It may have expired.
            is_retry = True


def _lease_ended() -> LeaseLost:
    return LeaseLost("the lease has ended", hint="Its keys have been deleted. Request a new lease.")
