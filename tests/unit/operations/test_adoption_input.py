"""The arguments of `primacy adopt`."""

import random
from urllib.parse import quote

import pytest

from primacy.cli.main import exit_code_of
from primacy.operations.adoption.api import SourceUrl


def test_a_password_is_decoded_and_never_printed():
    choices = random.Random(1)
    for _ in range(200):
        password = "".join(choices.choices("ab@:/?#%[]'\"\\ é", k=8))
        url = SourceUrl.parse(f"postgres://me:{quote(password, safe='')}@[::1]/shop")
        assert (url.password, str(url)) == (password, "postgresql://me@[::1]:5432")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("", "exactly one"),
        ("--cutover --dry-run", "--dry-run"),
        ("--cutover", "no node on this host"),
        ("app.db", "--from"),
        ("sqlite:///app.db", "--from"),
        ("oracle://me:secret@127.0.0.1", "does not name an engine"),
        ("mariadb://me:secret/x@127.0.0.1", "invalid host or port"),
        ("mariadb://me:secret@127.0.0.1?ssl=1", "unknown option"),
    ],
)
def test_bad_input_is_explained(arguments, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert exit_code_of(["adopt", *arguments.split()]) == 2
    error = capsys.readouterr().err
    assert message in error
    assert "secret" not in error
    assert not list(tmp_path.iterdir())
