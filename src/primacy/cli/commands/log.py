"""`primacy log`: verify, print and search a node's log files without changing them.

The files are the replication log of the SQLite engine. Each record has an *index*, its number in
the log, and a *chain*, a hash that also covers the records before it.
"""

import sys
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from primacy.cli.format import Json, console, echo, echo_json, printable, table
from primacy.cli.options import JsonOption
from primacy.engines.sqlite.storage.sql_text import sql_of_record
from primacy.errors import Corrupt, Rejected
from primacy.replication.gtid import GtidSet
from primacy.replication.log import inspection
from primacy.replication.log.inspection import FileReport, Found, Report, commit_time

app = typer.Typer(help="Verify, print or search the replication log of a SQLite node.")

FILE_COLUMNS = ("file", "bytes", "records", "starts after", "ends at", "state")
DirectoryArgument = Annotated[
    Path,
    typer.Argument(help="The node's state directory, or `data/log` in it.", show_default=False),
]


@app.command(name="verify")
def verify_command(*, directory: DirectoryArgument, is_json: JsonOption = False) -> None:
    """Check all checksums, the hash chain and the file order. Exits with 2 on damage."""
    report = inspection.verify(inspection.log_directory(directory))
    if is_json:
        echo_json(report_json(report))
    else:
        console().print(table(FILE_COLUMNS, [_file_row(each) for each in report.files]))
        echo(f"{report.records} records, {report.gtids or 'no GTIDs'}, end {report.end}")
    if report.damage is not None:
        raise Corrupt(
            report.damage, hint="Keep a copy of the directory, and clone this node again."
        )


@app.command(name="dump")
def dump_command(  # noqa: PLR0913 - one parameter per option.
    *,
    directory: DirectoryArgument,
    after: Annotated[int, typer.Option(min=0, help="Start after this index.")] = 0,
    limit: Annotated[
        int | None, typer.Option(min=1, help="Maximum number of records.", show_default="all")
    ] = None,
    file: Annotated[str | None, typer.Option(help="Read only this log file.")] = None,
    payload: Annotated[bool, typer.Option("--payload", help="Include payloads in hex.")] = False,
    sql: Annotated[bool, typer.Option("--sql", help="Show each change as SQL.")] = False,
    is_json: JsonOption = False,
) -> None:
    """Print the records in order. With --json, print one object per line."""
    records = inspection.records(inspection.log_directory(directory), after=after, file=file)
    for each in islice(records, limit):
        lines = list(sql_of_record(each.header, each.payload)) if sql else []
        if is_json:
            statements: dict[str, Json] = {"sql": list[Json](lines)} if sql else {}
            echo_json({**record_json(each, has_payload=payload), **statements}, is_compact=True)
        else:
            echo(f"{'-- ' if sql else ''}{record_line(each)}")
            for line in lines:
                echo(printable(line, keep="\n\t") if sys.stdout.isatty() else line)
            if payload:
                echo(f"{'-- ' if sql else ''}    {each.payload.hex()}")


@app.command(name="find")
def find_command(
    *,
    directory: DirectoryArgument,
    gtid: Annotated[str | None, typer.Option(help="Find by GTID, such as b@3:101.")] = None,
    index: Annotated[int | None, typer.Option(min=1, help="Find by log index.")] = None,
    time: Annotated[
        str | None,
        typer.Option(help="Find the first record from this UTC time, such as 2026-11-26T12:00:00."),
    ] = None,
    place: Annotated[
        str | None, typer.Option(help="Find by file and byte offset.", metavar="FILE:OFFSET")
    ] = None,
    is_json: JsonOption = False,
) -> None:
    """Find one record by GTID, index, time, or file and offset."""
    log_directory = inspection.log_directory(directory)
    match gtid, index, time, place:
        case str(), None, None, None:
            record = inspection.find_gtid(log_directory, GtidSet.parse(gtid))
        case None, int(), None, None:
            record = inspection.find_index(log_directory, index)
        case None, None, str(), None:
            record = inspection.find_time(log_directory, _parse_time_us(time))
        case None, None, None, str():
            record = inspection.find_place(log_directory, *_parse_place(place))
        case _:
            raise Rejected(
                "exactly one search option is required",
                hint="Give one of --gtid, --index, --time, --place.",
            )
    if is_json:
        echo_json(record_json(record, has_payload=False))
    else:
        echo(record_line(record))


def record_line(found: Found) -> str:
    header = found.header
    return (
        f"{found.gtid} {header.kind.name} {commit_time(header)} {header.payload_bytes} bytes, "
        f"point {header.point}, schema {header.schema_hash:016x}, {found.file}:{found.offset}"
    )


def record_json(found: Found, *, has_payload: bool) -> dict[str, Json]:
    header = found.header
    payload: dict[str, Json] = {"payload": found.payload.hex()} if has_payload else {}
    return {
        "gtid": str(found.gtid),
        "epoch": header.epoch,
        "index": header.index,
        "chain": f"{header.chain:016x}",
        "kind": header.kind.name,
        "committed_at": commit_time(header),
        "commit_time_us": header.commit_time_us,
        "schema_hash": f"{header.schema_hash:016x}",
        "payload_bytes": header.payload_bytes,
        "file": found.file,
        "offset": found.offset,
        **payload,
    }


def report_json(report: Report) -> dict[str, Json]:
    fields: dict[str, Json] = msgspec.to_builtins(report)
    return {**fields, "is_sound": report.damage is None}


def _file_row(report: FileReport) -> list[str]:
    """Return the cells for one file, in the order of `FILE_COLUMNS`."""
    state = "sound"
    if report.damage is not None:
        state = f"DAMAGED: {report.damage}"
    elif report.torn_bytes:
        state = f"sound up to a torn tail of {report.torn_bytes} bytes at {report.end_offset}"
    sizes = (str(report.size_bytes), str(report.records))
    return [report.file, *sizes, report.before, report.end, state]


def _parse_time_us(text: str) -> int:
    try:
        at = datetime.fromisoformat(text)
    except ValueError as error:
        raise Rejected(
            f"--time {text!r} is not a valid time", hint="Use the form 2026-11-26T12:00:00, in UTC."
        ) from error
    at = at.replace(tzinfo=UTC) if at.tzinfo is None else at
    return int(at.timestamp()) * 1_000_000 + at.microsecond


def _parse_place(text: str) -> tuple[str, int]:
    file, colon, offset = text.rpartition(":")
    if not colon or not (offset.isascii() and offset.isdigit()) or len(offset) > 18:
        raise Rejected(
            f"--place {text!r} is not FILE:OFFSET",
            hint="Use the form log-000000000001.bin:4711.",
        )
    return Path(file).name, int(offset)
