"""The contract of a shard session, on a real cluster of each engine."""

import secrets
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.integration.sharding.clusters import engines, patient_settings, url_of_routers
from tests.integration.sharding.preparing import ADD, READ, prepare, resolve
from tests.polling import until

import primacy
from primacy.driver.exceptions import Error, IntegrityError
from primacy.errors import OutcomeUnknown, Rejected
from primacy.local.engines.postgresql import superuser
from primacy.sharding.map.model import Table
from primacy.sharding.moves.engines import rows_of
from primacy.sharding.query.catalog import load_catalog
from primacy.sharding.sessions import LockTimeout, StaleMap, open_session

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module", params=engines("sqlite", "postgresql"))
def cluster(request):
    settings = patient_settings(request.param, cluster={"lease_ttl_s": 8})
    with primacy.local_cluster(engine=request.param, settings=settings, partitions=False) as made:
        with open_session(made.url) as session:
            session.install()
            session.install()
            session.raise_fence(1, wait_s=30)
            session.execute("CREATE TABLE t (id int PRIMARY KEY, n int)")
            insert = f"INSERT INTO t VALUES ({session.placeholder}, 0)"
            assert session.executemany(insert, [(n,) for n in range(100)]).rowcount == 100
        yield made


@pytest.fixture
def client(cluster):
    with open_session(cluster.url, timeout_s=90) as session:
        session.execute("UPDATE t SET n = 0")
        yield session


@pytest.fixture
def other(cluster):
    with open_session(cluster.url, timeout_s=90) as session:
        yield session


@pytest.mark.parametrize(
    ("sql", "write", "stream"),
    [
        (ADD, True, False),
        (f"/* a; */ {ADD}; -- b", True, False),
        (READ, False, False),
        (READ, False, True),
        ("SELECT count(*) FROM t", False, False),
        (f"EXPLAIN {READ}", False, False),
        (f"WITH RECURSIVE w AS ({READ}) SELECT ';' FROM w;", False, False),
    ],
)
def test_shard_refuses_an_outdated_map(client, other, sql, write, stream):
    version = client.fence()
    for _ in range(12):  # Enough for the statement to be prepared and its plan cached.
        client.execute(sql, version=version, write=write, stream=stream)
    other.raise_fence(version + 1, wait_s=30)
    other.raise_fence(version, wait_s=30)
    with pytest.raises(StaleMap):
        client.execute(sql, version=version, write=write, stream=stream)
    with pytest.raises(StaleMap), client.transaction():
        client.execute(sql, version=version, write=write, stream=stream)
    with pytest.raises(StaleMap):
        client.execute("SELECT * FROM dropped", version=version, write=write, stream=stream)
    client.execute(sql, version=version + 1, write=write, stream=stream)
    assert other.query(READ) == [(13 * write,)]


def test_fence_waits_for_open_transactions(client, other):
    version = client.fence()
    with client.transaction():
        client.execute(ADD, version=version)
        with pytest.raises(LockTimeout):
            other.raise_fence(version + 1, wait_s=0.05)
    assert other.fence() == version


@pytest.mark.soak
def test_eviction_ends_a_frozen_transaction(client, other):
    version = client.fence()
    client.begin()
    client.execute(ADD, version=version)
    with pytest.raises(LockTimeout):
        other.raise_fence(version + 1, wait_s=3)
    other.raise_fence(version + 1, wait_s=40, evict=True)
    with pytest.raises(Error):
        client.commit()
    assert client.query(READ) == [(0,)]


@pytest.mark.soak
@pytest.mark.only_on("mariadb", "mysql", reason="only their routers translate the ID of a KILL")
def test_eviction_does_not_wait_for_a_frozen_host(cluster, client):
    version = client.fence()
    client.begin()
    client.execute(ADD, version=version)
    with open_session(url_of_routers(cluster)) as mover:
        with pytest.raises(LockTimeout):
            mover.raise_fence(version + 1, wait_s=3)
        mover.execute("SET wait_timeout = 5")  # Less than a router waits for another.
        cluster.freeze(next(name for name in cluster.replicas if name != cluster.nodes[0]))
        try:
            mover.raise_fence(version + 1, wait_s=40, evict=True)
        finally:
            cluster.heal()
    with pytest.raises(Error):
        client.commit()
    assert client.query(READ) == [(0,)]


def test_failed_statement_leaves_no_lock(client, other):
    version = client.fence()
    with pytest.raises(IntegrityError):
        client.execute("INSERT INTO t VALUES (1, 1)", version=version)
    other.raise_fence(version + 1, wait_s=30)


def test_stream_survives_another_statement_and_can_be_dropped(client):
    options = {"version": client.fence(), "write": False, "stream": True}
    sql = "SELECT a.id * 100 + b.id AS x FROM t a, t b ORDER BY 1"
    result = client.execute(sql, **options)
    assert client.query(READ) == [(0,)]
    assert list(result.rows) == [(n,) for n in range(10_000)]
    client.execute(sql, **options).close()
    empty = client.execute(f"{sql} LIMIT 0", **options)
    assert (empty.description[0][0], result.description[0][0], list(empty.rows)) == ("x", "x", [])


def test_streaming_cursor_counts_changed_rows(client):
    assert client.execute(ADD, version=client.fence(), stream=True).rowcount == 1


@pytest.mark.only_on("sqlite", reason="only SQLite has this pragma")
def test_sqlite_refuses_to_skip_triggers_that_replicas_would_fire(client):
    client.execute("CREATE TABLE computed (a, b AS (a + 1) VIRTUAL)")
    client.execute("PRAGMA skip_triggers = ON")
    with pytest.raises(Error, match="skip_triggers is on"):
        client.execute("INSERT INTO computed VALUES (1)")


@pytest.mark.only_on("postgresql", reason="only PostgreSQL waits for a lock without limit")
def test_postgresql_stops_waiting_for_a_decision_whose_commit_hangs(client, other):
    transaction = secrets.token_hex(16)
    other.execute("SET statement_timeout = '20s'")
    other.timeout_s = 0.05
    client.begin()
    client.decide(transaction)
    with pytest.raises(LockTimeout):
        other.decide(transaction)


@pytest.mark.only_on("postgresql", reason="only PostgreSQL compiles queries")
def test_postgresql_does_not_compile_the_catalog_queries(client):

    def fetch(sql):
        [([explained],)] = client.query(f"EXPLAIN (FORMAT JSON) {sql}")
        assert explained["Plan"]["Total Cost"] < 100_000, sql  # The default of jit_above_cost.
        return client.query(sql)

    assert load_catalog(client.engine, fetch).relations["t"].primary_key == ("id",)


@pytest.mark.only_on("postgresql", "mariadb")
def test_table_whose_rows_a_copy_would_change_is_not_moved(client):
    if client.engine == "postgresql":
        client.execute("CREATE TABLE odd (id int); CREATE TABLE child () INHERITS (odd)")
    else:
        client.execute("CREATE TABLE odd (id int) WITH SYSTEM VERSIONING")
    rows, catalog = rows_of(client), load_catalog(client.engine, client.query)
    rows.bypass_checks(catalog, [Table(name="t")])
    with pytest.raises(Rejected, match="odd cannot be moved"):
        rows.bypass_checks(catalog, [Table(name="odd")])


def test_first_decision_wins(client, other):
    committed, aborted = secrets.token_hex(16), secrets.token_hex(16)
    assert client.is_synchronous()
    assert not other.decide(aborted)
    client.begin()
    client.execute(ADD)
    with pytest.raises(IntegrityError):
        client.commit(aborted)
    client.begin()
    client.execute(ADD)
    client.commit(committed)
    assert other.decide(committed)
    assert other.query(READ) == [(1,)]
    other.forget(other.old_commits(-60))
    assert (other.decision(committed), other.decision(aborted)) == (None, False)


@pytest.mark.parametrize("commit", [True, False])
def test_prepared_write_is_invisible_and_holds_back_others(cluster, client, other, commit):
    branch = prepare(client)
    with open_session(cluster.url) as waiter, ThreadPoolExecutor() as pool:
        doubled = pool.submit(waiter.execute, "UPDATE t SET n = n * 2 WHERE id = 1")
        assert not other.decide(secrets.token_hex(16))
        assert (other.prepared(), other.query(READ)) == ([branch], [(0,)])
        resolve(other, branch, commit=commit)
        doubled.result()
    client.resolve(branch, commit=commit)
    assert (other.prepared(), other.query(READ)) == ([], [(2 * commit,)])


@pytest.mark.only_on("sqlite", reason="the server engines implement PREPARE themselves")
def test_replicas_and_the_change_feed_see_no_prepared_write(cluster, client):

    def marked_changes():
        with primacy.changes(cluster.url) as feed:
            return [each.table for each in feed if "marked" in repr(each)]

    branch = prepare(client, "UPDATE t SET n = 'marked' WHERE id = 1")
    with open_session(cluster.read_url) as replica:
        until(lambda: replica.prepared() == [branch])
        assert (replica.query(READ), marked_changes()) == ([(0,)], [])
        with pytest.raises(Error, match="reserved for primacy"):
            replica.query("SELECT * FROM _primacy_prepared")
        client.resolve(branch, commit=True)
        until(lambda: replica.query(READ) == [("marked",)])
    assert marked_changes() == ["t"]


@pytest.mark.only_on("postgresql", reason="only PostgreSQL ties a prepared transaction to its role")
def test_postgresql_resolves_the_transaction_of_another_role(cluster, client, other):
    ((user,),) = client.query("SELECT current_user")
    with superuser(cluster.config, cluster.primary, "app") as admin:
        admin.execute(f"CREATE ROLE clerk ROLE {user}; GRANT ALL ON t TO clerk")
    client.execute("SET ROLE clerk")
    other.resolve(prepare(client), commit=True)
    assert other.query(f"SELECT current_user, ({READ})") == [(user, 1)]


def test_prepared_transaction_without_changes_can_be_committed(client, other):
    resolve(other, prepare(client, "UPDATE t SET n = 1 WHERE id = -1"), commit=True)
    assert other.prepared() == []


@pytest.mark.parametrize(
    "fault", ["kill", *(pytest.param(f, marks=pytest.mark.soak) for f in ("freeze", "switchover"))]
)
def test_prepared_transaction_survives_failover_and_rejoin(cluster, client, other, fault):
    branch, old = prepare(client), cluster.primary
    getattr(cluster, fault)()
    assert (other.prepared(), other.query(READ)) == ([branch], [(0,)])
    with pytest.raises(LockTimeout):
        other.raise_fence(other.fence() + 1, wait_s=0.05)
    resolve(other, branch, commit=True)
    cluster.heal(wait=False)
    cluster.start()
    cluster.switchover(old)
    assert (client.prepared(), client.query(READ)) == ([], [(1,)])


WITHOUT_TIME_LIMIT = pytest.mark.not_on("sqlite", reason="its driver limits each request")


@WITHOUT_TIME_LIMIT
def test_long_statement_is_not_taken_for_a_frozen_host(client, monkeypatch):
    logins = []
    monkeypatch.setattr(client, "_can_log_in", lambda: logins.append(1) or True)
    monkeypatch.setattr("primacy.sharding.sessions.server.SILENT_S", 0.05)
    sleep = "pg_sleep" if client.engine == "postgresql" else "sleep"
    assert next(client.execute(f"SELECT 7, {sleep}(0.5)").rows)[0] == 7
    assert not logins, "logins with an outdated password would lock the account"


@WITHOUT_TIME_LIMIT
@pytest.mark.soak
@pytest.mark.parametrize("role", ["primary", "replica"])
def test_sessions_leave_a_frozen_host(cluster, client, role):
    if cluster.primary != (wanted := cluster.nodes[role == "replica"]):
        cluster.switchover(wanted)
    writer, reader, third = (open_session(url_of_routers(cluster), timeout_s=90) for _ in range(3))
    with writer, reader, third, ThreadPoolExecutor() as threads:
        third.begin()
        assert writer.query(READ) == reader.query(READ) == third.query(READ) == [(0,)]
        cluster.freeze(cluster.nodes[0])  # Its router is the first in the URL.
        try:
            write, read = threads.submit(writer.execute, ADD), threads.submit(reader.query, READ)
            threads.submit(third.rollback).result(90)
            assert isinstance(write.exception(90), OutcomeUnknown)
            assert "has stopped answering" in write.exception().what
            assert read.result(90) == writer.query(READ) == [(0,)]
        finally:
            cluster.heal()
    with open_session(url_of_routers(cluster), timeout_s=90) as thawed:
        thawed.execute(ADD)
        assert thawed.query(READ) == [(1,)], "the abandoned write has been applied"
