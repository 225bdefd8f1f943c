"""`primacy backup`: create, list, verify, search, copy and prune backups.

Only `create` and `resume` need a running cluster. The others work on the archive, through its
*catalog*: a listing of its base backups and log. A *discarded* history is one that a restore in
place or an upgrade has replaced. It can still be restored until it is pruned. The archive's *label*
names its cluster and engine. A backup has a *doubt* if its last verification failed, or its node
was found damaged.
"""

import asyncio
import shlex
from collections import deque
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from rich.filesize import decimal

from primacy.backup import faults, inspection, retention
from primacy.backup.archive import Archive
from primacy.backup.catalog import Catalog
from primacy.backup.clock_steps import described, steps_in
from primacy.backup.restoring import plan_restore
from primacy.backup.state import announce_change
from primacy.backup.targets import format_time, parse_time
from primacy.cli.archive_options import (
    BaseOption,
    CredentialsOption,
    KeyFileOption,
    Opened,
    UrlArgument,
    configured,
    opened,
    recent_catalog,
)
from primacy.cli.commands.backup_copy import chosen_copy, copy, list_copies
from primacy.cli.commands.restore_shards import database_archive, list_database
from primacy.cli.format import complain, console, echo, echo_json, printable, table
from primacy.cli.options import ConfigOption, JsonOption, run_to_end
from primacy.cli.progress import progress_printer
from primacy.clock import SystemClock
from primacy.engines.archiving import Target
from primacy.errors import PrimacyError, Rejected, Unavailable
from primacy.node.store.access import store_of
from primacy.operations.backup import machines
from primacy.operations.backup.request import create_backup
from primacy.runtime.temporary import large_files_directory, large_files_in
lazy from primacy.operations.restore_points import request_point

ANNOUNCE_WITHIN_S = 2.0
# How long `create` waits for a restore point of all shards.
POINT_WITHIN_S = 90.0
STATEMENT_WIDTH = 200
STATEMENTS_SHOWN = 20
# How many of the latest steps of the primary's clock `list` mentions.
STEPS_SHOWN = 20

app = typer.Typer(
    help="Create, list, verify, search, copy and prune backups.", no_args_is_help=True
)


@app.command()
def create(
    *,
    full: Annotated[
        bool, typer.Option("--full", help="Upload every block, and share none with other backups.")
    ] = False,
    new_archive: Annotated[
        bool, typer.Option("--new-archive", help="Start the archive again if it has been lost.")
    ] = False,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Take a base backup now, and wait until it can be restored.

    On the cluster that holds a shard map, this also records a restore point of all shards.
    """
    cluster = configured(config)
    creating = create_backup(cluster, progress_printer(), new_archive=new_archive, is_full=full)
    data = run_to_end(creating).data
    facts = {key: data[key] for key in ("id", "node", "position", "size_bytes")}
    facts |= {"added_bytes": data.get("added_bytes"), "is_full": data.get("is_full", True)}
    if not as_json:
        size = decimal(data["size_bytes"])
        echo(f"Took backup {data['id']} ({size}) from {data['node']} at {data['position']}.")
        if facts["added_bytes"] is not None:
            kind = "full" if facts["is_full"] else "incremental"
            echo(f"It is {kind}, and added {decimal(facts['added_bytes'])} to the archive.")
    if point := run_to_end(request_point(cluster, POINT_WITHIN_S, progress_printer())):
        facts["restore_point"] = format_time(point.since_s)
        if point.warning:
            complain(printable(f"warning: {point.warning}"))
        if not as_json:
            echo(f"Recorded a restore point of all shards at {facts['restore_point']}.")
    if as_json:
        echo_json(facts)


@app.command()
def resume(*, config: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Let a cluster whose nodes have all moved to other machines use its archive again.

    Never run this on a copy while the original still needs the archive.
    """
    cluster = configured(config)

    async def confirm() -> list[str]:
        async with store_of(cluster) as store:
            return await machines.confirm_machines(store, cluster.backup.url)

    nodes = run_to_end(confirm())
    if as_json:
        echo_json({"confirmed": nodes})
    elif nodes:
        echo(f"Confirmed the new machines of {', '.join(nodes)}. See `primacy status`.")
    else:
        echo("No node is waiting for a confirmation of its machine.")


@app.command("list")
def list_backups(
    url: UrlArgument = None,
    *,
    key_file: KeyFileOption = None,
    credentials_file: CredentialsOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show the base backups and the range of times that can be restored."""
    # The URL may also name the destination of `backup copy`, or the archives of several shards.
    if url is not None and list_copies(url, config, credentials_file, as_json=as_json):
        return
    if database := database_archive(url, config, key_file, credentials_file):
        list_database(database, as_json=as_json)
        return
    access = opened(url, config, key_file, credentials_file)
    archive = access.archive
    label = archive.label
    catalog = _complete_catalog(archive)
    if not catalog.bases:
        run_to_end(_announce(access))
    discarded = [each for old in archive.discarded(catalog) for each in _ranges(old)]
    facts = {**_contents(catalog), "discarded": discarded}
    if as_json:
        identity = {"url": archive.storage.url, "cluster": label.cluster, "engine": label.engine}
        echo_json({**identity, "is_encrypted": bool(label.key_check), **facts})
        return
    size = decimal(facts["stored_bytes"]) + (", encrypted" if label.key_check else "")
    echo(printable(f"{archive.storage.url}: cluster {label.cluster}, {label.engine}, {size}"))
    for each in facts["ranges"]:
        echo("Recoverable from {from} ({from_position}) to {to} ({to_position})".format(**each))
    for each in discarded:
        span = "from {from} ({from_position}) to {to} ({to_position})".format(**each)
        echo(f"Before a restore or an upgrade, recoverable {span}, from backup {each['backup']}")
    rows = [
        [
            *(each["id"], each["position"], each["node"], decimal(each["size_bytes"])),
            decimal(each["added_bytes"]) + (" (full)" if each["is_full"] else ""),
            each["verified"] or "never",
        ]
        for each in facts["backups"]
    ]
    scope = "the current history" if discarded else "anything"
    echo("" if rows else f"There is no base backup from which to restore {scope}.")
    if rows:
        console().print(table(("backup", "position", "node", "size", "added", "verified"), rows))
    doubts = list(catalog.doubts.values())
    for problem in dict.fromkeys(facts["gaps"] + facts["clock_steps"] + doubts + facts["problems"]):
        complain(f"warning: {problem}")


def _complete_catalog(archive: Archive) -> Catalog:
    """Return the catalog after also looking for missing parts of its base backups."""
    catalog = archive.catalog()
    return archive.with_parts(catalog, catalog.bases)


def _ranges(catalog: Catalog) -> list[dict[str, str]]:
    """List the spans of time that can be restored. Log that is known to be damaged splits one."""
    intact = {name: each for name, each in catalog.objects.items() if name not in catalog.marked}
    return [
        {
            "from": format_time(each.base.time_s),
            "to": format_time(each.last_s),
            "from_position": str(each.base.info.position),
            "to_position": str(each.last),
            "backup": each.base.id,
        }
        for each in replace(catalog, objects=intact).ranges
    ]


def _contents(catalog: Catalog) -> dict[str, Any]:
    backups = [
        {
            "id": each.id,
            "time": format_time(each.time_s),
            "position": str(each.info.position),
            "node": each.node,
            "size_bytes": each.size_bytes,
            "added_bytes": each.stored_bytes,
            "is_full": not each.shared,
            "verified": format_time(int(at_s)) if (at_s := catalog.verified_s(each)) else None,
            "doubt": catalog.doubts.get(each.id),
        }
        for each in catalog.bases
    ]
    # A range that stops before the archive's end is followed by a gap.
    ends = [each.last for each in catalog.ranges if each.last.sequence < catalog.end.sequence]
    return {
        "stored_bytes": catalog.stored_bytes,
        "ranges": _ranges(catalog),
        "backups": backups,
        "gaps": [catalog.gap_after(each)[0] for each in ends],
        "clock_steps": [described(each) for each in steps_in(catalog)[-STEPS_SHOWN:]],
        "problems": catalog.problems,
    }


@app.command()
def verify(  # noqa: PLR0913 - one parameter per option.
    url: UrlArgument = None,
    *,
    base: BaseOption = None,
    scratch: Annotated[
        Path | None,
        typer.Option(
            help="A directory with room for the database.",
            show_default="$TMPDIR or /var/tmp",
            exists=True,
            file_okay=False,
        ),
    ] = None,
    key_file: KeyFileOption = None,
    credentials_file: CredentialsOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Check every checksum, restore into a scratch directory and check the result."""
    access = opened(chosen_copy(url, config, credentials_file), config, key_file, credentials_file)
    archive = access.archive
    catalog = access.archive.catalog()
    # A chosen backup is verified up to the end of the log that can be replayed from it.
    ends = [catalog.range_from(each).last.sequence for each in catalog.bases if each.id == base]
    if base is None and catalog.whole_bases and catalog.whole_bases[-1].id in catalog.doubts:
        base = catalog.whole_bases[-1].id  # A restore would avoid it.
    try:
        plan = plan_restore(catalog, Target(ends[0] if ends else None), base)
        with large_files_in(scratch or large_files_directory()):
            engine, look_up = access.restorer(), access.live_look_up()
            point, verdict = inspection.verify(
                archive, plan, engine, scratch, progress_printer(), look_up=look_up
            )
    except PrimacyError:  # The cluster then lists the archive, and reports what is missing.
        run_to_end(_announce(access))
        raise
    try:
        faults.record(archive, plan.base.id, verdict)
        run_to_end(_announce(access))
    except Unavailable as error:
        complain(f"warning: the verification was not recorded: {error.what}")
    position, summary = str(point.position), verdict.summary
    time = format_time(point.time_s or 0)
    if as_json:
        facts = {"backup": plan.base.id, "position": position, "time": time, "check": summary}
        echo_json({**facts, "findings": msgspec.to_builtins(verdict.findings)})
        return
    echo(f"Verified backup {plan.base.id} and the log up to {position} ({time}): {summary}.")
    where = "the live database too" if verdict.is_confirmed else "the restored data"
    for each in verdict.findings:
        complain(printable(f"warning: in {where}, {each.message}. {each.remedy}"))


@app.command()
def find(  # noqa: PLR0913 - one parameter per option.
    text: Annotated[str, typer.Argument(help='Part of a statement, such as "DROP TABLE orders".')],
    url: UrlArgument = None,
    *,
    since: Annotated[
        str | None, typer.Option(metavar="TIME", help="Search only from this time on.")
    ] = None,
    limit: Annotated[
        int, typer.Option(min=1, max=100_000, help="Show this many of the newest matches.")
    ] = 20,
    key_file: KeyFileOption = None,
    credentials_file: CredentialsOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Find a statement in the archived log, and show the position just before it."""
    since_s = 0.0 if since is None else parse_time(since, SystemClock().wall_s()).timestamp()
    access = opened(chosen_copy(url, config, credentials_file), config, key_file, credentials_file)
    archive = access.archive
    catalog = recent_catalog(access.archive)
    for problem in catalog.problems:
        complain(f"warning: {problem}")
    engine = access.restorer()
    report = progress_printer()
    histories = reversed([catalog, *archive.discarded(catalog)])
    all_matches = chain.from_iterable(
        inspection.find(archive, each, engine, text, since_s, report) for each in histories
    )
    # Only the last matches are kept. They are numbered, so the last number is the total.
    newest_matches = deque(enumerate(all_matches, 1), maxlen=limit)
    total = newest_matches[-1][0] if newest_matches else 0
    matches: list[Any] = [
        {
            "before": str(each.before),
            "time": format_time(each.time_s),
            "statements": each.statements,
        }
        for _, each in newest_matches
    ]
    if as_json:
        echo_json({"matches": matches, "total": total})
    elif matches:
        rows = [[m["before"], m["time"], _transaction(m["statements"], text)] for m in matches]
        console().print(table(("position before", "committed", "transaction"), rows))
        echo(f"\nShowing {len(rows)} of {total}. To restore to just before the last one:")
        source = shlex.quote(archive.storage.url)
        echo(f"  primacy restore {source} --to-position {rows[-1][0]} --output PATH")
        if url is None:
            echo("Or, to take the cluster itself back and discard all later writes:")
            echo(f"  primacy restore --in-place --to-position {rows[-1][0]}")
    else:
        echo("Nothing matches. The log often has only a verb and the name of a table or partition.")
        echo('Try the name alone, or a verb such as "DROP" or "DELETE FROM".')
    raise typer.Exit(0 if matches else 1)


def _transaction(statements: list[str], text: str) -> str:
    """Show a statement on each line. Those of a long transaction that match come first."""
    if (more := len(statements) - STATEMENTS_SHOWN) > 0:
        statements = sorted(statements, key=lambda each: not inspection.is_match(text, each))
        statements[STATEMENTS_SHOWN:] = [f"and {more:,} more, which --json shows"]
    return "\n".join(each[:STATEMENT_WIDTH] for each in statements)


app.command()(copy)


@app.command()
def prune(  # noqa: PLR0913 - one parameter per option.
    url: UrlArgument = None,
    *,
    retention_days: Annotated[
        float | None,
        typer.Option(help="Days that stay recoverable.", show_default="backup.retention_days"),
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Delete nothing.")] = False,
    key_file: KeyFileOption = None,
    credentials_file: CredentialsOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Delete what no restore within the retention period needs. The primary does this too."""
    access = opened(url, config, key_file, credentials_file)
    if retention_days is None and access.config is not None and access.is_configured:
        retention_days = access.config.backup.retention_days
    if retention_days is None or not retention_days >= 0:
        raise Rejected("the retention period is not known", hint="Give --retention-days 0 or more.")
    if not dry_run and run_to_end(_may_be_copy(access)):
        raise machines.moved()
    catalog = access.archive.catalog()
    cutoff_s, now_s = retention.period(catalog, retention_days, SystemClock().wall_s())
    if dry_run:
        names = retention.unneeded(access.archive, catalog, cutoff_s, now_s)
    elif names := retention.prune(access.archive, catalog, cutoff_s, now_s, progress_printer()):
        run_to_end(_announce(access))
    backups: list[Any] = [each.id for each in catalog.all_manifests if each.name in names]
    size = sum(each.size_bytes for each in names.values())
    if as_json:
        echo_json(
            {"backups": backups, "objects": len(names), "size_bytes": size, "dry_run": dry_run}
        )
        return
    verb = "Would delete" if dry_run else "Deleted"
    echo(f"{verb} {len(names)} objects ({decimal(size)}); backups: {', '.join(backups) or 'none'}.")
    if oldest := retention.oldest_needed(catalog, cutoff_s):
        echo(f"The oldest point that is kept is {format_time(oldest.time_s)}.")


async def _may_be_copy(access: Opened) -> bool:
    """Whether the archive is that of a running cluster which has stopped using it after a move."""
    if (config := access.config) is not None and access.is_configured:
        with suppress(PrimacyError, OSError):
            async with asyncio.timeout(ANNOUNCE_WITHIN_S), store_of(config) as store:
                return await machines.has_moved(store, config.backup.url)
    return False


async def _announce(access: Opened) -> None:
    """Tell a running cluster that its archive has changed. Otherwise it notices that later."""
    if access.config is not None and access.is_configured:
        with suppress(PrimacyError, OSError):
            async with asyncio.timeout(ANNOUNCE_WITHIN_S), store_of(access.config) as store:
                await announce_change(store)
