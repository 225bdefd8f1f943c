"""Performs a node's actions in a restore in place. Engine and store errors propagate.

`planner/plan_restore.py` chooses them. The *seed* is the data from which the new history starts: a
restored backup, the result of an upgrade, or the old version's data in a rollback.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from primacy.clock import Clock
from primacy.cluster import actions as do
from primacy.cluster.restore import failure_txn, seed_path, stopped_txn
from primacy.cluster.upgrade_actions import converter_of
from primacy.cluster.view import View
from primacy.cluster.view_builder import ViewBuilder
from primacy.coordination.api import Txn
from primacy.engines.api import Engine
from primacy.errors import InvariantBroken, PrimacyError
from primacy.model import Epoch, Position
from primacy.replication.restore import RestoreRecord


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreHandler:
    engine: Engine
    builder: ViewBuilder
    clock: Clock
    directory: Path
    """The node's `Layout.restore`."""
    commit: Callable[[Txn, str], Awaitable[None]]
    """Commits a transaction or raises `Conflict`, in which the second argument names it."""

    async def stop_writes(self, action: do.StopWrites, view: View) -> None:
        end = Position(action.epoch, await self.engine.disable_writes())
        await self.commit(stopped_txn(view.store, _record(view), end), "stop")

    async def reseed(self, action: do.Reseed, view: View) -> None:
        """Replace this node's data with the seed.

        A failure may have used up the seed, so it ends the attempt.
        """
        record = _record(view)
        try:
            match record.source:
                case "archive":  # The seed is a restored backup.
                    seed = seed_path(self.directory, record.attempt)
                    await self.engine.reseed(seed, action.epoch)
                case "upgrade" if view.store.upgrade and view.store.upgrade.is_rolled_back:
                    # A rollback has been given up, so the seed is this node's present data.
                    await converter_of(self.engine).carry_on(record.attempt, action.epoch)
                case "upgrade":  # The seed is the converted data.
                    await converter_of(self.engine).install(record.attempt, action.epoch)
                case "previous":  # The seed is the old version's data.
                    converter = converter_of(self.engine)
                    await converter.revert(record.attempt, action.epoch, is_first=True)
        except (PrimacyError, OSError) as error:
            await self.fail(do.FailRestore(reason=str(error)), view)
            raise
        await self.note_new_data(action.epoch)

    async def fail(self, action: do.FailRestore, view: View) -> None:
        await self.commit(failure_txn(view.store, _record(view), action.reason), "failure")

    async def note_new_data(self, epoch: Epoch) -> None:
        """Tell the planner that this node's data now belongs to the history of `epoch`.

        Until the node has followed or led an epoch, the engine alone cannot show that.
        """
        observation = await self.engine.observe()
        self.builder.observe(observation, self.clock.now_s())
        self.builder.data_epoch = observation.received.epoch
        self.builder.copied_epoch = epoch


def _record(view: View) -> RestoreRecord:
    if view.store.restore is None:
        raise InvariantBroken("restore-has-a-record", "a restore was planned without its record")
    return view.store.restore
