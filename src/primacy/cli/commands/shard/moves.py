"""`primacy shard split`, `move`, `merge`, `rebalance` and `isolate`.

The commands differ only in the method of `Planner` that chooses which ranges of keys move.
`_Command` shows that choice and runs it as a job. The rows are copied online, and clients pause
only at each *cutover*, when a range changes its owner. A *keyspace* is the set of ranges that
co-located tables share.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any

import typer

from primacy.cli import format as output
from primacy.cli.commands.shard.options import UrlOption, database_url, reporter, with_store
from primacy.cli.options import ConfigOption, JsonOption
from primacy.coordination.guarantees import DeclaredStore
from primacy.coordination.jobs import Job
from primacy.errors import Rejected
from primacy.sharding.control import Control, operate, require_idle
from primacy.sharding.map.url import ShardedUrl
from primacy.sharding.moves.job import MAX_PAUSE_S, MoveJobs
from primacy.sharding.moves.move import Reassignment
from primacy.sharding.moves.planner import Planner
from primacy.sharding.moves.sampling import sample_keyspace

PAUSE_RANGE_S = (0.01, 2.0)
"""Routers reopen a shard that has been closed for longer than the upper limit."""

TableOption = Annotated[
    str | None, typer.Option(help="Act only on this table and those co-located with it.")
]
PlanOption = Annotated[bool, typer.Option("--plan", help="Show the moves without making them.")]
PauseOption = Annotated[
    float, typer.Option(help="Seconds after which a cutover gives up and tries again, up to 2.")
]
TargetOption = Annotated[
    str | None,
    typer.Option(
        "--to", "--into", metavar="SHARD", help="The receiving shard.", show_default="the emptiest"
    ),
]


def split(
    shard: Annotated[
        str | None, typer.Argument(help="The shard to split.", show_default="the fullest")
    ] = None,
    *,
    to: TargetOption = None,
    at: Annotated[
        str | None, typer.Option(metavar="KEY", help="Split a range or time table at this key.")
    ] = None,
    table: TableOption = None,
    plan: PlanOption = False,
    max_pause: PauseOption = MAX_PAUSE_S,
    url: UrlOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Move half of a shard's rows, or the upper part of a range, to another shard."""
    title = _title("Split", shard, at=at, to=to, table=table)
    _Command(database_url(url, config), title, table, plan, max_pause, as_json).run(
        lambda planner: planner.split(shard, to, at)
    )


def move(
    shard: Annotated[str | None, typer.Argument(help="The shard whose ranges move.")] = None,
    *,
    to: Annotated[str, typer.Option(metavar="SHARD", help="The receiving shard.")],
    key: Annotated[
        str | None, typer.Option(help="Move this region or tenant, or the range with this key.")
    ] = None,
    number: Annotated[
        int | None, typer.Option("--range", help="Move the range with this number in `status`.")
    ] = None,
    table: TableOption = None,
    plan: PlanOption = False,
    max_pause: PauseOption = MAX_PAUSE_S,
    url: UrlOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Move one range, or all ranges of a shard, to another shard."""
    title = _title("Move", shard, key=key, range=number, to=to, table=table)
    _Command(database_url(url, config), title, table, plan, max_pause, as_json).run(
        lambda planner: planner.move(shard, to, key, number)
    )


def merge(
    shard: Annotated[str, typer.Argument(help="The shard to empty.")],
    *,
    to: TargetOption = None,
    table: TableOption = None,
    plan: PlanOption = False,
    max_pause: PauseOption = MAX_PAUSE_S,
    url: UrlOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Move all ranges of a shard to another one, and join adjacent ranges."""
    title = _title("Merge", shard, into=to, table=table)
    _Command(database_url(url, config), title, table, plan, max_pause, as_json).run(
        lambda planner: planner.merge(shard, to)
    )


def rebalance(
    *,
    table: TableOption = None,
    plan: PlanOption = False,
    max_pause: PauseOption = MAX_PAUSE_S,
    url: UrlOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Move ranges until all shards hold about the same number of rows."""
    title = _title("Rebalance", None, table=table)
    _Command(database_url(url, config), title, table, plan, max_pause, as_json).run(
        Planner.rebalance
    )


def isolate(
    tenant: Annotated[str, typer.Argument(help="The tenant's key.")],
    *,
    to: Annotated[
        str | None,
        typer.Option(metavar="SHARD", help="The tenant's shard.", show_default="an unused one"),
    ] = None,
    table: TableOption = None,
    plan: PlanOption = False,
    max_pause: PauseOption = MAX_PAUSE_S,
    url: UrlOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Give a tenant a shard of its own.

    If no shard is unused, the tenant stays and the others on its shard move away.
    """
    title = _title("Isolate", tenant, on=to, table=table)
    _Command(database_url(url, config), title, table, plan, max_pause, as_json).run(
        lambda planner: planner.isolate(tenant, to)
    )


def _title(verb: str, subject: str | None, *, table: str | None, **details: object) -> str:
    parts = [f"{name} {value}" for name, value in details.items() if value is not None]
    return output.printable(" ".join(filter(None, [verb, subject, *parts, table and f"({table})"])))


@dataclass
class _Command:
    url: ShardedUrl
    title: str
    """A command whose title is that of the unfinished job resumes it."""
    table: str | None
    is_plan: bool
    max_pause_s: float
    as_json: bool

    def run(self, choose: Callable[[Planner], None]) -> None:
        min_s, max_s = PAUSE_RANGE_S
        if not min_s <= self.max_pause_s <= max_s:
            raise Rejected("--max-pause is out of range", hint=f"Use {min_s} to {max_s} seconds.")
        rows, job = with_store(self.url, partial(self._carry_out, choose))
        pauses_s = job.data.get("pauses_s", []) if job else []
        if self.as_json:
            state = job.state if job else "planned" if rows else "unchanged"
            output.echo_json(
                {
                    "moves": list(rows),
                    "job": job.id if job else None,
                    "state": state,
                    "pauses_s": pauses_s,
                }
            )
        elif job:
            pause = f" The longest pause was {max(pauses_s) * 1000:.0f} ms." if pauses_s else ""
            output.echo(f"{job.title}: {job.state}.{pause}")
        elif not rows:
            output.echo("Nothing needs to move.")

    async def _carry_out(
        self, choose: Callable[[Planner], None], store: DeclaredStore
    ) -> tuple[list[dict[str, Any]], Job | None]:
        """Return the planned moves as rows to print, and the job if one has run."""
        jobs = MoveJobs(store, self.url)
        report = reporter(as_json=self.as_json)
        if not self.is_plan and (job := await jobs.unfinished(self.title)):
            report(f"Resuming job {job.id}.")
            return [], await jobs.run(job, report)
        moves, rows = await operate(store, self.url, partial(self._plan, choose))
        if rows and not self.as_json:
            cells = [list(map(str, row.values())) for row in rows]
            output.console().print(output.table(list(rows[0]), cells))
        if self.is_plan or not moves:
            return rows, None
        job = await jobs.create(self.title, moves, self.max_pause_s)
        report(f"Started job {job.id}. To stop it, run `primacy jobs cancel {job.id}`.")
        return rows, await jobs.run(job, report)

    def _plan(
        self, choose: Callable[[Planner], None], control: Control
    ) -> tuple[list[Reassignment], list[dict[str, Any]]]:
        require_idle(control.map)
        planner = Planner(control.map, partial(sample_keyspace, control), self.table)
        choose(planner)
        return planner.moves, [
            {
                "keyspace": name,
                "keys": str(span),
                "from": move.source,
                "to": span.shard,
                "rows": planner.rows_in(name, span) if span.shard != move.source else 0,
            }
            for move in planner.moves
            for name, spans in move.spans.items()
            for span in spans
        ]
