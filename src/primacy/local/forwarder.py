"""A fixed address in front of a local cluster's routers, for URLs that can name only one host.

The forwarder plays the part of a load balancer: it passes each connection to the router of a node
that is running and not frozen or partitioned, so that the URL survives the loss of any node.
The nodes see only the forwarder's Unix user, so it checks that of each client in their place.
"""

import asyncio
import errno
import json
import os
import random
import socket
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from functools import lru_cache, partial
from pathlib import Path

from primacy.clock import SystemClock
from primacy.config import CONFIG_NAME, Config, load
from primacy.errors import Rejected
from primacy.local.network import LOOPBACK
from primacy.local.processes import kill_all, processes_under
from primacy.model import Address
from primacy.net.http_refusal import LINGER_S, HttpRefusal
from primacy.net.network import BACKLOG
from primacy.net.unix_users import GONE, UNIX_USERS_HINT
from primacy.routing.refusals import Refusal
from primacy.routing.sqlprotocol import failure_frame
from primacy.runtime.descriptors import allow_open_files
from primacy.runtime.files import replace_file
from primacy.runtime.ports import PortBlocks
from primacy.runtime.processes import arguments_of
from primacy.runtime.release import RELEASE

PORTS_FILE = "forwarder.json"
UNREACHABLE_FILE = "unreachable"
"""Lists the nodes that are frozen or partitioned. Their routers accept but never answer."""
CHUNK_BYTES = 1 << 16
OPEN_FILES = 65_536
PORTS = ("rw", "ro", "http", "etcd")
RELEASE_OPTION = f"-Xprimacy_release={RELEASE}"
"""Python ignores this option. It shows which release a running process belongs to."""


def stable_address(config: Config, *, is_read: bool = False, port: str = "") -> Address:
    """Return the address for writes, reads or one of `PORTS`, starting the forwarder if needed."""
    ports = served_ports("primacy.local.forwarder", config.directory / PORTS_FILE, len(PORTS))
    # As an index, `is_read` chooses between the first two ports.
    return Address(LOOPBACK, ports[PORTS.index(port) if port else is_read])


def replace_outdated(config: Config) -> None:
    """Restart a forwarder of another release, which does not know all settings and checks."""
    path = config.directory / PORTS_FILE
    if not path.exists():
        return
    if any(RELEASE_OPTION not in arguments_of(each.pid) for each in processes_under(path)):
        asyncio.run(kill_all(partial(processes_under, path), SystemClock()))
        stable_address(config)


def served_ports(module: str, path: Path, count: int) -> list[int]:
    """Return the ports that `path` records, and start `module` on them unless it is running.

    The module gets the path and the listening sockets as arguments, and forks into the background.
    """
    with PortBlocks(random.Random(), claimant=path) as free:
        if not path.exists():
            replace_file(path, [json.dumps(free.take(count)).encode()])
        ports: list[int] = json.loads(path.read_text())
        if not processes_under(path):
            _start(module, path, ports)
    return ports


def _listen(path: Path, port: int) -> socket.socket:
    try:
        return socket.create_server((LOOPBACK, port), backlog=BACKLOG)
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        raise Rejected(
            f"port {port}, which the cluster's URLs need, is already in use",
            hint=f"Stop the program that uses it, or delete {path} to get new URLs.",
        ) from error


def _start(module: str, path: Path, ports: list[int]) -> None:
    with ExitStack() as stack, path.with_suffix(".log").open("ab") as log:
        listeners = [stack.enter_context(_listen(path, each)) for each in ports]
        fds = [each.fileno() for each in listeners]
        subprocess.run(  # Returns when the process has forked into the background.
            [sys.executable, "-P", RELEASE_OPTION, "-m", module, str(path), *map(str, fds)],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=fds,
            start_new_session=True,
            check=True,
        )


async def _forward(
    directory: Path, port: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    with closing(writer):
        path = directory / CONFIG_NAME
        config = _loaded(path, path.read_bytes())
        needs_password = port != "etcd" and not config.has_anonymous_sql
        if not needs_password and (reason := config.unix_users().refusal(writer.transport)):
            if reason != GONE:
                await _refuse(port, reason, reader, writer)
            return
        for address in _routers(config, port):
            try:
                replies, requests = await asyncio.open_connection(address.host, address.port)
            except OSError:
                continue
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(copy_stream(reader, requests))
                tasks.create_task(copy_stream(replies, writer))
            return


async def _refuse(
    port: str, reason: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Send the refusal that a node's port would, and give the client time to read it."""
    with suppress(OSError):
        async with asyncio.timeout(LINGER_S):
            if port in ("rw", "ro"):
                writer.write(failure_frame(Refusal.UNIX_USER, reason))
                while await reader.read(CHUNK_BYTES):
                    pass
            else:
                refusal = HttpRefusal(f"{reason}. {UNIX_USERS_HINT}")
                refusal.connection_made(writer.transport)
                while data := await reader.read(CHUNK_BYTES):
                    refusal.data_received(data)


def _routers(config: Config, port: str) -> list[Address]:
    listed = config.directory / UNREACHABLE_FILE
    skipped = listed.read_text().split() if listed.exists() else []
    return [getattr(node, port) for name, node in config.nodes.items() if name not in skipped]


@lru_cache(maxsize=1)
def _loaded(path: Path, _content: bytes) -> Config:
    """Parse the file only when it has changed, not for each of thousands of clients."""
    return load(path)


async def copy_stream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(OSError):
        while data := await reader.read(CHUNK_BYTES):
            writer.write(data)
            await writer.drain()


async def _serve(directory: Path, fds: list[str]) -> None:
    async with asyncio.TaskGroup() as tasks:
        for port, fd in zip(PORTS, fds, strict=True):
            listener = socket.socket(fileno=int(fd))
            forward = partial(_forward, directory, port)
            server = await asyncio.start_server(forward, sock=listener, backlog=BACKLOG)
            tasks.create_task(server.serve_forever())


# The parent exits at once, and the child serves in the background.
if __name__ == "__main__" and os.fork() == 0:
    allow_open_files(OPEN_FILES)
    asyncio.run(_serve(Path(sys.argv[1]).parent, sys.argv[2:]))
