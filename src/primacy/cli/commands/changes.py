"""`primacy changes`: print the change feed of a SQLite cluster."""

from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from primacy.cli.commands import sql_shell
from primacy.cli.format import echo, echo_json, printable
from primacy.cli.options import ConfigOption, JsonOption, loaded
from primacy.driver import feed
from primacy.driver.dump import literal
from primacy.errors import Rejected
from primacy.node.adapter import adapter_for
from primacy.sqlwire.protocol import Value
from primacy.textfile import read_first_line


def changes(  # noqa: PLR0913 - one parameter per option.
    url: Annotated[
        str | None,
        typer.Argument(help="A primacy:// URL.", show_default="the configuration file's cluster"),
    ] = None,
    *,
    after: Annotated[
        str,
        typer.Option(
            "--from",
            metavar="POSITION",
            help="Continue after this position, or `oldest` or `now`.",
            show_default="the empty database",
        ),
    ] = "",
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep waiting for new changes.")
    ] = False,
    table: Annotated[
        list[str] | None, typer.Option(help="Show only rows of this table. Can be repeated.")
    ] = None,
    user: Annotated[str, typer.Option(help="The SQL user to log in as.")] = "",
    password_file: Annotated[
        Path | None, typer.Option(help="File whose first line is the password.")
    ] = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Print the acknowledged row changes of a SQLite cluster, one per line."""
    if url and config:
        raise Rejected("a URL cannot be combined with --config", hint="Leave one of them out.")
    options: dict[str, Any] = {"user": user} if user else {}
    if password_file is not None:
        options["password"] = read_first_line(password_file)
    url = url or _configured_url(config, user)
    with feed.changes(url, after, follow=follow, tables=table or (), **options) as stream:
        for change in stream:
            if as_json:
                echo_json(_as_json(msgspec.structs.asdict(change)), is_compact=True)
            else:
                echo(printable(f"{change.position}  {change.op}  {_summary(change)}"))


def _configured_url(path: Path | None, user: str) -> str:
    config = loaded(path)
    if not config.engine.is_builtin:
        raise Rejected(
            f"`primacy changes` needs the SQLite engine; this cluster runs {config.cluster.engine}",
            hint="Use that database's logical decoding or binary log.",
        )
    return adapter_for(config).url(config, user=user, is_read=False)


def _as_json(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _as_json(each) for name, each in value.items()}
    return list(map(_as_json, value)) if isinstance(value, list) else sql_shell.as_json(value)


def _summary(change: feed.Change) -> str:
    if change.key is None:  # It is a statement, and not the change of one row.
        return f"{change.sql}  {change.parameters}" if change.parameters else f"{change.sql}"
    images = " -> ".join(f"({_columns(row)})" for row in (change.old, change.new) if row)
    return f"{change.table}  {_columns(change.key)}  {images}"


def _columns(row: dict[str, Value]) -> str:
    return ", ".join(f"{name}={literal(value)}" for name, value in row.items())
