"""`primacy stop`: stop all processes of a node on this host."""

from typing import Annotated

import typer

from primacy.cli.format import complain, echo, echo_json
from primacy.cli.options import ConfigOption, JsonOption, loaded, run_to_end
from primacy.cluster.control.requests import SWITCHOVER_WITHIN_S
from primacy.config import path_of
from primacy.errors import Rejected
from primacy.local.processes import node_processes
from primacy.local.shutdown import hand_over, is_needed_for_majority, shut_down


def stop(
    *,
    node: Annotated[
        str | None,
        typer.Option("--node", "-n", help="Node to stop. Needed only if several run on this host."),
    ] = None,
    force: Annotated[
        bool,
        typer.Option(
            "--force", help="Stop the node even if that loses data or a switchover fails."
        ),
    ] = False,
    timeout_s: Annotated[
        float, typer.Option("--timeout", min=1, max=3600, help="Seconds to wait for a switchover.")
    ] = SWITCHOVER_WITHIN_S,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Stop a node on this host, switching over first if it is the primary.

    This stops the agent, the router and the database, and their systemd units if there are any.
    """
    found = loaded(config)
    path = path_of(config).absolute()
    names = found.members if node is None else [node]
    running = [name for name in names if node_processes(found.state_dir(name), name, path)]
    if len(running) > 1:
        raise Rejected(
            f"several nodes run on this host: {', '.join(running)}",
            hint="Choose one with --node, or stop a whole local cluster with `primacy down`.",
        )
    successor = None
    for name in running:
        if run_to_end(is_needed_for_majority(found, name)):
            complain(f"warning: without {name} the store has no majority, so writes stop")
        successor = run_to_end(
            hand_over(found, name, timeout_s=timeout_s, force=force, note=complain)
        )
        run_to_end(shut_down(found, name, path))
    if as_json:
        echo_json({"stopped": list(running), "new_primary": successor})
    elif running:
        echo(f"Stopped {running[0]}." + (f" The primary is now {successor}." if successor else ""))
    else:
        echo(f"{'No node is' if node is None else f'Node {node} is not'} running on this host.")
