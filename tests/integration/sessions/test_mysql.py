"""MySQL and MariaDB sessions across switchovers and restarts, through real routers."""

import getpass
import re
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from urllib.parse import urlsplit

import pymysql
import pytest
from tests import servers
from tests.integration.sessions.support import (
    Ledger,
    last_epoch,
    node_client,
    planned_work,
    reader_on,
    url_at,
)
from tests.polling import until

import primacy

pytestmark = [pytest.mark.integration, pytest.mark.servers]

SCHEMA = [
    "CREATE TABLE notes (id int AUTO_INCREMENT PRIMARY KEY, body longtext)",
    "CREATE TABLE ledger (client varchar(20), n int, id int AUTO_INCREMENT PRIMARY KEY)",
    "CREATE FUNCTION grab() RETURNS int RETURN GET_LOCK('hidden', 0)",
    "CREATE PROCEDURE scratch() CREATE TEMPORARY TABLE scratch (n int)",
    "CREATE PROCEDURE enter() SET @hidden = 'h'",
    "CREATE FUNCTION mark() RETURNS int RETURN @marked := 5",
]
UNMOVABLE = {
    "SELECT grab()": "GET_LOCK",
    "CALL scratch()": "temporary table",
    "HANDLER notes OPEN": "HANDLER",
    "SET @text = 'SELECT 1'; PREPARE p FROM @text": "PREPARE",
    "SET timestamp = 1000": "timestamp",
    "SET sql_auto_is_null = 1": "sql_auto_is_null",
}
VARIABLES = "@i = -1, @u = CAST(1 AS UNSIGNED), @d = 1.50, @f = 2e0, @b = X'FF00', @`a b` = 'é'"
STATE = """SELECT @i, @u, @d, @f, @b, @`a b`, COLLATION(@`a b`), @@time_zone, @@sql_mode,
  @@character_set_results, @@foreign_key_checks, @@sql_select_limit, @@max_join_size,
  @@sql_big_selects, LAST_INSERT_ID(), DATABASE(), CURRENT_ROLE()"""
UNSET = re.compile(
    r"timestamp|\w*insert_id|identity|rand_seed\d|pseudo_\w+|gtid_\w+|server_id|autocommit"
    r"|sql_auto_is_null|max_(statement|execution)_time|(original|immediate|wsrep)_\w+"
)
"""The variables that end a session, or that would disturb the test."""


def variant(engine, tls, *marks):
    return pytest.param((engine, tls), id=f"{engine}-{'tls' if tls else 'plain'}", marks=marks)


@pytest.fixture(
    scope="module",
    params=[
        variant("mariadb", None),
        variant("mariadb", "tls", pytest.mark.soak),
        variant("mysql", None, pytest.mark.soak),
        variant("mysql", "tls", pytest.mark.soak),
    ],
)
def cluster(request):
    engine, tls = request.param
    router = {"lag_max_s": 600.0, "hold_s": 60.0, "drain_s": 20.0}
    settings = {"cluster": {"lease_ttl_s": 20.0}, "router": router}
    settings[engine] = {"server": servers.program(engine, "mysqld")} if engine == "mysql" else {}
    servers.directory(engine)
    options = {"partitions": False, "tls": bool(tls) or None, "timeout_s": 240}
    with primacy.local_cluster(engine=engine, settings=settings, **options) as made:
        with opened(made, made.url) as connection:
            for statement in SCHEMA:
                rows(connection, statement)
        yield made


def ca_file(cluster):
    return (tls := cluster.config.admin_tls()) and tls.ca_file


def opened(cluster, url, **options):
    parts = urlsplit(url)
    login = {"user": parts.username, "password": parts.password, "database": "app"}
    login |= {"ssl": {"ca": ca_file(cluster)}} if ca_file(cluster) else {"ssl_disabled": True}
    login |= {"autocommit": True, "client_flag": pymysql.constants.CLIENT.MULTI_STATEMENTS}
    return pymysql.connect(host=parts.hostname, port=parts.port, **login | options)


def rows(connection, statement, *values):
    with connection.cursor() as cursor:
        cursor.execute(statement, values or None)
        return cursor.fetchall()


def as_root(cluster, statement):
    socket = cluster.config.state_dir(cluster.primary) / "run" / "db.sock"
    with pymysql.connect(unix_socket=str(socket), user=getpass.getuser()) as connection:
        rows(connection, statement)


def server_of(connection):
    return rows(connection, "SELECT @@port")[0][0]


def test_a_switchover_moves_state_and_ends_only_the_sessions_that_would_lose_some(cluster):
    with ExitStack() as stack, ThreadPoolExecutor() as pool:

        def connect(url=None, **options):
            connection = opened(cluster, url or cluster.url, **options)
            stack.callback(lambda: connection.open and connection.close())
            return connection

        with pytest.raises(pymysql.OperationalError, match="Access denied"):
            connect(password="wrong")
        target = cluster.replicas[1]
        port = cluster.config.nodes[target].database_port
        url = url_at(cluster, cluster.replicas[0])
        rich, busy, counting, calling = connect(url), connect(), connect(), connect()
        rows(rich, "INSERT INTO notes (body) VALUES (%s)", "x" * 3_000_000)
        rows(
            rich, f"SET {VARIABLES}, time_zone = '+03:00', sql_mode = 'ANSI', sql_select_limit = 7"
        )
        rows(rich, "SET foreign_key_checks = 0, character_set_results = NULL")
        rows(rich, "PREPARE twice FROM 'SELECT 2 * ?'")
        before = rows(rich, STATE)
        rows(counting, "SELECT SQL_CALC_FOUND_ROWS id FROM notes")
        rows(calling, "CALL enter()")
        rows(calling, "DO mark()")
        ((former_id,),) = rows(calling, "SELECT CONNECTION_ID()")
        doomed = {statement: connect() for statement in UNMOVABLE}
        for statement, connection in doomed.items():
            rows(connection, statement)
        reader = reader_on(cluster, target, connect, lambda each: server_of(each) == port)

        busy.begin()
        switched = pool.submit(cluster.switchover, target)
        until(lambda: server_of(reader) != port, "the switchover has begun")
        rows(busy, "INSERT INTO notes (body) VALUES ('late')")
        busy.commit()
        assert switched.result() == target

        assert rows(rich, "SHOW WARNINGS") == ()
        assert repr(rows(rich, STATE)) == repr(before)
        assert rows(rich, "EXECUTE twice USING @i") == ((-2,),)
        assert server_of(rich) == server_of(busy) == port
        assert [len(body) for (body,) in rows(busy, "SELECT body FROM notes")] == [3_000_000, 4]
        ended = [(doomed[statement], reason) for statement, reason in UNMOVABLE.items()]
        ended.append((counting, "former server"))
        assert rows(calling, "SELECT @hidden, @marked") == (("h", 5),)
        for connection, reason in ended:
            with pytest.raises(pymysql.OperationalError, match=reason):
                rows(connection, "SELECT FOUND_ROWS()")

        sleeping = pool.submit(rows, rich, "SELECT SLEEP(600)")
        killer = connect(url_at(cluster, target))
        with pytest.raises(pymysql.OperationalError, match="former server"):
            rows(killer, f"KILL {former_id}")
        until(lambda: "User sleep" in str(rows(killer, "SHOW PROCESSLIST")))
        rows(killer, f"KILL QUERY {rich.thread_id()}")
        sleeping.exception(timeout=60)
        assert server_of(rich) == port


def test_an_idle_session_that_the_server_has_ended_stays_ended(cluster):
    with closing(opened(cluster, cluster.url)) as victim, opened(cluster, cluster.url) as killer:
        ((server_id,),) = rows(victim, "SELECT CONNECTION_ID()")
        rows(killer, f"KILL {victim.thread_id()}")
        until(lambda: server_id not in [row[0] for row in rows(killer, "SHOW PROCESSLIST")])
        with pytest.raises(pymysql.OperationalError) as caught:
            rows(victim, "SELECT 1")
        assert "cannot be moved" not in str(caught.value)


@pytest.mark.soak
def test_many_sessions_with_computed_variables_move(cluster):
    with ExitStack() as stack:
        crowd = [stack.enter_context(closing(opened(cluster, cluster.url))) for _ in range(120)]
        for number, each in enumerate(crowd):
            rows(each, f"SELECT {number} + 1 INTO @a")
        cluster.switchover()
        assert [rows(each, "SELECT @a - 1")[0][0] for each in crowd] == list(range(120))


@pytest.mark.soak
def test_a_session_that_may_have_package_variables_is_ended(cluster):
    if cluster.config.cluster.engine != "mariadb":
        pytest.skip("only MariaDB has packages")
    with closing(opened(cluster, cluster.url)) as counting:
        rows(counting, "SET sql_mode = 'ORACLE'")
        rows(counting, "CREATE PACKAGE counter AS FUNCTION up RETURN int; END")
        body = "n int := 0; FUNCTION up RETURN int AS BEGIN n := n + 1; RETURN n; END;"
        rows(counting, f"CREATE PACKAGE BODY counter AS {body} END")
        assert rows(counting, "SELECT counter.up()") == ((1,),)
        cluster.switchover()
        with pytest.raises(pymysql.OperationalError, match=r"package body app\.counter"):
            rows(counting, "SELECT counter.up()")
    with closing(opened(cluster, cluster.url)) as other:
        rows(other, "SET sql_mode = 'ORACLE'")
        rows(other, "DROP PACKAGE counter")


@pytest.mark.soak
def test_every_session_variable_moves(cluster):
    def variables(connection):
        found = rows(connection, "SHOW SESSION VARIABLES")
        return {name: value for name, value in found if not UNSET.fullmatch(name)}

    with ExitStack() as stack:
        changing, dividing, protected = (
            stack.enter_context(closing(opened(cluster, cluster.url))) for _ in range(3)
        )
        changed = []
        for name, value in variables(changing).items():
            number = value.isdigit() and (int(value) + 1 if int(value) < 1024 else int(value) // 2)
            with suppress(pymysql.Error):
                if other := number or {"ON": "OFF", "OFF": "ON"}.get(value):
                    rows(changing, f"SET SESSION {name} = {other}")
                    changed.append(name)
        rows(dividing, "PREPARE third FROM 'SELECT 1 / 3'")
        rows(dividing, "SET div_precision_increment = 8")
        rows(protected, "CREATE PROCEDURE protect() SET TRANSACTION READ ONLY")
        rows(protected, "CALL protect()")
        as_root(cluster, "SET GLOBAL group_concat_max_len = 7777")
        inheriting = stack.enter_context(closing(opened(cluster, cluster.url)))
        before = variables(changing)
        cluster.switchover()
        after = variables(changing)
        assert len(changed) > 50
        assert [name for name in changed if after[name] != before[name]] == []
        assert rows(inheriting, "SELECT @@group_concat_max_len") == ((7777,),)
        for connection, reason in [(dividing, "after it prepared"), (protected, "app.protect")]:
            with pytest.raises(pymysql.OperationalError, match=reason):
                rows(connection, "DO 1")
        rows(inheriting, "DROP PROCEDURE protect")


@pytest.mark.soak
def test_idle_sessions_survive_a_crash_if_their_state_is_known(cluster):
    survivor = cluster.replicas[0]
    with ExitStack() as stack:

        def connect(*statements):
            connection = stack.enter_context(closing(opened(cluster, url_at(cluster, survivor))))
            for statement in statements:
                rows(connection, statement)
            return connection

        wary = connect("SELECT 1")
        cluster.processes.signal_part(cluster.primary, "database", signal.SIGKILL)
        until(lambda: last_epoch(cluster)["sessions_ended"].get("unknown-state"))
        with pytest.raises(pymysql.OperationalError, match=r"function app\.(grab|mark)"):
            rows(wary, "SELECT 1")
        cluster.wait_until_ready()

        plain = connect("DROP FUNCTION grab", "DROP FUNCTION mark", "SET @before = 1 + 1")
        cluster.switchover(next(each for each in cluster.replicas if each != survivor))
        for statement in ("SET NAMES latin1", "SET @t = 'a', time_zone = '+02:00'", "USE app"):
            rows(plain, statement)
        rows(plain, "INSERT INTO notes (body) VALUES (%s)", "it's; SET @t := 1")
        read = "SELECT @before, @t, COLLATION(@t), @@time_zone, DATABASE()"
        before = rows(plain, read)
        asking = connect("INSERT INTO notes () VALUES ()")
        doomed = [connect(each) for each in ("SELECT @n := 1", "DO GET_LOCK('a', 0)", "BEGIN")]
        lost = cluster.kill()
        assert cluster.primary != lost
        assert rows(plain, read) == before
        rows(plain, "INSERT INTO notes () VALUES ()")
        assert rows(plain, "SELECT LAST_INSERT_ID() = max(id) FROM notes") == ((1,),)
        for connection in (asking, *doomed):
            with pytest.raises(pymysql.OperationalError, match="cannot be moved"):
                rows(connection, "SELECT LAST_INSERT_ID()")
    cluster.start(lost)


def with_pymysql(cluster, url, name, numbers):
    with closing(opened(cluster, url, autocommit=False)) as connection:
        rows(connection, "SET @client = %s", name)
        for number in numbers:
            rows(connection, "INSERT INTO ledger (client, n) VALUES (@client, %s)", number)
            connection.commit()
            yield


def with_shell(cluster, engine, url, name, numbers):
    parts, ca = urlsplit(url), ca_file(cluster)
    argv = [servers.program(engine, engine), "--no-defaults", "--skip-reconnect", "-nN", "app"]
    argv += [f"-h{parts.hostname}", f"-P{parts.port}", f"-u{parts.username}", f"-p{parts.password}"]
    argv += [f"--ssl-ca={ca}"] if ca else []
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as shell:
        for number in numbers:
            insert = f"INSERT INTO ledger (client, n) VALUES ('{name}', {number})"
            shell.stdin.write(f"{insert}; SELECT n FROM ledger WHERE id = LAST_INSERT_ID();\n")
            shell.stdin.flush()
            assert shell.stdout.readline() == f"{number}\n"
            yield
    assert shell.returncode == 0


@pytest.mark.soak
def test_no_client_sees_an_error_or_loses_a_row(cluster):
    a, b, c = (url_at(cluster, node).partition("?")[0] for node in cluster.nodes)
    engine = cluster.config.cluster.engine
    clients = {
        "pymysql": partial(with_pymysql, cluster, a),
        "mysql": partial(with_shell, cluster, "mysql", b),
        "mariadb": partial(with_shell, cluster, "mariadb", c),
        "node": node_client(c, ca_file(cluster) or ""),
    }
    ledger = Ledger()
    with ledger.writing(clients):
        planned_work(cluster, ledger)
    with opened(cluster, a) as connection:
        assert set(rows(connection, Ledger.SUMMARY)) == ledger.expected, engine
    until(lambda: last_epoch(cluster)["sessions_moved"].get("switchover"))
