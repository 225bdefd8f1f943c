"""Splitting scripts for `primacy sql`."""

from primacy.cli.commands.sql import _parts


def test_dot_commands_are_split_from_statements_by_line() -> None:
    text = ".tables\n.schema\nselect 1; select\n'\n.no command';\n-- a remark\n.server\nselect 2"
    assert [each.strip() for _, each in _parts(text)] == [
        ".tables",
        ".schema",
        "select 1;",
        "select\n'\n.no command';",
        ".server",
        "select 2",
    ]
    assert [line for line, _ in _parts(text)] == [1, 2, 3, 3, 7, 8]
