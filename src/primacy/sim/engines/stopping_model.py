"""A modelled server that shuts down before a handover, as PostgreSQL does."""

from dataclasses import replace

from primacy.engines.api import Observation
from primacy.model import NodeId
from primacy.sim.engines.engine_model import POLL_S, ModelEngine

SHUTDOWN_S = 0.1
"""How long the server still sends its log after the shutdown checkpoint."""


class StoppingModel(ModelEngine):
    """Implements `StopsForHandover`. `_pass` lets virtual time go by."""

    has_handed_over = False
    """Whether the server is down because it was shut down for a handover.

    Only the agent remembers that, so `attach`, which a new agent calls, resets it.
    """

    async def attach(self) -> bool:
        self.has_handed_over = False
        return await super().attach()

    async def observe(self) -> Observation:
        return replace(await super().observe(), has_handed_over=self.has_handed_over)

    async def prepare_handover(self) -> None:
        await self._pass(POLL_S)

    async def stop_for_handover(self, target: NodeId, *, keeps_data: bool = False) -> int:  # noqa: ARG002 - its log carries all data.
        """Shut down, and return the last sequence. A marker stands for the shutdown checkpoint."""
        del target
        await self.disable_writes()
        checkpoint = await self.write_marker()
        await self._pass(SHUTDOWN_S)
        self.crash()
        self.has_handed_over = True
        self.world.trace.sometimes("shut down for a handover")
        return checkpoint

    async def start(self, *, as_primary: bool) -> None:
        self.has_handed_over = False
        await super().start(as_primary=as_primary)

    async def kill(self) -> None:
        self.has_handed_over = False
        await super().kill()

    async def demote(self) -> None:
        """After a handover, start the stopped server again without truncating its log."""
        if not self.has_handed_over:
            return await super().demote()
        await self.kill()
        return await self.start(as_primary=True)
