"""`primacy restore`: rebuild a database from an archive."""

import shlex
from pathlib import Path
from typing import Annotated, Any

import typer

from primacy.backup import restoring
from primacy.backup.keys import companion
from primacy.backup.targets import format_time, parse_position, parse_time
from primacy.cli.archive_options import (
    BaseOption,
    CredentialsOption,
    KeyFileOption,
    UrlArgument,
    opened,
    recent_catalog,
)
from primacy.cli.format import complain, printable, say, say_json
from primacy.cli.options import ConfigOption, JsonOption
from primacy.cli.progress import progress_printer
from primacy.clock import SystemClock
from primacy.engines.archiving import Target
from primacy.errors import Rejected
from primacy.model import Epoch, Position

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


def restore(  # noqa: PLR0913 - one parameter per option.
    url: UrlArgument = None,
    *,
    output: Annotated[
        Path, typer.Option("--output", "-o", help="The SQLite file or data directory to create.")
    ],
    to_time: TimeOption = None,
    to_position: PositionOption = None,
    base: BaseOption = None,
    key_file: KeyFileOption = None,
    credentials_file: CredentialsOption = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Restore a database from an archive, by default to the latest point. No cluster is needed."""
    if to_time is not None and to_position is not None:
        raise Rejected("--to-time and --to-position cannot be combined", hint="Give one of them.")
    epoch, sequence = (None, None) if to_position is None else parse_position(to_position)
    target = Target(sequence, None if to_time is None else _instant(to_time, as_json=as_json))
    restoring.check_output(output)
    found = opened(url, config, key_file, credentials_file)
    catalog = recent_catalog(found.archive, target.time_s)
    if epoch is not None and sequence is not None:
        restoring.check_position(catalog, Position(Epoch(epoch), sequence))
    plan = restoring.plan_restore(catalog, target, base)
    for problem in catalog.problems:
        complain(f"warning: {problem}; this restore does not need it")
    engine = found.restorer()
    reached, keys = restoring.restore(found.archive, plan, engine, output, progress_printer())
    warnings: list[Any] = [*reached.warnings, *catalog.restore_warnings, *keys.warnings]
    for warning in warnings:
        complain(printable(f"warning: {warning}"))
    time = format_time(reached.time_s or 0)
    if as_json:
        say_json(
            {
                "output": str(output.resolve()),
                "engine": keys.engine,
                "backup": plan.base.id,
                "target_time": None if target.time_s is None else format_time(target.time_s),
                "position": str(reached.position),
                "time": time,
                "store_file": str(companion(output)),
                "store_keys": len(keys.keys),
                "warnings": warnings,
            }
        )
        return
    say(f"Restored {output} to position {reached.position} ({time}) from backup {plan.base.id}.")
    say(f"The store's keys ({len(keys.keys)}) are in {companion(output).name}; keep it alongside.")
    say(f"To start a cluster: primacy up --from {shlex.quote(str(output))} --dir NEW-DIRECTORY")


def _instant(text: str, *, as_json: bool) -> float:
    instant = parse_time(text, SystemClock().wall_s())
    line = f"Restoring to {instant.isoformat(' ')} ({instant.tzname()})"
    line += f", which is {format_time(instant.timestamp())}." if instant.utcoffset() else "."
    (complain if as_json else say)(line)
    return instant.timestamp()
