"""The demo's clients, run as a separate process: `python -m primacy.demo.writers SPEC.json`.

Each writer inserts rows with unique ids and never sends an id twice. A write counts as acknowledged
once it is in the ledger file. Writers reconnect after any error, including those that connect
directly to a server that is not the primary.
"""

import os
import sys
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from pkgutil import resolve_name
from typing import Protocol

import msgspec

from primacy.clock import SystemClock
from primacy.config.engines import installed_engine
from primacy.errors import PrimacyError
from primacy.local.nodes import LocalNode
from primacy.runtime.files import write_all

PAUSE_S = 0.05
"""The pause between writes.

It keeps the load light enough for a returning node to catch up on a small, busy machine.
"""
RETRY_S = 0.02
"""The retry delay of clients that use a router, which is the resolution of outage measurements.

Direct clients wait for the normal pause instead, because a replica always refuses them.
"""
CONNECT_TIMEOUT_S = 12
READ_TIMEOUT_S = 15
"""How long a commit may wait for its acknowledgement before its outcome counts as unknown."""
SYNC_EVERY_S = 0.05

RW_ENDPOINT = "rw"
ROUTER_WRITERS = 4


class WriterSpec(msgspec.Struct, frozen=True):
    """One client. `endpoint` is `rw`, or the name of the node that it connects to directly."""

    number: int
    """Distinguishes the client. It is part of the IDs of its rows."""
    endpoint: str
    host: str
    port: int


class WritersSpec(msgspec.Struct, frozen=True):
    """All clients of a demo, and the path of the ledger that they share."""

    engine: str
    nodes: tuple[str, ...]
    """The data nodes, sorted by name."""
    writers: tuple[WriterSpec, ...]
    user: str
    password: str
    ledger: str
    pause_s: float = PAUSE_S
    """The pause between two writes of one writer."""


class LedgerLine(msgspec.Struct, frozen=True, array_like=True):
    """One acknowledged write. Times are wall seconds of this machine."""

    row: int
    endpoint: str
    sent_s: float
    acked_s: float
    node: str
    """The node that acknowledged the write."""


def writer_specs(nodes: Sequence[LocalNode]) -> tuple[WriterSpec, ...]:
    """Return four writers that use the routers, and one direct writer for each server."""
    router_nodes = [nodes[number % len(nodes)] for number in range(ROUTER_WRITERS)]
    routed = [
        WriterSpec(number, RW_ENDPOINT, node.host, node.ports["rw_port"])
        for number, node in enumerate(router_nodes)
    ]
    direct = [
        WriterSpec(ROUTER_WRITERS + number, node.name, node.host, node.ports["database_port"])
        for number, node in enumerate(nodes)
    ]
    return (*routed, *direct)


class Client(Protocol):
    """A writer's connection. After a `PrimacyError`, call `connect` again."""

    def connect(self) -> None:
        """Connect, unless already connected."""
        ...

    @property
    def node(self) -> str:
        """The node whose server answered the last insert. A router may move the connection."""
        ...

    def insert(self, row: int, endpoint: str, sent_s: float) -> None:
        """Insert one row in its own transaction, and return once it is acknowledged."""
        ...

    def close(self) -> None:
        """Close the connection without waiting for the server, which may be frozen."""
        ...


Clients = Callable[[WriterSpec, WritersSpec], Client]


class Ledger:
    """Appends acknowledged writes to a file, which is synced every `SYNC_EVERY_S`."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def note(self, line: LedgerLine) -> None:
        write_all(self._file, msgspec.json.encode(line) + b"\n")

    def sync_until(self, stop: threading.Event) -> None:
        while not stop.wait(SYNC_EVERY_S):
            os.fdatasync(self._file)
        os.fdatasync(self._file)


class Writer:
    """A client thread that inserts one row at a time on one connection."""

    def __init__(self, spec: WriterSpec, client: Client, ledger: Ledger, *, pause_s: float) -> None:
        self._endpoint = spec.endpoint
        self._client = client
        self._ledger = ledger
        self._pause_s = pause_s
        self._retry_s = RETRY_S if spec.endpoint == RW_ENDPOINT else pause_s
        self._clock = SystemClock()
        # The writer's number in the high bits keeps the ids of different writers apart.
        self._next_row = (spec.number << 40) + 1

    def run(self, stop: threading.Event) -> None:
        while not stop.is_set():
            try:
                self._write()
                stop.wait(self._pause_s)
            except PrimacyError:
                stop.wait(self._retry_s)
        self._client.close()

    def _write(self) -> None:
        client = self._client
        client.connect()
        row = self._next_row
        self._next_row += 1
        sent_s = self._clock.wall_s()
        client.insert(row, self._endpoint, sent_s)
        self._ledger.note(
            LedgerLine(row, self._endpoint, sent_s, self._clock.wall_s(), client.node)
        )


def clients_of(engine: str) -> Clients:
    """Return an engine's client class, importing only that engine's driver."""
    clients: Clients = resolve_name(installed_engine(engine).demo_client)
    return clients


def run(spec: WritersSpec) -> None:
    """Write until standard input ends."""
    stop = threading.Event()
    ledger = Ledger(Path(spec.ledger))
    client_of = clients_of(spec.engine)
    writers = [
        Writer(each, client_of(each, spec), ledger, pause_s=spec.pause_s) for each in spec.writers
    ]
    threads = [threading.Thread(target=each.run, args=(stop,), daemon=True) for each in writers]
    threads.append(threading.Thread(target=ledger.sync_until, args=(stop,)))
    for thread in threads:
        thread.start()
    sys.stdin.read()
    stop.set()
    for thread in threads:
        thread.join(READ_TIMEOUT_S)


if __name__ == "__main__":
    run(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=WritersSpec))
