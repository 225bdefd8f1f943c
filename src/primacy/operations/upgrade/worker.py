"""An agent's work for upgrades outside its planner: orders, versions and working files.

Whatever takes long runs in the engine's own programs or in a thread.
"""

import asyncio
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from primacy.cluster.divergence import diverged_record
from primacy.cluster.transactions import diverged_txn
from primacy.cluster.upgrade_actions import converter_of
from primacy.coordination.api import Store
from primacy.coordination.recipes.operations import next_change
from primacy.coordination.records import read
from primacy.engines.api import Engine
from primacy.engines.upgrading import Assessment, Converts, Upgrader, Upgrades
from primacy.errors import PrimacyError
from primacy.node import orders
from primacy.node.components import Components
from primacy.node.start_watch import start_problems
from primacy.operations.upgrade.orders import Order
from primacy.replication.records import decoded
from primacy.replication.upgrade import ORDERS_PREFIX, UPGRADE_KEY, UpgradeRecord
from primacy.telemetry import Event

LOOK_EVERY_S = 5.0
RETRY_S = 1.0


async def serve_upgrades(parts: Components, store: Store, engine: Engine) -> None:
    """Run until cancelled. SQLite is part of primacy itself, and has nothing to do here."""
    if isinstance(engine, Upgrades):
        await _Worker(parts, store, engine, engine.upgrader).run()


class _Worker:
    def __init__(self, parts: Components, store: Store, engine: Engine, upgrader: Upgrader) -> None:
        self._parts = parts
        self._store = store
        self._engine = engine
        self._upgrader = upgrader
        self._progress = ""
        self._registered_bin_dirs: tuple[str, ...] = ()
        self._last_refusal = ""

    async def run(self) -> None:
        while True:
            try:
                with suppress(PrimacyError):  # The engine reports programs that are missing.
                    await self._upgrader.refresh()
                open_orders = await self._store.range(ORDERS_PREFIX, is_prefix=True)
                for order in (decoded(Order, item.value) for item in open_orders.items):
                    if order.node == self._parts.node and order.answer is None:
                        await self._serve(order)
                await self._follow_record()
                with suppress(TimeoutError):
                    async with asyncio.timeout(LOOK_EVERY_S):
                        await next_change(self._store, ORDERS_PREFIX, open_orders.revision)
            except PrimacyError, OSError, msgspec.DecodeError:
                await self._parts.clock.sleep(RETRY_S)

    async def _follow_record(self) -> None:
        """Remove leftovers, and let a node that missed an upgrade find the cluster's programs."""
        record, _ = await read(self._store, UPGRADE_KEY, UpgradeRecord)
        is_active = record is not None and record.phase != "ended"
        if isinstance(self._engine, Converts):
            # Delete the working files of every upgrade but the active one.
            await self._engine.converter.discard(record.id if record and is_active else "")
        if record is None or (bin_dirs := record.bin_dirs) == self._registered_bin_dirs:
            return
        try:
            # The last directory is that of the newest upgrade.
            for bin_dir in bin_dirs[:-1]:
                with suppress(PrimacyError):  # The programs of earlier versions may be gone.
                    await self._upgrader.register(bin_dir)
            await self._upgrader.register(bin_dirs[-1])
            self._registered_bin_dirs = bin_dirs
        except PrimacyError as error:
            if error.what != self._last_refusal:
                self._last_refusal = error.what
                self._parts.events(Event("upgrade-programs-refused", {"reason": error.what}))

    async def _serve(self, order: Order) -> None:
        async def answered() -> Order:
            return replace(order, answer=await self._answer(order))

        self._progress = "starting"
        await orders.serve(
            self._store,
            self._parts.clock,
            answered(),
            in_progress=lambda: replace(order, progress=self._progress),
            failed=lambda error: replace(order, answer=Assessment(blockers=[str(error)])),
        )

    async def _answer(self, order: Order) -> Assessment:
        try:
            return await self._work(order)
        except (PrimacyError, OSError) as error:
            return Assessment(blockers=[str(error)])
        except Exception as error:  # noqa: BLE001 - or it would stop the agent.
            return Assessment(blockers=[f"{error!r}. This is a bug in primacy."])

    async def _work(self, order: Order) -> Assessment:
        """Carry out the order with the engine's upgrader or converter, and return the result."""
        match order.kind:
            case "check":
                self._progress = "running the checks"
                return await self._upgrader.assess(order.bin_dir, self._report)
            case "check-update":
                self._progress = "running the checks"
                if problems := await start_problems(self._parts):
                    return Assessment(blockers=[f"{each.message}." for each in problems])
                return await self._upgrader.assess(order.bin_dir, self._report)
            case "prepare":
                self._progress = "writing a checkpoint"
                await converter_of(self._engine).prepare(order.attempt, order.bin_dir)
                return Assessment()
            case "check-previous":
                self._progress = "checking the old version's data"
                await converter_of(self._engine).check_previous(order.attempt)
                return Assessment()
            case "analyze":
                return Assessment(warnings=await converter_of(self._engine).analyze(self._report))
            case "save-log":
                self._progress = "saving the log"
                saved_log = await converter_of(self._engine).save_log(order.attempt)
                record = diverged_record(self._parts.node, saved_log, self._parts.clock.wall_s())
                await self._store.txn(diverged_txn(replace(record, ended="rolled back")))
                caveat = "" if saved_log.is_certain else ", as far as the server still had it,"
                note = (
                    f"the log of {record.count} discarded transaction(s){caveat} is saved in"
                    f" {saved_log.path}. See `primacy diverged list`."
                )
                return Assessment(warnings=[note])

    def _report(self, message: str) -> None:
        self._progress = message
