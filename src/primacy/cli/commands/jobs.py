"""`primacy jobs`: list, inspect, resume and cancel long operations."""

from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from primacy.cli.format import complain, console, echo, echo_json, table, when
from primacy.cli.options import ConfigOption, JsonOption, loaded, run_to_end
from primacy.config import path_of
from primacy.coordination.jobs import Job
from primacy.operations.jobs import describe_jobs, finish_job

JobArgument = Annotated[str, typer.Argument(metavar="ID", help="The job's id.")]

app = typer.Typer(help="List, resume and cancel long operations, such as node changes.")


@app.callback(invoke_without_command=True)
def list_jobs(
    context: typer.Context, *, config: ConfigOption = None, is_json: JsonOption = False
) -> None:
    if context.invoked_subcommand is not None:
        return
    jobs = run_to_end(describe_jobs(loaded(config), None))
    if is_json:
        echo_json(list(jobs))
    elif jobs:
        columns = ("id", "started (UTC)", "job", "state", "steps", "detail")
        console().print(table(columns, [_row(job) for job in jobs]))
    else:
        echo("There are no jobs.")


@app.command()
def show(job_id: JobArgument, *, config: ConfigOption = None, is_json: JsonOption = False) -> None:
    """Show a job and its steps."""
    [job] = run_to_end(describe_jobs(loaded(config), job_id))
    if is_json:
        echo_json(job)
        return
    echo(f"{job['title']}: {job['state']}")
    for index, name in enumerate(job["steps"]):
        echo(f"  [{'x' if index < job['steps_done'] else ' '}] {name}")
    if detail := job["error"] or job["progress"]:
        echo(detail)


@app.command()
def resume(
    job_id: JobArgument, *, config: ConfigOption = None, is_json: JsonOption = False
) -> None:
    """Continue an interrupted or failed job from its first unfinished step."""
    _finish(config, job_id, cancel=False, is_json=is_json)


@app.command()
def cancel(
    job_id: JobArgument, *, config: ConfigOption = None, is_json: JsonOption = False
) -> None:
    """Stop a job and undo the steps that it has taken."""
    _finish(config, job_id, cancel=True, is_json=is_json)


def print_result(job: Job, *, is_json: bool) -> None:
    if is_json:
        echo_json(msgspec.to_builtins(job))
    else:
        echo(f"{job.title}: {job.state}.")


def _finish(config: Path | None, job_id: str, *, cancel: bool, is_json: bool) -> None:
    report = complain if is_json else echo
    job = run_to_end(finish_job(loaded(config), path_of(config), job_id, report, cancel=cancel))
    print_result(job, is_json=is_json)


def _row(job: dict[str, Any]) -> list[str]:
    steps = f"{job['steps_done']}/{len(job['steps'])}"
    detail = job["error"] or job["progress"]
    if job["state"] == "interrupted" and job["auto_resume"]:
        detail = "a node continues it by itself"
    return [job["id"], when(job["created_at_s"]), job["title"], job["state"], steps, detail]
