"""`primacy reinit`: replace one node's data with a new copy."""

from typing import Annotated

import typer

from primacy.cli.access import AccessOptions
from primacy.cli.commands.requests import print_done
from primacy.cli.options import (
    ApiOption,
    ConfigOption,
    JsonOption,
    TokenFileOption,
)
from primacy.cli.progress import step_printer
from primacy.cluster.control import bodies, operations, tasks


def reinit(  # noqa: PLR0913 - one parameter per option.
    *,
    node: Annotated[str, typer.Argument(help="The replica whose data is replaced.")],
    yes: Annotated[
        bool, typer.Option("--yes", help="Confirm that the node's data may be replaced.")
    ] = False,
    timeout_s: Annotated[
        float, typer.Option("--timeout", help="Seconds to wait for completion.")
    ] = tasks.REINIT_WITHIN_S,
    config: ConfigOption = None,
    api: ApiOption = None,
    token_file: TokenFileOption = None,
    is_json: JsonOption = False,
) -> None:
    """Replace a replica's data with a new copy from the primary.

    The node leaves the sync set first. Its old data is kept until the copy is healthy. In a dispute
    you can also name the primary, which then hands over first.
    """
    body = bodies.ReinitBody(node=node, give_up_data=yes, timeout_s=timeout_s)
    access = AccessOptions(config, api, token_file)
    answer = access.run(operations.REINIT, body, step_printer(is_json=is_json))
    print_done(answer, is_json=is_json)
