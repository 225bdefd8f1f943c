"""Run one fault, or a pair of faults, and check the acknowledged writes afterwards."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import msgspec

from primacy.demo.faults.catalogue import Fault, Round, named
from primacy.demo.faults.context import FaultContext
from primacy.demo.ledger import Account, LedgerFile, Owner, settle
from primacy.errors import PrimacyError, Unavailable
from primacy.model import NodeId
from primacy.runtime.wait import wait_until

WRITING_WITHIN_S = 30.0
POLL_S = 0.05
SECOND_AFTER_MAX_S = 3.0
"""The longest delay between the two faults of a pair."""


class FaultResult(msgspec.Struct, frozen=True):
    fault: str
    outage_s: float
    acknowledged: int
    lost: int
    # Writes that a node acknowledged after it was replaced as primary.
    late: int
    primary: str
    healthy: bool
    # The seconds that each step of the failover took.
    steps: dict[str, float]


class Rounds:
    """Runs successive rounds of faults on the same cluster."""

    def __init__(self, context: FaultContext, ledger: Path) -> None:
        self._context = context
        self._ledger = LedgerFile(ledger)

    async def written(self, count: int) -> None:
        """Wait until the ledger has more than `count` writes."""
        await self._until(lambda: len(self._ledger.lines()) > count, "acknowledged writes")

    async def play(self, round_: Round) -> FaultResult:
        """Run one round and measure it. Raises `Unavailable` if the demo cannot continue."""
        context = self._context
        await context.wait_for_catch_up()
        old_primary = await context.wait_for_primary()
        context.narrate("demo", f"--- fault: {named(round_)} (the primary is {old_primary})")
        acknowledged_before = len(self._ledger.lines())
        epoch_before = context.epoch
        context.is_paired = len(round_) > 1
        context.begin()
        await self._inject(round_, old_primary)
        repaired_at_s = context.clock.wall_s()
        written_again_s = await self._written_after(repaired_at_s)
        healthy = await self._healed()
        account = await self._check_ledger(until_s=max(context.clock.wall_s(), written_again_s))
        is_replaced = context.epoch > epoch_before
        history = context.observer.history.get(context.epoch) if is_replaced else None
        result = FaultResult(
            fault=named(round_),
            outage_s=round(account.outage_s, 3),
            acknowledged=account.acknowledged - acknowledged_before,
            lost=account.lost,
            late=account.late_violations(answers_by_page=context.database.answers_by_page),
            primary=context.observer.primary or "",
            healthy=healthy,
            steps={
                **(history.steps_s if history else {}),
                "writable_after_repair": round(written_again_s - repaired_at_s, 3),
            },
        )
        context.narrate(
            "demo",
            f"writes paused for {account.outage_s:.2f} s; {account.lost} lost, {result.late} late",
        )
        return result

    async def _inject(self, round_: Round, primary: NodeId) -> None:
        if len(round_) == 1:
            await round_[0].run(self._context, primary)
            return
        first, second = round_
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._inject_paired(first, primary, after_s=0.0))
            after_s = self._context.rng.uniform(0.0, SECOND_AFTER_MAX_S)
            tasks.create_task(self._inject_paired(second, primary, after_s=after_s))

    async def _inject_paired(self, fault: Fault, primary: NodeId, *, after_s: float) -> None:
        """Run one fault of a pair, tolerating errors: the other may have removed its target."""
        await self._context.pause(after_s)
        target = self._context.observer.primary or primary
        self._context.narrate("demo", f"injecting {fault.name} (the primary is {target})")
        try:
            await fault.run(self._context, target)
        except PrimacyError as error:
            self._context.narrate("demo", f"{fault.name}: {error.what}")

    async def _written_after(self, wall_s: float) -> float:
        """Return when the first write sent through a router after `wall_s` was acknowledged."""
        acked_s: list[float] = []

        def is_written() -> bool:
            acked_s.extend(
                line.acked_s
                for line in self._ledger.lines()
                if line.sent_s > wall_s and line.endpoint == "rw"
            )
            return bool(acked_s)

        await self._until(is_written, "a write through the router after the repair")
        return min(acked_s)

    async def _healed(self) -> bool:
        try:
            await self._context.healed()
        except Unavailable as error:
            self._context.narrate("demo", error.what)
            return False
        return True

    async def _check_ledger(self, *, until_s: float) -> Account:
        """Compare the ledger with the primary's rows, and measure the outage."""
        context = self._context
        lines = self._ledger.lines().copy()  # Before reading the rows, so that all must be present.
        present = await asyncio.to_thread(context.database.rows, await context.wait_for_primary())
        owners = [Owner(at_s, node) for node, at_s in context.observer.primaries.values()]
        return settle(
            lines, present=present, owners=owners, from_s=context.began_wall_s, until_s=until_s
        )

    async def _until(self, holds: Callable[[], bool], what: str) -> None:
        if not await wait_until(
            holds, self._context.clock, within_s=WRITING_WITHIN_S, every_s=POLL_S
        ):
            raise Unavailable(
                f"timed out after {WRITING_WITHIN_S:.0f} s waiting for {what}",
                hint="See the timeline.",
            )
