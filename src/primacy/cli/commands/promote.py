"""`primacy promote`: move the primary to the disaster-recovery site.

The command shows a plan, whose method depends on which nodes still answer. A switchover loses
nothing and needs only `--yes`. Any other method needs `--accept-loss`. After a question at the
terminal, the plan is read again, since the cluster may have changed meanwhile.
"""

import sys
from typing import Annotated

import msgspec
import typer

from primacy.cli.force_option import ForceOption
from primacy.cli.format import complain, echo, echo_json
from primacy.cli.options import ConfigOption, JsonOption, loaded, run_to_end
from primacy.config import path_of
from primacy.errors import Conflict, Rejected
from primacy.local.promotion import carry_out, read_plan
from primacy.local.setup import is_local
from primacy.operations.membership.promotion import Promotion


def promote(  # noqa: PLR0913 - one parameter per option.
    *,
    site: Annotated[str, typer.Option(help="The disaster-recovery site, cluster.dr_site.")],
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the loss.")] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Confirm, if nothing can be lost.")] = False,
    accept_loss: Annotated[
        bool,
        typer.Option(
            "--accept-loss", help="Confirm the loss, and that the other location is down."
        ),
    ] = False,
    force: ForceOption = False,
    timeout_s: Annotated[
        float, typer.Option("--timeout", min=1, max=86_400, help="Seconds to wait for the primary.")
    ] = 120,
    config: ConfigOption = None,
    is_json: JsonOption = False,
) -> None:
    """Promote the disaster-recovery site, after showing what would be lost."""
    cluster = loaded(config)
    path = path_of(config).absolute()
    if not site or site != cluster.cluster.dr_site:
        raise Rejected(
            f"{site!r} is not the disaster-recovery site:"
            f" cluster.dr_site is {cluster.cluster.dr_site or 'not set'}",
            hint="Move the primary between other sites with `primacy switchover --to NODE`.",
        )
    plan = run_to_end(read_plan(cluster, path, force=force))
    lines = [f"Node {plan.node} in {site} becomes primary (method: {plan.method})."]
    lines += ["What is lost:", *(f"  {each}" for each in plan.loss)]
    lines += ["What changes:", *(f"  {each}" for each in plan.changes)]
    (complain if is_json else echo)("\n".join(lines))
    if not dry_run:
        if not (accept_loss or (yes and plan.method == "switchover")):
            _confirm(plan)
            current_plan = run_to_end(read_plan(cluster, path, force=force))
            if (current_plan.method, current_plan.lost_nodes) != (plan.method, plan.lost_nodes):
                raise Conflict("the cluster has changed meanwhile", hint="Run the command again.")
        plan = run_to_end(carry_out(cluster, path, plan, timeout_s, complain, force=force))
    if is_json:
        echo_json(msgspec.to_builtins(plan))
    elif plan.is_done and plan.method == "recover":
        unit = f"primacy-{cluster.cluster.name}-{plan.node}"
        start = "primacy up" if is_local(cluster.directory) else f"systemctl start {unit}"
        echo(f"Promoted. Start {plan.node} with `{start}`, then add replicas:")
        echo("  primacy node add NAME=HOST NAME=HOST")
    elif plan.is_done:
        echo(f"Promoted: {plan.node} accepts writes.")


def _confirm(plan: Promotion) -> None:
    question = "Promote the site?"
    hint = "Confirm with --yes."
    if plan.method != "switchover":
        lost = ", ".join(plan.lost_nodes) or "the other nodes"
        question = f"Are {lost} down, and do you accept this loss?"
        hint = f"Make sure that {lost} are down and stay down, then pass --accept-loss."
    if not (sys.stdin.isatty() and typer.confirm(question, err=True)):
        raise Rejected("nothing was changed", hint=hint)
