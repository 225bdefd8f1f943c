"""`primacy cron`: start a command once per tick of a schedule, on one of several hosts.

A *tick* is a time at which the schedule is due. The host that first claims it in the store runs the
command, and gets a fencing token for it.
"""

import asyncio
import signal
from collections.abc import Callable
from contextlib import aclosing
from datetime import UTC, datetime
from functools import partial
from typing import Annotated

import typer

from primacy.cli.child import GRACE_S, TOKEN_VARIABLE, Command, announce, check_program
from primacy.cli.command_line import RunsCommand
from primacy.cli.commands.lock import CommandArgument, GraceOption
from primacy.cli.options import ConfigOption, JsonOption
from primacy.cli.signals import run_until_terminated
from primacy.cli.store_option import OpeningStore, StoreOption, chosen_store
from primacy.clock import SystemClock
from primacy.coordination.recipes.cron import Schedule, Tick, claimed_ticks
from primacy.engines.guard.command import Leftovers

COMMAND_CLASS = RunsCommand

RUNNING_MAX = 32


def cron(  # noqa: PLR0913 - one parameter per option.
    *,
    schedule: Annotated[str, typer.Argument(help="A cron expression, @daily or '@every 30s'.")],
    name: Annotated[str, typer.Argument(help="The job's name, the same on all hosts.")],
    command: CommandArgument,
    timezone: Annotated[str, typer.Option(help="Time zone of the schedule.")] = "UTC",
    grace_s: GraceOption = None,
    store: StoreOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Start COMMAND once per tick, on one of the hosts that run this.

    The command gets PRIMACY_TICK and PRIMACY_TOKEN. Failed and missed ticks are not repeated.
    """
    parsed = Schedule(schedule, timezone)
    check_program(command)
    grace_s = GRACE_S if grace_s is None else grace_s
    new_command = partial(Command, command, grace_s=grace_s, leftovers=Leftovers.AWAIT)
    work = _run_ticks(chosen_store(store, config), name, parsed, new_command, as_json=as_json)
    raise typer.Exit(run_until_terminated(work))


async def _run_ticks(
    opening: OpeningStore,
    name: str,
    schedule: Schedule,
    new_command: Callable[[], Command],
    *,
    as_json: bool,
) -> int:
    def report(detail: object, **fields: str | int) -> None:
        if as_json:
            announce({"job": name, "detail": str(detail), **fields})
        else:
            announce(", ".join([f"{name}: {detail}", *(f"{k} {v}" for k, v in fields.items())]))

    async def run(tick: Tick) -> None:
        time = tick.time.isoformat()
        try:
            report("started", tick=time, token=tick.token)
            code = await new_command().run({"PRIMACY_TICK": time, TOKEN_VARIABLE: str(tick.token)})
            # The code is None if the command had to be stopped.
            report("finished", tick=time, exit_code=128 + signal.SIGTERM if code is None else code)
        finally:
            slots.release()

    slots = asyncio.Semaphore(RUNNING_MAX)
    async with (
        opening as store,
        asyncio.TaskGroup() as tasks,
        aclosing(claimed_ticks(store, name, schedule, on_error=report)) as ticks,
    ):
        first = datetime.fromtimestamp(schedule.after(SystemClock().wall_s()), UTC)
        report("waiting", tick=first.isoformat())
        while True:
            await slots.acquire()  # A host with no free slot leaves the ticks to the others.
            tasks.create_task(run(await anext(ticks)))
