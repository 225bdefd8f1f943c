"""`primacy token`: add, list and remove the tokens of the HTTP API."""

from collections.abc import Callable
from pathlib import Path
from typing import Annotated

import typer

from primacy.cli.current_nodes import current_config
from primacy.cli.format import complain, console, echo, echo_json, table, when
from primacy.cli.options import ConfigOption, JsonOption, run_to_end
from primacy.clock import SystemClock
from primacy.config import Config
from primacy.errors import AlreadyDone, Rejected
from primacy.model import NodeId
from primacy.node.store.access import store_of
from primacy.runtime.files import create_file
from primacy.security import tokens
from primacy.security.records import Records
from primacy.security.tokens import Token, Tokens
from primacy.textfile import read_first_line

app = typer.Typer(help="Manage the tokens of the HTTP API and dashboard.", no_args_is_help=True)

NameArgument = Annotated[str, typer.Argument(help="The token's name.")]


@app.command()
def add(
    name: NameArgument,
    *,
    read_only: Annotated[
        bool, typer.Option("--read-only", help="Allow only metrics, status and viewing.")
    ] = False,
    output: Annotated[
        Path | None, typer.Option("--output", "-o", help="Write the token to this new file.")
    ] = None,
    config: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Add a token without a restart. It is shown only once."""
    cluster, _ = _with_default(config)
    secret = tokens.new_secret()
    token = Token(tokens.digest_of(secret), read_only, SystemClock().wall_s())
    if (known := _stored(cluster).named.get(name)) and known.is_read_only == read_only:
        is_written = output and output.is_file() and read_first_line(output)
        if output is None or (is_written and tokens.digest_of(is_written) == known.digest):
            raise AlreadyDone(f"token {name} exists")
    if output is not None:
        _write_new(output, secret)
    try:
        pending = _change(cluster, lambda before: tokens.with_token(before, name, token))
    except Rejected:
        if output is not None:
            output.unlink()
        raise
    if as_json:
        echo_json({"name": name, "token": None if output else secret, "pending_nodes": pending})
    else:
        echo(f"Added token {name}" + (f" in {output}." if output else f": {secret}"))


@app.command()
def remove(name: NameArgument, *, config: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Stop accepting a token. The one in api.token_file is named `default`."""
    cluster, default = _with_default(config)
    pending = _change(cluster, lambda before: tokens.without_token(before, name, default))
    if as_json:
        echo_json({"name": name, "pending_nodes": pending})
    else:
        echo(f"Removed token {name}.")


@app.command("list")
def list_tokens(*, config: ConfigOption = None, as_json: JsonOption = False) -> None:
    """List the tokens that the nodes accept."""
    cluster, default = _with_default(config)
    stored = _stored(cluster)
    # The configured token is listed too, unless it has been revoked. It has no stored record.
    tokens_by_name = (
        {}
        if stored.is_revoked(default)
        else {tokens.DEFAULT: Token("", is_read_only=False, added_s=0)}
    )
    tokens_by_name |= stored.named
    if as_json:
        echo_json(
            [
                {"name": name, "is_read_only": each.is_read_only, "added_s": each.added_s or None}
                for name, each in tokens_by_name.items()
            ]
        )
        return
    rows = [
        [name, "read-only" if each.is_read_only else "all", when(each.added_s)]
        for name, each in tokens_by_name.items()
    ]
    console().print(table(("token", "rights", "added"), rows))


def _stored(cluster: Config) -> Tokens:
    async def read() -> Tokens:
        async with store_of(cluster) as store:
            return await tokens.stored_tokens(Records(store, cluster.base_secret(), SystemClock()))

    return run_to_end(read())


def _with_default(config: Path | None) -> tuple[Config, str]:
    """Return the configuration, and the token in its `api.token_file`."""
    cluster = current_config(config)
    if (default := cluster.api_token()) is None:
        raise Rejected(
            "the HTTP API of this cluster uses no tokens",
            hint="Set api.token_file first; see docs/reference/api.md.",
        )
    return cluster, default


def _write_new(path: Path, secret: str) -> None:
    try:
        create_file(path, f"{secret}\n".encode())
    except FileExistsError:
        raise Rejected(f"{path} exists", hint="Give the name of a new file.") from None


def _change(config: Config, change: Callable[[Tokens], Tokens]) -> list[NodeId]:
    """Apply `change` to the stored tokens, and return the nodes that have not applied it yet."""

    async def run() -> list[NodeId]:
        async with store_of(config) as store:
            records = Records(store, config.base_secret(), SystemClock())
            return await tokens.change_tokens(config, records, change)

    if pending := run_to_end(run()):
        complain(f"note: not yet applied on {', '.join(pending)}; see `primacy status`.")
    return pending
