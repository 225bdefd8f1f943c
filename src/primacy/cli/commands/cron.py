"""`primacy cron`: start a command once per tick of a schedule, on one of several hosts."""

import asyncio
from contextlib import aclosing
from datetime import UTC, datetime
from typing import Annotated

import typer

from primacy.cli import child
from primacy.cli.commands.lock import CommandArgument, check_program, run_until_terminated
from primacy.cli.format import complain, complain_json
from primacy.cli.options import ConfigOption, JsonOption
from primacy.cli.store_option import OpeningStore, StoreOption, chosen_store
from primacy.clock import SystemClock
from primacy.coordination.recipes.cron import Schedule, Tick, claimed_ticks

RUNNING_MAX = 32
STOP_WITHIN_S = 5.0


def cron(  # noqa: PLR0913 - one parameter per option.
    *,
    schedule: Annotated[str, typer.Argument(help="A cron expression, @daily or '@every 30s'.")],
    name: Annotated[str, typer.Argument(help="The job's name, the same on all hosts.")],
    command: CommandArgument,
    timezone: Annotated[str, typer.Option(help="Time zone of the schedule.")] = "UTC",
    store: StoreOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Start COMMAND once per tick, on one of the hosts that run this.

    The command gets PRIMACY_TICK and PRIMACY_TOKEN. Failed and missed ticks are not repeated.
    """
    parsed = Schedule(schedule, timezone)
    check_program(command)
    work = _run_ticks(chosen_store(store, config), name, parsed, command, as_json=as_json)
    raise typer.Exit(run_until_terminated(work))


async def _run_ticks(
    opening: OpeningStore, name: str, schedule: Schedule, command: list[str], *, as_json: bool
) -> int:
    def report(detail: object, **fields: str | int) -> None:
        if as_json:
            complain_json({"job": name, "detail": str(detail), **fields})
        else:
            complain(", ".join([f"{name}: {detail}", *(f"{k} {v}" for k, v in fields.items())]))

    async def run(tick: Tick) -> None:
        time = tick.time.isoformat()
        process = await child.start([f"PRIMACY_TICK={time}", *command], tick.token)
        try:
            report("started", tick=time, token=tick.token)
            report("finished", tick=time, exit_code=child.exit_code(await process.wait()))
        finally:
            await child.stop(process, within_s=STOP_WITHIN_S)
            slots.release()

    child.cancel_on_sigterm()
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
