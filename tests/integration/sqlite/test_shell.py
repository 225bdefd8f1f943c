"""`primacy sql` against a real server."""

import contextlib
import io
import json
import os
import pty
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from tests.integration.sqlite.serving import Served

from primacy.cli.main import exit_code_of
from primacy.sqlwire.scram import proof_of, signature_for, verifiers_in

pytestmark = pytest.mark.integration

SETUP = """
    CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, a TEXT, b, twice AS (id * 2) STORED);
    CREATE TABLE "odd ""name" (x);
    CREATE TABLE w (k TEXT PRIMARY KEY, v) WITHOUT ROWID;
    CREATE INDEX i ON t (a);
    CREATE TABLE log (what);
    CREATE TRIGGER r AFTER INSERT ON t BEGIN INSERT INTO log VALUES (new.a); END;
    CREATE VIEW v AS SELECT a FROM t;
    CREATE VIRTUAL TABLE f USING fts5(words);
    INSERT INTO t (a, b) VALUES ('it''s', NULL), ('x', x'00ff'), ('a' || char(0) || 'b', 1.5);
    INSERT INTO t (a, b) VALUES ('big', 9e999), ('gone', -7);
    DELETE FROM t WHERE a = 'gone';
    INSERT INTO "odd ""name" VALUES (1);
    INSERT INTO w VALUES ('k', 'v');
    INSERT INTO f VALUES ('some words');
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    with Served(tmp_path_factory.mktemp("served")) as served:
        with closing(served.connect()) as setup:
            setup.executescript(SETUP)
        yield served


def said(
    server: Served, capsys: pytest.CaptureFixture[str], *arguments: str, code: int = 0
) -> tuple[str, str]:
    assert exit_code_of(["sql", server.url, *arguments]) == code
    captured = capsys.readouterr()
    return captured.out, captured.err


def test_rows_are_a_table_or_one_json_object_each(
    server: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    query = "SELECT id, a, b FROM t WHERE id < 3 ORDER BY id"
    out, _ = said(server, capsys, "-c", query)
    assert [line.split() for line in out.splitlines()] == [
        ["id", "a", "b"],
        ["1", "it's", "NULL"],
        ["2", "x", "x'00ff'"],
    ]
    out, _ = said(server, capsys, "--json", "-c", query)
    assert [json.loads(line) for line in out.splitlines()] == [
        {"id": 1, "a": "it's", "b": None},
        {"id": 2, "a": "x", "b": "x'00ff'"},
    ]


def test_values_and_names_are_shown_as_they_are(
    server: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    out, _ = said(
        server, capsys, "-c", "SELECT '[/b]', ':smile:' AS s, char(27) || '[2J' AS \"x[0]\""
    )
    assert [line.split() for line in out.splitlines()] == [
        ["'[/b]'", "s", "x[0]"],
        ["[/b]", ":smile:", r"\x1b[2J"],
    ]


def test_uncommitted_transaction_at_exit_is_reported(
    server: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    _, err = said(server, capsys, "-c", "BEGIN; INSERT INTO w VALUES ('never', 1)")
    assert "rolled back" in err
    out, err = said(server, capsys, "-c", "SELECT count(*) AS n FROM w WHERE k = 'never'")
    assert (out.split(), err) == (["n", "0"], "")


def test_changes_are_counted_and_commands_run_in_order(
    server: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    out, _ = said(
        server,
        capsys,
        *("-c", "CREATE TABLE c (x)"),
        *("-c", "INSERT INTO c VALUES (1), (2); DELETE FROM c WHERE x = 1"),
        *("-c", "DROP TABLE c"),
    )
    assert out.splitlines()[:2] == ["2 rows changed", "1 row changed"]


@pytest.mark.parametrize(
    ("arguments", "code", "what"),
    [
        (["-c", "SELEC 1"], 2, "syntax error"),
        (["-c", ".nothing"], 2, "unknown command"),
        (["-c", "SELECT 1", "--password-file", "/nowhere"], 2, "/nowhere"),
    ],
)
def test_failure_gives_one_message_and_exit_code(
    arguments: list[str],
    code: int,
    what: str,
    server: Served,
    capsys: pytest.CaptureFixture[str],
) -> None:
    _, err = said(server, capsys, *arguments, code=code)
    assert what in err
    assert "Traceback" not in err


def test_a_wrong_url_exits_with_2(capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code_of(["sql", "mysql://a/", "-c", "SELECT 1"]) == 2
    assert "not a valid primacy:// URL" in capsys.readouterr().err


def test_tables_and_schema_are_shown(server: Served, capsys: pytest.CaptureFixture[str]) -> None:
    out, _ = said(server, capsys, "-c", ".tables")
    assert {"t", "v", "w", 'odd "name'} <= set(out.splitlines())
    out, _ = said(server, capsys, "-c", ".schema t")
    assert out.startswith("CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT")
    assert "CREATE INDEX i ON t (a);" in out
    out, _ = said(server, capsys, "-c", ".server")
    assert out == "a\n"
    out, _ = said(server, capsys, "-c", ".help")
    assert ".dump" in out


def test_a_dump_makes_the_same_database_again(
    server: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    out, _ = said(server, capsys, "-c", ".dump")
    made = sqlite3.connect(":memory:")
    made.executescript(out)
    with closing(server.connect()) as ours:
        for table in ("t", '"odd ""name"', "w", "log", "v", "sqlite_sequence"):
            query = f"SELECT * FROM {table} ORDER BY 1"
            assert made.execute(query).fetchall() == ours.execute(query).fetchall(), table
        schema = (
            "SELECT type, name FROM sqlite_schema WHERE name NOT LIKE '_primacy%' "
            "AND name NOT LIKE 'sqlite_stat%' ORDER BY 1, 2"
        )
        assert made.execute(schema).fetchall() == ours.execute(schema).fetchall()
        assert "\n".join(ours.iterdump()) + "\n" == out
    assert made.execute("SELECT count(*) FROM f WHERE f MATCH 'words'").fetchone() == (1,)
    made.close()
    out, _ = said(server, capsys, "-c", ".dump w")
    assert 'INSERT INTO "w" ("k", "v") VALUES (\'k\', \'v\');' in out
    assert "odd" not in out


def test_dump_loads_into_another_server(tmp_path: Path) -> None:
    query = "SELECT d.t FROM f JOIN d ON d.id = f.rowid WHERE f MATCH 'pear'"
    for name in ("one", "other"):
        (tmp_path / name).mkdir()
    with Served(tmp_path / "one") as one, Served(tmp_path / "other") as other:
        with closing(one.connect(isolation_level=None)) as connection:
            connection.executescript("""
                CREATE TABLE d (id INTEGER PRIMARY KEY AUTOINCREMENT, t);
                CREATE VIRTUAL TABLE f USING fts5 (t);
                INSERT INTO d VALUES (5, 'pear'), (9, 'fig');
                INSERT INTO f (rowid, t) SELECT id, t FROM d;
            """)
            script = "\n".join(connection.iterdump())
        with closing(other.connect(isolation_level=None)) as connection:
            connection.executescript(script)
            assert connection.execute(query).fetchall() == [("pear",)]
            assert "\n".join(connection.iterdump()) == script


@pytest.mark.soak
def test_shell_loads_dump_larger_than_transaction_limit(tmp_path: Path) -> None:
    for name in ("one", "other"):
        (tmp_path / name).mkdir()
    with Served(tmp_path / "one") as one, Served(tmp_path / "other") as other:
        with closing(one.connect(isolation_level=None)) as connection:
            connection.executescript("""
                CREATE TABLE picture (place REFERENCES place (id), data);
                CREATE TABLE place (id INTEGER PRIMARY KEY, within REFERENCES place (id));
                INSERT INTO place VALUES (1, 2), (2, NULL);
            """)
            for _ in range(18):
                connection.execute("INSERT INTO picture VALUES (1, randomblob(1000000))")
            digest = "SELECT count(*), sum(length(data)), max(hex(substr(data, -9))) FROM picture"
            expected = connection.execute(digest).fetchone()
            script = "\n".join(connection.iterdump())
            assert script.endswith("-- The dump is whole.")
        loaded = subprocess.run(
            [sys.executable, "-m", "primacy.cli.main", "sql", other.url],
            input=script.encode(),
            capture_output=True,
            timeout=60,
            check=False,
        )
        assert loaded.returncode == 0, loaded.stderr
        with closing(other.connect()) as connection:
            assert connection.execute(digest).fetchone() == expected


def test_a_script_on_stdin_stops_at_its_first_error(server: Served) -> None:
    script = "SELECT 1 AS one; SELECT * FROM nowhere; SELECT 2 AS two;"
    done = subprocess.run(
        [sys.executable, "-m", "primacy.cli.main", "sql", server.url],
        input=script,
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert done.returncode == 2
    assert "no such table: nowhere" in done.stderr
    assert ("one" in done.stdout, "two" in done.stdout) == (True, False)


@pytest.mark.parametrize(
    ("script", "code", "expected"),
    [
        (b"SELECT 1;\n.tables\n-- note\n\nSELECT\nmissing;", 2, "line 5: no such column"),
        (b"SELECT 1;\nSELECT '\xe9';", 2, "not valid UTF-8 (line 2)"),
        ("SELECT 'a' || 'é';".encode("utf-16"), 0, "aé"),
        (b"\xef\xbb\xbf.tables\r\n", 0, "log"),
        (b"-- note\rSELECT 6 * 7;\r", 0, "42"),
        (b"SELECT hex('\r\n');\r\n", 0, "0D0A"),
        (b"BEGIN; DELETE FROM w;", 2, "ended inside a transaction"),
        (b'.json on\nSELECT 1 AS a, 2 AS a, 3 AS "a:1";', 0, '{"a": 1, "a:2": 2, "a:1": 3}'),
        (b'SELECT 1 AS "\x1b[31m";\n.quit\nwrong', 0, r"\x1b[31m"),
        (b"SELECT hex(zeroblob(500)) || 'end';", 0, "0end"),
        (b"SELECT " + b"1, " * 300 + b"6 * 7;", 0, "42"),
        (
            b"WITH n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n LIMIT 2500) SELECT i FROM n",
            0,
            "2500",
        ),
        (b".dump missing", 2, "no such table"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_scripts_on_standard_input(server, capsys, monkeypatch, script, code, expected):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(script)))
    out, err = said(server, capsys, code=code)
    assert expected in (err if code else out)


def test_a_new_user_is_a_line_for_the_users_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "password").write_text("s3cret\n")
    arguments = ["sql", "--new-user", "app", "--password-file", str(tmp_path / "password")]
    assert exit_code_of(arguments) == 0
    verifier = verifiers_in(capsys.readouterr().out, source="users")["app"]
    proof, expected = proof_of(
        "s3cret", salt=verifier.salt, iterations=verifier.iterations, transcript=b"said"
    )
    assert signature_for(verifier, proof, transcript=b"said") == expected


def test_interactive_shell_has_multiline_input_and_history(server: Served, tmp_path: Path) -> None:
    typed = (
        "SELECT 40 +\n2 AS n;\nBEGIN;\nROLLBACK;\nSELECT missing;\n"
        ".json on\nSELECT 7 AS n; SELECT 8 AS n; -- two\n.quit\n"
    )
    code, out = typed_into_a_shell(server, typed, home=tmp_path)
    assert code == 0, out
    assert "primacy sql, connected to a" in out
    assert "42" in out.split()
    assert "primacy*> " in out
    assert "no such column: missing" in out
    assert '{"n": 7}' in out
    assert '{"n": 8}' in out
    history = (tmp_path / ".primacy_sql_history").read_text()
    assert "2 AS n;" in history.replace(r"\040", " ")  # That is how libedit writes a space.


def test_shell_works_without_home_directory(server: Served, tmp_path: Path) -> None:
    code, out = typed_into_a_shell(server, "SELECT 6 * 7;\n.quit\n", home=tmp_path / "missing")
    assert code == 0, out
    assert "42" in out.split()
    assert "note: cannot save the history" in out


def typed_into_a_shell(server: Served, typed: str, *, home: Path) -> tuple[int, str]:
    """Run the shell on a terminal and return its exit code and output."""
    ours, theirs = pty.openpty()
    with subprocess.Popen(
        [sys.executable, "-m", "primacy.cli.main", "sql", server.url],
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        env={**os.environ, "HOME": str(home), "TERM": "dumb"},
    ) as shell:
        os.close(theirs)
        os.write(ours, typed.encode())
        out = read_to_end(ours)
    return shell.returncode, out


def read_to_end(terminal: int) -> str:
    said = b""
    with os.fdopen(terminal, "rb", buffering=0) as file, contextlib.suppress(OSError):
        while data := file.read(4096):  # Linux raises EIO at the end.
            said += data
    return said.decode()
