"""What the runner removes from the suite's files and statements, and when it compares."""

import pytest
from tests.integration.suite import statements
from tests.integration.suite.scripts import Script, confined


@pytest.mark.parametrize(
    "command",
    [
        b"--exec rm -r x",
        b"  --EXEC $MYSQL -e 'select 1; select 2'",
        b"exec $MYSQL_DUMP\n  test;",
        b"system ls;",
        b"--perl\nunlink 'x';\nEOF",
        b"perl END;\nEOF\nunlink 'x';\nEND",
        b"--write_file $DIR/x\nDROP TABLE t;\nEOF",
        b"append_file x STOP;\ntext\nSTOP",
        b"--remove_files_wildcard $DIR *",
        b"copy_file a b;",
        b"--shutdown_server 0",
    ],
)
def test_commands_beyond_sql_are_removed(command):
    assert confined(b"SELECT 1;\n%b\nSELECT 2;\n" % command).split() == [
        *(b"SELECT", b"1;", b"SELECT", b"2;")
    ]


def test_command_within_a_line_is_removed_and_sql_stays():
    assert confined(b"if ($x) { exec ls; }") == b"if ($x) { }"
    sql = b"CREATE TABLE t (a INT) WITH\nSYSTEM VERSIONING;\nEXECUTE s;\n"
    assert confined(sql) == sql


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (b"connect (c,example.org,u,p,d,3306,/s,SSL);", b"connect (c,localhost,u,p,d);"),
        (b"--connect c,127.0.0.1,root", b"--connect (c,localhost,root)"),
        (b"connection c;", b"connection c;"),
    ],
)
def test_connections_go_to_the_default_socket(line, expected):
    assert confined(line) == expected


def test_only_included_files_inside_the_suite_are_copied(tmp_path):
    files = {
        "suite/main/a.test": "--source include/b.inc\n--source ../../outside.inc\n",
        "suite/include/b.inc": "--exec ls\nCREATE USER u;\n",
        "suite/include/unused.inc": "",
        "outside.inc": "",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    script = Script(tmp_path / "suite", "main.a")
    script.write(tmp_path / "copy")
    assert sorted(each.name for each in (tmp_path / "copy").rglob("*.*")) == ["a.test", "b.inc"]
    assert (tmp_path / "copy/include/b.inc").read_text() == "\nCREATE USER u;\n"
    assert script.makes_accounts
    assert not script.stays_in_one_database


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        (
            b"LOAD DATA INFILE '../../std_data/a.dat' INTO",
            b"LOAD DATA LOCAL INFILE '/d/a.dat' INTO",
        ),
        (b"LOAD DATA LOCAL INFILE 'std_data/../../x' INTO TABLE t", None),
        (b"CREATE TABLE t (a INT) DATA DIRECTORY '/x'", None),
        (b"DROP USER root@localhost", None),
        (b"CREATE USER u@localhost", b"CREATE USER u@127.0.0.1"),
    ],
)
def test_statements_reach_no_path_or_account_of_others(sql, expected):
    assert statements.rewritten(sql, b"/d") == expected


def test_files_get_no_rights_on_system_databases():
    sql = b"DROP DATABASE mysql; create schema if not exists `a b`; DROP DATABASE `%`"
    assert statements.databases_named(sql) == {"a b"}


@pytest.mark.parametrize(
    ("sql", "kind"),
    [
        (b" drop table t", "tables"),
        (b"TRUNCATE t", "tables"),
        (b"CREATE OR REPLACE FUNCTION f", "programs"),
        (b"DROP DATABASE d", "everything"),
        (b"REVOKE r FROM u", "accounts"),
        (b"DROP TEMPORARY TABLE t", None),
        (b"CREATE TABLE t", None),
    ],
)
def test_copies_are_compared_before_something_is_removed(sql, kind):
    assert statements.destroyed(sql) == kind
