"""`primacy exec`: run a Python program whose SQLite files are redirected to clusters.

The program replaces this process. Its environment lists the redirections, and has a start-up module
on `PYTHONPATH` that applies them; see `integrations/redirection/`. Programs often test whether
their database file exists, so a *placeholder* file stands in for it.
"""

import os
import re
import shutil
import signal
from pathlib import Path
from typing import Annotated

import typer

from primacy.cli.child import announce, check_program
from primacy.cli.command_line import RunsCommand
from primacy.cli.format import printable
from primacy.cli.options import JsonOption
from primacy.driver.target import target_of
from primacy.errors import Rejected
from primacy.integrations.redirection import inherited_with
from primacy.integrations.redirection.preparation import prepare
from primacy.textfile import read_text

COMMAND_CLASS = RunsCommand

DATABASES_MAX = 100
# The groups are the path, `file:` or `env:` or nothing before a URL, and the rest.
_DATABASE = re.compile(r"(.+?)=(file:|env:|(?=[a-z+]+://))(.*)", re.DOTALL)
_USAGE = "Write PATH=URL, PATH=file:FILE_WITH_THE_URL or PATH=env:VARIABLE."


def exec(  # noqa: A001 - it is the command's name.
    *,
    command: Annotated[list[str], typer.Argument(help="The command to run, after --.")],
    databases: Annotated[
        list[str],
        typer.Option(
            "--database",
            metavar="PATH=URL",
            help="Redirect this file to a cluster. The URL can also be file:FILE or env:VARIABLE."
            " Can be repeated.",
        ),
    ],
    as_json: JsonOption = False,
) -> None:
    """Run a Python program that uses sqlite3, with its database file redirected to a cluster."""
    check_program(command)
    if len(databases) > DATABASES_MAX:
        raise Rejected(f"at most {DATABASES_MAX} files can be redirected", hint="Name fewer.")
    urls: dict[Path, str] = {}
    for path, url in map(_parse_database, databases):
        if urls.setdefault(path, url) != url:
            raise Rejected(f"{_shown(path)} is redirected to two URLs", hint="Name it once.")
    _check_separate(urls)
    prepare(urls, needs_directories=True)
    for path, url in urls.items():
        if as_json:
            announce({"path": str(path), "url": str(target_of(url))})
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them.
        signal.signal(number, signal.SIG_DFL)
    own = [{"path": str(p), "url": url, "directory": str(Path.cwd())} for p, url in urls.items()]
    environment = os.environ | inherited_with(own)  # noqa: TID251 - it is passed on.
    os.execve(shutil.which(command[0]) or command[0], command, environment)


def _parse_database(argument: str) -> tuple[Path, str]:
    """Return the path and the URL. Errors do not quote the argument, which may have a password."""
    parts = _DATABASE.fullmatch(argument)
    if parts is None or parts[1] == ":memory:":
        raise Rejected("--database needs the path of a file and a URL", hint=_USAGE)
    path, source, url = parts.groups()
    if source == "file:":
        url = read_text(Path(url).expanduser()).strip()
    elif source == "env:":
        name, url = url, os.environ.get(url, "").strip()  # noqa: TID251 - the user names it.
        if not url:
            raise Rejected(f"the variable {printable(name[:40])} is not set", hint="Export it.")
    target_of(url)  # Raises if the URL is invalid.
    return Path(path).expanduser().resolve(), url


def _check_separate(urls: dict[Path, str]) -> None:
    """Refuse to redirect two files to one cluster, where they would share their tables."""
    owners: dict[str, Path] = {}
    for path, url in urls.items():
        for host in target_of(url).hosts:
            if (owner := owners.setdefault(str(host), path)) != path:
                raise Rejected(
                    f"{_shown(owner)} and {_shown(path)} are redirected to the same cluster",
                    hint="A cluster holds one database. Give each file its own.",
                )


def _shown(path: Path) -> str:
    return printable(str(path))
