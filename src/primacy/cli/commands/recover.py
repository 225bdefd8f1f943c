"""`primacy recover`: rebuild a cluster from one node after the majority is lost for good."""

import sys
from typing import Annotated

import msgspec
import typer

from primacy.cli.format import complain, echo, echo_json
from primacy.cli.options import ConfigOption, JsonOption, run_to_end
from primacy.config import path_of
from primacy.errors import Rejected
from primacy.model import NodeId
from primacy.operations.membership import recover as recovery


def recover(
    *,
    node: Annotated[str, typer.Option("--node", "-n", help="The surviving node, on this host.")],
    yes: Annotated[
        bool, typer.Option("--yes", help="Confirm that all other nodes are stopped for good.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what may be lost.")] = False,
    config: ConfigOption = None,
    is_json: JsonOption = False,
) -> None:
    """Rebuild the cluster from one stopped node when the majority is lost for good.

    Acknowledged writes may be lost. The result is a cluster of one node with a new cluster id.
    """
    show = complain if is_json else echo

    def confirm(plan: recovery.Recovery) -> bool:
        show(f"Node {node} becomes a cluster of one, and writes are no longer replicated.")
        show(f"Epochs advance by {plan.epoch_gap:,} and store revisions by {plan.revision_gap:,}.")
        show("What may be lost:\n" + "\n".join(f"  {line}" for line in plan.may_lose))
        if dry_run or yes:
            return not dry_run
        others = ", ".join(plan.dropped_nodes) or "all other nodes"
        if sys.stdin.isatty() and typer.confirm(f"Are {others} stopped for good?", err=True):
            return True
        raise Rejected(
            "nothing was changed",
            hint=f"Make sure that {others} are stopped and cannot restart, then pass --yes.",
        )

    result = run_to_end(recovery.recover(path_of(config), NodeId(node), confirm))
    if is_json:
        echo_json(msgspec.to_builtins(result))
    elif result.is_done:
        echo(f"Recovered with cluster id {result.cluster_id}. Start {node}, then add nodes:")
        echo("  primacy node add NAME=HOST NAME=HOST")
