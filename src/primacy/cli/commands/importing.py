"""`primacy import`: move a PostgreSQL database into a running cluster, without a superuser."""

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from primacy.cli.format import complain, echo, echo_json, printable
from primacy.cli.options import ConfigOption, JsonOption, loaded
from primacy.cli.progress import progress_printer
from primacy.config import Config
from primacy.errors import Conflict, Rejected
from primacy.runtime.extras import install_hint
from primacy.textfile import read_first_line

if TYPE_CHECKING:
    from primacy.operations.importing.servers import Target
    from primacy.operations.importing.steps import Cutover, Import, Record, Status

_INSTALLS = (
    "In the source, this installs the schema primacy_import and a trigger on every table{}. Its"
    " schema and roles must not change until the cutover."
)
_ONLINE = ", with a publication and a replication slot"
_OFFLINE = ", and then stops all writes to its tables"


def import_(  # noqa: PLR0913 - one parameter per option.
    *,
    url: Annotated[
        str | None, typer.Argument(help="The source: postgresql://USER@HOST:PORT/DATABASE.")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only list what must change.")] = False,
    offline: Annotated[
        bool,
        typer.Option("--offline", help="Stop the source's writes first, and cut over at once."),
    ] = False,
    status: Annotated[bool, typer.Option("--status", help="Show the progress.")] = False,
    cutover: Annotated[
        bool, typer.Option("--cutover", help="Compare, close the source and open the cluster.")
    ] = False,
    cancel: Annotated[
        bool, typer.Option("--cancel", help="Drop the copy, and restore the source.")
    ] = False,
    password_file: Annotated[
        Path | None, typer.Option(help="File containing the password of the source's login.")
    ] = None,
    max_pause_s: Annotated[
        float,
        typer.Option("--max-pause", min=1, max=3600, help="Seconds that writers can be paused."),
    ] = 30,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Move a PostgreSQL database into this cluster, without a superuser on its server.

    Give its URL to copy and follow it, then run --cutover. Every step can be repeated.
    """
    if sum((url is not None, status, cutover, cancel)) != 1 or ((dry_run or offline) and not url):
        raise Rejected(
            "give exactly one of URL, --status, --cutover and --cancel",
            hint="Begin with `primacy import postgresql://USER@HOST/DATABASE --dry-run`.",
        )
    found = _postgresql_cluster(config)
    from primacy.operations.importing import servers, steps

    is_new = not (found.directory / steps.RECORD_NAME).exists()
    record = _record(found.directory, url, password_file, is_new=is_new, is_offline=offline)
    with servers.translating_errors(), _target(found, record.source["dbname"]) as target:
        if url is not None and (is_new or dry_run):
            with servers.translating_errors("Check the URL, and any --password-file."):
                _check(record, target, as_json=as_json, is_dry_run=dry_run)
            _confirm(yes=yes, is_offline=offline)
        report = progress_printer()
        work = steps.Import(
            found.directory, record, target, lambda text: report(printable(text)), max_pause_s
        )
        if cutover or offline:
            _print_cutover(_cut_over(work, is_offline=offline), as_json=as_json)
        elif cancel:
            _cancel(work, as_json=as_json)
        else:
            if url is not None:
                work.begin()
            _print_status(work.status(), as_json=as_json)


def _postgresql_cluster(path: Path | None) -> Config:
    config = loaded(path)
    if config.cluster.engine != "postgresql":
        raise Rejected(
            f"this is a {config.cluster.engine} cluster, and only PostgreSQL can import",
            hint="See `primacy adopt` and `primacy up --from`.",
        )
    try:
        import psycopg  # noqa: F401 - only its presence is checked.
    except ImportError:
        raise Rejected("psycopg is not installed", hint=install_hint("postgresql")) from None
    return config


@contextmanager
def _target(config: Config, database: str) -> Iterator["Target"]:
    from primacy.cli.admin_client import admin_socket
    from primacy.operations.importing.servers import Target

    section = config.postgresql
    with admin_socket(config) as socket:
        login = {"host": str(socket.parent), "hostaddr": "", "port": socket.suffix[1:]}
        login |= {"user": section.superuser, "dbname": "postgres"}
        yield Target(login, database, section.bin_dir and str(config.directory / section.bin_dir))


def _record(
    directory: Path, url: str | None, password_file: Path | None, *, is_new: bool, is_offline: bool
) -> "Record":
    from primacy.operations.importing import servers, steps

    password = read_first_line(password_file) if password_file else ""
    if url is None:
        return steps.read_record(directory)
    given = steps.Record(source=servers.parse_source(url, password), is_offline=is_offline)
    return given if is_new else _continued(steps.read_record(directory), given)


def _continued(begun: "Record", given: "Record") -> "Record":
    """The password and the options of TLS may have been corrected."""

    def identity(source: Mapping[str, str]) -> list[str | None]:
        return [source.get(name) for name in ("host", "port", "dbname", "user")]

    if (identity(begun.source), begun.is_offline) != (identity(given.source), given.is_offline):
        kind = "offline" if begun.is_offline else "online"
        raise Conflict(
            f"an {kind} import of {begun.source['dbname']} at {begun.source['host']} has begun",
            hint="Finish it, or run `primacy import --cancel`.",
        )
    return msgspec.structs.replace(begun, source=begun.source | given.source)


def _check(record: "Record", target: "Target", *, as_json: bool, is_dry_run: bool) -> None:
    """Print the findings. Return only if the import is to begin."""
    from primacy.operations.importing.checks import check

    findings = check(record.source, target, is_offline=record.is_offline)
    is_ready = not any(each.is_blocking for each in findings)
    is_last = is_dry_run or not is_ready
    if as_json and is_last:
        echo_json({"is_ready": is_ready, "findings": msgspec.to_builtins(findings)})
    else:
        show = complain if as_json else echo
        for each in findings:
            label = "Must change" if each.is_blocking else "Note"
            show(printable(f"{label}: {each.problem}.") + f"\n  {each.remedy}")
        if is_last:
            show(
                f"The database {'can' if is_ready else 'cannot'} be imported. Nothing was changed."
            )
    if is_last:
        raise typer.Exit(0 if is_ready else 1)


def _confirm(*, yes: bool, is_offline: bool) -> None:
    complain(_INSTALLS.format(_OFFLINE if is_offline else _ONLINE))
    if not (yes or (sys.stdin.isatty() and typer.confirm("Begin?", err=True))):
        raise Rejected("nothing was changed", hint="To begin without being asked, pass --yes.")


def _cut_over(work: "Import", *, is_offline: bool) -> "Cutover":
    try:
        if is_offline:
            work.begin()
        return work.cut_over()
    except BaseException:
        if work.is_source_closed():
            complain("warning: the source still refuses writes. Repeat this, or use --cancel.")
        raise


def _print_status(status: "Status", *, as_json: bool) -> None:
    if as_json:
        echo_json(msgspec.to_builtins(status))
    elif status.state == "open":
        echo("The cluster accepts writes. To clean up, run: primacy import --cutover")
    elif status.state == "loading":
        echo("The copy is not complete. Unless its command is still running, repeat that.")
    else:
        lag = f"Following, {status.behind_bytes / 1e3:,.0f} kB behind."
        echo(lag if status.is_following else "The copy is complete, and not connected at present.")
        echo(f"The source keeps {status.retained_wal_bytes / 1e6:,.0f} MB of WAL for it.")
        if status.roles_without_password:
            echo(printable(f"Set passwords for: {', '.join(status.roles_without_password)}"))
        if not status.problems:
            echo("To finish, run: primacy import --cutover")
    if status.is_source_closed and not as_json:
        echo("The source refuses writes.")
    for each in () if as_json else status.problems:
        complain(f"warning: {each}")
    raise typer.Exit(1 if status.problems else 0)


def _print_cutover(result: "Cutover", *, as_json: bool) -> None:
    if as_json:
        return echo_json({"state": "done", **msgspec.to_builtins(result)})
    if result.table_count:
        echo(f"All {result.table_count} tables are equal. The pause took {result.pause_s:.1f} s.")
    if names := ", ".join(result.roles_without_password):
        echo(printable(f"These roles cannot log in until they have a password: {names}"))
    return echo("The cluster accepts writes. The source refuses them.")


def _cancel(work: "Import", *, as_json: bool) -> None:
    work.cancel()
    if as_json:
        echo_json({"state": "cancelled"})
    else:
        echo("The copy has been dropped. The source accepts writes, and is as it was.")
