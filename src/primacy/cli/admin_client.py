"""`primacy sql --admin`: opens the database's own client as superuser, on the primary's socket.

The client always runs on this machine, so its commands read and write this machine's files.

For a deployed cluster, the socket is relayed over SSH (`deploy/socket_relay.py`), and this process
stays to serve the relay. Otherwise the primary must be on this host, and the client replaces this
process.
"""

import asyncio
import os
import signal
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NoReturn, cast

import typer

from primacy.backup.parallel import spawn
from primacy.cli.current_nodes import update_nodes
from primacy.cli.format import complain, printable
from primacy.cli.native_clients import ClientOptions, Invocation, Login, invocation_for
from primacy.cli.options import run_to_end
from primacy.config import Config
from primacy.config.loader import environment
from primacy.coordination.records import read
from primacy.deploy.logins import is_deployed, logins_for
from primacy.deploy.socket_relay import relayed
from primacy.engines.mariadb.accounts import agent_user
from primacy.errors import Rejected, Unavailable
from primacy.node.store.access import store_of
from primacy.replication.records import PRIMARY_KEY, PrimaryRecord


def run_admin_client(config: Config, options: ClientOptions) -> NoReturn:
    """Run the client, and exit with its status."""
    login = Login(addresses=(), user="", password="", database=options.database, ca_file="")
    if config.cluster.engine == "postgresql":
        login = replace(
            login, user=config.postgresql.superuser, database=login.database or "postgres"
        )
    else:
        login = replace(login, user="root" if is_deployed(config) else agent_user())
    with admin_socket(config) as socket:
        invocation = invocation_for(config, replace(login, socket=socket), options.commands)
        if not is_deployed(config):
            invocation.replace_process()
        raise typer.Exit(run_to_end(_run_beside_relay(invocation)))


@contextmanager
def admin_socket(config: Config) -> Iterator[Path]:
    """Yield a socket that leads to the primary's, for this process and its children."""
    node, socket = run_to_end(_primary(config)), Path("run", config.engine.admin_socket)
    if config.cluster.engine == "postgresql":
        socket /= f".s.PGSQL.{config.node(node).database_port}"
    if not is_deployed(config):
        yield _local_socket_path(config, node, socket)
        return
    remote_socket = config.model_copy(update={"directory": Path()}).state_dir(node) / socket
    ssh = logins_for(config)[config.node(node).host].command
    # The relay runs in a thread, which sets `local_socket` and then waits for `stop_request`.
    local_socket: Future[Path] = Future()
    stop_request: Future[None] = Future()

    async def relay() -> None:
        async with relayed(ssh, remote_socket, lambda text: complain(printable(text))) as path:
            local_socket.set_result(path)
            await asyncio.wrap_future(stop_request)

    relaying = spawn(lambda: run_to_end(relay()))
    # If the relay ends before it has a socket, its result raises the reason.
    futures: list[Future[Any]] = [local_socket, relaying]
    wait(futures, return_when=FIRST_COMPLETED)
    try:
        yield local_socket.result() if local_socket.done() else cast(Path, relaying.result())
    finally:
        stop_request.set_result(None)
        wait([relaying])


async def _primary(config: Config) -> str:
    await update_nodes(config)
    async with store_of(config) as store:
        primary, _ = await read(store, PRIMARY_KEY, PrimaryRecord)
    if primary is None or primary.node not in config.nodes:
        raise Unavailable("the cluster has no primary", hint="See `primacy status`.")
    return primary.node


def _local_socket_path(config: Config, node: str, socket: Path) -> Path:
    """Return a path to the primary's socket, or raise `Rejected` if it cannot be opened here.

    The directory is named by a descriptor, because its own path may be too long for a socket.
    """
    path = config.state_dir(node) / socket
    try:
        path.stat()
    except OSError as error:
        raise Rejected(
            f"cannot open {path}, the socket of the primary {node}: {error.strerror}",
            hint=f"Run this command on {config.node(node).host}, as the user of its agent (usually"
            " root), or in the directory in which `primacy deploy` ran.",
        ) from None
    directory = os.open(path.parent, os.O_PATH)
    os.set_inheritable(directory, True)  # noqa: FBT003 - it takes no keywords.
    return Path(f"/proc/self/fd/{directory}", path.name)


async def _run_beside_relay(command: Invocation) -> int:
    client = await asyncio.create_subprocess_exec(
        *command.arguments, env=environment() | command.variables
    )
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGINT, lambda: None)  # The terminal tells the client too.
    for number in (signal.SIGTERM, signal.SIGHUP):
        loop.add_signal_handler(number, partial(_forward_signal, client, number))
    status = await client.wait()
    return status if status >= 0 else 128 - status  # As a shell reports a fatal signal.


def _forward_signal(client: asyncio.subprocess.Process, number: int) -> None:
    with suppress(ProcessLookupError):
        client.send_signal(number)
