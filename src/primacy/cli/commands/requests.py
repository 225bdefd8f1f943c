"""The `switchover`, `failover`, `pause` and `resume` commands."""

from typing import Annotated

import typer

from primacy.cli.access import AccessOptions
from primacy.cli.commands.sessions import check_switchover
from primacy.cli.force_option import ForceOption
from primacy.cli.format import echo, echo_json
from primacy.cli.options import (
    ApiOption,
    ConfigOption,
    JsonOption,
    TokenFileOption,
)
from primacy.cli.progress import step_printer
from primacy.cluster.control import bodies, operations
from primacy.cluster.control.answers import DoneAnswer, as_json
from primacy.cluster.control.requests import (
    FAILOVER_WITHIN_S,
    SWITCHOVER_WITHIN_S,
)

TimeoutOption = Annotated[
    float, typer.Option("--timeout", min=0, help="Seconds to wait for completion.")
]


def switchover(  # noqa: PLR0913 - one parameter per option.
    *,
    to: Annotated[
        str | None, typer.Option(help="The node to promote. Defaults to the best replica.")
    ] = None,
    is_check: Annotated[
        bool,
        typer.Option("--check", help="Change nothing; show what would end or be left behind."),
    ] = False,
    force: ForceOption = False,
    timeout_s: TimeoutOption = SWITCHOVER_WITHIN_S,
    config: ConfigOption = None,
    api: ApiOption = None,
    token_file: TokenFileOption = None,
    is_json: JsonOption = False,
) -> None:
    """Move the primary role to another node without losing writes."""
    body = bodies.SwitchoverBody(to=to, timeout_s=timeout_s, force=force)
    access = AccessOptions(config, api, token_file)
    if is_check:
        check_switchover(access, to, is_json=is_json)
        return
    answer = access.run(operations.SWITCHOVER, body, step_printer(is_json=is_json))
    print_done(answer, is_json=is_json)


def failover(  # noqa: PLR0913 - one parameter per option.
    *,
    nodes: Annotated[list[str], typer.Argument(help="Nodes whose data is permanently lost.")],
    accept_loss: Annotated[
        bool,
        typer.Option(
            "--accept-loss", help="Confirm that writes held only by these nodes may be lost."
        ),
    ] = False,
    timeout_s: TimeoutOption = FAILOVER_WITHIN_S,
    config: ConfigOption = None,
    api: ApiOption = None,
    token_file: TokenFileOption = None,
    is_json: JsonOption = False,
) -> None:
    """Promote a replica even though acknowledged writes may exist only on the lost NODES.

    The cluster still waits for the old primary's lease to expire, and records the accepted loss.
    """
    body = bodies.FailoverBody(nodes=nodes, accept_loss=accept_loss, timeout_s=timeout_s)
    access = AccessOptions(config, api, token_file)
    answer = access.run(operations.FAILOVER, body, step_printer(is_json=is_json))
    print_done(answer, is_json=is_json)


def pause(
    *,
    reason: Annotated[str, typer.Option(help="A note to show in `primacy status`.")] = "",
    config: ConfigOption = None,
    api: ApiOption = None,
    token_file: TokenFileOption = None,
    is_json: JsonOption = False,
) -> None:
    """Suspend automatic failovers and rejoins until `resume`. Fencing stays active."""
    access = AccessOptions(config, api, token_file)
    answer = access.run(operations.PAUSE, bodies.PauseBody(reason=reason))
    print_done(answer, prefix="", is_json=is_json)


def resume(
    *,
    config: ConfigOption = None,
    api: ApiOption = None,
    token_file: TokenFileOption = None,
    is_json: JsonOption = False,
) -> None:
    """Resume automatic failovers and rejoins."""
    answer = AccessOptions(config, api, token_file).run(operations.RESUME, bodies.ResumeBody())
    print_done(answer, prefix="", is_json=is_json)


def print_done(answer: DoneAnswer, *, prefix: str = "done: ", is_json: bool) -> None:
    if is_json:
        echo_json(as_json(answer))
    else:
        echo(prefix + answer.detail)
