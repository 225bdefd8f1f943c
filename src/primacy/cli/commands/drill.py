"""`primacy drill`: fail the primary on purpose and record the outage and the loss."""

import sys
from typing import Annotated

import msgspec
import typer

from primacy.cli.current_nodes import current_config
from primacy.cli.force_option import ForceOption
from primacy.cli.format import complain, console, echo, echo_json, table
from primacy.cli.options import ConfigOption, JsonOption, run_to_end
from primacy.clock import SystemClock
from primacy.cluster.control.display import when
from primacy.cluster.control.requests import ControlContext
from primacy.cluster.diagnostics import Drill, DrillFault, read_drills
from primacy.config import Config
from primacy.errors import Rejected
from primacy.health.drill.probe import Probe
from primacy.health.drill.run import DrillRun, check_ready
from primacy.local.engines import local_engine
from primacy.local.setup import is_local
from primacy.node.adapter import adapter_for
from primacy.node.store.access import roster, singles_of, store_of

EFFECTS = {
    "host": "kills the primary's database and stops its agent until the lease has expired",
    "crash": "kills the primary's database",
    "switchover": "moves the primary role",
}


def drill(  # noqa: PLR0913 - one parameter per option.
    *,
    fault: Annotated[
        DrillFault,
        typer.Option(help="Simulate a dead host, crash the database, or only switch over."),
    ] = "host",
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    force: ForceOption = False,
    url: Annotated[
        str,
        typer.Option(
            envvar="PRIMACY_DRILL_URL",
            help="Read-write URL for the test writes, with a user who may create a table.",
        ),
    ] = "",
    no_writes: Annotated[
        bool, typer.Option("--no-writes", help="Measure without a test table.")
    ] = False,
    is_list: Annotated[bool, typer.Option("--list", help="Only show earlier drills.")] = False,
    timeout_s: Annotated[
        float, typer.Option("--timeout", min=1, max=86_400, help="Seconds to wait for recovery.")
    ] = 300,
    config: ConfigOption = None,
    is_json: JsonOption = False,
) -> None:
    """Cause a real failover, and record the measured outage and loss.

    Exits with 1 if the cluster does not recover or misses its objectives.
    """
    cluster = current_config(config)
    if is_list:
        _list(run_to_end(_recorded(cluster)), is_json=is_json)
        return
    effect = f"This drill {EFFECTS[fault]}, which interrupts all clients of {cluster.cluster.name}"
    if fault != "switchover":
        effect += " and, if replication is asynchronous, can lose their latest writes"
    if not yes and not (sys.stdin.isatty() and typer.confirm(f"{effect}. Continue?", err=True)):
        raise Rejected("the drill was not confirmed", hint=f"{effect}. Confirm with --yes.")
    result = run_to_end(_run(cluster, fault, None if no_writes else url, timeout_s, force=force))
    if is_json:
        echo_json({"ok": not result.problems, **msgspec.to_builtins(result)})
    else:
        _list([result], is_json=False)
        if result.diverged:
            echo("`primacy diverged list` shows the diverged transactions.")
    raise typer.Exit(1 if result.problems else 0)


async def _run(
    config: Config, fault: DrillFault, url: str | None, timeout_s: float, *, force: bool
) -> Drill:
    """Run the drill. An empty `url` stands for the default, and None for no test writes."""
    async with store_of(config) as store, singles_of(config) as singles:
        context = ControlContext(store, roster(config), SystemClock(), singles)
        primary = await check_ready(config, context, fault, force=force)
        url = _default_url(config) if url == "" else url
        probe = Probe(url) if url else None
        return await DrillRun(context, primary, fault, probe, complain, force=force).run(timeout_s)


def _default_url(config: Config) -> str | None:
    if config.engine.is_builtin:
        return adapter_for(config).url(config, user="", is_read=False)
    if is_local(config.directory):
        return local_engine(config.cluster.engine).url(config, is_read=False)
    complain("note: without --url there are no test writes; only diverged transactions are counted")
    return None


async def _recorded(config: Config) -> list[Drill]:
    async with store_of(config) as store:
        return await read_drills(store)


def _list(drills: list[Drill], *, is_json: bool) -> None:
    if is_json:
        echo_json({"drills": msgspec.to_builtins(drills)})
    elif drills:
        rows = [[when(each.at_s), *each.cells()] for each in drills]
        console().print(table(("time (UTC)", *Drill.COLUMNS), rows))
    else:
        echo("No drill has been run.")
