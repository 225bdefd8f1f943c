"""Optional parts of the engine interface, for servers that need more to hand over."""

from typing import Protocol, runtime_checkable

from primacy.model import NodeId


@runtime_checkable
class StopsForHandover(Protocol):
    """An engine whose primary must shut down cleanly before its successor takes over."""

    async def prepare_handover(self) -> None:
        """Do whatever shortens the shutdown, such as a checkpoint, while writes are still enabled.

        Raises `Unavailable` if that work has not finished yet.
        """
        ...

    async def stop_for_handover(self, target: NodeId, *, keeps_data: bool = False) -> int:
        """Disable writes, shut down, and return the last sequence in the log.

        `target` is the successor. `Engine.demote` later starts the server again as a replica.
        With `keeps_data`, it raises `Unavailable` and enables writes again if the last of them have
        left data that the log does not carry.
        """
        ...


@runtime_checkable
class SurveysLocalObjects(Protocol):
    """An engine whose local objects include data, and are too costly to read all the time."""

    async def survey(self) -> None:
        """Bring the local objects of the next observation up to date."""
        ...
