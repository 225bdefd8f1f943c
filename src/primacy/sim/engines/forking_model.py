"""A modelled server whose log forks at a failover as PostgreSQL's does.

Its log can end within a record. If that part is still there when the next epoch arrives, the server
stores and acknowledges the epoch beyond a hole, and soon crashes and loses it. Only a rewind
removes whole records, and rewound data is unusable until it has received more of the primary's log.

A *hole* is a place in the log beyond which nothing can be replayed. Here *torn* describes a partial
record, whereas `is_torn` in an observation means an unfinished rewind. `files.synced` counts the
durable records, and `_pass` lets simulated time go by.
"""

from dataclasses import replace

from primacy.engines.api import Diverged, Observation
from primacy.errors import Conflict, Rejected, Unavailable
from primacy.model import Epoch, NodeId, Position
from primacy.sim.engines.engine_log import Files, Kind, Record
from primacy.sim.engines.engine_model import NOTE_S, START_S
from primacy.sim.engines.stopping_model import StoppingModel

PANIC_AFTER_S = 1.5
"""How long a server runs after it has stored records beyond a hole."""
RECOVERY_S = 1.0
SOURCE_SILENT_S = 20.0


class ForkingFiles(Files):
    """A data directory that can have a partial record, a hole or an unfinished rewind."""

    __slots__ = ("hole_after", "is_rewinding", "is_unusable", "removed_until", "torn_after")

    def __init__(self) -> None:
        super().__init__()
        self.torn_after: Position | None = None
        """The record after which the log has, or is about to receive, a part of another."""
        self.hole_after: int | None = None
        """The last record before a hole. What follows cannot be replayed, and a crash loses it."""
        self.removed_until = 0
        """The last record that is no longer available to a rewound node."""
        self.is_rewinding = False
        """Whether a rewind has begun and not finished, after which only a clone helps."""
        self.is_unusable = False
        """Whether no server starts on this data, for a reason that no check finds."""

    def lose_unsynced(self) -> None:
        if self.hole_after is not None:
            self.synced = min(self.synced, self.hole_after)
            self.hole_after = None
        super().lose_unsynced()


class ForkingModel(StoppingModel):
    """Follows the rules of `engines.postgresql`."""

    files_type = ForkingFiles
    files: ForkingFiles

    def observation(self) -> Observation:
        seen = super().observation()
        return replace(seen, received=self._replayable(), is_torn=self.files.is_rewinding)

    def holds_up_copies(self) -> bool:
        """A copy of PostgreSQL does not wait for commits, unlike one of MariaDB."""
        return False

    def _replayable(self) -> Position:
        """Return the end of the durable log, or the last record before a hole."""
        files = self.files
        return files.position(min(files.synced, files.hole_after or files.synced))

    def _applicable(self) -> int:
        """Return the last record that may be applied, which is never beyond a hole."""
        return min(super()._applicable(), self.files.hole_after or self.files.synced)

    def received(self, records: tuple[Record, ...]) -> None:
        """Append records. If a new epoch follows a partial record, leave a hole and crash soon."""
        super().received(records)
        files = self.files
        for record in records:
            is_at_fork = files.position(record.sequence - 1) == files.torn_after
            if record.kind is Kind.EPOCH_ROW and is_at_fork:
                files.hole_after = record.sequence - 1
                self.world.after(PANIC_AFTER_S, None, self._panic)

    def _panic(self) -> None:
        """Crash, unless an earlier crash has already removed the hole."""
        if self.files.hole_after is not None:
            self.crash()

    async def _before_following(self) -> None:
        """Also erase a partial record, which is what prevents the hole."""
        await super()._before_following()
        if self.files.torn_after is not None:
            await self._erase_torn_record()

    async def _erase_torn_record(self) -> None:
        await self._pass(NOTE_S)
        self._require_running()
        self.files.torn_after = None
        self.world.trace.sometimes("torn record erased")

    async def start(self, *, as_primary: bool) -> None:
        """Start without truncating anything, whatever the role, as PostgreSQL does."""
        del as_primary
        self._refuse_rewinding()
        if self.files.is_unusable:
            await self._pass(START_S)
            raise Rejected("the server ended while it started", hint="See its log.")
        await super().start(as_primary=True)

    async def seal(self, epoch: Epoch) -> Observation:
        self._refuse_rewinding()
        return await super().seal(epoch)

    async def _prepare_seal(self) -> None:
        """Do nothing. The end of the log is read from the files, so the server need not run."""

    def _refuse_rewinding(self) -> None:
        if self.files.is_rewinding:
            raise Conflict("a rewind was interrupted", hint="Clone the node.")

    async def rewind(self, found: Diverged, primary: NodeId, epoch: Epoch) -> None:
        """Cut the log, and then wait for the primary's log, without which the data is unusable."""
        await self.kill()
        self.files.is_rewinding = True
        await super().rewind(found, primary, epoch)
        await self._pass(RECOVERY_S)
        waited_s = 0.0
        while not self._is_served_by(primary):
            self._limit_wait(waited_s)
            await self._pass(START_S)
            waited_s += START_S
        self.files.is_rewinding = False
        await self.start(as_primary=True)

    def _is_served_by(self, node: NodeId) -> bool:
        """Whether `node` is running and still has the log that follows this node's."""
        source = self.fleet[node]
        removed_until = source.files.removed_until if isinstance(source, ForkingModel) else 0
        return source.process.is_running and removed_until <= len(self.files.log)

    def _limit_wait(self, waited_s: float) -> None:
        """Give up a rewind whose primary has supplied no log for `SOURCE_SILENT_S`."""
        if waited_s >= SOURCE_SILENT_S:
            self.world.trace.sometimes("rewind given up")
            raise Unavailable("recovery gets no log", hint="Clone the node.")
