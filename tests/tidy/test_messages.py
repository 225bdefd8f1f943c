"""The commands that messages and the manual tell a user to run are safe and exist."""

import re

import typer
from tests.tidy.command_lines import DOCUMENTS, ROOT, problem_of

from primacy.cli.main import application

SOURCES = sorted((ROOT / "src").rglob("*.py"))


def test_nothing_installs_primacy_by_name_from_an_index():
    by_name = re.compile(
        r"""install (-\S+ )*['"]?primacy\[|pip install (-\S+ )*['"]?primacy\b|`primacy\["""
    )
    assert [path for path in (*DOCUMENTS, *SOURCES) if by_name.search(path.read_text())] == []


def test_commands_in_messages_are_valid():
    root = typer.main.get_command(application())
    shown = [
        (path.name, line)
        for path in SOURCES
        for line in re.findall(r"`primacy ([a-z][a-zA-Z0-9= -]*)`", path.read_text())
    ]
    assert len(shown) > 100
    commands = {line: line.split(" -- ")[0].removesuffix(" --help").split() for _, line in shown}
    assert [line for line, words in commands.items() if problem_of(root, words)] == []
