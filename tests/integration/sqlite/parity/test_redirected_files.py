"""What a redirected program gets when it treats its database as a file."""

import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest

import primacy
from primacy.integrations import redirection, startup
from primacy.integrations.redirection import placeholder
from primacy.integrations.redirection.other_files import OtherFiles

pytestmark = pytest.mark.integration

APP = Path("data/app.db")
CONTENT = """CREATE TABLE t (v); INSERT INTO t (rowid, v) VALUES (5, 'a');
    CREATE VIRTUAL TABLE f USING fts5(v); INSERT INTO f VALUES ('some words')"""
QUERY = "SELECT t.rowid, t.v, f.v FROM t, f('words')"
ROWS = [(5, "a", "some words")]


@pytest.fixture
def empty(url, tmp_path, monkeypatch):
    """`APP` is redirected to an empty database, as by `primacy exec`."""
    monkeypatch.chdir(tmp_path)
    APP.parent.mkdir()
    with closing(primacy.connect(url)) as connection:
        connection.executescript("PRAGMA user_version = 0; PRAGMA application_id = 0")
    with primacy.redirect(APP, url) as redirected:
        redirected.needs_directory = True
        yield url


@pytest.fixture
def db(empty):
    with closing(sqlite3.connect(APP)) as connection:
        connection.executescript(CONTENT)
        Path("link").symlink_to(APP)
        Path("other").write_text("other")
        yield connection


def run(path, sql=QUERY):
    with closing(sqlite3.connect(path, isolation_level=None, uri=True)) as connection:
        return connection.execute(sql).fetchall()


def test_copies_have_the_data(db):
    shutil.copy(APP, "other")
    shutil.copy2("link", "linked.db")
    shutil.copytree("data", "tree")
    assert [run(each) for each in ("other", "linked.db", "tree/app.db")] == [ROWS] * 3
    shutil.rmtree("tree")


def test_other_uses_of_the_file_fail_even_where_a_missing_file_is_tolerated(db):
    for use in (
        APP.read_bytes,
        Path("link").read_bytes,
        lambda: os.open(bytes(APP), os.O_RDWR),
        lambda: shutil.make_archive("archive", "tar", "data"),
        lambda: shutil.make_archive("archive", "zip", "data"),
        lambda: os.link(APP, "hard"),
        lambda: shutil.move(APP, "moved"),
        lambda: APP.parent.rename("moved"),
        APP.unlink,
        lambda: shutil.rmtree("data", ignore_errors=True),
        lambda: os.truncate(APP, 0),
        lambda: shutil.copy("other", APP),
        lambda: Path("other").replace(APP),
    ):
        with pytest.raises(sqlite3.NotSupportedError, match="as a file"), suppress(OSError):
            use()
    APP.touch()
    APP.open("a").close()
    Path("link").unlink()
    assert (placeholder.is_present(APP), run(APP)) == (True, ROWS)


def test_vacuum_into_behaves_as_on_a_file(db):
    def results(connection, name):
        seen = []
        for sql, parameters in (
            ("VACUUM INTO ?", [f"{name}1"]),
            (f"/* a */ vacuum \"main\" into '{name}' || :n; -- b", {"n": 2}),
            ("VACUUM INTO ?", [f"{name}1"]),
            ("VACUUM INTO 'absent/copy'", []),
            ("VACUUM INTO NULL", []),
            ("BEGIN", []),
            ("VACUUM INTO 'late'", []),
        ):
            try:
                seen.append(connection.execute(sql, parameters).fetchall())
            except sqlite3.OperationalError as error:
                seen.append(str(error))
        connection.executescript(f"VACUUM INTO '{name}3'")
        return seen + [run(f"{name}{number}") for number in (1, 2, 3)]

    with closing(sqlite3.connect("plain.db")) as plain:
        plain.executescript(CONTENT)
        assert results(db, "cluster") == results(plain, "file")


@pytest.mark.parametrize("path", [APP, Path("data/plain.db")])
def test_empty_cluster_behaves_as_a_missing_file(empty, path):
    for use in (path.unlink, path.read_bytes, lambda: shutil.copyfile(path, "copy")):
        with pytest.raises(FileNotFoundError):
            use()
    with pytest.raises(sqlite3.OperationalError, match=r"^unable to open database file$"):
        run(f"file:{path}?mode=rw")
    run(path, "SELECT 1")
    path.unlink()
    path.parent.rmdir()
    with pytest.raises(sqlite3.OperationalError, match=r"^unable to open database file$"):
        run(path)


def under_exec(url, program):
    command = [sys.executable, "-m", "primacy", "exec", "--database", f"new/app.db={url}", "--"]
    command += [sys.executable, "-c", f"import os, sqlite3, subprocess, sys\n{program}"]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


def test_installer_runs_once(empty):
    installer = """if not os.path.exists("new/app.db"):
        os.makedirs("new", exist_ok=True)
        print(os.listdir("new"))
        sqlite3.connect("new/app.db").execute("CREATE TABLE t (v)")"""
    first = under_exec(empty, installer)
    Path("new/app.db").unlink()  # As on another host.
    second = under_exec(empty, installer)
    run(APP, "DROP TABLE t")
    third = under_exec(empty, installer)
    assert [each.stdout + each.stderr for each in (first, second, third)] == ["[]\n", "", "[]\n"]


def test_process_that_escapes_before_the_first_connection_is_detected(empty):
    Path("new").mkdir()
    create = "import sqlite3; sqlite3.connect('new/app.db').execute('CREATE TABLE t AS SELECT 1')"
    done = under_exec(empty, f"subprocess.run([sys.executable, '-I', '-c', {create!r}]); {create}")
    assert (done.returncode, done.stderr.count("was written outside the redirection")) == (1, 2)
    assert run("new/app.db", "SELECT * FROM t") == [(1,)]


def test_python_without_primacy_cannot_copy_the_placeholder(db):
    environment = {
        "PYTHONPATH": str(Path(startup.__file__).parent),
        redirection.VARIABLE: f'[{{"path": "{APP.resolve()}"}}]',
    }
    command = [sys.executable, "-S", "-c", f"import sitecustomize; open('{APP}')"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert "cannot import primacy" in done.stderr


@pytest.mark.parametrize("written", ["old.db", "new.db"])
def test_one_warning_is_printed_for_other_files_that_are_written(db, monkeypatch, capsys, written):
    run("old.db", "PRAGMA journal_mode = WAL")
    monkeypatch.setattr(redirection, "_OTHER_FILES", OtherFiles())
    monkeypatch.setattr(redirection.other_files, "CHECK_EVERY_S", 0)
    capsys.readouterr()
    run("old.db", "SELECT * FROM sqlite_master")
    for path in (":memory:", "", APP):
        run(path, "CREATE TABLE more (v)")
    db.execute("VACUUM INTO 'copy.db'")
    assert capsys.readouterr().err == ""
    for path in (written, "third.db"):
        run(path, "CREATE TABLE more (v)")
    (warning,) = capsys.readouterr().err.splitlines()
    assert f"{written}', which is not replicated" in warning
