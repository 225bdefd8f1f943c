"""A command whose reader has left prints no traceback, and does not hide a failure."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, socket, sys
from primacy.cli import main
from primacy.cli.commands import logs
from primacy.cli.format import complain, console, echo, echo_json
from primacy.errors import Rejected

async def stream(show):
    while True:
        show("line")

async def in_task(show):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(stream(show))

def command():
    {}

logs.logs = command
main.main()
"""


def run(*arguments, closed=None, is_buffered=True):
    """Return the exit code and what was written to the streams that are still read."""
    reader, writer = os.pipe()
    os.close(reader)
    streams = {name: subprocess.PIPE for name in ("stdout", "stderr") if name != closed}
    with os.fdopen(writer, "wb") as pipe:
        done = subprocess.run(
            [sys.executable, *arguments],
            stdout=streams.get("stdout", pipe),
            stderr=streams.get("stderr", pipe),
            env=os.environ | {"PYTHONUNBUFFERED": "" if is_buffered else "1"},
            text=True,
            timeout=120,
        )
    return done.returncode, (done.stdout or "") + (done.stderr or "")


def command(body):
    return "-c", PROGRAM.format(body), "logs"


@pytest.mark.parametrize("is_buffered", [True, False])
def test_help_ends_quietly(is_buffered):
    assert run("-m", "primacy", "--help", closed="stdout", is_buffered=is_buffered) == (1, "")


@pytest.mark.parametrize(
    "body",
    [
        "print('left for the final flush')",
        "asyncio.run(in_task(echo_json))",
        "asyncio.run(in_task(console().print))",
    ],
)
def test_command_ends_quietly_when_its_output_is_closed(body):
    assert run(*command(body), closed="stdout") == (1, "")


def test_failure_is_reported_although_the_output_is_closed():
    code, text = run(*command("print('x'); raise Rejected('no', hint='Stop.')"), closed="stdout")
    assert code == 2
    assert text.startswith("primacy: no")
    assert "Exception" not in text


def test_closed_standard_error_changes_neither_the_work_nor_the_exit_code():
    body = "complain('note'); echo('done'); raise Rejected('no', hint='Stop.')"
    assert run(*command(body), closed="stderr") == (2, "done\n")


def test_broken_socket_is_reported():
    body = "ours, theirs = socket.socketpair(); theirs.close(); ours.send(b'x')"
    assert run(*command(body)) == (1, "primacy: the system refused: Broken pipe\n")
