"""Work on 1 GB, with the default settings, slows a small writer down and does nothing else."""

import shutil
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pymysql
import pytest
from tests.integration.crash import checks, testbed
from tests.integration.crash.dialects import query
from tests.integration.crash.explanations import Causes
from tests.integration.crash.faults import frozen
from tests.integration.crash.report import Report
from tests.integration.crash.short_rounds import LEASE_S, SETUP
from tests.integration.crash.work import commit_row
from tests.integration.partial import clients

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

ROW_COUNT = 1_000_000
BODY = "0123456789" * 100
BATCH_ROWS = 1000
FREEZE_S = 10
INSERT = "INSERT INTO bulk VALUES (?, ?, ?)"
SUMMARY = "SELECT count(*), sum(id), sum(length(body)), sum(added) FROM bulk"
REBUILD = (
    "BEGIN",
    "CREATE TABLE rebuilt (id INTEGER PRIMARY KEY, n INTEGER, body TEXT, added INTEGER)",
    "INSERT INTO rebuilt SELECT *, 1 FROM bulk",
    "DROP TABLE bulk",
    "ALTER TABLE rebuilt RENAME TO bulk",
    "COMMIT",
)


def load(bed, connection):
    """A dump is one transaction, except on MariaDB and MySQL, where each statement is one."""
    query(connection, *bed.dialect.create("bulk"))
    rows = [(key, key * 7919 % ROW_COUNT, BODY) for key in range(ROW_COUNT)]
    if bed.server == "sqlite":
        query(connection, "BEGIN")
        for start in range(0, ROW_COUNT, BATCH_ROWS):
            connection.executemany(INSERT, rows[start : start + BATCH_ROWS])
        query(connection, "COMMIT")
        return
    count = ROW_COUNT if bed.server == "postgresql" else BATCH_ROWS
    for start in range(0, ROW_COUNT, count):
        bed.dialect.send_rows(connection, "bulk", rows[start : start + count])


def dump(bed, connection):
    if bed.server == "postgresql":
        rows = connection.cursor().stream("SELECT * FROM bulk")
    else:
        is_sqlite = bed.server == "sqlite"
        rows = connection.cursor() if is_sqlite else connection.cursor(pymysql.cursors.SSCursor)
        rows.execute("SELECT * FROM bulk")
    assert sum(row[2] == BODY for row in rows) == ROW_COUNT


def rewrite(bed, connection):
    alter = bed.dialect.rewrite.format(table="bulk", column="added", value=1)
    query(connection, *(REBUILD if bed.server == "sqlite" else [alter]))


def build_index(bed, connection):
    prefix = "substr(body, 1, 200)" if bed.server in ("sqlite", "postgresql") else "body(200)"
    query(connection, f"CREATE INDEX by_n ON bulk (n, {prefix})")


def freeze_disks(bed, _connection):
    with frozen(bed.disks.values()):
        time.sleep(FREEZE_S)
    time.sleep(2 * LEASE_S)


def beside_a_writer(bed, work, connection):
    """Return the writer's longest wait. It has the printed URL, and never reconnects."""
    is_done, waits_s = threading.Event(), []

    def write():
        while not is_done.wait(0.1):
            began_s = time.monotonic()
            commit_row(bed, own)
            waits_s.append(time.monotonic() - began_s)

    with bed.routed() as own, ThreadPoolExecutor(1) as thread:
        writer = thread.submit(write)
        try:
            work(bed, connection)
        finally:
            is_done.set()
        writer.result()
    return max(waits_s)


def bulk_connection(bed, address, *, is_direct=False):
    return closing(clients.connect(bed.config, [address], is_direct=is_direct, is_bulk=True))


def check_table(bed, node, last_commit):
    has_last = f"SELECT 1 FROM commits WHERE id = {last_commit}"
    with bulk_connection(bed, bed.config.node(node).database_address, is_direct=True) as own:
        bed.wait(lambda: query(own, has_last), f"{node} catches up", within_s=600)
        expected = (ROW_COUNT, sum(range(ROW_COUNT)), ROW_COUNT * len(BODY), ROW_COUNT)
        assert query(own, SUMMARY) == [expected]


@pytest.mark.usefixtures("_disks_and_namespaces")
@pytest.mark.parametrize("engine", ["sqlite", "postgresql", "mariadb", "mysql"])
def test_bulk_work_causes_no_error_and_no_failover(engine):
    root = Path(tempfile.mkdtemp(prefix="bulk-"))
    root.chmod(0o755)  # The servers run as other users.
    setup = replace(SETUP, log_file_bytes=None)
    with testbed.running(root, engine, setup, Report(), LEASE_S) as bed:
        primary = bed.logs.primary
        with bulk_connection(bed, bed.config.node(bed.nodes[0]).rw) as connection:
            for work in (load, dump, rewrite, build_index, freeze_disks):
                began_s = time.monotonic()
                wait_s = beside_a_writer(bed, work, connection)
                took_s = time.monotonic() - began_s
                bed.say(f"{work.__name__}: {took_s:.0f} s, and the writer waited {wait_s:.1f} s")
            last = commit_row(bed, connection)
            for node in bed.nodes:
                check_table(bed, node, last)
            query(connection, "DROP TABLE bulk")
        checks.check_copies(bed)
        checks.check_explained(bed, Causes())
        assert bed.logs.primary == primary
    shutil.rmtree(root)
