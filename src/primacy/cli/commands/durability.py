"""`primacy durability`: show or change the durability policy of a running cluster."""

from dataclasses import asdict
from typing import Annotated, cast, get_args

import typer

from primacy.cli.access import AccessOptions
from primacy.cli.format import echo, echo_json
from primacy.cli.options import (
    ApiOption,
    ConfigOption,
    JsonOption,
    TokenFileOption,
)
from primacy.cli.progress import step_printer
from primacy.cluster.control import bodies, operations
from primacy.cluster.control.answers import PolicyAnswer, as_json
from primacy.cluster.control.durability import WITHIN_S, PolicyChange, policy_line
from primacy.cluster.policy import AcksWord
from primacy.errors import Rejected

app = typer.Typer(help="Show or change the durability policy of a running cluster.")

WithinOption = Annotated[
    float,
    typer.Option(
        "--timeout",
        "--within-s",
        min=0.0,
        help="Seconds for this command to wait until the policy takes effect. This is not a"
        " setting of the policy.",
    ),
]


@app.command(name="show")
def show_command(
    *,
    config: ConfigOption = None,
    api: ApiOption = None,
    token_file: TokenFileOption = None,
    is_json: JsonOption = False,
) -> None:
    """Show the current policy, its source, and how it differs from the configuration file."""
    answer = AccessOptions(config, api, token_file).run(operations.POLICY, bodies.EmptyQuery())
    _print_policy(answer, is_json=is_json)


@app.command(name="set")
def set_command(  # noqa: PLR0913 - one parameter per option.
    *,
    acks: Annotated[
        str | None, typer.Option(help="Replicas that must hold a write: a number, quorum or all.")
    ] = None,
    ack_on: Annotated[
        str | None,
        typer.Option(
            "--ack-on",
            help="When a replica acknowledges: received (on its disk) or applied (visible to its"
            " readers).",
        ),
    ] = None,
    on_timeout: Annotated[
        str | None,
        typer.Option(
            "--on-timeout", help="What to do when replicas do not acknowledge: block or degrade."
        ),
    ] = None,
    timeout_s: Annotated[
        float | None,
        typer.Option(
            "--timeout-s",
            help="Seconds to wait for replicas before switching to asynchronous replication (with"
            " --on-timeout degrade).",
        ),
    ] = None,
    degrade_failover: Annotated[
        str | None,
        typer.Option(
            "--degrade-failover",
            help="Whether a degraded cluster may fail over and lose writes: refuse or lossy.",
        ),
    ] = None,
    within_s: WithinOption = WITHIN_S,
    config: ConfigOption = None,
    api: ApiOption = None,
    token_file: TokenFileOption = None,
    is_json: JsonOption = False,
) -> None:
    """Change the policy and wait for it to take effect.

    Omitted settings keep their values. The policy overrides the configuration file on every node
    until `primacy durability reset`.
    """
    requested = PolicyChange(
        acks=None if acks is None else requested_acks(acks),
        ack_on=ack_on,
        on_timeout=on_timeout,
        timeout_s=timeout_s,
        degrade_failover=degrade_failover,
    )
    if requested == PolicyChange():
        raise Rejected("nothing to set", hint="Name at least one of --acks, --on-timeout, ...")
    body = bodies.DurabilityBody(**asdict(requested), within_s=within_s)
    access = AccessOptions(config, api, token_file)
    answer = access.run(operations.SET_POLICY, body, step_printer(is_json=is_json))
    _print_policy(answer, is_json=is_json)


@app.command(name="reset")
def reset_command(
    *,
    within_s: WithinOption = WITHIN_S,
    config: ConfigOption = None,
    api: ApiOption = None,
    token_file: TokenFileOption = None,
    is_json: JsonOption = False,
) -> None:
    """Restore the policy from the configuration file and wait for it to take effect."""
    body = bodies.DurabilityResetBody(within_s=within_s)
    access = AccessOptions(config, api, token_file)
    answer = access.run(operations.RESET_POLICY, body, step_printer(is_json=is_json))
    _print_policy(answer, is_json=is_json)


def requested_acks(text: str) -> int | AcksWord:
    """Parse `--acks`. Raises `Rejected` unless it is a number, `quorum` or `all`."""
    for word in get_args(AcksWord):
        if text == word:
            return cast(AcksWord, word)  # The result of `get_args` is untyped.
    if not text.isdecimal():
        raise Rejected(f"acks = {text!r}", hint="Use a number from 0, quorum, or all.")
    return int(text)


def _print_policy(answer: PolicyAnswer, *, is_json: bool) -> None:
    if is_json:
        echo_json(as_json(answer))
        return
    echo(policy_line(answer))
    for line in answer.differs_from_configuration:
        echo(f"  {line}")
