"""`primacy logs`: show or follow a log of one node, through that node's HTTP API.

Each answer has a *cursor*, which marks where its lines end. A query with `after` set to that cursor
returns only newer lines.
"""

import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Annotated, Literal

import msgspec
import typer

from primacy.cli.access import AccessOptions
from primacy.cli.current_nodes import current_config
from primacy.cli.format import complain, echo, echo_json, printable
from primacy.cli.options import ApiOption, ConfigOption, JsonOption, TokenFileOption, run_to_end
from primacy.cli.remote import ApiClient
from primacy.clock import SystemClock
from primacy.config import Config, is_loopback
from primacy.errors import Rejected, Unavailable
from primacy.health.diagnostics.logs import log_path, read_log
from primacy.model import Address
from primacy.web.logs import LINES_DEFAULT, LINES_MAX, LOGS, LogReader, LogsAnswer, LogsQuery

POLL_S = 0.5


def logs(  # noqa: PLR0913 - typer needs one parameter per option.
    node: Annotated[str | None, typer.Argument(help="The node. Leave it out with --api.")] = None,
    *,
    process: Annotated[
        Literal["agent", "database", "guard"],
        typer.Option(help="Whose log: agent (which includes the router), database or guard."),
    ] = "agent",
    lines: Annotated[
        int, typer.Option(min=1, max=LINES_MAX, help="Number of recent lines to show.")
    ] = LINES_DEFAULT,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep printing new lines until interrupted.")
    ] = False,
    config: ConfigOption = None,
    api: ApiOption = None,
    token_file: TokenFileOption = None,
    is_json: JsonOption = False,
) -> None:
    """Show or follow the log of a node's agent, database server or guard.

    A log can quote statements and rows, so a read-only token is refused.
    """
    read: LogReader
    if api is not None:
        read = partial(AccessOptions(config, api, token_file).run, LOGS)
    else:
        read = _reader(current_config(config), node, token_file)
    query = LogsQuery(process=process, lines=lines)
    first = read(query)
    if node not in (None, first.node):
        raise Rejected(
            printable(f"the answer came from node {first.node}, not from {node}"),
            hint="Each node serves only its own logs. Check the address.",
        )
    _show(first, is_json=is_json)
    if follow:
        for answer in following(read, msgspec.structs.replace(query, after=first.cursor)):
            _show(answer, is_json=is_json)
    elif not first.lines:
        complain(f"the {process} of {first.node} has logged nothing")


def _show(answer: LogsAnswer, *, is_json: bool) -> None:
    for line in answer.lines:
        if is_json:
            fields = {"node": answer.node, "process": answer.process, "line": line}
            echo_json({**fields}, is_compact=True)
        else:
            echo(printable(line, keep="\t"))


def following(read: LogReader, query: LogsQuery) -> Iterator[LogsAnswer]:
    """Yield new lines for ever, and wait for a node that restarts."""
    is_answering = True
    while True:
        try:
            answer = read(query)
        except Unavailable as error:
            if is_answering:
                complain(f"{error.what}; waiting for it")
            is_answering = False
        else:
            is_answering = True
            query = msgspec.structs.replace(query, after=answer.cursor)
            if answer.lines:
                yield answer
                continue
        run_to_end(SystemClock().sleep(POLL_S))


def _reader(config: Config, node: str | None, token_file: Path | None) -> LogReader:
    """Ask the node's agent. If it is down, read the files, provided that they are on this host."""
    if node is None or node not in config.nodes:
        mistake = "no node is given" if node is None else f"there is no node {node!r}"
        raise Rejected(mistake, hint=f"Name one of {', '.join(config.members)}.")
    client = _client(config, node, token_file) if config.api.enabled else None

    def read(query: LogsQuery) -> LogsAnswer:
        path = log_path(config, node, query.process or "agent")
        fields = {k: str(v) for k, v in msgspec.structs.asdict(query).items() if v is not None}
        reason = "the HTTP API is turned off"
        try:
            if client is not None:
                return client.get(LOGS.path, fields, LogsAnswer)
        except Unavailable as error:
            reason = error.what
        except Rejected:  # It has no token, or is of a release that serves no logs.
            if not os.access(path, os.R_OK):
                raise
        if not os.access(path, os.R_OK):
            host = config.node(node).host
            raise Unavailable(reason, hint=f"Run this command as root on {host}, or read {path}.")
        # Say so once, and not for every poll of `--follow`.
        if query.after is None:
            complain(f"note: the agent of {node} did not send its log; reading {path}")
        return read_log(config, node, query)

    return read


def _client(config: Config, node: str, token_file: Path | None) -> ApiClient:
    listen, node_config = config.api.listen, config.node(node)
    # On one machine, an API that listens on a loopback address is reached at that address.
    is_same_machine = listen and is_loopback(listen) and is_loopback(node_config.host)
    address = Address(listen if is_same_machine else node_config.host, node_config.api_port)
    if token_file is None and config.api.token_file:
        token_file = config.directory / config.api.token_file
    if config.tls.mode == "require":
        return ApiClient.at(f"https://{address}", token_file, config.directory / config.tls.ca_file)
    return ApiClient.at(f"http://{address}", token_file)
