"""The operator request for the logs of the node that serves it."""

import asyncio
from collections.abc import Callable
from dataclasses import replace

import msgspec

from primacy.cluster.control.answers import Answer
from primacy.cluster.control.bodies import Count, Text
from primacy.cluster.control.operations import Call, Operation
from primacy.errors import NotFound
from primacy.runtime.log_tail import CURSOR

LINES_DEFAULT = 50
LINES_MAX = 10_000


class LogsQuery(msgspec.Struct, frozen=True, kw_only=True):
    process: str | None = None
    lines: int = LINES_DEFAULT
    after: str | None = None


class LogsAnswer(Answer, frozen=True, kw_only=True):
    """Lines of one log, oldest first."""

    node: str
    process: str
    lines: list[str]
    cursor: str
    """Pass it as `after` to get the lines that follow."""


LogReader = Callable[[LogsQuery], LogsAnswer]
"""Reads the files of one node. It blocks."""


async def _without_files(_call: Call, _query: LogsQuery) -> LogsAnswer:
    """The default implementation of `LOGS`. An agent replaces it through `served_from`."""
    raise NotFound("no logs are kept here", hint="Ask the HTTP API of the node itself.")


LOGS = Operation(
    name="logs",
    method="GET",
    path="/logs",
    summary="Get the last lines of one of this node's logs, or the lines after a cursor.",
    body=LogsQuery,
    answer=LogsAnswer,
    run=_without_files,
    parameters=(
        Text(
            "process",
            "Whose log: agent (the default), database or guard.",
            length_max=16,
            pattern="agent|database|guard",
        ),
        Count("lines", "Number of lines, without `after`.", LINES_DEFAULT, LINES_MAX),
        Text("after", "The cursor of the previous answer.", length_max=40, pattern=CURSOR.pattern),
    ),
    returns_user_data=True,
    may_be_missing=True,
)


def served_from(reader: LogReader) -> Operation[LogsQuery, LogsAnswer]:
    """Return `LOGS` as the agent of a node serves it."""
    return replace(LOGS, run=lambda _, query: asyncio.to_thread(reader, query))
