"""A model of a node's own check, and of the replaced data that it keeps."""

from collections.abc import Callable

from primacy.sim.core.world import Process, World
from primacy.sim.engines.engine_log import Files

CHECK_S = 0.3


class ModelDamage:
    """The `DamageControl` of a modelled server."""

    def __init__(self, world: World, agent: Process, files: Callable[[], Files]) -> None:
        self.finding = ""
        """What the last check has found, or an empty string. The agent clears it when it reports.
        """
        self.kept: frozenset[str] = frozenset()
        """The names of the replaced data directories that are kept for an operator."""
        self._world = world
        self._agent = agent
        self._files = files

    def request_check(self, why: str) -> None:
        """Check the data after `CHECK_S`, unless the agent dies first."""
        del why
        if self._agent.is_up:
            self._world.after(CHECK_S, self._agent, self._check)

    def bar_clients(self, *, is_barred: bool) -> None:
        """Do nothing: the modelled clients go on writing, which is the harder case for a repair."""

    def _check(self) -> None:
        if self._files().has_bad_page:
            self._world.trace.sometimes("own check failed")
            self.finding = "a page fails its checksum"

    async def keep_old_data(self, name: str) -> str:
        """Keep the data that a clone has set aside, and return its name, or "" if there is none."""
        files = self._files()
        if files.has_old_data:
            files.has_old_data = False
            self.kept |= {name}
            self._world.trace.sometimes("replaced data kept")
        return name if name in self.kept else ""

    async def discard(self, name: str) -> None:
        self.kept -= {name}
