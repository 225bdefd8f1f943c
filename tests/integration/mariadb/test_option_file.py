"""How the server reads user-supplied variables from the generated option file."""

import os
import pwd
import subprocess
from pathlib import Path

import pytest

from primacy.cli.init_file import InitOptions, checked, rendered
from primacy.engines.mariadb.config_file import quoted
from primacy.engines.mariadb.directory import Directory
from primacy.model import NodeId
from primacy.node.adapters.mariadb import mariadb_settings

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("given", "read"),
    [
        ("64M", "64M"),
        ("", ""),
        ("SET @a = 1 # b", "SET @a = 1 # b"),
        ("#1", "#1"),
        (r"C:\new", r"C:\new"),
        ("it's", "it's"),
        ('say "a" b', 'say "a" b'),
        (" a\tb ", " a\tb "),
        ("'quoted by hand'", "quoted by hand"),
    ],
)
def test_a_value_reaches_the_server_as_it_was_given(tmp_path: Path, given: str, read: str) -> None:
    file = tmp_path / "server.cnf"
    file.write_text(f"[mariadbd]\ninit_connect = {quoted(given)}  # by configuration\n")
    program = ["my_print_defaults", f"--defaults-file={file}", "mariadbd"]
    said = subprocess.run(program, capture_output=True, text=True, check=True).stdout
    assert said == f"--init_connect={read}\n"


def test_only_server_can_read_option_file(tmp_path: Path) -> None:
    """The variables may include a passphrase."""
    secret = tmp_path / "primacy.secret"
    secret.touch(0o600)
    secret.write_text("0f" * 32)
    wish = InitOptions(
        name="shop", engine="mariadb", nodes=(("a", "127.0.0.1"),), acks=0, state_dir="state"
    )
    text = f'{rendered(wish)}[mariadb.settings]\nssl_passphrase = "hush-hush"\n'
    settings = mariadb_settings(checked(text, tmp_path), NodeId("a"))
    file = settings.layout.config_file
    file.parent.mkdir(parents=True)
    file.touch(0o644)
    Directory(settings).prepare()
    Directory(settings).prepare()
    assert "hush-hush" in file.read_text()
    assert file.stat().st_mode & 0o007 == 0
    if os.geteuid() == 0:
        assert file.stat().st_gid == pwd.getpwnam("mysql").pw_gid
