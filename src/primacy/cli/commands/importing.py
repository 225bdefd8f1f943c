"""`primacy import`: move a PostgreSQL database into a running cluster, without a superuser.

The *source* is the database that is moved. An online import copies it and follows its changes until
the *cutover*, which closes it to writes and opens the copy. An offline import closes it first. The
*record* is a file that remembers the import between commands. `operations/importing/` does the
work.
"""

import shlex
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import quote, urlencode

import msgspec
import typer
from msgspec.structs import replace

from primacy.cli.format import complain, echo, echo_json, printable
from primacy.cli.options import ConfigOption, JsonOption, loaded
from primacy.cli.progress import progress_printer
from primacy.config import Config
from primacy.errors import Conflict, Corrupt, NotFound, Rejected
from primacy.runtime.extras import install_hint
from primacy.textfile import read_first_line
lazy from primacy.cli.admin_client import admin_socket
lazy from primacy.operations.importing import checks, servers, steps
lazy from primacy.operations.importing.checks import Verdict
lazy from primacy.operations.importing.cutover import Cutover
lazy from primacy.operations.importing.record import Record, read_record
lazy from primacy.operations.importing.servers import Target, parse_source
lazy from primacy.operations.importing.steps import Import, Status

NAME_BYTES_MAX = 63
NAMES_MAX = 1000
_BEGIN = "Begin with `primacy import postgresql://USER@HOST/DATABASE --dry-run`."
_INSTALLS = (
    "In the source, this installs the schema primacy_import and a trigger on every table{}. Changes"
    " of its schema are not followed."
)
_ONLINE = ", with a publication and a replication slot"
_OFFLINE = ", and then stops all writes to its tables"


Url = Annotated[
    str | None, typer.Argument(help="The source: postgresql://USER@HOST:PORT/DATABASE.")
]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Only rehearse, and list the obstacles.")]
Offline = Annotated[
    bool, typer.Option("--offline", help="Stop the source's writes first, and cut over at once.")
]
Database = Annotated[str, typer.Option(help="The name of the copy. By default, the source's.")]
Schemas = Annotated[list[str] | None, typer.Option(help="A schema to leave out. Repeatable.")]
Extensions = Annotated[
    list[str] | None, typer.Option(help="An extension to leave out. Repeatable.")
]
MergedRoles = Annotated[
    list[str] | None,
    typer.Option(help="A role of the source that is the cluster's role of that name. Repeatable."),
]
CutOver = Annotated[
    bool, typer.Option("--cutover", help="Compare, close the source and open the cluster.")
]
Cancel = Annotated[
    bool, typer.Option("--cancel", help="Undo the import. If its record is lost, give the URL too.")
]
PasswordFile = Annotated[
    Path | None, typer.Option(help="File containing the password of the source's login.")
]
MaxPause = Annotated[
    float, typer.Option("--max-pause", min=1, max=3600, help="Seconds that writers can be paused.")
]


def import_(  # noqa: PLR0913 - one parameter per option.
    *,
    url: Url = None,
    dry_run: DryRun = False,
    offline: Offline = False,
    database: Database = "",
    exclude_schema: Schemas = None,
    exclude_extension: Extensions = None,
    merge_role: MergedRoles = None,
    status: Annotated[bool, typer.Option("--status", help="Show the progress.")] = False,
    cutover: CutOver = False,
    cancel: Cancel = False,
    password_file: PasswordFile = None,
    max_pause_s: MaxPause = 30,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Move a PostgreSQL database into this cluster, without a superuser on its server.

    Give its URL to copy and follow it, then run --cutover. Every step can be repeated.
    """
    begins = url is not None and not cancel
    choices = _choices(database, exclude_schema or [], exclude_extension or [], merge_role or [])
    if [begins, status, cutover, cancel].count(True) != 1:
        raise Rejected("give exactly one of URL, --status, --cutover and --cancel", hint=_BEGIN)
    if (dry_run or offline or choices) and not begins:
        raise Rejected("these options apply only when an import begins", hint=_BEGIN)
    cluster = _postgresql_cluster(config)
    # The choices must equal those of an import that has begun, but --cancel suits either kind.
    choices |= {} if cancel else {"is_offline": offline}
    record, is_new = _record(cluster.directory, url, password_file, choices)
    record = replace(
        record, merged_roles=tuple(sorted({*record.merged_roles, *(merge_role or ())}))
    )
    report = _printing(progress_printer())
    with servers.translating_errors(), _target(cluster, record.copy_name) as target:
        with servers.translating_errors("Check the URL, and any --password-file."):
            # The record is lost, so it is rebuilt from the URL.
            if cancel and is_new:
                record = steps.recovered_record(record, target)
            elif is_new or dry_run:
                verdict = checks.check(record, target, report)
                command = _dry_run_command(record, verdict, password_file, config)
                # This exits after a dry run, or if an obstacle was found.
                _print_verdict(verdict, command, as_json=as_json, is_dry_run=dry_run)
                _confirm(yes=yes, is_offline=offline)
        work = steps.Import(cluster.directory, record, target, report, max_pause_s)
        if cutover or offline:
            _cut_over(work, is_offline=offline, as_json=as_json)
        elif cancel:
            _cancel(work, as_json=as_json)
        else:
            if begins:
                work.begin()
            _print_status(work.status(compares_definitions=not is_new), as_json=as_json)


def _printing(show: Callable[[str], None]) -> Callable[[str], None]:
    return lambda text: show(printable(text))


def _choices(
    database: str, schemas: list[str], extensions: list[str], roles: list[str]
) -> dict[str, Any]:
    """Check the names, and return the fields of the record that are fixed once it has begun."""
    names = [*schemas, *extensions, *roles, *filter(None, [database])]
    is_valid = all(it.isprintable() and 0 < len(it.encode()) <= NAME_BYTES_MAX for it in names)
    if not is_valid or len(names) > NAMES_MAX or database == "primacy_import":
        raise Rejected(
            "the name of a database, schema, extension or role is invalid or reserved",
            hint=f"Give at most {NAMES_MAX} names, each of 1 to {NAME_BYTES_MAX} bytes.",
        )
    fields = {
        "database": database,
        "excluded_schemas": tuple(sorted(set(schemas))),
        "excluded_extensions": tuple(sorted(set(extensions))),
    }
    return {name: choice for name, choice in fields.items() if choice}


def _postgresql_cluster(path: Path | None) -> Config:
    config = loaded(path)
    if config.cluster.engine != "postgresql":
        raise Rejected(
            f"this is a {config.cluster.engine} cluster, and only PostgreSQL can import",
            hint="See `primacy adopt` and `primacy up --from`.",
        )
    try:
        import psycopg  # noqa: F401, PLC0415 - only its presence is checked.
    except ImportError:
        raise Rejected("psycopg is not installed", hint=install_hint("postgresql")) from None
    return config


@contextmanager
def _target(config: Config, database: str) -> Iterator[Target]:
    """Yield the cluster as the import's target, reached as the superuser through a local socket."""
    section = config.postgresql
    with admin_socket(config) as socket:
        # The socket's name ends with the port, as in `.s.PGSQL.5432`. An empty `hostaddr` overrides
        # PGHOSTADDR.
        login = {"host": str(socket.parent), "hostaddr": "", "port": socket.suffix[1:]}
        login |= {"user": section.superuser, "dbname": "postgres"}
        yield Target(login, database, section.bin_dir and str(config.directory / section.bin_dir))


def _record(
    directory: Path, url: str | None, password_file: Path | None, choices: Mapping[str, Any]
) -> tuple[Record, bool]:
    """Return the record, and whether it is new because no readable one exists.

    Once an import has begun, only the password and the TLS options can change. Other differences
    raise `Conflict`.
    """
    password = {"password": read_first_line(password_file)} if password_file else {}
    if url is None:
        begun = read_record(directory)
        return replace(begun, source=begun.source | password), False
    given = replace(Record(source=parse_source(url) | password, is_offline=False), **choices)
    try:
        begun = read_record(directory)
    except NotFound, Corrupt:  # The checks will find an import that is under way.
        return given, True
    is_same_login = (begun.address, begun.source["user"]) == (given.address, given.source["user"])
    if not is_same_login or replace(begun, **choices) != begun:
        kind = "offline" if begun.is_offline else "online"
        raise Conflict(
            f"an {kind} import of {begun.address} has begun, with another URL or other options",
            hint="Finish it, or run `primacy import --cancel`.",
        )
    return replace(begun, source=begun.source | given.source), False


def _dry_run_command(
    record: Record, verdict: Verdict, password_file: Path | None, config: Path | None
) -> str | None:
    """Return the command with the suggested options, if there are any. It has no password."""
    if not verdict.suggested_options:
        return None
    login = {name: text for name, text in record.source.items() if name != "password"}
    user, host, database = (quote(login.pop(it), safe="") for it in ("user", "host", "dbname"))
    port, query = login.pop("port", "5432"), urlencode(login, safe="/", quote_via=quote)
    words = [f"postgresql://{user}@{host}:{port}/{database}?{query}".rstrip("?"), "--dry-run"]
    words += ["--offline"] if record.is_offline else []
    given = {"config": config, "password-file": password_file, "database": record.database}
    words += [f"--{name}={choice}" for name, choice in given.items() if choice]
    words += [f"--exclude-schema={name}" for name in record.excluded_schemas]
    words += [f"--exclude-extension={name}" for name in record.excluded_extensions]
    words += [f"--merge-role={name}" for name in record.merged_roles]
    return shlex.join(["primacy", "import", *words, *verdict.suggested_options])


def _print_verdict(
    verdict: Verdict, command: str | None, *, as_json: bool, is_dry_run: bool
) -> None:
    """Print the findings of the checks, and exit unless the import is to begin."""
    findings = verdict.findings
    is_ready = not any(each.is_blocking for each in findings)
    is_last = is_dry_run or not is_ready
    if as_json and is_last:
        listed = msgspec.to_builtins(findings)
        echo_json({"is_ready": is_ready, "findings": listed, "suggested_command": command})
    else:
        show = complain if as_json else echo
        for each in findings:
            label = "Must change" if each.is_blocking else "Note"
            show(printable(f"{label}: {each.problem}.") + f"\n  {printable(each.remedy)}")
        if command:
            show("Try this next, unless it leaves out something that your application needs:")
            show(f"  {printable(command)}")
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


def _cut_over(work: Import, *, is_offline: bool, as_json: bool) -> None:
    """Run the cutover, after the copy if the import is offline. Then clean up and report."""
    try:
        if is_offline:
            work.begin()
        result = work.cut_over()
    except BaseException:
        if work.is_source_closed():
            complain("warning: the source still refuses writes. Repeat this, or use --cancel.")
        raise
    _print_cutover(result, complain if as_json else echo)
    result = replace(result, warnings=[*result.warnings, *work.clean_up()])
    for each in result.warnings:
        complain(printable(f"warning: {each}"))
    if as_json:
        echo_json({"state": "done", **msgspec.to_builtins(result)})


def _print_status(status: Status, *, as_json: bool) -> None:
    """Print the progress, and exit with status 1 if there are problems."""
    if as_json:
        echo_json(msgspec.to_builtins(status))
    elif status.state == "open":
        echo("The cluster accepts writes. To clean up, run: primacy import --cutover")
    elif status.state == "loading":
        echo("The copy is not complete. Unless its command is still running, repeat that.")
    else:
        lag = f"Following, {status.behind_bytes / 1e3:,.0f} kB behind."
        echo(lag if status.is_following else "The copy is loaded, but does not follow the source.")
        echo(f"The source keeps {status.retained_wal_bytes / 1e6:,.0f} MB of WAL for it.")
        if status.roles_without_password:
            echo(printable(f"Set passwords for: {', '.join(status.roles_without_password)}"))
        if not status.problems:
            echo("To finish, run: primacy import --cutover")
    if status.is_source_closed and not as_json:
        echo("The source refuses writes.")
    for each in () if as_json else status.problems:
        complain(printable(f"warning: {each}"))
    raise typer.Exit(1 if status.problems else 0)


def _print_cutover(result: Cutover, show: Callable[[str], None]) -> None:
    show("The cluster accepts writes. The source refuses them.")
    if result.table_count:
        show(f"All {result.table_count} tables are equal. The pause took {result.pause_s:.1f} s.")
    if names := ", ".join(result.roles_without_password):
        show(printable(f"These roles cannot log in until they have a password: {names}"))


def _cancel(work: Import, *, as_json: bool) -> None:
    work.cancel()
    if as_json:
        echo_json({"state": "cancelled"})
    else:
        echo("The copy has been dropped. The source accepts writes, and is as it was.")
