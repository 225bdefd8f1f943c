"""`primacy shard serve`: the gateway for PostgreSQL clients."""

import dataclasses
import os
import socket
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated

import typer

from primacy.cli.commands.shard.options import UrlOption, database_url, with_store
from primacy.cli.options import ConfigOption, JsonOption
from primacy.clock import SystemClock
from primacy.errors import Rejected
from primacy.gateway.postgresql import server
from primacy.gateway.postgresql.place import SESSIONS_LIMIT, SESSIONS_MAX, WORKERS_MAX
from primacy.gateway.postgresql.service_file import PORT, GatewayFile, load_file
from primacy.model import NodeId
from primacy.net import names
from primacy.net.network import BACKLOG
from primacy.net.tls import Tls
from primacy.node.event_log import event_sink
from primacy.sharding.map.model import ShardMap
from primacy.sharding.map.storage import read_map
lazy from primacy.sharding.client.options import options_of

WORKERS_DEFAULT_MAX = 8


def serve(
    *,
    host: Annotated[str, typer.Option(help="The address to listen on.")] = "127.0.0.1",
    port: Annotated[int, typer.Option(min=0, max=65_535, help="0 chooses a free port.")] = PORT,
    workers: Annotated[
        int | None,
        typer.Option(min=1, max=WORKERS_MAX, help="Processes. By default one per core, up to 8."),
    ] = None,
    max_sessions: Annotated[
        int,
        typer.Option(min=1, max=SESSIONS_LIMIT, help="Client sessions of all workers together."),
    ] = SESSIONS_MAX,
    tls_cert: Annotated[
        Path | None, typer.Option(help="The server certificate. Clients on other hosts need TLS.")
    ] = None,
    tls_key: Annotated[
        Path | None, typer.Option(help="Its private key, if that is in another file.")
    ] = None,
    file: Annotated[
        Path | None, typer.Option(help="A gateway.toml from `shard gateway`, with all the options.")
    ] = None,
    url: UrlOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Serve the PostgreSQL protocol in front of PostgreSQL shards, in the foreground."""
    # The options take the form of the file, in which "" and 0 mean that nothing was given.
    given = GatewayFile(
        cluster="",
        url=url or "",
        host=host,
        port=port,
        workers=workers or 0,
        max_sessions=max_sessions,
        tls_cert=str(tls_cert or ""),
        tls_key=str(tls_key or ""),
    )
    if file is not None:
        if config is not None or given != GatewayFile(cluster="", url=""):
            raise Rejected("--file replaces the other options", hint="Set them in the file.")
        given = load_file(file)
        os.chdir(file.absolute().parent)
    # The gateway logs in to the shards as each client, so it keeps no login of its own.
    database = dataclasses.replace(database_url(given.url or None, config), user="", secret="")
    check_engine(shard_map := with_store(database, read_map))
    options_of(database.render(), {})  # Raises now if an option of the URL is invalid.
    settings = server.Settings(
        url=dataclasses.replace(database, engine=shard_map.engine).render(),
        workers=given.workers or min(os.cpu_count() or 1, WORKERS_DEFAULT_MAX),
        sessions_max=given.max_sessions,
        tls=_tls(given.tls_cert, given.tls_key),
    )
    with _listen(given.host, given.port, has_tls=settings.tls is not None) as listener:
        server.serve(
            settings, listener, event_sink(SystemClock(), NodeId("gateway"), is_json=as_json)
        )


def check_engine(shard_map: ShardMap) -> None:
    if shard_map.engine != "postgresql":
        raise Rejected(
            f"the gateway serves only PostgreSQL shards, and these run {shard_map.engine}",
            hint="Use the Python driver with the URL that `primacy shard url` prints.",
        )


def _tls(certificate: str, key: str) -> Tls | None:
    if not certificate:
        if key:
            raise Rejected("--tls-key needs --tls-cert", hint="Give both.")
        return None
    # The first argument is the file of trusted CAs, for which the certificate stands in.
    tls = Tls(certificate, certificate, key)
    tls.context(is_server=True)  # Raises now if the files cannot be loaded.
    return tls


def _listen(host: str, port: int, *, has_tls: bool) -> socket.socket:
    """Open the port. Without TLS, only a loopback address is allowed."""
    try:
        ip = names.addresses_of(host)[0]
        family, *_, address = socket.getaddrinfo(ip, port, type=socket.SOCK_STREAM)[0]
        if not (has_tls or ip_address(address[0]).is_loopback):
            raise Rejected(
                f"clients of {host} would send their passwords without encryption",
                hint="Add --tls-cert and --tls-key, or listen on 127.0.0.1.",
            )
        is_dual = host == "::" and socket.has_dualstack_ipv6()
        return socket.create_server(address, family=family, backlog=BACKLOG, dualstack_ipv6=is_dual)
    except (OSError, UnicodeError) as error:
        hint = "Choose another --host or --port."
        raise Rejected(f"cannot listen on {host}:{port}: {error}", hint=hint) from None
