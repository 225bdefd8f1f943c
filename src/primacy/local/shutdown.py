"""Take a node on this host out of service: hand over the primary role, then stop its processes."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from primacy.clock import SystemClock
from primacy.cluster.control import requests
from primacy.cluster.control.status_reader import read_statuses
from primacy.cluster.control.switchover_check import FORCE, WouldLeaveBehind, check_switchover
from primacy.cluster.left_behind import has_unlogged_data
from primacy.cluster.surveyor import ask_for_survey
from primacy.config import Config
from primacy.errors import Conflict, OutcomeUnknown, PrimacyError, Rejected, Unavailable
from primacy.local.processes import node_parts, stop_node
from primacy.local.programs import run
from primacy.local.readiness import read_view
from primacy.local.stop_record import record_stop
from primacy.node.store.access import roster, singles_of, store_of
from primacy.runtime.tasks import watched

SYSTEMD_WITHIN_S = 90.0
PRIMARY_WITHIN_S = 5.0
"""A store that takes longer to name the primary has no majority."""
POLL_S = 0.25
MISSES_MAX = 2
"""One late answer of a busy node does not end a switchover."""


async def hand_over(
    config: Config, node: str, *, timeout_s: float, force: bool, note: Callable[[str], None]
) -> str | None:
    """Switch over if `node` is the primary, and return the new primary.

    A failed switchover raises `Conflict`, unless `force` is set. So does a loss of unlogged data.
    """
    if await _stays_primary(config, node, force=force):
        note(f"{node} stays the primary, so that it keeps its unlogged tables")
        await record_stop(config)
        return None
    if all(name == node or config.node(name).never_promote for name in config.data_nodes):
        return None
    switchover = _switch_over(config, node, timeout_s=timeout_s, force=force, note=note)
    if not force or config.store.url:
        return await switchover
    successor = None

    async def switch_over() -> None:
        nonlocal successor
        successor = await switchover

    if not await watched(switch_over(), _until_no_successor(config, node)):
        note("too few other nodes are running for a switchover")
    return successor


async def leave_local_cluster(
    config: Config, node: str, *, force: bool, note: Callable[[str], None]
) -> None:
    """Hand over if possible. Without `force`, raise if that would leave something behind."""
    if not force and not await _stays_primary(config, node, force=False):
        with suppress(Rejected, Unavailable, OutcomeUnknown, TimeoutError):
            async with asyncio.timeout(PRIMARY_WITHIN_S) as limit, store_of(config) as store:
                primary = (await read_view(store, SystemClock())).primary
                limit.reschedule(None)
                if primary is not None and primary.node == node:
                    await check_switchover(store, roster(config), SystemClock())
    await hand_over(config, node, timeout_s=requests.SWITCHOVER_WITHIN_S, force=True, note=note)


async def _stays_primary(config: Config, node: str, *, force: bool) -> bool:
    """Whether `node` has unlogged data, and the store needs it, so that a successor could not run.

    If the store needs `node` and another node has such data, that would be killed when its lease
    ends, and lose the data. This raises `Conflict` then, unless `force` is set.
    """
    if not roster(config).has_surveys or not await is_needed_for_majority(config, node):
        return False
    keeper = None
    with suppress(PrimacyError, TimeoutError):
        async with asyncio.timeout(PRIMARY_WITHIN_S) as limit, store_of(config) as store:
            view = await read_view(store, SystemClock())
            limit.reschedule(None)
            if view.primary is not None and (status := view.nodes.get(view.primary.node)):
                surveyed = await ask_for_survey(store, status.node, SystemClock())
                if has_unlogged_data(status.local_objects if surveyed is None else surveyed):
                    keeper = status.node
    if keeper not in (None, node) and not force:
        raise Conflict(
            f"without {node} the store has no majority, so the primary {keeper} would be killed and"
            " lose the contents of its unlogged tables",
            hint=f"Stop {keeper} first, or start another node. {FORCE}",
        )
    return keeper == node


async def _until_no_successor(config: Config, node: str) -> None:
    """Return once no candidate or no majority answers, as when all nodes stop."""
    candidates = {*config.candidates} - {node}
    voters = {*config.voters}
    clock, misses = SystemClock(), 0
    async with singles_of(config) as singles:
        while misses < MISSES_MAX:
            await clock.sleep(POLL_S)
            with suppress(Rejected):  # The switchover reports this.
                running = (await read_statuses(singles)).keys()
                can_switch_over = running & candidates and 2 * len(running & voters) > len(voters)
                misses = 0 if can_switch_over else misses + 1


async def _switch_over(
    config: Config, node: str, *, timeout_s: float, force: bool, note: Callable[[str], None]
) -> str | None:
    """Return the new primary, or None if `node` is not the primary or the store is unreachable.

    With `force`, any other failure is only noted too.
    """
    clock = SystemClock()
    async with store_of(config) as store:
        try:
            primary = (await read_view(store, clock)).primary
        except Rejected as error:
            if not force:
                hint = f"{error.hint} With --force, {node} is stopped without a switchover."
                raise Rejected(error.what, hint=hint) from error
            note(f"no switchover is possible: {error.what}")
            return None
        except Unavailable, OutcomeUnknown:
            note("the store is unreachable, so no switchover is possible")
            return None
        if primary is None or primary.node != node:
            return None
        note(f"{node} is the primary; switching over first")
        try:
            context = requests.ControlContext(store, roster(config), clock)
            outcome = await requests.switchover(context, to=None, timeout_s=timeout_s, force=force)
            note(outcome.detail)
            primary = (await read_view(store, clock)).primary
        except PrimacyError as error:
            if isinstance(error, WouldLeaveBehind):
                raise
            if not force:
                raise Conflict(
                    f"{node} was not stopped because the switchover failed: {error.what}",
                    hint="Check `primacy status`, or use --force to stop the node anyway.",
                ) from error
            note(f"stopping although the switchover failed: {error.what}")
            return None
        return primary.node if primary else None


async def is_needed_for_majority(config: Config, node: str) -> bool:
    """Whether the embedded store has a majority now, and would have none without `node`."""
    if config.store.url or len(config.voters) < 2:
        return False
    with suppress(Rejected):
        async with singles_of(config) as singles:
            running = (await read_statuses(singles)).keys() & set(config.voters)
        return node in running and len(running) == len(config.voters) // 2 + 1
    return False


async def shut_down(config: Config, node: str, config_path: Path) -> None:
    """Stop all processes of the node, through systemd if it would otherwise restart them."""
    if units := _systemd_units(config, node):
        await asyncio.to_thread(run, ["systemctl", "stop", *units], within_s=SYSTEMD_WITHIN_S)
    await stop_node(config.state_dir(node), node, config_path, SystemClock())


def _systemd_units(config: Config, node: str) -> list[str]:
    """Return the node's units if one of its processes runs in them."""
    units = [f"primacy-{config.cluster.name}-{node}{suffix}.service" for suffix in ("", "-guard")]
    for process in node_parts(config.state_dir(node), node).values():
        with suppress(OSError):
            groups = Path(f"/proc/{process.pid}/cgroup").read_text()
            if any(f"/{unit}" in groups for unit in units):
                return units
    return []
