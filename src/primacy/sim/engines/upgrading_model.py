"""A modelled server that can change its version, by a restart or by converting its data.

Converted data has an empty log. So that the simulator can still tell which writes it contains, it
*inherits* the ids (`uid`) of the writes in the old log.

`engines/upgrading.py` says what each method must do. An *attempt* is the id of one upgrade. Every
step that installs data ends in `_replace`, which begins a new *history*: an empty log at `epoch`.
A `Files` object is the node's data on disk, and a replacement puts a new object in `self.files`.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Self

from primacy.engines.api import Observation
from primacy.errors import Conflict, NotFound, Unavailable
from primacy.model import Epoch, NodeId, Position
from primacy.sim.engines.engine_log import Files, Kind
from primacy.sim.engines.engine_model import POLL_S, START_S
from primacy.sim.engines.stopping_model import StoppingModel

CONVERT_S = 1.0
FAILING_SHARE = 0.15
"""How often a conversion fails."""


class UpgradingModel(StoppingModel):
    """Implements `Upgrades` and `Converts`, and is itself the upgrader and converter they return.

    A directory of programs is named by its version, so `bin_dir` is a string such as "2.0".
    """

    version = "1.0"
    bin_dir = ""
    _stopped: tuple[str, Files] | None = None
    """The attempt for which the server last stopped, and its data at that time."""
    _converted = ""
    """The attempt whose converted data waits to be installed, if any."""
    _replaced: tuple[str, Epoch, Files] | None = None
    """The attempt, epoch and result of the last replacement, so that a repeat is harmless."""
    _end = 0
    """The last sequence of the primary's log when it was shut down for the upgrade."""

    @property
    def upgrader(self) -> Self:
        return self

    @property
    def converter(self) -> Self:
        return self

    async def observe(self) -> Observation:
        seen = await super().observe()
        running = self.version if self.process.is_up else ""
        return replace(seen, version=running, installed_version=self.version, bin_dir=self.bin_dir)

    async def switch(self, bin_dir: str) -> None:
        """Stop the server, so that it next starts with the programs in `bin_dir`."""
        await self.stop()
        self.version = self.bin_dir = bin_dir
        # `sometimes` notes that a run has reached this case.
        self.world.trace.sometimes("programs switched")

    async def match(self, version: str) -> None:
        """Take the programs of `version`, in order to clone a donor that runs it."""
        if version != self.version:
            self.version = self.bin_dir = version

    async def stop_primary(self, replicas: Sequence[NodeId]) -> tuple[int, int]:
        """Shut down, and return the last write and the end of the log, which are the same here."""
        del replicas
        # `has_handed_over` is set by the shutdown, so a repeated call returns the same end.
        if not self.has_handed_over:
            self._end = await self.stop_for_handover(self.node)
        return self._end, self._end

    async def stop_replica(self, attempt: str, end: Position) -> None:
        if self.process.is_up:
            await self.drain()
            await self.kill()
        if self.files.position(self.files.applied) != end:
            raise Unavailable(f"it did not stop at {end}", hint="Try again.")
        self._stopped = attempt, self.files

    async def convert(self, attempt: str, bin_dir: str) -> None:
        del bin_dir
        # Let a random time pass, drawn from the node's seeded generator for copies.
        await self._pass(self._copying.uniform(POLL_S, CONVERT_S))
        if self._copying.random() < FAILING_SHARE:
            raise Unavailable("the conversion failed", hint="Try again.")
        self._stopped = attempt, self.files
        self._converted = attempt

    async def install(self, attempt: str, epoch: Epoch) -> None:
        """Make the converted data current.

        `_converted` is cleared before the data is replaced. After a crash between the two, the
        conversion is lost and a repeated call raises `NotFound`.
        """
        if not self._has(attempt, epoch):
            if self._converted != attempt:
                raise NotFound("the converted data is gone", hint="Go back.")
            self._converted = ""
        await self._replace(attempt, epoch)

    async def link(self, attempt: str, donor: NodeId, epoch: Epoch) -> None:
        """Upgrade this replica's files. The model only requires the donor to be reachable."""
        if not self.fleet[donor].can_be_copied() or self.network.is_cut(self.node, donor, "log"):
            raise Unavailable(f"{donor} does not answer", hint="Try again.")
        await self._replace(attempt, epoch)
        self.world.trace.sometimes("files linked")

    async def revert(self, attempt: str, epoch: Epoch, *, is_first: bool) -> None:
        """Go back to the old data, unless the new version has already written to it."""
        del is_first
        # If the new version's data is installed, its log began empty, so any record other than an
        # epoch row is a write that going back would lose.
        is_old = self._stopped is not None and self._stopped[1] is self.files
        if not is_old and any(record.kind is not Kind.EPOCH_ROW for record in self.files.log):
            raise Conflict("the new version has changed the old files", hint="Clone the node.")
        await self._replace(attempt, epoch)

    async def carry_on(self, attempt: str, epoch: Epoch) -> None:
        """Begin a new history from the present data, because a rollback has been given up."""
        if not self._has(attempt, epoch):
            await self.kill()
            self._stopped = attempt, self.files
        await self._replace(attempt, epoch)

    def _has(self, attempt: str, epoch: Epoch) -> bool:
        """Whether the present data is already the result of this attempt for this epoch."""
        return self._replaced == (attempt, epoch, self.files)

    async def _replace(self, attempt: str, epoch: Epoch) -> None:
        """Start a new history from the data with which the server stopped for this attempt."""
        await self.kill()
        if not self._has(attempt, epoch):
            if self._stopped is None or self._stopped[0] != attempt:
                raise NotFound("the old data is gone", hint="Clone the node.")
            _, old = self._stopped
            await self._pass(START_S)
            self._install_empty(epoch)
            self.files.inherited = old.inherited | {record.uid for record in old.log}
            self._replaced = attempt, epoch, self.files
        await self._note(epoch)  # Durably raise the node's sealed epoch.
