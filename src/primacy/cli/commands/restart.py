"""`primacy restart`: restart one node, or all nodes one at a time."""

from typing import Annotated

import typer

from primacy.cli.access import AccessOptions
from primacy.cli.force_option import ForceOption
from primacy.cli.format import echo, echo_json
from primacy.cli.options import (
    ApiOption,
    ConfigOption,
    JsonOption,
    StepTimeoutOption,
    TokenFileOption,
    loaded,
)
from primacy.cli.progress import step_printer
from primacy.cluster.control import bodies, operations, tasks
from primacy.cluster.control.answers import as_json
from primacy.cluster.control.rolling_restart import Progress
from primacy.errors import PrimacyError, Rejected
from primacy.local.forwarder import replace_outdated


def restart(  # noqa: PLR0913 - one parameter per option.
    *,
    is_rolling: Annotated[
        bool, typer.Option("--rolling", help="Restart all nodes in turn, the primary last.")
    ] = False,
    node: Annotated[
        str | None, typer.Option("--node", "-n", help="Restart only this node.")
    ] = None,
    databases: Annotated[
        bool, typer.Option("--databases", help="Restart database servers.")
    ] = False,
    agents: Annotated[
        bool, typer.Option("--agents", help="Restart agents, using the installed version.")
    ] = False,
    force: ForceOption = False,
    timeout_s: StepTimeoutOption = tasks.RESTART_WITHIN_S,
    config: ConfigOption = None,
    api: ApiOption = None,
    token_file: TokenFileOption = None,
    is_json: JsonOption = False,
) -> None:
    """Restart database servers, agents, or both, without an outage.

    With --rolling, each node must be healthy and back in the sync set before the next restarts. The
    primary goes last, after a switchover. The first failure stops the procedure. The agent named by
    --api cannot restart itself.
    """
    if is_rolling == (node is not None):
        raise Rejected(
            "exactly one of --rolling and --node is required",
            hint="Use --rolling for all nodes, or --node for one.",
        )
    body = bodies.RestartBody(
        node=node, databases=databases, agents=agents, timeout_s=timeout_s, force=force
    )
    access = AccessOptions(config, api, token_file)
    progress = Progress()
    try:
        answer = access.run(operations.RESTART, body, step_printer(is_json=is_json), progress)
    except PrimacyError as error:
        if is_json:
            echo_json(as_json(progress.answer(is_done=False, detail=str(error))))
        raise
    if agents and api is None:
        replace_outdated(loaded(config))  # A local cluster's forwarder needs the new release too.
    if is_json:
        echo_json(as_json(answer))
    else:
        echo(f"done: {', '.join(each.node for each in answer.restarted)}")
