"""Splitting scripts for `primacy sql`."""

import sqlite3
from contextlib import closing
from types import SimpleNamespace

import pytest

from primacy.cli.commands.shard.shell import ShardedShell
from primacy.cli.commands.sql_script import ScriptRunner, parts_of
from primacy.cli.commands.sql_shell import Shell


def test_dot_commands_are_split_from_statements_by_line() -> None:
    text = ".tables\n.schema\nselect 1; select\n'\n.no command';\n-- a remark\n.server\nselect 2"
    assert [each.strip() for _, each in parts_of(text)] == [
        ".tables",
        ".schema",
        "select 1;",
        "select\n'\n.no command';",
        ".server",
        "select 2",
    ]
    assert [line for line, _ in parts_of(text)] == [1, 2, 3, 3, 7, 8]


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        (".headers on\n.mode column\n.timer on", "a    b\nx,y  NULL\n"),
        (".headers off", "x,y  NULL\n"),
        (".mode csv\n.headers on", 'a,b\n"x,y",\n'),
        (".mode list\n.nullvalue -\n.print rows", "rows\nx,y|-\n"),
        (".mode json", '[{"a": "x,y", "b": null}]\n'),
    ],
)
def test_output_commands_of_the_sqlite3_shell(commands, expected, capsys):
    with closing(sqlite3.connect(":memory:")) as db:
        ScriptRunner(Shell(db, is_json=False)).run(f"{commands}\nSELECT 'x,y' AS a, NULL AS b;")
    assert capsys.readouterr().out == expected


def test_csv_of_postgresql_shards_has_the_notation_of_copy(capsys):
    with closing(sqlite3.connect(":memory:")) as db:
        sharded = SimpleNamespace(engine="postgresql", cursor=lambda **_: db.cursor())
        shell = ShardedShell(sharded, is_json=False)
        shell.run(".mode csv")
        shell.run("SELECT NULL, '', x'00ff'")
    assert capsys.readouterr().out == ',"",\\x00ff\n'
