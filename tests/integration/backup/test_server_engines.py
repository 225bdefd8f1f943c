"""Backups and point-in-time recovery on real PostgreSQL, MariaDB and MySQL clusters."""

import io
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from itertools import repeat, takewhile
from unittest.mock import Mock

import pytest
from tests.integration.backup.conftest import ENGINES
from tests.integration.backup.server_clusters import (
    BINLOG_ENGINES,
    NEWEST,
    admin,
    cli,
    execute,
    find,
    sql,
    start,
    superuser_session,
)
from tests.integration.backup.setting_cases import unclassified
from tests.integration.postgresql.conftest import eventually

from primacy.engines.archiving import Chunk, LogPurged, Target
from primacy.engines.unpacking import BaseReader, Mark
from primacy.errors import Corrupt
from primacy.operations.backup.engines import backup_adapter

pytestmark = [
    pytest.mark.integration,
    pytest.mark.servers,
    pytest.mark.filterwarnings("ignore:.*not taken over"),
]


@pytest.mark.parametrize("engine", ["mariadb"], indirect=True)
def test_binary_log_is_archived_searched_and_replayed(engine, tmp_path):
    archive = tmp_path / "archive"
    with start(engine, backup=archive, nodes=1) as cluster:
        sql(cluster, *(f"CREATE TABLE {name} (id int PRIMARY KEY)" for name in "abc"))
        # The verification fails unless its replay has repaired this value.
        sql(cluster, "INSERT INTO a VALUES (1)", "ALTER TABLE a ADD token uuid DEFAULT UUID()")
        sql(cluster, "DROP TABLE c")
        find(archive, "drop table c")
        assert cli("backup", "find", "primacy.repair", archive)["matches"] == []
        with superuser_session(cluster) as connection:
            assert unclassified(engine, connection) == []
    assert cli("backup", "verify", archive)["check"] == "2 tables"


@pytest.mark.parametrize(
    "engine",
    ["postgresql", *(pytest.param(each, marks=pytest.mark.soak) for each in BINLOG_ENGINES)],
    indirect=True,
)
@pytest.mark.release_on("mariadb")
@pytest.mark.release_on("mysql")
def test_restore_to_just_before_a_drop_after_a_failover(engine, tmp_path):
    archive, output = tmp_path / "archive", tmp_path / "restored"
    # The restored cluster has the default superuser, which this data lacks.
    more = {engine: {"superuser": "Owner"}} if engine == "postgresql" else {}
    with start(engine, more=more, backup=archive) as cluster:
        sql(cluster, "CREATE TABLE orders (id int PRIMARY KEY)", "INSERT INTO orders VALUES (1)")
        sql(cluster, "INSERT INTO orders VALUES (2), (3)")
        cluster.kill()
        cluster.wait_until_ready()
        sql(
            cluster,
            "DELETE FROM orders WHERE id = 2",
            "INSERT INTO orders VALUES (4)",
            "DROP TABLE orders",
        )
        cluster.wait_until_archived()
    before = find(archive, "drop table orders")["before"]
    listed = cli("backup", "list", archive)
    assert (len(listed["ranges"]), listed["gaps"]) == (1, [])
    cli("restore", archive, "--to-position", before, "--output", output)
    with start(engine, source=output, nodes=1) as restored:
        sql(restored, "INSERT INTO orders VALUES (5)")
        assert sql(restored, "SELECT id FROM orders ORDER BY id") == [1, 3, 4, 5]


@pytest.mark.soak
@pytest.mark.release
@pytest.mark.parametrize("engine", BINLOG_ENGINES, indirect=True)
def test_restore_passes_binary_literals_and_repeats_no_generated_value(engine, tmp_path):
    archive, output = tmp_path / "archive", tmp_path / "restored"
    default = "DEFAULT NEXTVAL(numbers)" if engine == "mariadb" else "AUTO_INCREMENT"
    with start(engine, backup=archive, nodes=1) as cluster:
        cluster.wait_until_archived()
        admin(
            cluster,
            *["CREATE SEQUENCE numbers NOCACHE"] * (engine == "mariadb"),
            f"CREATE TABLE audit (id int PRIMARY KEY {default})",
            "CREATE TABLE images (content longblob)",
            "CREATE TRIGGER noted AFTER INSERT ON images FOR EACH ROW INSERT audit VALUES ()",
            *[b"INSERT images VALUES (REPEAT(_binary'\x89PNG', 1000000))"] * 10,
            *[b"ALTER /* \xff */ TABLE images ALGORITHM = COPY, FORCE"] * 3,
        )
        cluster.wait_until_archived()
    assert "error" not in cli("restore", archive, "--output", output)
    with start(engine, source=output, nodes=1) as restored:
        sql(restored, "INSERT INTO audit VALUES ()")
        *earlier, newest = sql(restored, "SELECT id FROM audit ORDER BY id")
        assert earlier == list(range(1, 11))
        assert newest > 10


XA = [
    "XA START 'x'",
    "INSERT INTO kept VALUES (7)",
    "XA END 'x'",
    "XA PREPARE 'x'",
    "XA COMMIT 'x'",
]
BINLOG_STATEMENTS = [
    *XA,
    "FLUSH LOCAL BINARY LOGS",
    "CREATE TABLE large AS SELECT REPEAT('x', 20000000) AS body",
    "CREATE USER reader IDENTIFIED BY 'hidden-password'",
    "CREATE EVENT is_on ON SCHEDULE EVERY 1 DAY DO DELETE FROM large",
    "CREATE EVENT is_off ON SCHEDULE EVERY 1 DAY DISABLE DO DELETE FROM kept",
]
UNUSUAL_STATEMENTS = {
    "postgresql": [
        *("BEGIN", "SAVEPOINT s", "INSERT INTO kept VALUES (7)", "CREATE TABLE prepared ()"),
        *("PREPARE TRANSACTION 'x'", "COMMIT PREPARED 'x'", "SELECT pg_switch_wal()"),
        "SELECT pg_logical_emit_message(true, 'large', repeat('x', 20000000))",
        *("CHECKPOINT", "VACUUM FULL kept"),
    ],
    "mariadb": BINLOG_STATEMENTS,
    "mysql": [
        *BINLOG_STATEMENTS,
        "SET gtid_next = 'AUTOMATIC:tag'",
        "DROP TABLE large",
        "FLUSH LOGS",
    ],
}


@pytest.mark.soak
@pytest.mark.parametrize("engine", ENGINES + NEWEST, indirect=True)
def test_restore_to_a_time_from_a_backup_taken_under_load(engine, tmp_path):
    archive, output, stop = tmp_path / "archive", tmp_path / "restored", threading.Event()
    with start(engine, backup=archive, tls=True) as cluster, ThreadPoolExecutor() as pool:
        sql(cluster, "CREATE TABLE counted (id serial)", "CREATE TABLE kept (id int)")
        inserts = (
            "INSERT INTO counted VALUES (DEFAULT)"
            for _ in takewhile(lambda _: not stop.wait(0.01), repeat(0))
        )
        with superuser_session(cluster) as connection:
            writing = pool.submit(execute, connection, inserts)
            try:
                assert (
                    cli("backup", "create", "--config", cluster.config_path)["node"]
                    in cluster.replicas
                )
            finally:
                stop.set()
                writing.result()
        admin(cluster, "TRUNCATE kept", *UNUSUAL_STATEMENTS[engine])
        assert find(archive, "truncate kept")["time"] <= find(archive, "insert into kept")["time"]
        assert not cli("backup", "find", "hidden-password", archive)["matches"]
        cluster.switchover()
        sql(cluster, "UPDATE kept SET id = 8")
        find(archive, "update kept")
        count = sql(cluster, "INSERT INTO kept VALUES (9)", "SELECT count(*) FROM counted")
        time.sleep(0.2)
        moment = datetime.now(UTC).isoformat()
        time.sleep(0.2)
        sql(cluster, "DELETE FROM kept")
        sql(cluster, "DROP TABLE counted")
        find(archive, "drop table counted")
    assert "table" in cli("backup", "verify", archive)["check"]
    cli("restore", archive, "--to-time", moment, "--output", output)
    with start(engine, source=output, isolate=False, backup=tmp_path / "second") as restored:
        restored.switchover()
        assert sql(restored, "SELECT id FROM kept ORDER BY id") == [8, 9]
        assert sql(restored, "SELECT count(*) FROM counted") == count
        if engine != "postgresql":
            enabled = "SELECT EVENT_NAME FROM information_schema.EVENTS WHERE STATUS = 'ENABLED'"
            assert sql(restored, enabled) == ["is_on"]
        sql(restored, "DROP TABLE kept")
        find(tmp_path / "second", "drop table kept")
    assert "table" in cli("backup", "verify", tmp_path / "second")["check"]


def read_log(source, after):
    until, out = source.acknowledged(), io.BytesIO()
    return source.read_log(after, until, out).position, out.getvalue()


@pytest.mark.soak
def test_commit_that_waits_for_replicas_is_not_archived(engine):
    with start(engine) as cluster, ThreadPoolExecutor() as pool:
        source = backup_adapter(engine).backup_source(cluster.config, cluster.primary)
        sql(cluster, "CREATE TABLE notes (body text)")
        after, replicas = source.acknowledged(), cluster.replicas
        with superuser_session(cluster) as connection:
            beat = "SELECT * FROM primacy.heartbeat FOR UPDATE"
            execute(connection, ["INSERT INTO notes VALUES ('confirmed')"])
            # A waiting heartbeat could keep the next commit out of the binary log.
            execute(connection, ["BEGIN"] if engine == "postgresql" else ["BEGIN", beat])
            for node in replicas:
                cluster.freeze(node)
            try:
                writing = pool.submit(
                    execute, connection, ["INSERT INTO notes VALUES ('waiting')", "COMMIT"]
                )
                time.sleep(1)
                _, data = read_log(source, after)
                assert (b"confirmed" in data, b"waiting" in data) == (True, False)
            finally:
                cluster.heal()
            writing.result()
        assert b"waiting" in read_log(source, after)[1]


@pytest.mark.soak
def test_log_is_held_across_restarts_and_damage_stops_a_restore(engine, tmp_path):
    variables, rotate = (
        {"binlog_expire_logs_seconds": 1},
        ["FLUSH LOCAL BINARY LOGS", "DO SLEEP(1)"],
    )
    if engine == "postgresql":
        variables, rotate = {"wal_keep_size": 0}, ["SELECT pg_switch_wal()", "CHECKPOINT"]
    with start(engine, variables, nodes=1) as cluster:
        source = backup_adapter(engine).backup_source(cluster.config, cluster.primary)
        source.hold_log(source.acknowledged())
        base = io.BytesIO()
        info = source.write_base(base, tmp_path)
        sql(cluster, "CREATE TABLE notes (body text)", "INSERT INTO notes VALUES ('original')")
        cluster.start(cluster.stop())
        admin(cluster, *rotate * 3)
        source.hold_log(info.position)
        chunks, after, data = [], info.position, b""
        end = eventually(source.acknowledged)
        while b"original" not in data:  # The padding of a WAL segment can fill the first chunk.
            last, data = read_log(source, after)
            assert after.sequence < min(last.sequence, end.sequence), "the log lacks the row"
            chunks.append(Chunk(after, last, io.BytesIO(data.replace(b"original", b"modified"))))
            after = last

        def release_and_read():
            source.hold_log(source.acknowledged())
            admin(cluster, *rotate)
            read_log(source, info.position)

        with pytest.raises(LogPurged):
            eventually(release_and_read)
    restorer = backup_adapter(engine).restorer(None)
    reader = BaseReader(lambda _: iter([[base.getvalue()]]), base.tell(), Mark(), Mock())
    restorer.unpack(info, reader, tmp_path / "restored")
    with pytest.raises(Corrupt, match=r"did not reach|replay stopped"):
        restorer.replay(info, iter(chunks), Target(), tmp_path / "restored", print)
