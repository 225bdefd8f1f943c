"""The parts of sqlite3 that applications rely on, retries, and read-your-writes middleware."""

import asyncio
import sqlite3
from contextlib import closing
from fractions import Fraction
from unittest.mock import patch

import pytest
from tests.integration.apps.support import lost_commit

from primacy import connect_async, driver
from primacy.cli.main import exit_code_of
from primacy.driver import conversion
from primacy.integrations.middleware import ReadYourWritesASGI, ReadYourWritesWSGI

pytestmark = pytest.mark.integration


def observe(module, name):
    """Use a module as an application would, and return everything that it saw."""

    class Cursor(module.Cursor):
        def first(self, *query):
            return dict(self.execute(*query).fetchone())

    module.register_adapter(Fraction, str)
    module.register_converter("fraction", lambda data: Fraction(data.decode()))
    detect, seen = module.PARSE_DECLTYPES | module.PARSE_COLNAMES, []
    with closing(module.connect(name, detect_types=detect, timeout=3)) as db:
        db.row_factory = sqlite3.Row
        db.execute("CREATE TABLE typed (f fraction(1), b)")
        db.set_trace_callback(seen.append)
        with db:
            db.execute("INSERT INTO typed VALUES (?, zeroblob(?2)) -- ?", (Fraction(1, 3), 4))
        db.set_trace_callback(None)
        seen = [each.strip() for each in seen]
        with db.blobopen("typed", "b", 1) as blob:
            blob.seek(1)
            blob.write(b"ab")
        seen.append(db.cursor(Cursor).first('SELECT *, :x "x [fraction]" FROM typed', {"x": "1/2"}))
        with closing(sqlite3.connect(":memory:")) as copy:
            db.backup(copy)
            seen += copy.execute("SELECT * FROM typed")
    return seen


def test_same_results_as_sqlite3(cluster):
    with patch.dict(conversion.adapters), patch.dict(sqlite3.adapters):
        assert observe(driver, cluster.url) == observe(sqlite3, ":memory:")


def test_without_autocommit_nothing_commits_by_itself(cluster, db):
    with closing(driver.connect(cluster.url, autocommit=False)) as manual:
        for script in ("DROP TABLE t", "SAVEPOINT s; INSERT INTO t VALUES (1); RELEASE s"):
            manual.executescript(script)
            manual.executescript("SELECT 1")
            manual.rollback()
        manual.batch([("INSERT INTO t VALUES (2)", ())])
    assert db.execute("SELECT * FROM t").fetchall() == []


def test_configured_functions_work_in_indexes_on_replicas(cluster, db):
    db.executescript("CREATE INDEX i ON t (half(v), md5(rot13(v))); INSERT INTO t VALUES (3)")
    for sql in ("INSERT INTO t VALUES ('text')", "SELECT half('text')", "SELECT '' REGEXP '('"):
        with pytest.raises(driver.OperationalError, match=r"\(\) failed"):
            db.execute(sql)
    with closing(driver.connect(cluster.read_url)) as replica:
        replica.token = db.token
        assert replica.execute("SELECT v FROM t WHERE half(v) = 1.5").fetchall() == [(3,)]
    db.execute("DROP INDEX i")


def test_functions_have_limits(db):
    for call, reason in (
        ("load_extension('missing')", "not authorized"),
        ("repeat('a', 1 << 40)", "more than"),
        ("'a' REGEXP '((a{999}){999}){999}'", "too many repetitions"),
        ("repeat('a', 80) || '!' REGEXP '^(a|aa)+$'", "timed out"),
    ):
        with pytest.raises(driver.OperationalError, match=reason):
            db.execute(f"SELECT {call}")


@pytest.mark.parametrize("applied", [True, False])
def test_a_lost_commit_is_looked_up(cluster, db, applied):
    calls = []

    @driver.transactional
    def insert(connection):
        calls.append(1)
        return connection.execute("INSERT INTO t VALUES (random()) RETURNING v").fetchone()

    @driver.transactional(timeout_s=90)
    async def insert_async(connection):
        await connection.execute("INSERT INTO t VALUES (2)")

    async def main():
        connection = await connect_async(cluster.url)
        await insert_async(connection)
        await connection.close()

    with lost_commit(applied=applied):
        row = insert(db)
    with lost_commit(applied=applied):
        asyncio.run(main())
    assert db.execute("SELECT v FROM t").fetchall() == [row, (2,)]
    assert len(calls) == (1 if applied else 2)


def test_other_errors_and_timeouts_end_the_retries(db):
    def insert(connection, divisor):
        return connection.execute("INSERT INTO t VALUES (1)").rowcount / divisor

    with pytest.raises(ZeroDivisionError):
        driver.transactional(insert)(db, 0)
    with lost_commit(applied=False), pytest.raises(driver.OutcomeUnknown):
        driver.transactional(timeout_s=0)(insert)(db, 1)
    assert db.execute("SELECT v FROM t").fetchall() == []


def wsgi_request(view, cookie):
    headers = {}

    def app(environ, start_response):
        view()
        start_response("200 OK", [])

    ReadYourWritesWSGI(app, "s")({"HTTP_COOKIE": cookie}, lambda _, sent: headers.update(sent))
    return headers["Set-Cookie"] if headers else ""


def asgi_request(view, cookie):
    headers = {}

    async def app(scope, receive, send):
        await asyncio.to_thread(view)
        await send({"type": "http.response.start"})

    async def send(message):
        headers.update(message["headers"])

    scope = {"type": "http", "headers": [(b"cookie", cookie.encode())]}
    asyncio.run(ReadYourWritesASGI(app, "s")(scope, None, send))
    return headers.get(b"set-cookie", b"").decode()


@pytest.mark.parametrize("serve", [wsgi_request, asgi_request])
def test_middleware_carries_the_token_to_the_next_request(cluster, db, serve):
    cookie = serve(lambda: db.execute("INSERT INTO t VALUES (1)"), "").partition(";")[0]
    waited_for = []

    def read():
        with closing(driver.connect(cluster.read_url)) as replica:
            replica.set_trace_callback(lambda _: waited_for.append(replica.token))
            replica.execute("SELECT 1")

    for sent in (f"other=1; {cookie}", cookie + "é", ""):
        serve(read, sent)
    assert waited_for == [db.token, "", ""]


def test_sql_given_as_the_url_suggests_the_option(capsys):
    assert exit_code_of(["sql", "select 1"]) != 0
    assert "primacy sql -c 'select 1'" in capsys.readouterr().err
