"""The optional part of the engine interface for servers whose replicas a client can write on."""

from collections.abc import Awaitable, Callable
from typing import Protocol, runtime_checkable

from primacy.engines.api import ProgressSink
from primacy.model import NodeId


@runtime_checkable
class HasWritableReplicas(Protocol):
    """An engine on which privileged accounts can write at any time, even during a clone."""

    async def clone_and_save(
        self, donor: NodeId, progress: ProgressSink, save: Callable[[], Awaitable[None]] | None
    ) -> None:
        """Clone like `Engine.clone`, and call `save` just before the old data is replaced.

        The server has stopped by then, so `Engine.save_diverged` finds all that it has confirmed.
        """
        ...
