"""Tables, help and logs as an operator sees them."""

import io
import re
from unittest.mock import Mock

import pytest
from rich.console import Console
from tests.polling import until

from primacy.cli.commands import lab, local
from primacy.cli.format import table
from primacy.cli.main import exit_code_of
from primacy.engines.sqlite.server.requests import not_primary
from primacy.local.group import GroupRecord
from primacy.node import event_log
from primacy.telemetry import Event

COLUMNS = ("node", "role", "position", "phi", "doing")
ROWS = [
    ["a", "primary", "0f3a9c52-77aa-4b1e:1-10422", "0.1", ""],
    ["b", "replica", "0f3a9c52-77aa-4b1e:1-10420", "12.5", "copying the database from the primary"],
]


def printed(width, **options):
    console = Console(width=width, file=io.StringIO())
    console.print(table(COLUMNS, ROWS, **options))
    return console.file.getvalue()


@pytest.mark.parametrize("width", range(40, 110, 7))
def test_tables_keep_every_word_whole(width):
    text = printed(width)
    assert set(text.split()) == {word for row in (COLUMNS, *ROWS) for word in " ".join(row).split()}
    assert max(map(len, text.splitlines())) <= width


def test_narrow_tables_lose_optional_columns_in_order():
    headers = [printed(w, optional=("phi", "position")).splitlines()[0] for w in (80, 60, 40)]
    assert [len(each.split()) for each in headers] == [5, 4, 3]
    assert "position" in headers[1]


def test_help_shows_no_type_beside_flags(capsys):
    assert exit_code_of(["certs", "rotate", "--help"]) == 0
    text = capsys.readouterr().out
    assert "--json" in text
    assert "bool" not in text


def test_help_sets_recovery_and_shards_apart_from_routine_commands(capsys):
    assert exit_code_of(["--help"]) == 0
    text = capsys.readouterr().out
    recovery, shards = re.split("Recover from a failure|Shards and sites|Locks and coord", text)[
        1:3
    ]
    names = [re.findall(r"^\W{1,2}([a-z]+)  ", each, re.MULTILINE) for each in (recovery, shards)]
    assert sorted(names[0]) == ["diverged", "failover", "promote", "recover", "reinit"]
    assert sorted(names[1]) == ["conflicts", "link", "shard"]


def test_down_names_the_site_of_the_nodes(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(local, "read_group", lambda _: GroupRecord(kind="sites", members=["site2"]))
    monkeypatch.setattr(local, "existing", lambda _: Mock(nodes=["a"]))
    monkeypatch.setattr(local, "Cluster", Mock())
    assert exit_code_of(["down", "--dir", str(tmp_path), "--node", "site2", "--kill"]) == 0
    assert capsys.readouterr().out == "Killed site2/a. The data is kept.\n"


def test_compare_explains_its_scenarios(monkeypatch, capsys):
    monkeypatch.setattr(lab, "_print_detectors", Mock())
    assert exit_code_of(["compare", "--nodes", "3", "--seeds", "1"]) == 0
    assert "crash-lowest, crash-highest: the leader crashes" in capsys.readouterr().out


def test_write_to_a_replica_names_both_options_that_lead_there():
    assert "omit --read and --tag" in not_primary(Mock(node="b", leader="a"), 1).hint


def test_events_have_utc_dates_and_reach_a_rotated_file(tmp_path, monkeypatch):
    monkeypatch.setattr(event_log, "LOG_BYTES_MAX", 100)
    sink = event_log.event_sink(
        Mock(wall_s=lambda: 86400.25), "a", is_json=False, state_dir=tmp_path
    )
    for number in range(3):
        sink(Event("decided", {"reason": f"two\nlines {number}"}))
    newest = tmp_path / "agent.log"
    until(lambda: (tmp_path / "agent.log.1").exists() and newest.exists() and newest.read_text())
    assert newest.read_text() == '1970-01-02T00:00:00.250Z a decided reason="two\\nlines 2"\n'
    assert re.findall(r"lines (\d)", (tmp_path / "agent.log.1").read_text()) == ["0", "1"]
