"""Performs a node's actions in an upgrade of its server. Engine and store errors propagate.

`planner/plan_upgrade.py` describes their order. Most have the engine's converter do one step, and
then note that in the upgrade record, on which the other nodes plan their next steps.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from primacy.cluster import actions as do
from primacy.cluster.upgrade import amend, switch_txn, without_awaiting
from primacy.cluster.view import View
from primacy.coordination.api import Store, Txn
from primacy.engines.api import Engine
from primacy.engines.handover import StopsForHandover
from primacy.engines.upgrading import Converter, Converts, Upgrades
from primacy.errors import InvariantBroken, PrimacyError, Rejected
from primacy.model import Position, Revision
from primacy.replication.upgrade import UpgradeRecord

FAILURE_CHARS_MAX = 2000


@dataclass(frozen=True, slots=True, kw_only=True)
class UpgradeHandler:
    engine: Engine
    store: Store
    commit: Callable[[Txn, str], Awaitable[None]]
    """Commits a transaction or raises `Conflict`, in which the second argument names it."""
    wait_for_revision: Callable[[Revision], Awaitable[None]]

    async def switch_programs(self, action: do.SwitchPrograms, _: View) -> None:
        if not isinstance(self.engine, Upgrades):
            raise _unsupported()
        await self.engine.upgrader.switch(action.bin_dir)

    async def begin(self, _: do.BeginUpgrade, view: View) -> None:
        """Enter the phase in which the routers hold their clients."""
        if isinstance(self.engine, StopsForHandover):
            await self.engine.prepare_handover()
        await self._amend(view, partial(replace, phase="draining"))

    async def stop_primary(self, _: do.StopForUpgrade, view: View) -> None:
        """Shut the primary down, and record where its log ends and where its last write is."""
        record = _record(view)
        async with self._failing_upgrade_on_error(view):
            last_write, end = await converter_of(self.engine).stop_primary(record.replicas)
        stopped = partial(
            replace,
            phase="stopped",
            stopped_at=Position(record.epoch, end),
            last_write=Position(record.epoch, last_write),
        )
        await self._amend(view, stopped)

    async def stop_replica(self, action: do.StopAtEnd, view: View) -> None:
        """Shut this replica down at the end of the log, and remove it from the awaited nodes."""
        async with self._failing_upgrade_on_error(view):
            await converter_of(self.engine).stop_replica(_record(view).id, action.end)
        await self._amend(view, without_awaiting(view.node))

    async def convert(self, _: do.Convert, view: View) -> None:
        record = _record(view)
        async with self._failing_upgrade_on_error(view):
            await converter_of(self.engine).convert(record.id, record.bin_dir)
        await self._amend(view, partial(replace, phase="converted"))

    async def switch(self, _: do.SwitchToUpgrade, view: View) -> None:
        """Make the converted data the cluster's current data."""
        await self.commit(switch_txn(view.store, _record(view)), "switch")

    async def relink(self, action: do.Relink, view: View) -> None:
        """Upgrade this replica's files like the donor's. Without one, go back to the old files."""
        converter, record = converter_of(self.engine), _record(view)
        if action.donor is None:
            await converter.revert(record.id, record.first_epoch, is_first=False)
        else:
            await converter.link(record.id, action.donor, record.first_epoch)

    async def fail(self, action: do.FailUpgrade, view: View) -> None:
        failure = f"{view.node}: {action.reason}"[:FAILURE_CHARS_MAX]
        await self._amend(view, partial(replace, failure=failure))

    @asynccontextmanager
    async def _failing_upgrade_on_error(self, view: View) -> AsyncIterator[None]:
        """Record any error of the block as the failure of the upgrade, and raise it.

        Nothing is retried, because clients are waiting.
        """
        try:
            yield
        except (PrimacyError, OSError) as error:
            await self.fail(do.FailUpgrade(reason=str(error)), view)
            raise

    async def _amend(self, view: View, change: Callable[[UpgradeRecord], UpgradeRecord]) -> None:
        await self.wait_for_revision(await amend(self.store, _record(view).id, change))


def converter_of(engine: Engine) -> Converter:
    if not isinstance(engine, Converts):
        raise _unsupported()
    return engine.converter


def _unsupported() -> Rejected:
    return Rejected("this engine cannot be upgraded that way", hint="Cancel the job.")


def _record(view: View) -> UpgradeRecord:
    if view.store.upgrade is None:
        raise InvariantBroken("upgrade-has-a-record", "an upgrade was planned without its record")
    return view.store.upgrade
