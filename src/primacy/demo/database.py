"""The engine-specific part of the demo: its table, its queries and faults inside a server.

These operations act as an application or a careless operator would, without telling the agents.
"""

import os
import re
from collections.abc import Collection, Iterable
from pathlib import Path
from pkgutil import resolve_name
from typing import ClassVar, Protocol

from primacy.config.engines import installed_engine
from primacy.demo.writers import WritersSpec
from primacy.errors import Unavailable
from primacy.local.nodes import LocalCluster
from primacy.model import NodeId

PAYMENTS = "payments"
"""A table that the clients do not write, so that its page stays as a fault leaves it."""
PAYMENT = "pay 1000"
"""The text of that table's only row. A fault finds it in the data files and damages it."""


def flip_payment(files: Iterable[Path]) -> None:
    """Turn each stored `pay 1000` into `pay 9000`. Raises `Unavailable` if there is none."""
    is_flipped = False
    for path in files:
        with path.open("r+b") as file:
            for match in re.finditer(PAYMENT.encode(), file.read()):
                os.pwrite(file.fileno(), b"9", match.start() + PAYMENT.index("1"))
                is_flipped = True
    if not is_flipped:
        raise Unavailable("the row has not reached the node's files", hint="Run the fault again.")


class Held(Protocol):
    """A fault that lasts until `close`, which works even if the server has died."""

    def close(self) -> None: ...


class DemoDatabase(Protocol):
    """The demo's access to one cluster's servers. Methods block and may raise `Unavailable`."""

    settings: ClassVar[str]
    """Configuration lines for servers that share one small machine."""
    answers_by_page: ClassVar[bool]
    """Whether the server itself checks the deadline page before each response."""
    supports_user_namespace: ClassVar[bool]
    """Whether the engine can run as the mapped root of a user namespace (`local.disks`)."""

    def __init__(self, cluster: LocalCluster) -> None:
        """Called before the cluster starts, so it may create files that `settings` refers to."""
        ...

    def prepare(self, primary: NodeId) -> None:
        """Create the clients' table and user. Idempotent."""
        ...

    def writers(self) -> WritersSpec:
        """Describe four clients that use the routers, and one direct client for each server."""
        ...

    def rows(self, node: NodeId) -> set[int]:
        """Return the IDs of all rows that are visible on a node."""
        ...

    def checksums(self) -> dict[NodeId, tuple[int, int]]:
        """Return the row count and checksum of each node."""
        ...

    def block_applier(self, node: NodeId) -> Held:
        """Block a replica's applier until `close` is called or its server exits."""
        ...

    def insert_conflicting_rows(self, node: NodeId, rows: Collection[int]) -> None:
        """Insert rows on this replica only, bypassing its server's restrictions.

        Its applier fails when the clients' rows with these IDs arrive.
        """
        ...

    def flip_bit(self, node: NodeId) -> None:
        """Flip one bit of a stored row of `PAYMENTS` in the files of a node that is down."""
        ...

    def meet_damage(self, node: NodeId, primary: NodeId) -> None:
        """Use that row as an application might, tolerating the errors of a damaged node."""
        ...

    def payments(self, node: NodeId) -> list[str]:
        """Return the texts in `PAYMENTS`."""
        ...

    def store_payment(self, primary: NodeId) -> None:
        """Make `PAYMENT` the only row of `PAYMENTS`."""
        ...

    def keep_down(self, node: NodeId) -> Held:
        """Prevent the node's server from restarting until `close` is called.

        Raises `Unavailable` if the node has no data.
        """
        ...

    def data_directory(self, node: NodeId) -> Path:
        """Return the directory that holds all of the node's data."""
        ...


def database_of(engine: str) -> type[DemoDatabase]:
    """Import only this engine's demo class. Raises `Rejected` for an unknown engine."""
    database: type[DemoDatabase] = resolve_name(installed_engine(engine).demo)
    return database
