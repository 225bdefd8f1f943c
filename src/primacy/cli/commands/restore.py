"""`primacy restore`: rebuild a database from an archive, or take a cluster back in place.

This module checks the options and restores the archive of one cluster to `--output`.
`restore_in_place.py` and `restore_shards.py` have the other two cases.
"""

import shlex
from pathlib import Path
from typing import Annotated, Any

import typer

from primacy.backup import restoring
from primacy.backup.histories import Goal
from primacy.backup.keys import StoreCopy, companion
from primacy.backup.targets import format_time, parse_position, parse_time
from primacy.cli.archive_options import (
    BaseOption,
    CredentialsOption,
    KeyFileOption,
    Opened,
    UrlArgument,
    opened,
    recent_catalog,
)
from primacy.cli.commands.backup_copy import chosen_copy
from primacy.cli.commands.restore_shards import database_archive, restore_database
from primacy.cli.format import complain, echo, echo_json, printable
from primacy.cli.options import ConfigOption, JsonOption
from primacy.cli.progress import progress_printer
from primacy.clock import SystemClock
from primacy.errors import Rejected
from primacy.runtime.temporary import large_files_in
from primacy.sharding import MAP_KEY
lazy from primacy.cli.commands.restore_in_place import restore_in_place

OutputOption = Annotated[
    Path | None, typer.Option("--output", "-o", help="The SQLite file or directory to create.")
]
InPlaceOption = Annotated[
    bool,
    typer.Option("--in-place", help="Take the running cluster back, and discard its later writes."),
]
TimeOption = Annotated[
    str | None,
    typer.Option(
        metavar="TIME",
        help='The time to restore to, such as "2026-03-01 14:30:05", "14:30 UTC" or'
        ' "10 minutes ago". Without a zone, it is local time.',
    ),
]
PositionOption = Annotated[
    str | None,
    typer.Option(metavar="POSITION", help="The last position to include; see `backup find`."),
]
ShardOption = Annotated[
    list[str] | None,
    typer.Option(
        "--shard",
        metavar="NAME=URL",
        help="The archive of a shard, if it is not at URL/NAME. May be repeated.",
    ),
]


def restore(  # noqa: PLR0913 - one parameter per option.
    url: UrlArgument = None,
    *,
    output: OutputOption = None,
    in_place: InPlaceOption = False,
    to_time: TimeOption = None,
    to_position: PositionOption = None,
    base: BaseOption = None,
    shards: ShardOption = None,
    accept_loss: Annotated[
        bool,
        typer.Option(
            "--accept-loss",
            help="Go on even with an untrusted backup, an unconfirmed result of a schema change,"
            " without the store's keys, or with an earlier restore point of the shards.",
        ),
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="With --in-place, do not ask first.")] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="With --in-place, only show what would be discarded.")
    ] = False,
    key_file: KeyFileOption = None,
    credentials_file: CredentialsOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Restore a database from an archive, by default to the latest point.

    With --output, no cluster is needed. With --in-place, the running cluster goes back, or
    forward if `primacy status` says that the archive is newer than all nodes.
    The archive of a sharded database gives a directory with all shards, as of one restore point.
    """
    if to_time is not None and to_position is not None:
        raise Rejected("--to-time and --to-position cannot be combined", hint="Give one of them.")
    if in_place:
        _check_in_place(url, output, key_file, credentials_file, shards or None)
    elif output is None or yes or dry_run:
        raise typer.BadParameter(
            "give --output PATH or --in-place. --yes and --dry-run need the latter"
        )
    epoch, sequence = (None, None) if to_position is None else parse_position(to_position)
    time_s = None if to_time is None else _instant(to_time, as_json=as_json)
    goal = Goal(
        epoch=epoch, sequence=sequence, time_s=time_s, base_id=base, accepts_loss=accept_loss
    )
    if output is None:
        restore_in_place(config, goal, yes=yes, dry_run=dry_run, as_json=as_json)
        return
    # If the URL is a destination of `backup copy`, choose the copy that covers the time.
    url = chosen_copy(url, config, credentials_file, time_s)
    files = (key_file, credentials_file)
    # With --shard, the URL is that of the *holder*, the cluster that has the shard map.
    if sharded_archive := database_archive(url, config, *files, is_holder=bool(shards)):
        if to_position is not None or base is not None:
            raise Rejected(
                "--to-position and --backup refer to one shard, but this archive has several",
                hint="Use --to-time, or give the archive of one shard.",
            )
        with large_files_in(output.parent):
            restore_database(
                sharded_archive,
                shards or [],
                time_s,
                output,
                accepts_loss=accept_loss,
                as_json=as_json,
            )
        return
    if shards:
        raise Rejected(
            "--shard needs an archive with the restore points of a sharded database",
            hint="Give the URL of the archive of the cluster that holds the map.",
        )
    restoring.check_output(output)
    with large_files_in(output.parent):
        access = opened(url, config, *files)
        _restore_copy(access, goal, output, as_json=as_json)


def _check_in_place(*unused: object) -> None:
    """Raise `Rejected` if any of these options, which --in-place does not take, is given."""
    if any(each is not None for each in unused):
        raise Rejected(
            "--in-place cannot be combined with a URL, --output, --key-file or --credentials-file",
            hint="The nodes read the archive that the cluster's configuration names.",
        )


def _restore_copy(access: Opened, goal: Goal, output: Path, *, as_json: bool) -> None:
    archive = access.archive
    target = goal.target
    # Each restore in place begins a new history in the archive. Take the one with the goal.
    catalog = goal.history(archive, recent_catalog(archive, goal.time_s))
    engine, report = access.restorer(), progress_printer()
    if catalog.bases and not goal.accepts_loss:  # The lack of a backup is the better error.
        restoring.check_keys(archive, catalog)
    try:
        result = restoring.restore_target(
            archive,
            catalog,
            target,
            engine,
            output,
            report,
            goal.base_id,
            accepts_loss=goal.accepts_loss,
        )
    except KeyboardInterrupt as interrupt:
        for note in getattr(interrupt, "__notes__", ()):
            complain(note)
        raise
    for problem in catalog.problems:
        complain(f"warning: {problem}; this restore does not need it")
    point = result.point
    # The store's keys as of the restored point, with the engine and its settings. They are saved in
    # a *companion* file beside the output.
    keys = result.keys
    warnings: list[Any] = [*point.warnings, *catalog.restore_warnings, *keys.warnings]
    if any(key == MAP_KEY for key, _ in keys.keys):
        warnings.append(
            "this is one cluster of a sharded database; to restore all shards to one point, give"
            " the URL that contains their archives"
        )
    for warning in warnings:
        complain(printable(f"warning: {warning}"))
    time = format_time(point.time_s or 0)
    if as_json:
        echo_json(
            {
                "output": str(output.resolve()),
                "cluster": archive.label.cluster,
                "engine": keys.engine,
                "backup": result.base.id,
                "target_time": None if target.time_s is None else format_time(target.time_s),
                "position": str(point.position),
                "time": time,
                "store_file": str(companion(output)),
                "store_keys": len(keys.keys),
                "settings": keys.settings,
                "warnings": warnings,
            }
        )
        return
    echo(f"Restored {output} to position {point.position} ({time}) from backup {result.base.id}.")
    echo(printable(f"It has the data of the {keys.engine} cluster {archive.label.cluster}."))
    _print_next_steps(output, keys)


def _print_next_steps(output: Path, keys: StoreCopy) -> None:
    echo(f"The store's keys ({len(keys.keys)}) are in {companion(output)}; keep it alongside.")
    if keys.settings:
        settings = ", ".join(f"{name} = {text}" for name, text in keys.settings.items())
        echo(printable(f"A cluster that starts from it gets these settings too: {settings}."))
    echo(f"To start a cluster: primacy up --from {shlex.quote(str(output))} --dir NEW-DIRECTORY")
    if keys.engine != "sqlite":
        echo("For a staging copy, add --isolate, which turns off subscriptions and scheduled jobs.")
        echo("To replace the original cluster, add --no-isolate, which keeps them on.")


def _instant(text: str, *, as_json: bool) -> float:
    """Parse a time, and print how it was understood before anything is restored."""
    instant = parse_time(text, SystemClock().wall_s())
    line = f"Restoring to {instant.isoformat(' ')} ({instant.tzname()})"
    line += f", which is {format_time(instant.timestamp())}." if instant.utcoffset() else "."
    (complain if as_json else echo)(line)
    return instant.timestamp()
