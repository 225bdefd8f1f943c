"""`primacy backup copy`, and how the other commands read its destination.

A *destination* is a directory or bucket with one folder for each copy of an archive.
`operations/backup/copy_run.py` explains the copies.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.filesize import decimal

from primacy.backup.copies import NAMED, Copy, Destination, copy_for
from primacy.backup.credentials import resolved_credentials
from primacy.backup.location import below, parse_location
from primacy.backup.targets import format_time
from primacy.cli.archive_options import CredentialsOption, KeyFileOption, opened
from primacy.cli.commands.restore_shards import database_archive, files_for
from primacy.cli.format import complain, console, echo, echo_json, printable, table
from primacy.cli.options import JsonOption
from primacy.cli.progress import progress_printer
from primacy.clock import SystemClock
from primacy.config.backup import Backup
from primacy.config.notify import read_url
from primacy.errors import NotFound, Rejected
from primacy.operations.backup.access import passphrase_of
from primacy.operations.backup.copy_run import CopyRun, Outcome, Policy, Source
lazy from primacy.health.notify.channels import send_heartbeat

ATTEMPTS = 3


def copy(  # noqa: PLR0913 - one parameter per option.
    source: Annotated[str, typer.Argument(help="The archive, which is only read.")],
    destination: Annotated[str, typer.Argument(help="A directory or storage URL for the copies.")],
    *,
    days: Annotated[
        int, typer.Option(min=0, max=36_600, help="Keep the copies of so many days; 0 keeps all.")
    ] = 0,
    months: Annotated[
        int, typer.Option(min=0, max=1200, help="Also keep the first copy of so many months.")
    ] = 0,
    name: Annotated[str | None, typer.Option(help="Make one copy that never expires.")] = None,
    max_age: Annotated[
        float, typer.Option(min=1, help="Fail if the archive ends more seconds ago than this.")
    ] = 3600.0,
    heartbeat_file: Annotated[
        Path | None, typer.Option(help="File with a URL to request after a successful run.")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Change nothing.")] = False,
    key_file: KeyFileOption = None,
    credentials_file: CredentialsOption = None,
    to_credentials_file: Annotated[
        Path | None, typer.Option(help="The same for the destination.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Keep copies of an archive where the cluster cannot delete them. Run it every hour.

    Exits with 1, and lets nothing expire, if the archive has stopped, is damaged or was replaced.
    """
    if name is not None and not NAMED.fullmatch(name):
        hint = "Begin with a letter, and use up to 64 letters, digits, dots, dashes or underscores."
        raise Rejected("the name of the copy is invalid", hint=hint)
    policy = Policy(
        name=name or "", days=days, months=months, max_age_s=max_age, is_dry_run=dry_run
    )
    _check(source, destination, policy)
    heartbeat = read_url(heartbeat_file) if heartbeat_file else ""
    passphrase = passphrase_of(Backup(key_file=str(key_file or "")), Path())
    target = _destination(destination, to_credentials_file)

    def attempt() -> Outcome:
        found = _source(source, key_file, credentials_file)
        run = CopyRun(found, target, passphrase, progress_printer())
        return run.run(policy, SystemClock().wall_s())

    outcome = _planned_again(attempt)
    if heartbeat and not (dry_run or outcome.problems) and (error := send_heartbeat(heartbeat)):
        outcome.problems.append(f"the heartbeat was not delivered: {error}")
    _show(outcome, target, is_dry_run=dry_run, as_json=as_json)
    raise typer.Exit(1 if outcome.problems else 0)


def _planned_again(attempt: Callable[[], Outcome]) -> Outcome:
    """Repeat an attempt that misses an object, which the cluster may have merged or pruned.

    The error of the last attempt is raised.
    """
    for _ in range(ATTEMPTS - 1):
        with suppress(NotFound):
            return attempt()
    return attempt()


def _check(source: str, destination: str, policy: Policy) -> None:
    if policy.name and (policy.days or policy.months):
        raise Rejected("a run with --name deletes nothing", hint="Leave --days and --months out.")
    if policy.months and not policy.days:
        raise Rejected("without --days, all copies are kept", hint="Add --days, such as --days 7.")
    # Each is a URL split at its question mark. With equal options, compare the paths.
    one, other = (parse_location(each).url.partition("?") for each in (source, destination))
    paths = sorted(f"{each[0].rstrip('/')}/" for each in (one, other))
    if one[2] == other[2] and paths[1].startswith(paths[0]):
        hint = "Choose a destination that the cluster cannot write to."
        raise Rejected("the archive and the destination contain each other", hint=hint)


def _destination(url: str, credentials_file: Path | None) -> Destination:
    credentials = resolved_credentials(credentials_file) if credentials_file else {}
    return Destination(url, credentials, progress_printer("retrying: "))


def _source(url: str, key_file: Path | None, credentials_file: Path | None) -> Source:
    """Return the archive to copy. Its function opens a shard's folder, or for "" the URL itself."""
    database = database_archive(url, None, key_file, credentials_file)
    # For a sharded database, take the name of the shard whose archive has the restore points.
    holder = database.holder.partition("?")[0].rpartition("/")[2] if database else ""
    return Source(
        lambda it: opened(below(url, it) if it else url, None, key_file, credentials_file).archive,
        holder,
    )


def _warn(text: str) -> None:
    complain(printable(f"warning: {text}."))


def _show(outcome: Outcome, target: Destination, *, is_dry_run: bool, as_json: bool) -> None:
    record = outcome.record
    for warning in outcome.warnings:
        _warn(warning)
    if as_json:
        facts: dict[str, Any] = {"name": outcome.name, "warnings": outcome.warnings}
        facts |= _facts(target, outcome.name, record) if record else {}
        facts |= {"is_new": outcome.is_new, "added_bytes": outcome.added_bytes}
        facts |= {"deleted": outcome.deleted, "problems": outcome.problems, "dry_run": is_dry_run}
        echo_json(facts)
        return
    if is_dry_run or record is None:
        echo(f"Would {'begin' if outcome.is_new else 'extend'} the copy {outcome.name}.")
    else:
        added = decimal(outcome.added_bytes)
        echo(f"The copy {outcome.name} can be restored {record.span}. Added {added}.")
    for name in outcome.deleted:
        echo(f"{'Would delete' if is_dry_run else 'Deleted'} the copy {name}.")
    for problem in outcome.problems:
        complain(printable(f"{problem}."))


def _facts(destination: Destination, name: str, record: Copy) -> dict[str, Any]:
    return {
        "name": name,
        "url": destination.url_of(name),
        "from": format_time(record.from_s),
        "to": format_time(record.to_s),
        "expires": not (record.is_kept or NAMED.fullmatch(name)),
    }


def _copies(
    url: str, config: Path | None, credentials_file: Path | None
) -> tuple[Destination, dict[str, Copy]]:
    """Return the destination and its complete copies. There are none if `url` is an archive."""
    destination = _destination(url, files_for(url, config, None, credentials_file)[1])
    found = {} if destination.is_archive() else destination.read(_warn)
    return destination, {name: each for name, each in found.items() if each is not None}


def chosen_copy(
    url: str | None, config: Path | None, credentials_file: Path | None, time_s: float | None = None
) -> str | None:
    """Return `url`, or if that is a destination, the URL of its copy for a time."""
    if url is None:
        return None
    destination, copies = _copies(url, config, credentials_file)
    if not copies:
        return url
    name = copy_for(copies, time_s)
    complain(f"Using the copy {name}, which can be restored {copies[name].span}.")
    return destination.url_of(name)


def list_copies(
    url: str, config: Path | None, credentials_file: Path | None, *, as_json: bool
) -> bool:
    """Return False, and show nothing, unless `url` is a destination."""
    destination, copies = _copies(url, config, credentials_file)
    if not copies:
        return False
    first, facts = (
        next(iter(copies.values())),
        [_facts(destination, *each) for each in copies.items()],
    )
    if as_json:
        about = {"url": destination.url, "cluster": first.cluster, "engine": first.engine}
        echo_json({**about, "copies": facts})
        return True
    echo(printable(f"{destination.url}: copies of the cluster {first.cluster}, {first.engine}"))
    rows = [[it["name"], it["from"], it["to"], "yes" if it["expires"] else "never"] for it in facts]
    console().print(table(("copy", "from", "to", "expires"), rows))
    return True
