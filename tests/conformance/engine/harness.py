"""What the suite needs besides the engine contract: nodes, a client and fault injection."""

import asyncio
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from enum import Enum
from pathlib import Path
from typing import Protocol

from primacy.engines.api import Engine
from primacy.model import NodeId

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")
"""The members of the shared cluster, which `Stage.ready` repairs between tests."""
D, E = NodeId("d"), NodeId("e")
"""Spare nodes, which have no data until a test creates it."""
MEMBERS, SPARES = (A, B, C), (D, E)


class Answer(Enum):
    """The outcome of a write as the client sees it."""

    ACKNOWLEDGED = "it is committed"
    REFUSED = "it is not committed, and will not be"
    UNKNOWN = "nothing, or that nobody knows"


class Rubbish:
    """Removes directories in the background, because each file takes milliseconds."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._removing: list[asyncio.subprocess.Process] = []
        self._count = 0

    async def throw(self, folder: Path) -> None:
        self._count += 1
        thrown = folder.rename(self._root / f"rubbish-{self._count}")
        self._removing.append(await asyncio.create_subprocess_exec("rm", "-rf", str(thrown)))

    async def gone(self) -> None:
        for each in self._removing:
            await each.wait()


class Harness(Protocol):
    """Five nodes of one engine. Rows are integers in one table."""

    observed_within_s: float
    """How long `observe` may take on an unresponsive server when the short timeouts apply."""

    def engine(self, node: NodeId) -> Engine: ...

    def restart_agent(self, node: NodeId) -> None:
        """Create a new, unattached engine over the same files, as after an agent crash."""
        ...

    def be_patient(self, node: NodeId, *, is_patient: bool) -> None:
        """Choose the long or the short health timeout, effective at the next agent restart."""
        ...

    async def make(self, node: NodeId) -> None:
        """Take the node from ABSENT to STOPPED, like `initialise` but faster."""
        ...

    async def wipe(self, node: NodeId) -> None:
        """Remove the server and all files, including the node state, as if the disk were new."""
        ...

    def root(self, node: NodeId) -> Path:
        """Return the directory for all of the node's files. It may not exist."""
        ...

    def data(self, node: NodeId) -> Path:
        """Return the node's data directory."""
        ...

    def pid(self, node: NodeId) -> int:
        """Return the process id of the running server."""
        ...

    async def publish_more(self, node: NodeId, count: int) -> None:
        """Raise the published log position of a stopped node by `count`."""
        ...

    def serving(self, node: NodeId) -> AbstractAsyncContextManager[None]:
        """Let the node serve clones within the context."""
        ...

    def applier_held(self, node: NodeId) -> AbstractAsyncContextManager[None]:
        """Within the context, the node receives rows but does not apply them."""
        ...

    async def define(self, node: NodeId) -> None:
        """Create the table and the client's account on the first primary."""
        ...

    async def change(self, node: NodeId, statement: str) -> None:
        """Run portable SQL as an administrator. `{t}` is replaced by the table name."""
        ...

    async def write(self, node: NodeId, row: int, *, within_s: float) -> Answer:
        """Insert a row as a client connected directly to the node."""
        ...

    async def read(self, node: NodeId) -> Sequence[int]:
        """Return all rows visible on the node, in order."""
        ...

    async def close(self) -> None:
        """Stop everything that the harness started."""
        ...
