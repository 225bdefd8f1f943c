"""Plan and carry out the promotion of the disaster-recovery site, for `primacy promote`.

The protocol is in `operations/membership/`. Without a majority it also needs the node on this
host to be stopped, which is why this module lies above it.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import msgspec

from primacy.clock import SystemClock
from primacy.cluster.control.requests import ControlContext, Report
from primacy.cluster.control.switchover_check import WouldLeaveBehind
from primacy.config import Config
from primacy.errors import PrimacyError
from primacy.local.shutdown import shut_down
from primacy.node.store.access import roster, singles_of, store_of
from primacy.operations.membership.promotion import (
    Promotion,
    check_handover,
    move_primary,
    plan_promotion,
    publish,
)
from primacy.operations.membership.recover import recover
from primacy.operations.membership.request import refresh_file
from primacy.textfile import read_text


@asynccontextmanager
async def _context(config: Config) -> AsyncIterator[ControlContext]:
    async with store_of(config) as store, singles_of(config) as singles:
        yield ControlContext(store, roster(config), SystemClock(), singles)


async def read_plan(config: Config, path: Path, *, force: bool) -> Promotion:
    """Work out what a promotion would do now. `path` is the configuration file.

    If its switchover would leave something behind, this raises, or with `force` lists the loss.
    """
    async with _context(config) as context:
        plan = await plan_promotion(config, read_text(path), context)
        try:
            await check_handover(context, plan)
        except WouldLeaveBehind as error:
            if not force:
                raise
            return msgspec.structs.replace(plan, loss=[each.what for each in error.obstacles])
        return plan


async def carry_out(
    config: Config, path: Path, plan: Promotion, timeout_s: float, report: Report, *, force: bool
) -> Promotion:
    """Return the plan, marked as done and with the node that became the primary."""
    node = plan.node
    if plan.method == "recover":
        await shut_down(config, node, path)
        # These nodes cannot become primary, so they need not be stopped.
        bystanders = set(config.members) - {node, *config.active_nodes}
        # The user has already confirmed the plan.
        await recover(path, node, lambda _: True, may_run=bystanders)
    else:
        async with _context(config) as context:
            after = await publish(config, read_text(path), context, plan)
            with suppress(PrimacyError):  # On an administrator's machine, no agent updates it.
                await refresh_file(context.store, config, path)
            node = await move_primary(after, context, plan, timeout_s, report, force=force)
    return msgspec.structs.replace(plan, node=node, is_done=True)
