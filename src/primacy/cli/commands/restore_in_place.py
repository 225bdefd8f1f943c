"""The output and the confirmation of `primacy restore --in-place`.

The command shows a *preview* of the writes that would be discarded, asks, runs the job of
`operations/restore/`, and waits for a new base backup. A restore usually goes back. It goes
*forward* if the archive is newer than all nodes, as after their disks were put back to a snapshot.

The `Goal` is the point to which the cluster is restored, and `facts` is the result that `--json`
prints. A *history* is one line of the database's log: each restore in place ends one and begins
another.
"""

import sys
from collections.abc import Iterator
from contextvars import Context
from pathlib import Path
from typing import Any

import typer

from primacy.backup.histories import Goal
from primacy.backup.targets import format_time
from primacy.cli.archive_options import configured
from primacy.cli.format import complain, echo, echo_json, printable
from primacy.cli.options import run_to_end
from primacy.cli.progress import progress_printer
from primacy.clock import SystemClock
from primacy.cluster.control.last_copies import last_copy_warnings
from primacy.config import Config, path_of
from primacy.coordination.jobs import Job, Jobs, Report
from primacy.errors import PrimacyError, Rejected
from primacy.node.store.access import store_of
from primacy.operations.membership.request import refresh_file
from primacy.operations.restore import request
from primacy.operations.restore.job import goal_of
from primacy.operations.restore.orders import Preview

ROLES_REVERT = (
    "the server's roles, passwords and grants go back to that point too, so repeat any later"
    " change of a password or removal of an account"
)
UNARCHIVED = (
    "Any writes that the nodes have taken since their disks were put back are in no archive. They"
    " are discarded for good, so copy them out first."
)


def restore_in_place(
    path: Path | None, goal: Goal, *, yes: bool, dry_run: bool, as_json: bool
) -> None:
    config = configured(path)
    goal = Context().run(run_to_end, _with_direction(config, goal))
    show = complain if as_json else echo
    # The users of a SQLite cluster are in the store, and the store is not rolled back.
    warnings = [] if config.engine.has_users_file else [ROLES_REVERT]
    # In a context of its own, so that the audit trail records only a confirmed restore.
    preview = Context().run(run_to_end, _preview(config, path_of(path), goal, is_dry_run=dry_run))
    facts: dict[str, Any] = {"is_done": False, "warnings": warnings, "discards": None}
    facts["is_forward"] = goal.is_forward
    if preview is not None:
        warnings += Context().run(run_to_end, _slot_warnings(config))
        facts |= {"backup": preview.backup, "discards": discards(preview)}
        facts["discards"]["is_complete"] &= not goal.is_forward
        for line in _preview_lines(config, goal, preview):
            show(printable(line))
        for warning in warnings:
            complain(f"warning: {warning}")
    if not dry_run:
        if preview is not None and not yes:
            _confirm(config)
        facts |= run_to_end(_run_restore_job(config, goal, show))
        facts["warnings"] = [*warnings, *facts["warnings"]]
    if as_json:
        echo_json(facts)


async def _with_direction(config: Config, goal: Goal) -> Goal:
    """Return the goal with `is_forward` determined."""
    async with store_of(config) as store:
        return await request.directed(Jobs(store, SystemClock()), goal)


async def _slot_warnings(config: Config) -> list[str]:
    async with store_of(config) as store:
        return await last_copy_warnings(store, config.data_nodes)


async def _preview(config: Config, path: Path, goal: Goal, *, is_dry_run: bool) -> Preview | None:
    """Return None for a restore that was confirmed before, and only has to be continued."""
    async with store_of(config) as store:
        jobs = Jobs(store, SystemClock())
        await refresh_file(store, config, path)
        job = await request.unfinished_restore(jobs, goal)
        if job is not None and goal_of(job) == goal:
            if is_dry_run:
                what = f"job {job.id} has already begun this restore"
                raise Rejected(what, hint=f"See `primacy jobs show {job.id}`.")
            return None
        await request.check_cluster(config, store)
        return await request.preview(jobs, goal, progress_printer())


def _preview_lines(config: Config, goal: Goal, preview: Preview) -> Iterator[str]:
    if goal.is_forward:
        end = f"{format_time(preview.end_s)} ({preview.end})"
        yield f"The archive is newer than the nodes, and ends at {end}."
        yield f"The cluster rolls forward to {goal}, from backup {preview.backup}."
        yield from discard_lines(preview) if preview.transactions else ()
        yield UNARCHIVED
        return
    yield f"Cluster {config.cluster.name} goes back to {goal}, from backup {preview.backup}."
    yield from discard_lines(preview)
    yield "Writes stop until the restore is complete. The discarded history stays in the archive."


def discard_lines(preview: Preview) -> Iterator[str]:
    """Describe what a restore in place or a rollback discards."""
    end = f"{format_time(preview.end_s)} ({preview.end})"
    if not preview.is_earlier_history:
        yield f"This discards everything after that point, which is now up to {end}:"
    elif not preview.backup:
        yield f"This discards everything since the upgrade, which is now up to {end}:"
    else:  # The target is in a history that an earlier restore has discarded.
        yield (
            "This discards everything that the database has gained since that point, before and"
            f" after the restores or upgrades in between, up to {end}:"
        )
    count = f"{preview.transactions:,} transaction{'s' if preview.transactions != 1 else ''}"
    first_note = f", the first at {format_time(preview.first_s)}" if preview.first_s else ""
    if preview.is_complete and not preview.is_earlier_history:
        yield f"  {count}{first_note}"
    elif preview.transactions:
        yield f"  at least {count}{first_note}"
    elif preview.is_complete:
        yield "  no archived transactions"
    else:
        yield "  any transactions of that period, which the preview has not counted"
    for text, number in preview.statements:
        yield f"  {number:>8,}  {text}"
    if preview.more_statements:
        yield "            and other statements; see `primacy backup find`"
    if preview.emptied:
        more = preview.emptied_count - len(preview.emptied)
        yield "It also empties these tables, because their rows are not in the log:"
        yield f"  {', '.join(preview.emptied)}" + (f" and {more:,} more" if more else "")


def discards(preview: Preview) -> dict[str, Any]:
    """Return what `discard_lines` describes, in the form for `--json`."""
    return {
        "transactions": preview.transactions,
        "is_complete": preview.is_complete and not preview.is_earlier_history,
        "first_time": format_time(preview.first_s) if preview.first_s else None,
        "to_time": format_time(preview.end_s),
        "to_position": str(preview.end),
        "statements": [{"text": text, "transactions": n} for text, n in preview.statements],
        "emptied_tables": preview.emptied,
        "emptied_table_count": preview.emptied_count,
    }


def _confirm(config: Config) -> None:
    question = f"Discard these writes on every node of {config.cluster.name}?"
    if not (sys.stdin.isatty() and typer.confirm(question, err=True)):
        raise Rejected("nothing was changed", hint="To restore without being asked, pass --yes.")


async def _run_restore_job(config: Config, goal: Goal, show: Report) -> dict[str, Any]:
    """Create or continue the job, wait for it and for a new base backup, and return the facts."""
    async with store_of(config) as store:
        jobs = Jobs(store, SystemClock())
        await request.check_cluster(config, store)
        job = await request.unfinished_restore(jobs, goal) or await request.create_job(jobs, goal)
        show(f"This is job {job.id}. The cluster continues it if this command is interrupted.")
        job = await request.run_job(config, jobs, job, goal, lambda line: show(printable(line)))
        facts = _result(job)
        for warning in facts["warnings"]:
            complain(printable(f"warning: {warning}"))
        show("Restored to position {position} ({time}). {primary} is the primary.".format(**facts))
        end = facts["discarded_end"]["position"]
        if end != facts["position"]:
            show(f"The discarded history ends at {end}. To get it back, restore to that position.")
        show("Waiting for a base backup of the new history. It is safe to interrupt this.")
        try:
            backup = await request.first_backup(jobs, facts["epoch"], progress_printer())
        except PrimacyError:
            backup = None
    if backup is None:
        warning = "the new history has no base backup yet; see `primacy jobs`"
        facts["warnings"] = [*facts["warnings"], warning]
        complain(f"warning: {warning}")
    else:
        show(f"Took backup {backup}.")
    return facts | {"new_backup": backup}


def _result(job: Job) -> dict[str, Any]:
    names = ("backup", "position", "time", "epoch", "discarded_end", "warnings")
    facts = {name: job.data[name] for name in names}
    return facts | {"is_done": True, "job": job.id, "primary": job.data["node"]}
