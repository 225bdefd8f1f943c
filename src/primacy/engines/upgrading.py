"""The optional parts of the engine interface with which a server changes its version.

The methods follow the rules of `primacy.engines.api`. docs/contributors/protocols/upgrade.md gives
their order.

`Upgrader` is enough where the nodes can be upgraded one at a time. PostgreSQL's major versions also
need a `Converter`. A *held* replica keeps the old version's data, so that the cluster can go back
to it. `bin_dir` is the directory of the new programs, and `attempt` the id of one run of an
upgrade.
"""

from collections.abc import Sequence
from typing import Protocol, runtime_checkable

import msgspec

from primacy.engines.api import Diverged
from primacy.engines.installed_programs import InstalledPrograms
from primacy.engines.seed import Report
from primacy.model import Epoch, NodeId, Position


class Assessment(msgspec.Struct, frozen=True, kw_only=True):
    """What one node has found out about an upgrade. Each text ends with its remedy."""

    version: str = ""
    """The version of the new programs."""
    blockers: list[str] = []
    warnings: list[str] = []
    pause_s: float = 0.0
    """How long this node expects to need for converting the data."""


class Upgrader(Protocol):
    """Changes the programs of one node. Directories are checked before anything in them is run."""

    @property
    def installed(self) -> InstalledPrograms: ...

    async def refresh(self) -> None:
        """Look again at the version of the installed programs, which `observe` reports."""
        ...

    async def assess(self, bin_dir: str, report: Report) -> Assessment:
        """Run the engine's checks against the running server, without changing it."""
        ...

    async def register(self, bin_dir: str) -> None:
        """Record these programs for their major version, unless the node's data already has it."""
        ...

    async def switch(self, bin_dir: str) -> None:
        """Shut a replica down cleanly, and only then make `start` use these programs.

        An empty `bin_dir` stands for the node's present programs, after an update in place.
        """
        ...

    async def match(self, version: str) -> None:
        """Prepare to clone a donor that runs `version`. Raises if this host lacks its programs."""
        ...


class Converter(Protocol):
    """Upgrades data that cannot be replicated from one major version to the next."""

    async def prepare(self, attempt: str, bin_dir: str) -> None:
        """Do what shortens the pause, while the server is running."""
        ...

    async def stop_primary(self, replicas: Sequence[NodeId]) -> tuple[int, int]:
        """Disable writes and shut down, after which the engine reports `has_handed_over`.

        Returns a sequence that covers all writes and that `replicas` have, and the end of the log.
        """
        ...

    async def stop_replica(self, attempt: str, end: Position) -> None:
        """Apply the log, which must end at `end`, and shut down cleanly."""
        ...

    async def convert(self, attempt: str, bin_dir: str) -> None:
        """Build the stopped primary's new data. The old data stays usable until `install`."""
        ...

    async def install(self, attempt: str, epoch: Epoch) -> None:
        """Replace the node's data with the result of `convert`, and seal the node for `epoch`."""
        ...

    async def link(self, attempt: str, donor: NodeId, epoch: Epoch) -> None:
        """Like `install`, with the own files of a stopped replica and the donor's new catalogs."""
        ...

    async def revert(self, attempt: str, epoch: Epoch, *, is_first: bool) -> None:
        """Like `install`, with the old data. Raises `Conflict` if the new version has changed it.

        `is_first` is for the node from which the cluster starts.
        """
        ...

    async def carry_on(self, attempt: str, epoch: Epoch) -> None:
        """Like `install`, with the data that the node has now, in whichever version that is."""
        ...

    async def check_previous(self, attempt: str) -> None:
        """Raise `PrimacyError` unless the cluster could start from this held replica's data."""
        ...

    async def save_log(self, attempt: str) -> Diverged:
        """Save the log that the new version has written. Writes must be disabled."""
        ...

    async def analyze(self, report: Report) -> list[str]:
        """Gather the missing statistics on the primary, and return what is left to the user."""
        ...

    async def discard(self, kept: str) -> None:
        """Remove the working files of every attempt but `kept`."""
        ...


@runtime_checkable
class Upgrades(Protocol):
    """An engine whose server is a program of its own."""

    @property
    def upgrader(self) -> Upgrader: ...


@runtime_checkable
class Converts(Protocol):
    """An engine whose servers must all change their major version at once."""

    @property
    def converter(self) -> Converter: ...
