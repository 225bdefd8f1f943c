"""Declaring tables and moving rows on real clusters. The tests of one engine share two shards."""

import contextlib
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from tests.integration.sharding.clusters import engines, patient_settings
from tests.integration.sharding.moving import Database
from tests.polling import until

import primacy
from primacy.clock import SystemClock
from primacy.coordination.jobs import Jobs, Step
from primacy.coordination.lock import Lock
from primacy.driver.exceptions import Conflict
from primacy.errors import LeaseLost, Rejected, Unavailable
from primacy.local.engines.postgresql import superuser
from primacy.local.options import ClusterOptions
from primacy.local.shards import local_shards
from primacy.sharding.admin import monitor
from primacy.sharding.control import Control, operate
from primacy.sharding.map.storage import read_map, reopen, update_map
from primacy.sharding.moves.engines import rows_of
from primacy.sharding.moves.engines.base import ShardRows
from primacy.sharding.moves.job import GROUP, KIND, MoveJobs
from primacy.sharding.moves.move import Addition
from primacy.sharding.moves.workspace import Workspace
from primacy.sharding.sessions import StaleMap, open_session
from primacy.web.dashboard import panels

pytestmark = pytest.mark.integration
MYSQL_VALUES = {
    "float": "1.2345678",
    "decimal(30,10)": "12345678901234567890.0123456789",
    "bit(9)": "b'100000001'",
    "enum('z', '1')": "'z'",
    "time(3)": "'-800:01:02.5'",
    "timestamp(6) NULL": "'2026-03-29 01:30:00.000001'",
    "blob": "x'00ff'",
    "json": """'{"a": [1.10, "é"]}'""",
}
VALUES = {
    "sqlite": {"real": "0.1 + 0.2", "blob": "x'00ff'", "": "'007'", "text": "'a' || char(0, 233)"},
    "postgresql": {
        "float8": "0.1::float8 + 0.2",
        "numeric": "1.10",
        "bytea": r"'\x00ff'",
        "int[]": "'{{1,NULL},{3,4}}'",
        "json": """'{"a":  1.10}'""",
        "interval": "'1 month -2 days'",
        "char(4)": "'a'",
        "timestamptz": "'2026-03-29 01:30:00.000001+05'",
    },
}


@pytest.fixture(scope="module", params=engines("sqlite", "postgresql", "mariadb"))
def db(request):
    """One cluster with data, to which a second shard has been added."""
    settings = patient_settings(request.param)
    with local_shards(1, engine=request.param, nodes=1, settings=settings) as group:
        database = Database(group, request.param)
        with contextlib.closing(database):
            database.on("s1", "CREATE TABLE colors (id int PRIMARY KEY, name text)")
            database.on("s1", "CREATE VIEW reds AS SELECT id FROM colors WHERE name LIKE 'r%'")
            database.on("s1", "INSERT INTO colors VALUES (1, 'red'), (2, 'blue')")
            database.run("shard table colors --reference")
            group.prepare(2, ClusterOptions())
            group.start()
            yield database


def test_a_new_shard_has_the_schema_and_the_reference_rows(db):
    assert db.on("s2", "SELECT * FROM reds") == [(1,)]
    status = db.run("shard status")
    assert [each["rows"]["colors"] for each in status["shards"].values()] == [2, 2]
    panel = db.with_store(lambda store: panels.shards(SimpleNamespace(store=store)))
    tables = next(each for each in panel if each.title == "Tables")
    assert ["colors", "", "reference"] in tables.rows


@pytest.mark.soak_on("postgresql", "mariadb")
def test_status_shows_the_shards_through_the_http_api(db):
    api = db.group.first.dashboard_url.removesuffix("/dashboard/")
    assert db.run(f"status --api {api}")["sharding"]["tables"]["colors"]["scheme"] == "reference"


@pytest.mark.soak_on("mariadb")
def test_abort_rows_are_deleted_only_after_open_transactions_have_ended(db, monkeypatch):
    def aborts_after_cleaning():
        db.with_store(lambda store: operate(store, db.url, monitor.forget_aborts))
        return session.aborts(10)

    monkeypatch.setattr(monitor, "ABORTS_KEPT", 0)
    with open_session(db.group.first.url) as session, contextlib.closing(db.connect()) as paused:
        session.decide("0" * 32)
        paused.execute("BEGIN")
        paused.execute("UPDATE colors SET name = name")
        assert aborts_after_cleaning() == ["0" * 32]
        paused.rollback()
        until(lambda: not aborts_after_cleaning())


@pytest.mark.soak_on("sqlite")
def test_a_move_fires_no_trigger(db):
    db.create("fired")
    db.run("shard table audit --key fired_id --by range")
    db.sql("CREATE TABLE audit (fired_id int)")
    body = "INSERT INTO audit VALUES (OLD.fired_id);"
    action = f"BEGIN {body} END"
    if db.engine == "postgresql":
        function = f"RETURNS trigger LANGUAGE plpgsql AS 'BEGIN {body} RETURN NULL; END'"
        db.sql(f"CREATE FUNCTION note() {function}")
        action = "EXECUTE FUNCTION note()"
    elif db.engine != "sqlite":
        action = f"BEGIN IF @primacy_move IS NULL THEN {body} END IF; END"
    db.sql(f"CREATE TRIGGER note AFTER DELETE ON fired FOR EACH ROW {action}")
    db.run("shard split --table fired --at 10")
    db.sql("DELETE FROM fired WHERE fired_id IN (1, 11)")
    assert (db.stored("fired"), db.stored("audit")) == ([9, 9], [1, 1])


@pytest.mark.only_on("postgresql", reason="the other engines grant access to a whole database")
def test_an_ordinary_user_needs_a_grant_and_cannot_change_the_schema(db):
    for member in db.group.members.values():
        with superuser(member.config, "a", "app") as admin:
            admin.execute("CREATE ROLE clerk LOGIN PASSWORD 'secret' ROLE app")
            admin.execute("GRANT ALL ON colors TO clerk; GRANT ALL ON SCHEMA public TO clerk")
    url = db.run("shard url --user clerk")["url"].replace("PASSWORD", "secret")
    with contextlib.closing(primacy.connect(url, autocommit=True)) as clerk:
        with pytest.raises(Rejected, match="may not change the schema"):
            clerk.execute("CREATE TABLE own (id int)")
        with pytest.raises(Rejected, match=r"UPDATE on primacy_shard\.decisions"):
            clerk.execute("UPDATE colors SET name = name")
        for shard in db.group.members:
            db.on(shard, "GRANT SELECT, INSERT, UPDATE ON primacy_shard.decisions TO clerk")
        assert clerk.execute("UPDATE colors SET name = name").rowcount == 2


@pytest.mark.soak_on("postgresql", "mariadb")
def test_a_cluster_is_a_shard_only_once(db):
    second = db.group.members["s2"].url
    assert "a shard already" in db.run(f"shard add s3 {second}", 2)
    assert "another database" in db.run(f"shard add s1 {second}", 2)
    assert db.run(f"shard add s2 {second} --single-node")["url"] == db.url.render()


def test_declaring_a_filled_table_distributes_exact_copies(db):
    values = VALUES.get(db.engine, MYSQL_VALUES)
    mark = "`" if values is MYSQL_VALUES else '"'
    columns = ", ".join(f"{mark}c {n}%{mark} {kind}" for n, kind in enumerate(values))
    db.sql(f"CREATE TABLE typed (k varchar(9), {columns})")
    rows = ",".join(f"('k{n % 20}', {', '.join(values.values())})" for n in range(40))
    db.on("s1", f"INSERT INTO typed VALUES {rows}")
    expected = sorted(map(repr, db.on("s1", "SELECT * FROM typed")))
    assert "no column" in db.run("shard table typed --key nope", 2)
    db.run("shard table typed --key k --by tenant")
    assert all(db.stored("typed"))
    assert sorted(map(repr, db.sql("SELECT * FROM typed"))) == expected
    assert "declared differently" in db.run("shard table typed --key k --by hash", 2)
    assert "still owns" in db.run("shard remove s2", 2)


def test_every_step_can_be_repeated_while_rows_change(db):
    db.create("steps")
    db.run("shard table notes --key steps_id --by range")
    db.sql(
        "CREATE TABLE notes (steps_id int, n int, u int, PRIMARY KEY (steps_id, n),"
        " UNIQUE (steps_id, u),"
        " FOREIGN KEY (steps_id) REFERENCES steps (steps_id) ON DELETE CASCADE)"
    )
    db.sql("INSERT INTO notes VALUES " + ",".join(f"({n}, 1, 1)" for n in range(20)))
    job, stale = db.split_job("steps"), db.with_store(read_map).version
    names = ["check", "prepare", "copy", "follow changes", "verify", "cut over", "clean up"]
    for n, name in enumerate(names, 1):
        db.crash_after(job, name)
        db.sql(f"DELETE FROM steps WHERE steps_id = {10 + n}")
        db.sql(f"INSERT INTO steps VALUES ({100 + n}, {n - 1})")
        db.sql("UPDATE steps SET v = v + 1")
        db.sql("UPDATE notes SET n = n + 1")
        assert db.sql("SELECT count(*), min(v), max(v) FROM steps") == [(20, n, n)], name
        assert db.sql("SELECT count(*), min(n) FROM notes") == [(20 - n, n + 1)], name
        if name == "cut over":
            assert "already cut over" in db.run(f"jobs cancel {job.id}", 2)
    assert db.run(f"jobs resume {job.id}")["state"] == "done"
    assert (db.stored("steps"), db.stored("notes")) == ([10, 10], [10, 3])
    with open_session(db.group.first.url) as session, pytest.raises(StaleMap):
        session.execute("INSERT INTO steps VALUES (50, 0)", version=stale)


@pytest.mark.soak_on("postgresql", "mariadb")
def test_verification_repairs_the_copy_and_cancelling_removes_it(db):
    db.create("undone")
    job = db.split_job("undone")
    db.crash_after(job, "follow changes")
    db.on("s2", "UPDATE undone SET v = 9 WHERE undone_id = 11")
    db.on("s2", "DELETE FROM undone WHERE undone_id = 12")
    db.crash_after(job, "verify")
    assert db.on("s2", "SELECT count(*), max(v) FROM undone") == [(10, 0)]

    def write_as_former_mover(control):
        with Workspace(control, SimpleNamespace(job=job, token=1), 0).writing("s2") as rows:
            rows.session.execute("DELETE FROM undone")

    with pytest.raises(LeaseLost):
        db.with_store(lambda store: operate(store, db.url, write_as_former_mover))
    assert "is moving rows" in db.run("shard rebalance", 1)
    with pytest.raises((Rejected, Conflict, Unavailable)):
        db.sql("DROP TABLE undone")
    assert db.run(f"jobs cancel {job.id}")["state"] == "cancelled"
    assert db.stored("undone") == [20, 0]


@pytest.mark.soak_on("sqlite", "mariadb")
def test_a_unique_value_can_pass_between_rows_during_a_move(db, monkeypatch):
    monkeypatch.setattr("primacy.sharding.moves.changes.BATCH_ROWS", 1)
    db.run("shard table seats --key hall --by range")
    db.sql("CREATE TABLE seats (hall int, n int, u int, PRIMARY KEY (hall, n), UNIQUE (hall, u))")
    db.sql("INSERT INTO seats VALUES (10, 1, 1), (10, 2, 2)")
    db.crash_after(job := db.split_job("seats"), "copy")
    for n, u in [(1, 0), (2, 1), (1, 2)]:
        db.sql(f"UPDATE seats SET u = {u} WHERE hall = 10 AND n = {n}")
    db.run(f"jobs resume {job.id}")
    assert db.on("s2", "SELECT n, u FROM seats ORDER BY n") == [(1, 2), (2, 1)]


def write_before_cutover(db, monkeypatch, writes):
    switch = Control.switch

    def write_first(control, shards, *rest):
        while shards and writes:
            db.on("s1", writes.pop(0))
        return switch(control, shards, *rest)

    monkeypatch.setattr(Control, "switch", write_first)


@pytest.mark.soak_on("postgresql", "mariadb")
def test_a_unique_conflict_during_the_cutover_loses_no_row(db, monkeypatch):
    monkeypatch.setattr("primacy.sharding.moves.changes.BATCH_ROWS", 1)
    db.run("shard table beds --key ward --by range")
    db.sql("CREATE TABLE beds (ward int, n int, u int, PRIMARY KEY (ward, n), UNIQUE (ward, u))")
    db.sql("INSERT INTO beds VALUES (10, 1, 1), (10, 2, 2), (10, 3, 3)")
    writes = [f"UPDATE beds SET u = {u} WHERE n = {n}" for n, u in [(3, 9), (1, 0), (2, 1), (1, 2)]]
    write_before_cutover(db, monkeypatch, writes)
    db.run("shard split --table beds --at 10 --max-pause 2")
    assert db.sql("SELECT n, u FROM beds ORDER BY n") == [(1, 2), (2, 1), (3, 9)]


@pytest.mark.parametrize(
    ("table", "write", "rows"),
    [("late", "INSERT INTO late VALUES (50, 7)", 11), ("hot", "UPDATE hot SET v = 7", 10)],
)
@pytest.mark.soak_on("postgresql", "mariadb")
def test_the_last_write_before_the_cutover_is_moved(db, monkeypatch, table, write, rows):
    db.create(table)
    write_before_cutover(db, monkeypatch, [write])
    db.run(f"shard split --table {table} --at 10")
    assert db.stored(table) == [10, rows]
    assert db.on("s2", f"SELECT max(v) FROM {table}") == [(7,)]


@pytest.mark.soak_on("sqlite", "postgresql")
def test_an_idle_transaction_does_not_block_a_move_forever(db):
    db.create("idle")
    with contextlib.closing(db.connect()) as other:
        other.execute("BEGIN")
        other.execute("UPDATE idle SET v = 1 WHERE idle_id = 15")
        db.run("shard split --table idle --at 10")
        with pytest.raises(primacy.OperationalError):
            other.commit()
    assert db.sql("SELECT count(*), max(v) FROM idle") == [(20, 0)]


@pytest.mark.soak
def test_a_mover_that_freezes_in_a_transaction_loses_its_locks(db):
    db.create("frozen")
    with open_session(db.group.first.url) as session:
        assert rows_of(session).count(db.with_store(read_map).tables["frozen"]) == 20
        session.begin()
        session.execute("UPDATE frozen SET v = 10")
        # On SQLite, the wait lasts for the cluster's transaction_idle_s.
        with contextlib.closing(primacy.connect(db.url.render(), timeout_s=60)) as patient:
            patient.execute("UPDATE frozen SET v = v + 1")
            patient.commit()
    assert db.sql("SELECT max(v) FROM frozen") == [(1,)]


@pytest.mark.soak_on("postgresql", "mariadb")
def test_a_mover_that_paused_with_the_source_closed_cannot_swap(db):
    def work(control):
        def pause(old):
            assert control.session("s1").fence() == old.version + 1
            control.call(reopen(control.store, old.version + 1))
            return old

        control.switch(["s1"], pause, 30)

    with pytest.raises(Unavailable, match="map changed"):
        db.with_store(lambda store: operate(store, db.url, work))
    assert db.sql("SELECT count(*) FROM colors") == [(2,)]


@pytest.mark.soak_on("mariadb")
def test_rebalance_and_merge_lose_no_concurrent_write(db):
    db.create("busy", 2200)
    stop, rng = threading.Event(), random.Random(1)

    def write():
        count = 0
        with contextlib.closing(db.connect()) as connection:
            while not stop.wait(0.02):
                connection.execute(
                    f"UPDATE busy SET v = v + 1 WHERE busy_id = {rng.randrange(2200)}"
                )
                count += 1
                totals = connection.execute("SELECT count(*), sum(v) FROM busy").fetchall()
                assert totals == [(2200, count)]
        return count

    [planned] = db.run("shard rebalance --table busy --plan")["moves"]
    assert (planned["keys"], planned["rows"]) == ("1100 .. max", 1100)
    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            db.run("shard rebalance --table busy")
            assert db.stored("busy") == [1100, 1100]
            db.run("shard merge s1 --into s2 --table busy")
        finally:
            stop.set()
    assert db.on("s2", "SELECT sum(v) FROM busy") == [(writer.result(),)]
    assert db.stored("busy") == [0, 2200]


@pytest.mark.parametrize("table", ["primacy_shard._primacy_shard_move_0_keys0", "doomed"])
@pytest.mark.only_on("postgresql", reason="only PostgreSQL opens a table to describe it")
def test_a_table_can_be_dropped_while_a_client_reads_the_schema(db, table):
    db.on("s1", f"CREATE TABLE {table} (id serial PRIMARY KEY CHECK (id > 0))")
    waiting = (
        "SELECT 1 FROM pg_locks JOIN pg_stat_activity USING (pid)"
        " WHERE NOT granted AND starts_with(query, 'WITH _primacy_map')"
    )
    with (
        ThreadPoolExecutor(1) as pool,
        contextlib.closing(db.connect()) as client,
        open_session(db.group.first.url) as dropping,
    ):
        with dropping.transaction():
            dropping.execute(f"DROP TABLE {table}")
            reading = pool.submit(client.execute, "SELECT count(*) FROM colors")
            until(lambda: reading.done() or db.on("s1", waiting))
            has_waited = not reading.done()
        assert reading.result().fetchall() == [(2,)]
    assert has_waited == (table == "doomed")


@pytest.mark.soak_on("sqlite", "mariadb")
def test_a_mover_that_wakes_after_a_cancellation_installs_no_trigger(db, monkeypatch):
    db.create("woken")
    job = db.split_job("woken")
    create_token = ShardRows.create_token

    def cancel_first(rows, name):
        monkeypatch.setattr(ShardRows, "create_token", create_token)
        db.run(f"jobs cancel {job.id}")
        create_token(rows, name)

    monkeypatch.setattr(ShardRows, "create_token", cancel_first)
    # A frozen process does not notice that its lease has ended.
    monkeypatch.setattr(Lock, "guarding", lambda _: contextlib.nullcontext())
    with pytest.raises(LeaseLost):
        db.with_store(lambda store: MoveJobs(store, db.url).run(job))
    for shard, member in db.group.members.items():
        with open_session(member.url) as session:
            for drop in rows_of(session).leftovers():
                assert "_token" in drop or "_keys" in drop, shard
                session.execute(drop)
    assert db.stored("woken") == [20, 0]


@pytest.mark.soak_on("postgresql", "mariadb")
def test_asynchronous_shards_refuse_a_move(db):
    """These primaries wait for no replica, which is accepted only because they have none."""

    def register_target(option=""):
        db.run(f"shard add s2 {db.group.members['s2'].url} {option}")

    db.create("lossy")
    try:
        register_target()
        assert "s2 replicates asynchronously" in db.run("shard split --table lossy --at 10", 2)
    finally:
        register_target("--single-node")
    assert db.stored("lossy") == [20, 0]


@pytest.mark.soak_on("mariadb")
@pytest.mark.not_on(
    "sqlite", reason="a transaction holds the writer, so the mover cannot delete meanwhile"
)
def test_a_snapshot_does_not_see_moved_rows_twice(db):
    db.create("seen")
    db.crash_after(job := db.split_job("seen"), "cut over")
    count = "SELECT count(*) FROM seen"
    with contextlib.closing(db.connect()) as reader:
        reader.execute("START TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        assert reader.execute(count).fetchall() == [(20,)]
        # The two actions of the clean-up that do not wait for the reader.
        db.on("s1", "DELETE FROM seen WHERE seen_id >= 10")
        db.with_store(lambda store: update_map(store, lambda old: replace(old, hidden={})))
        db.connect().close()  # Makes this process load that map.
        rows = reader.execute(count).fetchall()
    db.run(f"jobs resume {job.id}")
    assert rows == [(20,)]


@pytest.mark.only_on("sqlite", reason="batches are sized by the same code on all engines")
def test_wide_rows_are_copied_a_few_at_a_time(db, monkeypatch):
    db.run("shard table wide --key wide_id --by range")
    db.sql("CREATE TABLE wide (wide_id int PRIMARY KEY, v text)")
    db.sql("INSERT INTO wide VALUES " + ",".join(f"({n}, '{'x' * 900}')" for n in range(100)))
    read, counts = ShardRows.read, []

    def count_rows(rows, table, identities, columns):
        if len(columns) > 1:
            counts.append(len(identities))
        return read(rows, table, identities, columns)

    monkeypatch.setattr(ShardRows, "read", count_rows)
    monkeypatch.setattr("primacy.sharding.moves.copier.BATCH_BYTES", 5000)
    db.run("shard split --table wide --at 10")
    assert db.stored("wide") == [10, 90]
    assert max(counts) < 40


@pytest.mark.soak_on("postgresql", "mariadb")
def test_adding_a_shard_that_is_gone_can_be_cancelled(db, monkeypatch):
    def refuse(*_):
        raise Unavailable("no answer", hint="")

    rows = Workspace.rows
    moves = [Addition("s1", db.url.new_shard("s3", db.group.members["s2"].url))]

    async def start(store):
        jobs = Jobs(store, SystemClock())
        job = await jobs.create(KIND, "Add", {"moves": moves}, group=GROUP)

        async def begin(run):
            await update_map(store, lambda old: replace(old, job=job.id))
            await run.save(targets=["s3"], started=0)
            refuse()

        with pytest.raises(Unavailable):
            await jobs.run(job.id, [Step("check", begin)])
        return job

    job = db.with_store(start)
    monkeypatch.setattr(Workspace, "rows", lambda *a: refuse() if "s3" in a else rows(*a))
    assert db.run(f"jobs cancel {job.id}")["state"] == "cancelled"
    assert db.with_store(read_map).job == ""
