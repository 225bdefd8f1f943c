"""The optional parts of the engine interface with which a server changes its version.

The methods follow the rules of `primacy.engines.api`. docs/contributors/protocols/upgrade.md gives
the full rules.

`Upgrader` is enough where the nodes can be upgraded one at a time. PostgreSQL's major versions also
need a `Converter`. A *held* replica keeps the old version's data, so that the cluster can go back
to it. `bin_dir` is the directory of the new programs, and `attempt` the id of one run of an
upgrade.

An upgrade with a `Converter` makes its calls in this order:

1. `Upgrader.assess` and `prepare` run while the servers are still in use.
2. `stop_primary` and then `stop_replica` stop all servers at the same end of the log.
3. The primary runs `convert`. The cluster then switches to the converted data.
4. The primary runs `install`, and each replica that is not held runs `link`.
5. `analyze` runs on the new primary, and `discard` on every node once the attempt has ended.

If the new version fails to start, `revert` takes the nodes back to their old data. A rollback calls
`check_previous` on the held replica and `save_log` on the primary before `revert`. If that replica
then fails, the rollback is given up with `carry_on`.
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
        """Record these programs as the ones to use for their major version.

        Nothing is recorded if the node's data is already of that major version.
        """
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

        Returns two sequence numbers, `(last_write, end)`. `last_write` covers all writes, and
        those `replicas` that stream directly from this node have the log up to it. `end` is the end
        of the log after the shutdown.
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
        """Upgrade a stopped replica without a full copy, and seal the node for `epoch`.

        The new data consists of hard links to the replica's own table files, and of the new
        catalogs, which it fetches from `donor`.
        """
        ...

    async def revert(self, attempt: str, epoch: Epoch, *, is_first: bool) -> None:
        """Go back to the old version's data, and seal the node for `epoch`.

        Raises `Conflict` if the new version may have changed the files that both versions share.

        `is_first` is true on the node from which the cluster starts again. Only that node may keep
        data that an earlier `revert` of this attempt has put back. The others need the data as it
        was when the upgrade stopped them.
        """
        ...

    async def carry_on(self, attempt: str, epoch: Epoch) -> None:
        """Keep the node's present data, in whichever version, and seal the node for `epoch`.

        It is called on the primary that a rollback has stopped, if the held replica then fails.
        """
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
