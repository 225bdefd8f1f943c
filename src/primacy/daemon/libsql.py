"""The side process that serves libSQL's HTTP protocol on a node's `http_port`.

It logs in to the primary with each client's own credentials, never with the node's certificate.
"""

import asyncio
import signal
from functools import partial
from typing import Any, cast

import uvicorn

from primacy.driver.aio import AsyncConnection
from primacy.driver.target import Target
from primacy.gateway.libsql.app import Gateway
from primacy.gateway.libsql.pool import Login, Pool
from primacy.gateway.libsql.relay import Relay
from primacy.net.allowed import FILE_NAME, AllowedClients
from primacy.net.network import Admit
from primacy.net.unix_users import ANYONE
from primacy.node.components import Components
from primacy.node.service_port import REPLACED_WITHIN_S, ServicePort
from primacy.runtime.descriptors import allow_open_files
from primacy.runtime.freezes import dropping_stale_input
from primacy.runtime.tasks import background
from primacy.web.connection_limits import LimitedProtocol
from primacy.web.draining import DrainingServer

CONNECTIONS_MAX = 1000
KEEP_ALIVE_S = 120
"""Longer than clients keep idle connections, so that no request meets a closing socket."""
STOP_WITHIN_S = 3.0
"""How long requests may go on after SIGTERM."""


class _Protocol(LimitedProtocol):
    def _free_slot(self) -> bool:
        """Make room for a new connection, under this service's own, higher limit."""
        return len(self.connections) <= CONNECTIONS_MAX or super()._free_slot()


async def serve(parts: Components, port: ServicePort) -> None:
    allow_open_files(3 * CONNECTIONS_MAX)
    network = parts.config.network(parts.node)
    # A baton names a client's open stream. The relay passes a request to the process that has the
    # stream, which may be one that is being replaced.
    relay = Relay(port.run_dir)
    pool = Pool(partial(_connect, parts), parts.clock, relay.baton_prefix)
    allowed_path = parts.config.state_dir(parts.node) / FILE_NAME
    clients = AllowedClients(allowed_path, parts.config.router.allow)
    gateway = Gateway(pool, relay, clients)
    # uvicorn takes a protocol class. It gets a function instead, which wraps the protocol in TLS
    # and in a filter that drops the requests which arrived while this process was frozen.
    arguments: dict[str, Any] = {}
    users = network.unix_users if parts.config.has_anonymous_sql else ANYONE
    secured = network.secured(
        lambda: _Protocol(unix_users=users, **arguments), admit=Admit.CLIENTS, events=parts.events
    )
    accept = dropping_stale_input(secured, parts.events)

    def protocol(**from_uvicorn: Any) -> asyncio.Protocol:
        arguments.update(from_uvicorn)  # The same for every connection.
        return accept()

    settings = uvicorn.Config(
        gateway,
        http=cast(type[asyncio.Protocol], protocol),
        ws="none",
        lifespan="off",
        log_config=None,
        log_level="error",
        access_log=False,
        server_header=False,
        proxy_headers=False,
        timeout_keep_alive=KEEP_ALIVE_S,
        timeout_graceful_shutdown=0,
    )
    server = DrainingServer(settings, lambda: port.replaced.is_set() and pool.has_streams)

    async def stop_when_replaced() -> None:
        await port.replaced.wait()
        server.stop(within_s=REPLACED_WITHIN_S, idle_s=KEEP_ALIVE_S)

    for number in (signal.SIGTERM, signal.SIGINT):
        stop = partial(server.stop, within_s=STOP_WITHIN_S, idle_s=0.0)
        asyncio.get_running_loop().add_signal_handler(number, stop)
    async with (
        relay.listening(gateway.answer),
        port.serving(),
        background(parts.events, pool.expire(), stop_when_replaced()),
    ):
        await server.serve(sockets=[port.listener])


async def _connect(parts: Components, login: Login) -> AsyncConnection:
    """Connect to the primary through any router, trying this node's own first."""
    config = parts.config
    network = parts.config.network(parts.node)
    others = [node.rw for name, node in config.nodes.items() if name != parts.node]
    target = Target(
        hosts=(network.local(config.node(parts.node).rw), *others),
        user=login.user,
        password=login.password,
        tls_ca=network.client_tls.ca_file if network.client_tls else "",
        connect_timeout_s=10 + config.lease_ttl_s,
        timeout_s=30 + config.sqlite.statement_s,
    )
    connection = AsyncConnection(target, isolation_level=None)
    await connection.open()
    return connection
