"""What scripts and shells need: JSON errors, whole option names, and completion."""

import json
import re

import pytest
import typer

from primacy.cli import main
from primacy.cli.format import echo_json
from primacy.cli.main import application, exit_code_of
from primacy.errors import AlreadyDone, Conflict, NotFound, OutcomeUnknown, Withdrawn


def failing_with(monkeypatch, error, *, printed=None):
    def run(**_):
        if printed is not None:
            echo_json(printed)
        raise error

    monkeypatch.setattr(main, "_application_for", lambda _: run)


@pytest.mark.parametrize(
    ("error", "code", "kind"),
    [
        (NotFound("what", hint="Hint."), 2, "Rejected"),
        (Withdrawn("what", hint="Hint."), 1, "Unavailable"),
        (OutcomeUnknown("what", hint="Hint."), 1, "OutcomeUnknown"),
        (Conflict("what", hint="Hint."), 1, "Conflict"),
    ],
)
def test_errors_are_json(error, code, kind, monkeypatch, capsys):
    failing_with(monkeypatch, error)
    assert exit_code_of(["status", "--json"]) == code
    out, err = capsys.readouterr()
    assert json.loads(out) == {"error": "what", "hint": "Hint.", "kind": kind}
    assert err == "primacy: what. Hint.\n"
    for arguments in (["status"], ["lock", "--json", "name", "--", "true"]):
        assert exit_code_of(arguments) == code
        assert capsys.readouterr().out == ""


def test_an_error_adds_no_second_document(monkeypatch, capsys):
    failing_with(monkeypatch, Conflict("what", hint="Hint."), printed={"is_equal": False})
    assert exit_code_of(["verify", "--json"]) == 1
    assert json.loads(capsys.readouterr().out) == {"is_equal": False}


@pytest.mark.parametrize("line", ["status --bogus", "node remove", "nope", "status --config /none"])
def test_mistakes_in_the_command_line_are_json(line, capsys):
    assert exit_code_of([*line.split(), "--json"]) == 2
    assert json.loads(capsys.readouterr().out)["kind"] == "Rejected"


def test_a_repeated_command_succeeds(monkeypatch, capsys):
    failing_with(monkeypatch, AlreadyDone("there is no node 'z'"))
    assert exit_code_of(["node", "remove", "z"]) == 0
    assert capsys.readouterr().out == "Nothing changed: there is no node 'z'.\n"
    assert exit_code_of(["node", "remove", "z", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["is_changed"] is False


def test_help_shows_every_option_whole_in_80_columns(monkeypatch, capsys):
    def leaves(command, words):
        for name, each in getattr(command, "commands", {}).items():
            yield from leaves(each, [*words, name])
        if not hasattr(command, "commands"):
            yield words, command

    monkeypatch.setenv("COLUMNS", "80")
    root = typer.main.get_command(application())
    for words, command in leaves(root, []):
        assert root.main([*words, "--help"], "primacy", standalone_mode=False) == 0
        shown = set(re.findall(r"--[\w-]+", capsys.readouterr().out))
        options = (each for it in command.params if not it.hidden for each in it.opts)
        assert {each for each in options if each.startswith("--")} <= shown, words


@pytest.mark.parametrize(
    ("line", "completion"),
    [("sw", "switchover"), ("node rem", "remove"), ("node add --wit", "--witness")],
)
def test_bash_completes_commands_and_options(line, completion, monkeypatch, capsys):
    monkeypatch.setenv("_PRIMACY_COMPLETE", "complete_bash")
    monkeypatch.setenv("COMP_WORDS", f"primacy {line}")
    monkeypatch.setenv("COMP_CWORD", str(len(line.split())))
    assert exit_code_of([]) == 0
    assert capsys.readouterr().out.split() == [completion]
