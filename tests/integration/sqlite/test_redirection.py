"""Programs that use sqlite3 itself: its classes, redirected paths and registered functions."""

import math
import os
import re
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import sqlalchemy
from tests.integration.sqlite.serving import Served, drop_everything

import primacy
from primacy.cli.main import exit_code_of
from primacy.driver.bases import ConnectionBase, CursorBase
from primacy.integrations.redirection import placeholder

pytestmark = pytest.mark.integration

CONFIGURED = """
def register(connection):
    connection.create_function("half", 1, lambda n: n / 2)
    connection.create_function("trim", 1, lambda text: "configured")
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    folder = tmp_path_factory.mktemp("served")
    (folder / "functions.py").write_text(CONFIGURED)
    with Served(folder, functions=[str(folder / "functions.py")]) as served:
        yield served


@pytest.fixture
def db(server, tmp_path, monkeypatch):
    """A connection for the redirected path `app.db`, with a table `t`."""
    monkeypatch.chdir(tmp_path)
    with primacy.redirect("app.db", server.url), closing(sqlite3.connect("app.db")) as connection:
        drop_everything(connection)
        connection.executescript("CREATE TABLE t (v TEXT); INSERT INTO t VALUES ('Ab')")
        yield connection
    assert not [each.name for each in tmp_path.glob("app.db-*")]


def values(connection, sql="SELECT v FROM t"):
    return [row[0] for row in connection.execute(sql)]


def test_every_spelling_of_the_path_leads_to_the_cluster(db, tmp_path):
    (tmp_path / "link.db").symlink_to("app.db")
    (tmp_path / "sub").mkdir()
    for name in ("./app.db", b"app.db", tmp_path / "sub/../app.db", "link.db"):
        with closing(sqlite3.dbapi2.connect(name, 5.0)) as other:
            assert values(other) + values(other, "PRAGMA foreign_keys") == ["Ab", 0]
    with closing(sqlite3.connect(f"file://{tmp_path}/%61pp.db?mode=ro", uri=True)) as reader:
        assert values(reader) == ["Ab"]
        with pytest.raises(sqlite3.OperationalError):
            reader.execute("DELETE FROM t")
        with pytest.raises(sqlite3.OperationalError, match="readonly"):
            reader.executescript("PRAGMA query_only = OFF; DELETE FROM t")
    with pytest.raises(sqlite3.OperationalError, match="no such access mode"):
        sqlite3.connect("file:app.db?mode=r", uri=True)
    for name in (":memory:", "other.db", "file:app.db?mode=memory"):
        with closing(sqlite3.connect(name, uri=True)) as local:
            assert type(local) is sqlite3.Connection
    with pytest.raises(sqlite3.NotSupportedError, match="redirected"):
        ConnectionBase("app.db")
    assert placeholder.is_present(tmp_path / "app.db")


@pytest.mark.parametrize(
    "sql",
    [
        "PRAGMA database_list",
        '/* a */ pragma main."DATABASE_LIST";',
        "SELECT * FROM pragma_database_list() WHERE name = 'main'",
        "WITH a AS (SELECT * FROM pragma_database_list) SELECT * FROM a",
    ],
)
def test_database_list_names_the_path_and_not_the_file_of_the_server(db, tmp_path, sql):
    assert db.execute(sql).fetchall() == [(0, "main", str(tmp_path / "app.db"))]


def test_edit_of_the_schema_table_is_refused_with_the_reason(db):
    db.execute("PRAGMA writable_schema = ON")
    for sql in ("UPDATE sqlite_master SET sql = ''", "DELETE FROM sqlite_schema"):
        with pytest.raises(sqlite3.OperationalError, match="writable_schema is not supported"):
            db.execute(sql)


def test_threads_follow_the_rules_of_sqlite3(db):
    with ThreadPoolExecutor(4) as pool:
        with pytest.raises(sqlite3.ProgrammingError, match="another thread"):
            pool.submit(values, db).result()
        with closing(sqlite3.connect("app.db", check_same_thread=False)) as shared:
            assert list(pool.map(values, [shared] * 200)) == [["Ab"]] * 200


def test_no_method_of_sqlite3_acts_on_a_local_database(db):
    cursor = db.cursor()
    for own, base in ((db, ConnectionBase), (cursor, CursorBase)):
        assert isinstance(own, base)
        names = [name for name in vars(base) if not name.startswith("_")]
        assert [name for name in names if getattr(type(own), name) is vars(base)[name]] == []
    with pytest.raises(sqlite3.NotSupportedError):
        db.deserialize(b"")
    db.row_factory = lambda cursor, row: dict(sqlite3.Row(cursor, row))
    described = db.execute("SELECT v FROM t")
    assert described.fetchall() == [{"v": "Ab"}]
    for call in (ConnectionBase.execute, CursorBase.execute, CursorBase.executescript):
        for target in [db] if call is ConnectionBase.execute else [cursor, described]:
            with pytest.raises(sqlite3.DatabaseError, match=r"closed database|not authorized"):
                call(target, "CREATE TABLE local (a)")


def test_subclasses_of_sqlite3_work_as_factories(db, server):
    class Upper(sqlite3.Cursor):
        def fetchall(self):
            return [(v.upper(),) for (v,) in super().fetchall()]

    class WithSuper(sqlite3.Connection):
        def __init__(self, *arguments, **options):
            super().__init__(*arguments, **options, isolation_level=None)
            self.execute("PRAGMA foreign_keys = ON")

        def cursor(self, factory=Upper):
            return super().cursor(factory)

    class ByName(WithSuper):
        def __init__(self, *arguments, **options):
            sqlite3.Connection.__init__(self, *arguments, **options, isolation_level=None)
            self.execute("PRAGMA foreign_keys = ON")

    for factory in (WithSuper, ByName):
        for connect, name in ((sqlite3.connect, "app.db"), (primacy.connect, server.url)):
            with closing(connect(name, factory=factory)) as own:
                assert isinstance(own, factory)
                assert own.cursor().execute("SELECT v FROM t").fetchall() == [("AB",)]
                assert (own.isolation_level, values(own, "PRAGMA foreign_keys")) == (None, [1])
    assert db.cursor(lambda on: Upper(on)).execute("SELECT v FROM t").fetchall() == [("AB",)]


class OwnNames(sqlite3.Connection):
    """It uses names that the driver might use too, and logs which of its methods are called."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self._session = self._thread = self._runner = "own"
        self.calls = []

    def cursor(self, *arguments):
        self.calls.append("cursor")
        return super().cursor(*arguments)

    def commit(self):
        self.calls.append("commit")
        super().commit()

    run = begin = batch = None


class TypesByName(sqlite3.Connection):
    def __init__(self, database, **_):
        types = sqlite3.PARSE_DECLTYPES
        name = os.fspath(database)
        sqlite3.Connection.__init__(self, name, detect_types=types, check_same_thread=False)


@pytest.mark.parametrize("factory", [OwnNames, TypesByName])
def test_subclass_gives_the_results_that_it_gives_on_a_file(db, factory, monkeypatch):
    monkeypatch.setitem(sqlite3.converters, "WORDS", bytes.split)

    def results(path):
        with closing(sqlite3.connect(path, factory=factory)) as own, ThreadPoolExecutor() as pool:
            own.executescript("CREATE TABLE w (a WORDS)")
            own.executemany("INSERT INTO w VALUES (?)", [("x y",)])
            own.isolation_level = None
            rows = own.execute('SELECT a, a || 1 AS "b [WORDS]" FROM w').fetchall()
            is_shared = pool.submit(values, own, "SELECT 1").exception() is None
            return rows, is_shared, getattr(own, "calls", None), bool(own.serialize())

    assert results("app.db") == results("plain.db")


def test_private_names_are_unlike_those_of_a_subclass(db):
    for each in (db, db.cursor()):
        assert [name for name in dir(each) if re.fullmatch("_[a-z]+", name)] == []


@pytest.mark.parametrize("method", ["execute", "executescript"])
def test_constructor_cannot_run_sql_on_a_local_database(db, method):
    class Bypassing(sqlite3.Connection):
        def __init__(self, *arguments, **options):
            ConnectionBase.__init__(self, *arguments, **options)
            getattr(ConnectionBase, method)(self, "CREATE TABLE local (a)")

    with pytest.raises(sqlite3.NotSupportedError, match="super"):
        sqlite3.connect("app.db", factory=Bypassing)


@pytest.mark.parametrize("begin", ["", "BEGIN IMMEDIATE"])
def test_registered_name_is_found_after_a_schema_change(db, begin):
    db.isolation_level = None
    db.executescript(
        "PRAGMA foreign_keys = ON; CREATE TABLE p (id PRIMARY KEY); INSERT INTO p VALUES (1);"
        " CREATE TABLE c (p REFERENCES p ON DELETE CASCADE); CREATE TABLE n (v)"
    )
    db.create_function("upper", 1, str.upper)
    db.create_collation("nocase", lambda _a, _b: 0)
    db.execute(begin)
    statements = ("INSERT INTO c VALUES (1)", "DELETE FROM p", "SELECT * FROM n WHERE v = 'a'")
    for sql in statements:
        db.execute(sql)
    for event in ("INSERT", "DELETE"):
        db.execute(f"CREATE TRIGGER on_{event} AFTER {event} ON c BEGIN SELECT upper('a'); END")
    db.execute("DROP TABLE n")
    db.execute("CREATE TABLE n (v COLLATE NOCASE)")
    for sql in statements:
        with pytest.raises(sqlite3.OperationalError, match="registered only in this program"):
            db.execute(sql)


@pytest.mark.parametrize(
    ("name", "sql"),
    [
        ("lower", "SELECT * FROM lowered"),
        ("lower", "INSERT INTO checked VALUES ('x')"),
        ("glob", "SELECT v FROM t WHERE v GLOB 'a*'"),
        ("nocase", "SELECT v FROM t ORDER BY v COLLATE NOCASE"),
        ("reversed", "SELECT v FROM t ORDER BY v COLLATE reversed"),
    ],
)
def test_statement_that_needs_a_registered_name_is_refused(db, name, sql):
    db.executescript(
        "CREATE VIEW lowered AS SELECT lower(v) FROM t; CREATE TABLE lower (a);"
        " CREATE TABLE checked (a CHECK (lower(a) = a))"
    )
    if name in ("nocase", "reversed"):
        db.create_collation(name, lambda _a, _b: 0)
    else:
        db.create_function(name, -1, lambda *_: 1)
    db.execute("INSERT INTO lower(a) VALUES ('lower(v) nocase')")
    with pytest.raises(sqlite3.OperationalError, match=rf"{name} is registered.*sqlite\.functions"):
        db.execute(sql)
    db.commit()
    assert values(db, "SELECT a FROM lower") == ["lower(v) nocase"]


def test_configured_and_equivalent_functions_are_used(db):
    db.create_function("half", 1, lambda n: n / 2)
    db.create_function("trim", 1, lambda _: "configured")
    db.create_function("floor", 1, math.floor)
    sql = "SELECT half(3), trim(v), typeof(floor(floor(1.5) + 0.5)) FROM t"
    assert db.execute(sql).fetchall() == [(1.5, "configured", "integer")]


@pytest.mark.parametrize("scheme", ["primacy", "sqlite+primacy", "sqlite"])
def test_sqlalchemy_runs_the_usual_hook_for_foreign_keys(db, server, scheme):
    url = "sqlite:///app.db" if scheme == "sqlite" else server.url.replace("primacy", scheme)
    engine = sqlalchemy.create_engine(url)

    @sqlalchemy.event.listens_for(engine, "connect")
    def enforce(raw, _record):
        if isinstance(raw, sqlite3.Connection) and type(raw).__module__ == "sqlite3":
            raw.execute("PRAGMA foreign_keys = ON")

    with engine.connect() as connection:
        assert connection.exec_driver_sql("PRAGMA foreign_keys").scalar() == 1
        assert connection.exec_driver_sql("SELECT v FROM t WHERE v REGEXP 'A'").scalar() == "Ab"
    engine.dispose()


CHILD = """
import os, sqlite3, subprocess, sys
with sqlite3.connect(sys.argv[1]) as db:
    db.execute("INSERT INTO t VALUES (?)", (sys.argv[2],))
if sys.argv[2] == "parent":
    os.chdir("/")
    for flags in ([], ["-I"]):
        argv = [sys.executable, *flags, __file__, sys.argv[1], "child"]
        print(subprocess.run(argv, capture_output=True, text=True).stderr.splitlines()[-1:])
    print(sys.modules["sitecustomize"].IS_OWN)
"""


def test_exec_redirects_children_and_makes_the_others_fail(db, server, tmp_path):
    (tmp_path / "child.py").write_text(CHILD)
    (tmp_path / "sitecustomize.py").write_text("IS_OWN = True")
    (tmp_path / "app.db-wal").touch()  # The import of a database in WAL mode leaves this.
    (tmp_path / "url").write_text(f"\ufeff{server.url}\r\n")
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    command = [sys.executable, "-m", "primacy", "exec", "--database", "app.db=file:url", "--"]
    command += [sys.executable, tmp_path / "child.py", tmp_path / "app.db", "parent"]
    output = subprocess.check_output(command, env=environment, text=True, timeout=120)
    assert output == "[]\n['sqlite3.DatabaseError: file is not a database']\nTrue\n"
    assert values(db) == ["Ab", "parent", "child"]
    (tmp_path / "app.db-wal").unlink()


WORKERS = """
import multiprocessing, os, sqlite3, sys
import primacy

def write(url=None):
    if url:
        primacy.redirect("app.db", url)
    try:
        sqlite3.connect("app.db").executescript("CREATE TABLE w (v); INSERT INTO w VALUES (1)")
    except sqlite3.Error as error:
        return str(error)

if __name__ == "__main__":
    primacy.redirect("app.db", sys.argv[1])
    assert sys.argv[1] not in str(os.environ) and not os.path.exists("app.db")
    with multiprocessing.get_context(sys.argv[2]).Pool(1) as pool:
        assert "in a parent process" in pool.apply(write)
        assert pool.apply(write, [sys.argv[1]]) is None
"""


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_worker_is_refused_until_it_redirects_the_path_too(server, tmp_path, method):
    (tmp_path / "workers.py").write_text(WORKERS)
    with closing(server.connect(isolation_level=None)) as connection:
        drop_everything(connection)
        command = [sys.executable, "workers.py", server.url, method]
        subprocess.run(command, cwd=tmp_path, check=True, timeout=120)
        assert values(connection, "SELECT v FROM w") == [1]


def test_redirect_keeps_every_other_process_from_the_path_until_it_is_undone(db, server, tmp_path):
    def error_of_child(*flags):
        program = "import sqlite3; sqlite3.connect('second.db').execute('CREATE TABLE t (v)')"
        command = [sys.executable, *flags, "-c", program]
        return subprocess.run(command, capture_output=True, text=True, check=False).stderr

    with primacy.redirect("second.db", server.url):
        assert "file is not a database" in error_of_child("-I")
    assert "Error" not in error_of_child()
    local = (tmp_path / "second.db").read_bytes()
    with pytest.raises(sqlite3.InterfaceError, match=r"second\.db exists.*move the file away"):
        primacy.redirect("second.db", server.url)
    assert (tmp_path / "second.db").read_bytes() == local


def test_redirect_needs_no_directory(db, server):
    with primacy.redirect("no/app.db", server.url), closing(sqlite3.connect("no/app.db")) as other:
        assert values(other) == ["Ab"]


@pytest.mark.parametrize(
    ("database", "message"),
    [
        ("old.db=primacy://127.0.0.1:1/db", "old.db exists"),
        ("crashed.db=primacy://127.0.0.1:1/db", "crashed.db-wal exists"),
        ("new.db=env:NO_SUCH_VARIABLE", "NO_SUCH_VARIABLE is not set"),
        ("primacy://app:secret@127.0.0.1:1/db", "needs the path of a file"),
        ("new.db=postgresql://app:secret@127.0.0.1:1/db", "not a valid primacy:// URL"),
    ],
)
def test_exec_refuses_before_it_changes_anything(database, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "old.db").write_bytes(b"SQLite format 3\0")
    (tmp_path / "crashed.db-wal").write_bytes(b"frames")
    assert exit_code_of(["exec", "--database", database, "--", "false"]) == 2
    errors = capsys.readouterr().err
    assert (message in errors, "secret" in errors) == (True, False)
    assert sorted(each.name for each in tmp_path.iterdir()) == ["crashed.db-wal", "old.db"]


def test_exec_refuses_two_files_on_one_cluster(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    first, second = "a.db=primacy://127.0.0.1:1/db", "b.db=sqlite+primacy://app@127.0.0.1:1/db"
    assert exit_code_of(["exec", "--database", first, "--database", second, "--", "false"]) == 2
    assert "the same cluster" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []
