"""The SQLAlchemy session and the Django router on a real cluster of each engine."""

import json
import math
import random
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from functools import partial

import pytest
from sqlalchemy import (
    create_engine,
    event,
    false,
    func,
    insert,
    make_url,
    select,
    text,
    true,
    update,
)
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker
from tests import servers
from tests.integration.postgresql.conftest import admin, eventually
from tests.ports import free_ports

import primacy
from primacy.driver.scope import token_scope
from primacy.integrations.replicas.sqlalchemy import Replicas, ReplicaSession

pytestmark = pytest.mark.integration
SOAK = [pytest.mark.servers, pytest.mark.soak]
PATIENT_S = 60


class Base(DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "notes"
    id: Mapped[int] = mapped_column(primary_key=True)
    n: Mapped[int]


def with_driver(url):
    return url.replace("postgresql:", "postgresql+psycopg:").replace("mysql:", "mysql+pymysql:")


class Application:
    def __init__(self, cluster):
        self.cluster, self.engine = cluster, cluster.config.cluster.engine
        self.urls = with_driver(cluster.url), with_driver(cluster.read_url)
        self.primary, self.replica = map(create_engine, self.urls)
        self.last = None
        for name in ("primary", "replica"):
            event.listen(
                getattr(self, name),
                "after_cursor_execute",
                lambda *_, name=name: setattr(self, "last", name),
            )

    def session(self, replicas=None, **options):
        replicas = replicas or Replicas(self.replica, wait_s=PATIENT_S)
        return ReplicaSession(self.primary, replicas=replicas, **options)

    def read(self, session, statement=None):
        return session.scalar(select(Note.n) if statement is None else statement), self.last

    def write(self, n):
        with self.session() as session:
            session.execute(update(Note).values(n=n))
            session.commit()
            return session.token

    def django(self, wait_s):
        databases = {}
        for alias, address in zip(("default", "replica"), self.urls, strict=True):
            databases[alias] = {"ENGINE": "primacy.integrations.django", "NAME": address}
            if self.engine != "sqlite":
                url = make_url(address)
                databases[alias] = {
                    "ENGINE": f"django.db.backends.{url.get_backend_name()}",
                    "NAME": url.database,
                    "HOST": url.host,
                    "PORT": url.port,
                    "USER": url.username,
                    "PASSWORD": url.password,
                }
        argv = [sys.executable, "-m", "tests.integration.replicas.django_scenario"]
        return subprocess.check_output(
            [*argv, json.dumps(databases), str(wait_s)], text=True
        ).split()


@pytest.fixture(
    scope="module",
    params=[
        "sqlite",
        pytest.param("postgresql", marks=pytest.mark.servers),
        pytest.param("mariadb", marks=SOAK),
        pytest.param("mysql", marks=SOAK),
    ],
)
def app(request):
    settings = {"cluster": {"lease_ttl_s": 20.0}, "router": {"lag_max_s": 600.0}}
    if request.param != "sqlite":
        servers.directory(request.param)
    if request.param == "mysql":
        settings["mysql"] = {"server": servers.program("mysql", "mysqld")}
    with primacy.local_cluster(
        engine=request.param, partitions=False, settings=settings, timeout_s=240
    ) as cluster:
        app = Application(cluster)
        Base.metadata.create_all(app.primary)
        with app.session() as session, session.begin():
            session.add(Note(id=1, n=0))
        yield app
        app.primary.dispose()
        app.replica.dispose()


def test_a_transaction_reads_from_a_replica_until_it_writes(app):
    with app.session(token=app.write(1)) as session:
        assert app.read(session) == (1, "replica")
        session.get(Note, 1).n = 2
        assert app.read(session) == (2, "primary")
        session.commit()
        assert app.read(session) == (2, "replica")
        for statement in (
            select(Note.n).with_for_update(),
            select(Note.n).execution_options(primary=True),
        ):
            session.rollback()
            assert app.read(session, statement) == (2, "primary")
    assert app.replica.pool.checkedout() == 0


def test_every_request_for_the_primary_is_honoured(app):
    token, query, asked = app.write(1), select(Note.n), {"primary": True}
    for read in (
        lambda session: session.get(Note, 1, execution_options=asked),
        lambda session: session.scalar(query, execution_options=asked),
        lambda session: session.query(Note).execution_options(**asked).all(),
        lambda session: session.execute(query, bind_arguments={"bind": app.primary}),
        lambda session: session.execute(query, bind_arguments=asked),
    ):
        with app.session(token=token) as session:
            read(session)
            assert app.last == "primary"
    sessions = sessionmaker(app.primary, class_=ReplicaSession, replicas=Replicas(app.replica))
    event.listen(sessions, "do_orm_execute", lambda state: state.update_execution_options(**asked))
    with sessions() as session:
        assert app.read(session) == (1, "primary")


def test_only_functions_that_depend_on_the_connection_use_the_primary(app):
    own = {"sqlite": func.changes(), "postgresql": func.pg_try_advisory_xact_lock(1)}
    for call, expected in (
        (func.abs(Note.n), "replica"),
        (own.get(app.engine, func.is_free_lock("a")), "primary"),
    ):
        with app.session() as session:
            assert app.read(session, select(call))[1] == expected


def test_transactions_that_protect_their_reads_use_the_primary(app):
    if app.engine == "sqlite":
        strict = create_engine(app.urls[0])
        event.listen(strict, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
    else:
        strict = create_engine(app.urls[0], isolation_level="SERIALIZABLE")
    with ReplicaSession(strict, replicas=Replicas(app.replica, wait_s=PATIENT_S)) as session:
        session.get(Note, 1)
        assert (strict.pool.checkedout(), app.replica.pool.checkedout()) == (1, 0)
    strict.dispose()


def test_a_pool_with_a_temporary_table_uses_the_primary_until_it_reconnects(app):
    app.primary.dispose()
    with app.session(token=app.write(1)) as session:
        assert app.read(session) == (1, "replica")
        session.execute(text("CREATE TEMPORARY TABLE notes AS SELECT 1 AS id, 2 AS n"))
        session.commit()
        assert app.read(session) == (2, "primary")
        session.connection().invalidate()
        session.rollback()
        app.primary.connect().close()
        assert app.read(session) == (1, "replica")


def answer(app, query, *earlier, primary=None, replica=None):
    """The result of a query after a commit of other statements, and whether a replica gave it."""
    primary, replica = primary or create_engine(app.urls[0]), replica or create_engine(app.urls[1])
    replicas = Replicas(replica, max_lag_s=0, wait_s=PATIENT_S)
    with ReplicaSession(primary, replicas=replicas) as session:
        for each in earlier:
            session.execute(text(each) if isinstance(each, str) else each)
        session.commit()
        result = session.scalar(select(text(query))), bool(replica.pool.checkedout())
    primary.dispose()
    replica.dispose()
    return result


def define(app, *statements):
    with app.primary.begin() as connection:
        for each in statements:
            connection.exec_driver_sql(each)
    app.primary.dispose()


def test_ordinary_writes_leave_later_reads_on_a_replica(app):
    writes = insert(Note).values(id=2, n=func.abs(-2)), "DELETE FROM notes WHERE id IN (2)"
    assert answer(app, "count(*) FROM notes", *writes) == (1, True)


@pytest.mark.only_on("postgresql", reason="its custom settings")
def test_the_tenant_is_the_primarys_however_it_was_set(app):
    def engine(url, tenant):
        return create_engine(url, connect_args={"options": f"-c app.tenant={tenant}"})

    def enter(connection):
        connection.exec_driver_sql("SET LOCAL app.tenant = 'b'")

    tenant = "current_setting('app.tenant', true)"
    body = "SELECT length(set_config('app.tenant', 'b', false))"
    define(app, f"CREATE FUNCTION enter_b() RETURNS int AS $${body}$$ LANGUAGE sql")
    for statement in (
        select(func.enter_b()),
        update(Note).values(n=func.enter_b()),
        "DO $$ BEGIN PERFORM enter_b(); END $$",
    ):
        assert answer(app, tenant, statement) == ("b", False)
    change = "UPDATE pg_settings SET setting = '77' WHERE name = 'geqo_threshold'"
    assert answer(app, "current_setting('geqo_threshold')", change) == ("77", False)
    for replica in (None, "a", "b"):
        engines = {"replica": replica and engine(app.urls[1], replica)}
        assert answer(app, tenant, primary=engine(app.urls[0], "b"), **engines) == (
            "b",
            replica == "b",
        )
    for count in (1, 2):
        primary, replica = engines = [create_engine(url) for url in app.urls]
        for each in engines[:count]:
            event.listen(each, "begin", enter)
        assert answer(app, tenant, primary=primary, replica=replica) == ("b", count == 2)


@pytest.mark.only_on("postgresql", reason="its kinds of relation")
def test_relations_that_differ_on_a_replica_are_read_on_the_primary(app):
    define(
        app,
        "CREATE SEQUENCE counter; SELECT nextval('counter')",
        'CREATE UNLOGGED TABLE "Größe" AS SELECT 1 AS n; CREATE VIEW sizes AS TABLE "Größe"',
    )
    for query in (
        "last_value FROM public.counter",
        "last_value FROM pg_sequences WHERE sequencename = 'counter'",
        'n FROM "Größe"',
        "sizes.n FROM notes, sizes",
    ):
        assert answer(app, query) == (1, False)


@pytest.mark.only_on("mariadb", "mysql", reason="their variables")
def test_variables_and_what_other_code_has_set_come_from_the_primary(app):
    define(app, "CREATE PROCEDURE total(OUT x int) SET x = 5")
    prepare = "PREPARE shift FROM 'SET time_zone = \"+05:00\"'"
    assert answer(app, "@x", "CALL total(@x)") == (5, False)
    assert answer(app, "@@last_insert_id", "SELECT last_insert_id(5)") == (5, False)
    assert answer(app, "hour(from_unixtime(0))", prepare, "EXECUTE shift") == (5, False)


@pytest.mark.only_on("mariadb", "mysql", reason="REPEATABLE READ is their default")
@pytest.mark.parametrize(("level", "second"), [(None, 2), ("REPEATABLE READ", 1)])
def test_snapshot_outlasts_the_first_write_if_the_engine_asks_for_it(app, level, second):
    primary = create_engine(app.urls[0], isolation_level=level)
    replicas = Replicas(app.replica, wait_s=PATIENT_S)
    with ReplicaSession(primary, replicas=replicas, token=app.write(1)) as session:
        assert session.scalar(select(Note.n)) == 1
        app.write(2)
        session.execute(text("SELECT 1"))
        assert session.scalar(select(Note.n)) == second
    primary.dispose()


def test_django_reads_its_writes_from_a_replica_unless_its_connection_has_state(app):
    reads = app.django(PATIENT_S)
    assert reads[:4] == ["replica:10", "replica:11", "default:12", "replica:12"]
    assert reads[4:8] == ["replica:12", "default:13", "default:14", "replica:12"]
    assert reads[8:] == (3 * ["default:12"] + 2 * ["replica:12"]) * (app.engine == "postgresql")


@pytest.mark.not_on("mariadb", "mysql", reason="no asyncio driver is installed")
async def test_an_asyncio_session_reads_its_writes_from_a_replica(app):

    primary, replica = (create_async_engine(url.replace("psycopg", "asyncpg")) for url in app.urls)
    replicas = Replicas(replica, wait_s=PATIENT_S)
    async with AsyncSession(
        primary, sync_session_class=ReplicaSession, replicas=replicas
    ) as session:
        await session.execute(update(Note).values(n=3))
        await session.commit()
        assert await session.scalar(select(Note.n)) == 3
        assert (primary.pool.checkedout(), replica.pool.checkedout()) == (0, 1)
    if app.engine == "postgresql":
        own = create_async_engine(primary.url, connect_args={"server_settings": {"app.a": "b"}})
        async with AsyncSession(own, sync_session_class=ReplicaSession, replicas=replicas) as other:
            assert await other.scalar(select(func.current_setting("app.a", true()))) == "b"
        await own.dispose()
    await primary.dispose()
    await replica.dispose()


@contextmanager
def replay_paused(cluster):
    for node in cluster.replicas:
        admin(cluster, node, "SELECT pg_wal_replay_pause()")
    state = "SELECT pg_get_wal_replay_pause_state() = 'paused'"
    eventually(lambda: all(admin(cluster, node, state) for node in cluster.replicas))
    try:
        yield
    finally:
        for node in cluster.replicas:
            admin(cluster, node, "SELECT pg_wal_replay_resume()")


@pytest.mark.only_on("postgresql", reason="only PostgreSQL can pause its replicas")
def test_a_lagging_or_unreachable_replica_is_passed_over(app):
    port = app.cluster.config.nodes[app.cluster.replicas[0]].database_port
    app.replica.dispose()
    event.listen(app.replica, "do_connect", lambda *given: given[-1].update(port=port), once=True)
    with app.session(token=app.write(4)) as session:
        assert app.read(session) == (4, "replica")
    unbounded = Replicas(app.replica, max_lag_s=math.inf)
    unreachable = Replicas(create_engine(app.replica.url.set(port=free_ports(1)[0])))
    with replay_paused(app.cluster):
        token = app.write(5)
        for replicas, given, expected in (
            (unbounded, "", (4, "replica")),
            (unbounded, token, (5, "primary")),
            (Replicas(app.replica, max_lag_s=0), "", (5, "primary")),
            (unreachable, "", (5, "primary")),
        ):
            with app.session(replicas, token=given) as session:
                assert app.read(session) == expected


TENANT = {"schema_translate_map": {None: "tenant"}}
ENGINE_OPTIONS = [
    {},
    {},
    {"isolation_level": "SERIALIZABLE"},
    {"execution_options": {"isolation_level": "REPEATABLE READ"}},
    {"execution_options": TENANT},
    {"connect_args": {"options": "-c search_path=tenant"}},
]


def increment(session):
    session.get(Note, 1).n += 1
    session.flush()


OPERATIONS = [
    *3 * [lambda session: session.scalar(select(Note.n))],
    *2 * [lambda session: session.get(Note, 1).n],
    *2 * [Session.commit],
    Session.rollback,
    increment,
    lambda session: session.scalar(select(Note.n), execution_options=TENANT),
    lambda session: session.scalar(select(func.pg_try_advisory_xact_lock(1))),
    lambda session: session.scalar(select(select(Note.n).with_for_update().scalar_subquery())),
    lambda session: session.scalar(select(func.current_setting("app.user", true()))),
    lambda session: session.scalar(select(1 / (Note.id - 1))),
]
LASTING_OPERATIONS = [
    lambda session: session.execute(text("SET search_path = tenant")).close(),
    lambda session: session.scalar(select(func.set_config("app.user", "ann", false()))),
]


def outcomes(app, seed, make_session):
    """Two sessions take turns. They share a token, so that no lag is permitted between them."""
    draw = random.Random(seed)
    with app.session() as session, session.begin():
        session.execute(text("UPDATE public.notes SET n = 0; UPDATE tenant.notes SET n = 100"))
    options = ENGINE_OPTIONS[seed % len(ENGINE_OPTIONS)]
    engines = [create_engine(app.urls[0], **options) for _ in range(2)]
    for engine in engines:
        event.listen(engine, "connect", lambda driver, _: without_waiting(driver))
    results = []
    with token_scope({"replicas:default": session.token}), ExitStack() as stack:
        sessions = [stack.enter_context(make_session(each)) for each in engines]
        for step in range(60):
            if step == 40:
                stack.enter_context(replay_paused(app.cluster))
            session = draw.choice(sessions)
            operation = draw.choice(LASTING_OPERATIONS if step == 25 else OPERATIONS)
            try:
                results.append(operation(session))
            except DBAPIError as error:
                results.append(error.orig.sqlstate)
                session.rollback()
    for engine in engines:
        engine.dispose()
    return results


def without_waiting(driver):
    driver.execute("SET lock_timeout = 10")
    driver.commit()


@pytest.mark.only_on("postgresql", reason="only PostgreSQL can pause its replicas")
def test_routed_and_unrouted_sessions_give_the_same_results_and_errors(app):
    with app.session() as session, session.begin():
        session.execute(text("CREATE SCHEMA tenant; CREATE TABLE tenant.notes AS TABLE notes"))
    reads = []
    replica = create_engine(app.urls[1])
    event.listen(replica, "after_cursor_execute", lambda *given: reads.append(given[2]))
    routed = partial(ReplicaSession, replicas=Replicas(replica, wait_s=0.02))
    for seed in range(12):
        assert outcomes(app, seed, routed) == outcomes(app, seed, Session), f"seed {seed}"
    assert any("notes" in each for each in reads)
    replica.dispose()
