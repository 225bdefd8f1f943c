"""Dashboard tabs that consist of tables.

To add a tab, write a function that returns `Table`s and list it in `PANELS`. The dashboard
provides the route, authorization, caching and rendering; no JavaScript is needed.

    async def nodes(context: ControlContext) -> list[Table]:
        rows = [[name] for name in context.roster.members]
        return [Table(title="Nodes", columns=["Name"], rows=rows, empty="There are no nodes.")]

A `Cell` is never read as HTML.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal
from urllib.parse import unquote

import msgspec
from rich import filesize

from primacy.backup.listing import LISTING_KEY, Listing
from primacy.backup.state import BackupState, read_access, read_state
from primacy.backup.targets import format_time
from primacy.cluster.control.audit import read_changes
from primacy.cluster.control.requests import ControlContext
from primacy.coordination.api import KeyValue, Store
from primacy.coordination.jobs import RECORDS_PREFIX, Job
from primacy.coordination.pagination import read_all
from primacy.coordination.records import read, read_prefix
from primacy.errors import NotFound
from primacy.model import NodeId
from primacy.multiprimary.status import site_status
from primacy.replication.records import NODES_PREFIX, NodeStatus
from primacy.verification.display import as_of_now
from primacy.verification.records import NodeResult, read_summary
lazy from primacy.sharding import MAP_KEY
lazy from primacy.sharding.status import Section, read_status

ROWS_MAX = 200
ARCHIVE_LATE_S = 120
VALUE_BYTES_MAX = 200

Tone = Literal["ok", "warn", "bad", "info", "neutral"]


class Badge(msgspec.Struct, frozen=True, tag="badge"):
    text: str
    tone: Tone = "neutral"


class Progress(msgspec.Struct, frozen=True, tag="progress"):
    fraction: float
    text: str = ""


class Time(msgspec.Struct, frozen=True, tag="time"):
    at_s: float


class Prose(msgspec.Struct, frozen=True, tag="prose"):
    """Text in which backticks mark code."""

    text: str


Cell = str | int | float | Badge | Progress | Prose | Time


class Table(msgspec.Struct, frozen=True, kw_only=True):
    title: str
    columns: Sequence[str]
    """Empty if each row is a name and a value."""
    rows: Sequence[Sequence[Cell]]
    empty: str
    """Shown instead of a table without rows."""
    note: str = ""


@dataclass(frozen=True, slots=True)
class Panel:
    name: str
    """Identifies the tab in URLs."""
    title: str
    read: Callable[[ControlContext], Awaitable[Sequence[Table]]]
    """Called at most once a second while the tab is open. It runs in the agent's process."""
    is_used: Callable[[ControlContext], Awaitable[bool]] | None = None
    """If set, the tab is hidden unless this returns true."""


async def locks(context: ControlContext) -> list[Table]:
    return [
        await _contenders(context.store, "locks", "Holder", "No lock is held."),
        await _contenders(context.store, "elections", "Leader", "No election has a candidate."),
    ]


async def _contenders(store: Store, kind: str, first_column: str, empty: str) -> Table:
    """List the locks or the elections, each with its holder and the number of waiters.

    Each contender has a key under `primacy/KIND/NAME/`. The key that was created first holds the
    lock, and the store's revision at its creation (`create`) is the fencing token.
    """
    prefix = f"primacy/{kind}/"
    found = await store.range(prefix, is_prefix=True)
    queues: dict[str, list[KeyValue]] = {}
    for item in found.items:
        queues.setdefault(item.key.removeprefix(prefix).partition("/")[0], []).append(item)
    if found.is_cut:
        queues.popitem()  # The answer is incomplete, and may lack the last queue's holder.
    rows: list[list[Cell]] = []
    for name, queue in list(queues.items())[:ROWS_MAX]:
        first = min(queue, key=lambda item: item.create)
        value = first.value[:VALUE_BYTES_MAX].decode(errors="backslashreplace")
        value += "..." if len(first.value) > VALUE_BYTES_MAX else ""
        rows.append(
            [unquote(name), value or f"lease {first.lease}", str(first.create), len(queue) - 1]
        )
    is_cut = found.is_cut or len(queues) > ROWS_MAX
    return Table(
        title=kind.capitalize(),
        columns=("Name", first_column, "Fencing token", "Waiting"),
        rows=rows,
        empty=empty,
        note=f"There are more. List all with `primacy kv list {prefix}`." if is_cut else "",
    )


async def jobs(context: ControlContext) -> list[Table]:
    tones: dict[str, Tone] = {"running": "info", "done": "ok", "failed": "bad"}
    items = (await read_all(context.store, RECORDS_PREFIX)).items
    rows: list[list[Cell]] = []
    for item in sorted(items, key=lambda item: -item.create):
        job = msgspec.json.decode(item.value, type=Job)
        # `job.fraction` is the progress of the current step.
        fraction = (job.steps_done + (job.fraction or 0)) / max(1, len(job.steps))
        state = Badge(job.state, tones.get(job.state, "neutral"))
        progress = Progress(min(fraction, 1), job.error or job.progress)
        rows.append([job.id, job.title, state, progress, Time(job.updated_at_s)])
    columns = ("Id", "Job", "State", "Progress", "Updated")
    note = "Jobs are long operations, such as adding a node. Manage them with `primacy jobs`."
    return [Table(title="Jobs", columns=columns, rows=rows, empty="No job has run.", note=note)]


async def links(context: ControlContext) -> list[Table]:
    site = await site_status(context.store, context.clock.wall_s())
    tones: dict[str, Tone] = {"running": "ok", "standby": "neutral", "stopped": "bad"}
    rows: list[list[Cell]] = []
    for link in site.links:
        state = Badge(link.state, tones.get(link.state, "warn"))
        lag = "" if link.lag_s is None else f"{link.lag_s:g} s"
        rows.append([link.name, state, lag, link.applied, link.error])
    return [
        Table(
            title=f"Links of {site.site} ({site.topology})" if site.site else "Links",
            columns=("Site", "State", "Lag", "Applied", "Problem"),
            rows=rows,
            empty="This cluster is not linked to other sites.",
        ),
        Table(
            title=f"Conflicts ({site.conflicts})" if site.conflicts else "Conflicts",
            columns=("Time", "Table", "Kind"),
            rows=[[Time(each.wall_s), each.table, each.kind] for each in site.recent_conflicts],
            empty="No conflict has been recorded.",
            note="`primacy conflicts list` shows the rows and their losing versions.",
        ),
    ]


async def shards(context: ControlContext) -> list[Table]:
    try:
        status = await read_status(context.store)
    except NotFound:
        return [Table(title="Shards", columns=(), rows=(), empty="This store has no shard map.")]
    sections = status.sections()
    if status.problems:
        sections.insert(0, Section("Problems", ("problem",), [[each] for each in status.problems]))
    return [
        Table(
            title=each.title,
            columns=["URL" if name == "url" else name.capitalize() for name in each.columns],
            rows=each.rows[:ROWS_MAX],
            empty="None.",
            note="See `primacy shard status` for the rest." if each.rows[ROWS_MAX:] else "",
        )
        for each in sections
    ]


async def backups(context: ControlContext) -> list[Table]:
    rows: list[list[Cell]] = []
    if state := await read_state(context.store):
        lag_s = state.lag_s(context.clock.wall_s())
        is_late = lag_s > ARCHIVE_LATE_S
        health = Badge("behind", "warn") if is_late else Badge("archiving", "ok")
        health = health if state.backups else Badge("no base backup yet", "warn")
        # These are the nodes' own tests of their access to the archive. `state.proofs`, further
        # down, are test restores.
        proofs = [each for each in await read_access(context.store) if each.url == state.url]
        errors = [
            f"{p.node}: {p.error}"
            for p in proofs
            if p.error and p.node in context.roster.data_nodes
        ]
        errors = [state.error] if state.error else errors
        times = {
            "Recoverable from": state.recoverable_from_s,
            "Recoverable to": state.recoverable_to_s,
            "Last base backup": state.last_backup_s,
        }
        rows = [
            ["Archive", state.url],
            ["State", Badge("failing", "bad") if errors else health],
        ]
        rows += [["Error", Prose(each)] for each in errors]
        # `restore --to-time` would refuse a time that was rounded to outside the range.
        rows += [[name, format_time(at_s) if at_s else "none"] for name, at_s in times.items()]
        verified_s = state.last_verified_s
        rows += [["Last verification", Time(verified_s) if verified_s else "none"]]
        if proof := state.proofs.success:
            rows += [["Last proven restore", Time(proof.finished_s)]]
            rows += [["Its result", f"Backup {proof.backup} {proof.outcome}; {proof.checks}"]]
        rows += [["Archive lag", f"{lag_s:.0f} s"], ["Base backups", str(state.backups)]]
        rows += [["Size", filesize.decimal(state.stored_bytes)]]
    empty = "Backups are off. Set `backup.url`, or run `primacy up --backup URL`."
    summary = Table(title="Backups", columns=(), rows=rows, empty=empty)
    return [summary, await _base_backups(context.store, state)] if state else [summary]


async def _base_backups(store: Store, state: BackupState) -> Table:
    listing, _ = await read(store, LISTING_KEY, Listing)
    listed = listing.backups if listing and listing.url == state.url else []
    return Table(
        title="Base backups",
        columns=("Backup", "Time", "Position", "Node", "Size", "Verified"),
        rows=[
            [
                each.id,
                format_time(each.time_s),
                each.position,
                each.node,
                filesize.decimal(each.size_bytes),
                Time(each.verified_s) if each.verified_s else Badge("never"),
            ]
            for each in listed
        ],
        empty="None is listed yet. Take one with `primacy backup create`.",
        note="`primacy backup list` shows them all." if len(listed) < state.backups else "",
    )


async def changes(context: ControlContext) -> list[Table]:
    entries = await read_changes(context.store, limit=ROWS_MAX)
    return [
        Table(
            title="Changes",
            columns=("Time", "Who", "Request"),
            rows=[[Time(each.at_s), each.who, each.action] for each in reversed(entries)],
            empty="No command or HTTP request has changed the cluster.",
            note="The newest come first. `primacy history --changes` prints this record.",
        )
    ]


async def _has_links(context: ControlContext) -> bool:
    site = await site_status(context.store, context.clock.wall_s())
    return bool(site.site or site.links or site.conflicts)


async def copies(context: ControlContext) -> list[Table]:
    """Show the latest comparison of the nodes' data, which `primacy verify` also makes."""
    summary = await read_summary(context.store)
    if summary is None:
        empty = "The copies have not been compared yet. Run `primacy verify`."
        return [Table(title="Copies", columns=(), rows=(), empty=empty)]
    statuses = await read_prefix(context.store, NODES_PREFIX, NodeStatus)
    known = {each.node: each.incarnation for each in statuses.values()}
    # A result counts only for the copy of the data that the node still has.
    summary = as_of_now(summary, {node: known.get(node) for node in context.roster.data_nodes})
    more = summary.unchecked_count - len(summary.unchecked)
    return [
        _results("Copies of the data", summary.nodes, "There is only one copy."),
        Table(
            title="Not compared",
            columns=("Table", "Reason"),
            rows=[[each.table, each.reason] for each in summary.unchecked],
            empty="No table was left out.",
            note=f"There are {more} more." if more else "",
        ),
        _results(
            "Members of the store", summary.members, "The store is external or has one member."
        ),
    ]


def _results(title: str, results: Mapping[NodeId, NodeResult], empty: str) -> Table:
    tones: dict[str, Tone] = {"equal": "ok", "incomplete": "warn"}
    rows: list[list[Cell]] = [
        [
            node,
            Badge(each.result, tones.get(each.result, "bad")),
            Time(each.compared_at_s) if each.compared_at_s else "not yet",
            each.reason,
        ]
        for node, each in results.items()
    ]
    columns = ("Node", "Latest result", "Last compared in full", "Reason")
    return Table(title=title, columns=columns, rows=rows, empty=empty)


async def _has_embedded_store(context: ControlContext) -> bool:
    """An outside service keeps locks in its own format, which `primacy locks list` reads."""
    return not context.roster.external_store


async def _has_copies(context: ControlContext) -> bool:
    return len(context.roster.data_nodes) > 1


async def _has_shards(context: ControlContext) -> bool:
    return bool((await context.store.range(MAP_KEY)).items)


PANELS = (
    Panel("locks", "Locks", locks, _has_embedded_store),
    Panel("jobs", "Jobs", jobs),
    Panel("links", "Links", links, _has_links),
    Panel("shards", "Shards", shards, _has_shards),
    Panel("backups", "Backups", backups),
    Panel("copies", "Copies", copies, _has_copies),
    Panel("changes", "Changes", changes),
)
