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

PAUSE_S = 0.05
"""A steady load that a small and busy machine can carry, so that a node which was away catches up
beside it."""
RETRY_S = 0.02
"""After a failure, at a door that leads to whoever is primary: an outage is measured by it. A
replica refuses its direct client all the time, which is busy enough with one try in a pause."""
CONNECT_TIMEOUT_S = 12
READ_TIMEOUT_S = 15
"""A commit may wait long for its acknowledgement; after this its outcome is left unknown."""
SYNC_EVERY_S = 0.05

RW_DOOR = "rw"
ROUTER_WRITERS = 4


class WriterSpec(msgspec.Struct, frozen=True):
    """One client: `door` is `rw` or the name of the node that it is attached to."""

    number: int
    door: str
    host: str
    port: int


class WritersSpec(msgspec.Struct, frozen=True):
    engine: str
    nodes: tuple[str, ...]
    """The data nodes, sorted by name."""
    writers: tuple[WriterSpec, ...]
    user: str
    password: str
    ledger: str
    pause_s: float = PAUSE_S
    """Between two writes of one writer."""


class LedgerLine(msgspec.Struct, frozen=True, array_like=True):
    """One acknowledged write. Times are wall seconds of this machine."""

    row: int
    door: str
    sent_s: float
    acked_s: float
    node: str
    """Whose server acknowledged it."""


def at_doors(nodes: Sequence[LocalNode]) -> tuple[WriterSpec, ...]:
    """Four at the routers' doors, one at each server."""
    through = [
        WriterSpec(number, RW_DOOR, node.host, node.ports["rw_port"])
        for number in range(ROUTER_WRITERS)
        for node in (nodes[number % len(nodes)],)
    ]
    direct = [
        WriterSpec(ROUTER_WRITERS + number, node.name, node.host, node.ports["database_port"])
        for number, node in enumerate(nodes)
    ]
    return (*through, *direct)


class Client(Protocol):
    """A writer's connection. After a `PrimacyError`, call `connect` again."""

    def connect(self) -> None:
        """Where it is connected already, nothing happens."""
        ...

    @property
    def node(self) -> str:
        """Whose server has answered."""
        ...

    def insert(self, row: int, door: str, sent_s: float) -> None:
        """One row in a transaction of its own; acknowledged when this returns."""
        ...

    def close(self) -> None:
        """Without a word to the server, which may be frozen."""
        ...


Clients = Callable[[WriterSpec, WritersSpec], Client]


class Ledger:
    """Appends acknowledged writes; synced every few hundredths of a second."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def note(self, line: LedgerLine) -> None:
        os.write(self._file, msgspec.json.encode(line) + b"\n")

    def sync_until(self, stop: threading.Event) -> None:
        while not stop.wait(SYNC_EVERY_S):
            os.fdatasync(self._file)
        os.fdatasync(self._file)


class Writer:
    """One thread, one connection, one row at a time."""

    def __init__(self, spec: WriterSpec, client: Client, ledger: Ledger, *, pause_s: float) -> None:
        self._door = spec.door
        self._client = client
        self._ledger = ledger
        self._pause_s = pause_s
        self._retry_s = RETRY_S if spec.door == RW_DOOR else pause_s
        self._clock = SystemClock()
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
        client.insert(row, self._door, sent_s)
        self._ledger.note(LedgerLine(row, self._door, sent_s, self._clock.wall_s(), client.node))


def clients_of(engine: str) -> Clients:
    """Only the driver that is asked for is imported."""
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
