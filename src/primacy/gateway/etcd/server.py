"""Accepts etcd clients on one port and tells gRPC from JSON by their first bytes."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, suppress
from typing import cast

from aiohttp import web

from primacy.errors import Unavailable
from primacy.gateway.etcd import json_transport
from primacy.gateway.etcd.grpc_transport import GO_AWAY, GrpcConnection
from primacy.gateway.etcd.mirror import RETRY_S
from primacy.gateway.etcd.service import Service
from primacy.gateway.etcd.watches import PROGRESS_S
from primacy.net.http_refusal import HTTP2_START, HttpRefusal
from primacy.net.network import BACKLOG, HANDSHAKE_S, Admit, Network
from primacy.net.tcp import set_options
from primacy.net.tls_transport import identity_of
from primacy.net.unix_users import GONE, UNIX_USERS_HINT, UnixUsers
from primacy.runtime.freezes import dropping_stale_input
from primacy.runtime.wait import wait_until
from primacy.telemetry import Sink

STATUS_EVERY_S = 2.0
DRAIN_POLL_S = 0.2


class _Detector(asyncio.Protocol):
    """Reads a connection's first bytes, and hands it to the gRPC or the HTTP/1.1 protocol."""

    def __init__(
        self, running: Running, http: Callable[[], asyncio.Protocol], users: UnixUsers
    ) -> None:
        self._users = users
        self._running = running
        self._http = http
        self._head = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if reason := self._users.refusal(transport):
            refusal = HttpRefusal(f"{reason}. {UNIX_USERS_HINT}")
            transport.set_protocol(refusal)
            refusal.connection_made(transport)
            if reason == GONE:
                self._transport.abort()
            return
        self._running.connections.add(self._transport)
        set_options(self._transport)
        self._timer = asyncio.get_running_loop().call_later(HANDSHAKE_S, self._transport.abort)

    def connection_lost(self, _error: Exception | None) -> None:
        self._timer.cancel()

    def data_received(self, data: bytes) -> None:
        self._head += data
        if len(self._head) < len(HTTP2_START):
            return
        self._timer.cancel()
        is_grpc = self._head.startswith(HTTP2_START)
        if is_grpc:
            service = self._running.service
            protocol = GrpcConnection(service, identity_of(self._transport)).protocol()
        else:
            protocol = self._http()
        self._transport.set_protocol(protocol)
        protocol.connection_made(self._transport)
        protocol.data_received(self._head)
        if is_grpc:
            self._running.add_grpc(self._transport)


class Running:
    """A server that accepts clients, and can stop without breaking their calls."""

    listening: asyncio.AbstractServer

    def __init__(self, service: Service) -> None:
        self.service = service
        self.connections: set[asyncio.Transport] = set()
        self.is_draining = False
        self._grpc: set[asyncio.Transport] = set()

    def add_grpc(self, transport: asyncio.Transport) -> None:
        self._grpc.add(transport)
        if self.is_draining:
            transport.write(GO_AWAY)

    def count_open(self) -> int:
        """Forget the connections that have closed, and return the number of the others."""
        self.connections = {each for each in self.connections if not each.is_closing()}
        self._grpc &= self.connections
        return len(self.connections)

    async def drain(self, within_s: float) -> None:
        """Stop accepting, have clients reconnect for new calls, and wait for the open ones.

        A watch never ends by itself. It is finally told its revision, so that its client can
        resume it in a process that lacks the earlier history.
        """
        mirror = self.service.mirror
        self.listening.close()
        self.is_draining = True
        self.count_open()
        for transport in self._grpc:
            transport.write(GO_AWAY)
        await mirror.clock.sleep(STATUS_EVERY_S)  # Connections may still be in a TLS handshake.
        # First wait for the calls, and then long enough for the watches to get their revision.
        for limit_s in (within_s, 2 * PROGRESS_S):
            await wait_until(
                lambda: not self.count_open(), mirror.clock, within_s=limit_s, every_s=DRAIN_POLL_S
            )
            mirror.is_ending = True


@asynccontextmanager
async def serving(
    service: Service, listener: socket.socket, network: Network, events: Sink
) -> AsyncIterator[Running]:
    """Serve until the block ends."""
    running = Running(service)
    mirror = service.mirror

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        response = await json_transport.handle(service, request)
        if running.is_draining:
            response.force_close()
        return response

    http = web.Server(handle, handler_cancellation=True, access_log=None)
    secured = network.secured(
        lambda: _Detector(running, http, network.unix_users), admit=Admit.CLIENTS, events=events
    )

    def accept() -> asyncio.Protocol:
        if network.tls is not None:  # A client that offers both, such as curl, wants JSON.
            network.tls.context(is_server=True).set_alpn_protocols(["http/1.1", "h2"])
        return secured()

    async def refresh() -> None:
        while True:
            running.count_open()
            if await mirror.try_sync():
                with suppress(Unavailable):
                    await service.refresh_status()
                await mirror.clock.sleep(STATUS_EVERY_S)
            else:
                await mirror.clock.sleep(RETRY_S)

    loop = asyncio.get_running_loop()
    running.listening = await loop.create_server(
        dropping_stale_input(accept, events), sock=listener, backlog=BACKLOG
    )
    with closing(running.listening):
        async with asyncio.TaskGroup() as tasks:
            own = [tasks.create_task(mirror.run()), tasks.create_task(refresh())]
            yield running
            for task in own:
                task.cancel()
