"""`primacy upgrade`: change the version of the database servers.

With `--bin-dir`, the command first shows a *proposal*: the method, the expected pause and whatever
blocks the upgrade. Once that is confirmed, it runs the job of `operations/upgrade/`. `--finish` and
`--rollback` are jobs without a proposal. They concern the *held* replica, which keeps the old
version after a major upgrade. If the job already exists, the command continues it.

The method is `rolling` if the nodes are upgraded one at a time, `convert` if the cluster pauses
while its data is converted, and `none` if every node has the version already.
"""

import math
import sys
from collections.abc import Iterator
from contextvars import Context
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from primacy.cli.commands.rollback_preview import show_discards
from primacy.cli.force_option import ForceOption
from primacy.cli.format import complain, echo, echo_json, printable
from primacy.cli.options import ConfigOption, JsonOption, loaded, run_to_end
from primacy.cli.progress import progress_printer
from primacy.clock import SystemClock
from primacy.config import Config, path_of
from primacy.coordination.jobs import Job, Jobs, Report
from primacy.errors import Conflict, Rejected
from primacy.node.store.access import store_of
from primacy.operations.membership.request import refresh_file
from primacy.operations.upgrade import request
from primacy.operations.upgrade.job import job_steps
from primacy.operations.upgrade.request import Proposal


def upgrade(  # noqa: PLR0913 - one parameter per option.
    *,
    bin_dir: Annotated[
        str | None,
        typer.Option(metavar="PATH", help="Directory of the new server programs on every host."),
    ] = None,
    check: Annotated[
        bool, typer.Option("--check", help="Only list what blocks the upgrade, and its pause.")
    ] = False,
    finish: Annotated[
        bool, typer.Option("--finish", help="Upgrade the replica that keeps the old version.")
    ] = False,
    rollback: Annotated[
        bool, typer.Option("--rollback", help="Return to the replica that keeps the old version.")
    ] = False,
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="With --rollback: discard the writes since then.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    force: ForceOption = False,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Upgrade PostgreSQL, MySQL or MariaDB to a new minor or major version.

    Replicas go first, followed by one switchover. A major version of PostgreSQL instead pauses
    writes for pg_upgrade, and one replica keeps the old version until --finish. The cluster
    continues the job if this command is interrupted. Exits with 1 if a check fails.
    """
    if (bin_dir is not None) + finish + rollback != 1 or (check and bin_dir is None):
        raise Rejected(
            "exactly one of --bin-dir, --finish and --rollback is required",
            hint="Begin with `primacy upgrade --bin-dir PATH --check`.",
        )
    cluster, show = loaded(config), complain if as_json else echo
    # Show what a rollback would discard first, so that a refusal without --accept-loss has it too.
    discards = Context().run(run_to_end, show_discards(cluster, show)) if rollback else None
    if rollback != accept_loss:
        raise Rejected(
            "a rollback discards every write since the upgrade",
            hint="Use --rollback and --accept-loss together.",
        )
    facts: dict[str, Any] = {"is_done": False}
    if bin_dir is None:
        action = "finish" if finish else "rollback"
        facts = run_to_end(_run(cluster, path_of(config), show, action=action))
        facts |= {"discards": discards} if rollback else {}
    else:
        bin_dir = bin_dir.rstrip("/") or bin_dir
        # In a context of its own, so that the audit trail records only a confirmed upgrade.
        proposal = Context().run(
            run_to_end, _propose(cluster, path_of(config), bin_dir, is_check=check, force=force)
        )
        if proposal is not None:
            facts |= msgspec.to_builtins(proposal)
            _present(proposal, show, as_json=as_json)
        if not check and (proposal is None or proposal.method != "none"):
            if proposal is not None and not yes:
                _confirm(cluster)
            result = run_to_end(
                _run(
                    cluster, path_of(config), show, bin_dir=bin_dir, proposal=proposal, force=force
                )
            )
            facts |= result | {"warnings": [*facts.get("warnings", []), *result["warnings"]]}
    if as_json:
        echo_json(facts)


async def _propose(
    config: Config, path: Path, bin_dir: str, *, is_check: bool, force: bool
) -> Proposal | None:
    """Return None for an upgrade that was confirmed before, and only has to be continued."""
    async with store_of(config) as store:
        jobs = Jobs(store, SystemClock())
        await refresh_file(store, config, path)
        request.check_supported(config)
        if (job := await request.unfinished_job(jobs, "upgrade", bin_dir)) is None:
            return await request.propose(config, jobs, bin_dir, progress_printer(), force=force)
        if is_check:
            what = f"job {job.id} has already begun this upgrade"
            raise Conflict(what, hint=f"See `primacy jobs show {job.id}`.")
        return None


def _present(proposal: Proposal, show: Report, *, as_json: bool) -> None:
    """Print the proposal, and raise `Conflict` if anything blocks it."""
    for line in _proposal_lines(proposal):
        show(printable(line))
    if proposal.blockers:
        if as_json:
            echo_json({"is_done": False} | msgspec.to_builtins(proposal))
        count = len(proposal.blockers)
        what = f"{count} problem{'s block' if count > 1 else ' blocks'} the upgrade"
        raise Conflict(what, hint="Nothing was changed.")


def _proposal_lines(proposal: Proposal) -> Iterator[str]:
    old_versions = ", ".join(sorted(set(filter(None, proposal.running.values()))))
    pause = f"about {math.ceil(proposal.pause_s)} s"
    if proposal.method == "none":
        yield f"Every node already runs version {proposal.version} from {proposal.bin_dir}."
    elif proposal.method:
        yield f"From version {old_versions} to {proposal.version} in {proposal.bin_dir}."
    if proposal.method == "rolling":
        yield f"The replicas go first. Writes then pause for one switchover, {pause}."
    elif proposal.method == "convert":
        yield f"Reads and writes pause for {pause} while the data is upgraded."
        if proposal.held:
            yield f"{proposal.held} keeps the old version until `primacy upgrade --finish`."
        else:
            yield "No replica can keep the old version, so the only way back is a backup."
    yield from (f"warning: {each}" for each in proposal.warnings)
    yield from (f"blocked: {each}" for each in proposal.blockers)
    if not proposal.blockers and proposal.method != "none":
        yield "All checks have passed."


def _confirm(config: Config) -> None:
    question = f"Upgrade every node of {config.cluster.name}?"
    if not (sys.stdin.isatty() and typer.confirm(question, err=True)):
        raise Rejected("nothing was changed", hint="To upgrade without being asked, pass --yes.")


async def _run(  # noqa: PLR0913 - the last four are options.
    config: Config,
    path: Path,
    show: Report,
    *,
    action: str = "upgrade",
    bin_dir: str = "",
    proposal: Proposal | None = None,
    force: bool = False,
) -> dict[str, Any]:
    """Continue the unfinished job for `action`, or create it. Return the fields for `--json`."""
    async with store_of(config) as store:
        jobs = Jobs(store, SystemClock())
        await refresh_file(store, config, path)
        request.check_supported(config)
        job = await request.unfinished_job(jobs, action, bin_dir)
        if job is None and proposal is not None:
            job = await request.create_upgrade(jobs, proposal, force=force)
        elif job is None and action != "upgrade":
            job = await request.create_ending(jobs, await request.held_upgrade(jobs), action)
        elif job is None:
            raise Conflict("the upgrade has just ended", hint="See `primacy jobs`.")
        show(f"This is job {job.id}. The cluster continues it if this command is interrupted.")
        steps = job_steps(config, store, job)
        job = await jobs.run(job.id, steps, report=lambda line: show(printable(line)))
    for warning in (warnings := job.data.get("warnings", [])):
        complain(printable(f"warning: {warning}"))
    show(_conclusion(job))
    results = {name: job.data.get(name) for name in ("primary", "held", "backup")}
    return results | {"is_done": True, "job": job.id, "warnings": warnings}


def _conclusion(job: Job) -> str:
    if job.params["action"] == "rollback":
        return f"The cluster runs the old version again. {job.data['primary']} is the primary."
    if held := job.data.get("held"):
        return (
            f"The cluster runs version {job.params['version']}. Test your applications, then run"
            f" `primacy upgrade --finish`: until then, {held} cannot take part in a failover."
        )
    return f"The cluster runs version {job.params['version']}."
