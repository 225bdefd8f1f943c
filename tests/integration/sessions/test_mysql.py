"""MySQL and MariaDB sessions across switchovers and restarts, through real routers."""

import json
import re
import signal
import subprocess
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from urllib.parse import urlsplit

import pymysql
import pytest
from tests import servers
from tests.integration.sessions import mysql_scripts
from tests.integration.sessions.mysql_support import (
    APP,
    as_root,
    ca_file,
    mysql_cluster,
    opened,
    opened_with_collation,
    root_of,
    rows,
    server_of,
)
from tests.integration.sessions.mysql_wire import Wire, error_of
from tests.integration.sessions.support import (
    Ledger,
    last_epoch,
    node_client,
    planned_work,
    reader_on,
    succeed,
    url_at,
)
from tests.polling import until

from primacy.routing.moving.mysql import catalog, inspector, state

pytestmark = [pytest.mark.integration, pytest.mark.servers]

SCHEMA = [
    "CREATE TABLE notes (id int AUTO_INCREMENT PRIMARY KEY, body longtext)",
    "CREATE TABLE ledger (client varchar(20), n int, id int AUTO_INCREMENT PRIMARY KEY)",
    "CREATE FUNCTION grab() RETURNS int RETURN GET_LOCK('hidden', 0)",
    "CREATE PROCEDURE scratch() CREATE TEMPORARY TABLE scratch (n int)",
    "CREATE PROCEDURE enter() SET @hidden = 'h'",
    "CREATE PROCEDURE last_note() SELECT LAST_INSERT_ID()",
    "CREATE FUNCTION mark() RETURNS int RETURN @marked := 5",
]
UNMOVABLE = {
    "SELECT grab()": "GET_LOCK",
    "CALL scratch()": "temporary table",
    "CREATE TEMPORARY TABLE notes (n int)": "temporary table app.notes",
    "DO GET_LOCK('named', 0)": "GET_LOCK",
    "SET @text = 'SELECT 1'; PREPARE p FROM @text": "PREPARE",
    "SET sql_auto_is_null = 1; DO LAST_INSERT_ID(1)": "sql_auto_is_null",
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


SOAKED = ("mariadb-tls", "mysql-tls", "mariadb-newest", "mysql-newest")
mariadb_in_ci = pytest.mark.soak_on("mysql")


@pytest.fixture(
    scope="module",
    params=["mariadb", "mysql", *(pytest.param(each, marks=pytest.mark.soak) for each in SOAKED)],
)
def cluster(request):
    """MySQL starts slowly, so its cluster for CI has only two servers."""
    server, witness = request.param.removesuffix("-tls"), "c" if request.param == "mysql" else None
    router = {"unreplicated_writes": "allow"}
    with mysql_cluster(server, tls=server != request.param, witness=witness, router=router) as made:
        with opened(made, made.url) as connection:
            for statement in SCHEMA:
                rows(connection, statement)
        as_root(made, f"GRANT ALL ON `drawn%`.* TO {APP}")
        yield made


def test_the_catalog_has_every_statement_variable_and_function_of_the_server(cluster):
    with root_of(cluster, cursorclass=pymysql.cursors.DictCursor) as root:
        functions = inspector.functions(root)
    with root_of(cluster) as root:
        counters = rows(root, "SHOW SESSION STATUS WHERE LEFT(variable_name, 4) = 'Com_'")
        variables = set()
        for name, _ in rows(root, "SHOW SESSION VARIABLES"):
            with suppress(pymysql.Error):  # It is only global.
                rows(root, f"SELECT @@session.{name}")
                variables.add(name.encode())
    statements = {name.lower().removeprefix("com_").encode() for name, _ in counters}
    assert min(len(functions), len(statements), len(variables)) > 100
    assert statements - catalog.STATEMENTS.keys() == set()
    assert variables - catalog.VARIABLES.keys() == set()
    assert functions - catalog.FUNCTIONS.keys() == set()


@pytest.mark.soak_on(2, 3, 4)
@pytest.mark.parametrize("seed", range(1, 5))
def test_drawn_sessions_get_the_answers_of_a_direct_connection(cluster, seed):
    engine = cluster.config.cluster.engine
    with root_of(cluster) as root:
        drawer = mysql_scripts.Drawer(seed, engine, dict(rows(root, "SHOW SESSION VARIABLES")))
        mysql_scripts.create_schema(root, engine)
    scripts = [drawer.script(number) for number in range(24 if seed == 1 else 200)]
    for script in scripts if seed == 1 else ():
        script.spare_the_drain()
    scripts += mysql_scripts.reshaped_scripts()

    def reshape(*, then=lambda: None):
        with root_of(cluster) as root:
            mysql_scripts.reshape(root)
        then()

    connect = partial(opened_with_collation, cluster, cluster.url, database="drawn")
    routed = mysql_scripts.play(scripts, connect, partial(reshape, then=cluster.switchover))
    ends = mysql_scripts.ends_of(routed)
    with root_of(cluster) as root:
        mysql_scripts.create_schema(root, engine)
    port = cluster.config.nodes[cluster.primary].database_port
    direct = mysql_scripts.play(scripts, partial(connect, port=port), reshape, ends)
    results = zip(scripts, routed, direct, strict=True)
    faults = [fault for each in results for fault in mysql_scripts.faults_of(*each)]
    assert not faults, "\n".join(faults)
    assert 0 < len(ends) < len(scripts) * 2 // 3
    cluster.wait_until_ready()


def check_forecast(cluster, doomed, movable):
    """A stored routine's lock or table can be found only by a reading, which ends the session."""
    listed = json.loads(succeed(cluster, "sessions", "--json"))["sessions"]
    verdicts = Counter(each["would_move"] for each in listed)
    assert verdicts[False] >= len(doomed) - 3
    assert verdicts[False] + verdicts[None] == len(doomed)
    assert verdicts[True] >= len(movable)
    assert [each["user"] for each in listed if each["state"] == "in-transaction"] == ["app"]
    primary = cluster.primary
    assert "the temporary table app.notes" in succeed(cluster, "switchover", "--check")
    assert cluster.primary == primary


@mariadb_in_ci
@pytest.mark.not_on("mysql")  # It needs three servers.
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
        rows(counting, "DO 0")  # Otherwise the drain would wait for its question.
        rows(calling, "CALL enter()")
        rows(calling, "DO mark()")
        ((former_id,),) = rows(calling, "SELECT CONNECTION_ID()")
        doomed = {statement: connect() for statement in UNMOVABLE}
        for statement, connection in doomed.items():
            rows(connection, statement)
        reader = reader_on(cluster, target, connect, lambda each: server_of(each) == port)

        busy.begin()
        check_forecast(cluster, doomed.values(), [rich, busy, counting, calling])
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
        assert rows(counting, "SELECT FOUND_ROWS()") == ((1,),)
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


@mariadb_in_ci
def test_an_idle_session_that_the_server_has_ended_stays_ended(cluster):
    with closing(opened(cluster, cluster.url)) as victim, opened(cluster, cluster.url) as killer:
        ((server_id,),) = rows(victim, "SELECT CONNECTION_ID()")
        rows(killer, f"KILL {victim.thread_id()}")
        until(lambda: server_id not in [row[0] for row in rows(killer, "SHOW PROCESSLIST")])
        with pytest.raises(pymysql.OperationalError) as caught:
            rows(victim, "SELECT 1")
        assert "cannot be moved" not in str(caught.value)


@mariadb_in_ci
@pytest.mark.not_on("mysql")  # It needs three servers.
def test_common_habits_survive_and_unreplicated_writes_end_a_session(cluster):
    engine = cluster.config.cluster.engine
    is_mariadb = engine == "mariadb"
    privilege = "BINLOG ADMIN" if is_mariadb else "SESSION_VARIABLES_ADMIN"
    as_root(
        cluster,
        f"GRANT {privilege} ON *.* TO {APP}",
        "CREATE TABLE IF NOT EXISTS app.unlogged (n int)",
    )
    target = cluster.replicas[0]
    port = cluster.config.nodes[target].database_port
    with ExitStack() as stack, ThreadPoolExecutor() as pool:

        def connect(url=None):
            connection = opened(cluster, url or cluster.url)
            stack.callback(lambda: connection.open and connection.close())
            return connection

        hasty, unlogged, changing, fetching = connect(), connect(), connect(), Wire(connect())
        rows(
            hasty, "SET max_statement_time = 0.001" if is_mariadb else "SET max_execution_time = 1"
        )
        # A row that stayed would make the cluster replace this node during a later test.
        writes = "INSERT INTO unlogged VALUES (1); DELETE FROM unlogged"
        rows(unlogged, f"SET sql_log_bin = 0; {writes}; SET sql_log_bin = 1")
        change_user(changing)
        fetching.prepare("p", "SELECT 1 UNION ALL SELECT 2 UNION ALL SELECT 3")
        fetching.execute("p", has_cursor=True)
        reader = reader_on(cluster, target, connect, lambda each: server_of(each) == port)
        # The report of the writes refuses a switchover until a comparison finds the copies equal.
        # One begins by itself within seconds, so the report may be gone already.
        succeed(cluster, "verify")
        switched = pool.submit(cluster.switchover, target)
        until(lambda: server_of(reader) != port, "the switchover has begun")
        assert [len(fetching.fetch("p", 2)) for _ in range(2)] == [3, 2]
        assert switched.result() == target
        assert error_of(fetching.execute("p")) is None
        assert rows(hasty, state.unlimited(b"SELECT @@port", engine)) == ((port,),)
        rows(changing, "SET @a = 1")
        change_user(changing)
        assert rows(changing, "SELECT @a, @@port, DATABASE()") == ((None, port, "app"),)
        with pytest.raises(pymysql.OperationalError, match="sql_log_bin"):
            rows(unlogged, "SELECT * FROM unlogged")
    as_root(cluster, f"REVOKE {privilege} ON *.* FROM {APP}")
    cluster.wait_until_ready()


def change_user(connection):
    """PyMySQL lacks the command, but can answer the server's request for a proof."""
    names = ("_execute_command", "_read_packet", "_process_auth")
    send, read, prove = (getattr(connection, name) for name in names)
    tail = b"\0\0app\0\x2d\0mysql_native_password\0\0"
    send(pymysql.constants.COMMAND.COM_CHANGE_USER, connection.user + tail)
    switch = read()
    assert switch.read_uint8() == 0xFE
    assert prove(switch.read_string(), switch).is_ok_packet()


@pytest.mark.soak
def test_many_sessions_with_computed_variables_move(cluster):
    with ExitStack() as stack:
        crowd = [stack.enter_context(closing(opened(cluster, cluster.url))) for _ in range(120)]
        for number, each in enumerate(crowd):
            rows(each, f"SELECT {number} + 1 INTO @a")
        cluster.switchover()
        assert [rows(each, "SELECT @a - 1")[0][0] for each in crowd] == list(range(120))


@pytest.mark.soak
@pytest.mark.only_on("mariadb", "mariadb-tls", "mariadb-newest")
def test_a_session_that_may_have_package_variables_is_ended(cluster):
    with closing(opened(cluster, cluster.url)) as counting:
        rows(counting, "SET sql_mode = 'ORACLE'")
        rows(counting, "CREATE PACKAGE counter AS FUNCTION up RETURN int; END")
        body = "n int := 0; FUNCTION up RETURN int AS BEGIN n := n + 1; RETURN n; END;"
        rows(counting, f"CREATE PACKAGE BODY counter AS {body} END")
        assert rows(counting, "SELECT counter.up()") == ((1,),)
        with closing(opened(cluster, cluster.url)) as bystander:
            cluster.switchover()
            assert rows(bystander, "SELECT 1") == ((1,),)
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
        third = rows(dividing, "EXECUTE third")
        rows(protected, "CREATE PROCEDURE IF NOT EXISTS protect() SET TRANSACTION READ ONLY")
        rows(protected, "CALL protect()")
        as_root(cluster, "SET GLOBAL group_concat_max_len = 7777")
        inheriting = stack.enter_context(closing(opened(cluster, cluster.url)))
        choosing = stack.enter_context(closing(opened(cluster, cluster.url)))
        rows(choosing, "SET group_concat_max_len = 7777")
        before, former = variables(changing), server_of(inheriting)
        cluster.switchover()
        assert server_of(inheriting) != former
        after = variables(changing)
        assert len(changed) > 50
        assert [name for name in changed if after[name] != before[name]] == []
        assert rows(inheriting, "SELECT @@group_concat_max_len") != ((7777,),)
        assert rows(choosing, "SELECT @@group_concat_max_len") == ((7777,),)
        assert repr(rows(dividing, "EXECUTE third")) == repr(third)
        with pytest.raises(pymysql.OperationalError, match="READ ONLY transaction"):
            rows(protected, "INSERT INTO notes () VALUES ()")
        rows(inheriting, "DROP PROCEDURE protect")


@pytest.mark.soak
def test_large_user_variables_move_if_one_statement_can_set_them(cluster):
    with ExitStack() as stack:

        def connect(megabytes):
            connection = stack.enter_context(closing(opened(cluster, cluster.url)))
            rows(connection, "SET @large = REPEAT('x', %s)", megabytes * 1_000_000)
            return connection

        large, too_large = connect(15), connect(17)
        as_root(cluster, "SET GLOBAL max_allowed_packet = 4 * 1024 * 1024")
        limited = connect(3)
        as_root(cluster, "SET GLOBAL max_allowed_packet = 64 * 1024 * 1024")
        cluster.switchover()
        assert rows(large, "SELECT @large = REPEAT('x', 15000000)") == ((1,),)
        for connection in (too_large, limited):
            with pytest.raises(pymysql.OperationalError, match="variables are too large"):
                rows(connection, "SELECT 1")


@pytest.mark.soak
@pytest.mark.not_on("mysql")  # It needs three servers.
@pytest.mark.release_on("mariadb")
def test_idle_sessions_survive_a_crash_if_their_state_is_known(cluster):
    survivor = cluster.replicas[0]
    with ExitStack() as stack:

        def connect(*statements):
            connection = stack.enter_context(closing(opened(cluster, url_at(cluster, survivor))))
            for statement in statements:
                rows(connection, statement)
            return connection

        wary, bystander = connect("SELECT mark()"), connect("SELECT 1")
        cluster.processes.signal_part(cluster.primary, "database", signal.SIGKILL)
        until(lambda: last_epoch(cluster)["sessions_ended"].get("unknown-state"))
        with pytest.raises(pymysql.OperationalError, match=r"function app\.mark"):
            rows(wary, "SELECT 1")
        assert rows(bystander, "SELECT 1") == ((1,),)
        cluster.wait_until_ready()

        plain = connect("SET @before = 1 + 1")
        cluster.switchover(next(each for each in cluster.replicas if each != survivor))
        for statement in ("SET NAMES latin1", "SET @t = 'a', time_zone = '+02:00'", "USE app"):
            rows(plain, statement)
        rows(plain, "INSERT INTO notes (body) VALUES (%s)", "it's; SET @t := 1")
        read = "SELECT @before, @t, COLLATION(@t), @@time_zone, DATABASE()"
        before = rows(plain, read)
        asking, calling = (connect("INSERT INTO notes () VALUES ()") for _ in range(2))
        doomed = [connect(each) for each in ("SELECT @n := 1", "DO GET_LOCK('a', 0)", "BEGIN")]
        lost = cluster.kill()
        assert cluster.primary != lost
        assert rows(plain, read) == before
        rows(plain, "INSERT INTO notes () VALUES ()")
        assert rows(plain, "SELECT LAST_INSERT_ID() = max(id) FROM notes") == ((1,),)
        with pytest.raises(pymysql.OperationalError, match="asks for LAST_INSERT_ID"):
            rows(calling, "CALL last_note()")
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
@pytest.mark.not_on("mysql")  # It needs three servers.
@pytest.mark.release_on("mariadb")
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


@pytest.mark.soak
@pytest.mark.parametrize("server", ["mariadb", "mysql"])
def test_a_late_transaction_is_told_why_it_ends_and_a_failed_prepare_ends_nothing(server):
    with (
        mysql_cluster(server, router={"drain_s": 3.0}) as cluster,
        closing(opened(cluster, cluster.url)) as late,
        closing(opened(cluster, cluster.url)) as careless,
        ThreadPoolExecutor() as pool,
    ):
        rows(careless, "SET @text = 'SELEC 2'")
        for source in ("'SELEC 1'", "@text", "1"):
            with pytest.raises(pymysql.ProgrammingError):
                rows(careless, f"PREPARE s FROM {source}")
        rows(late, "CREATE TABLE late (id serial)")
        late.begin()
        switched = pool.submit(cluster.switchover)

        def insert_until_it_fails():
            while True:
                rows(late, "INSERT INTO late VALUES ()")

        with pytest.raises(pymysql.OperationalError, match=r"1927.*outlasted the drain"):
            insert_until_it_fails()
        switched.result()
        assert rows(careless, "SELECT COUNT(*), @text FROM late") == ((0, "SELEC 2"),)
