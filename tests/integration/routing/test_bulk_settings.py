"""A COPY that waits for a lock is ended by the usual client settings, but not by those for bulk."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import psycopg
import pytest

import primacy
from primacy.net.keepalive import libpq_keepalive, sending_in_bulk

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

SILENT_S = 2.0
PATIENT = ("is_bulk", "is_lifted")
ROWS = 40_000
"""Of 1 kB each, which is more than the sockets and the router can hold."""


def copy_rows(url, *, is_bulk=False, is_lifted=False):
    with (
        psycopg.connect(url, **libpq_keepalive(SILENT_S, is_bulk=is_bulk)) as connection,
        sending_in_bulk(connection.fileno()) if is_lifted else nullcontext(),
        connection.cursor().copy("COPY t FROM STDIN") as copy,
    ):
        copy.write(f"0\t{'x' * 1000}\n" * ROWS)


def test_a_copy_may_wait_for_a_lock_with_the_settings_for_bulk_jobs():
    settings = {"cluster": {"lease_ttl_s": 20.0}}
    with (
        primacy.local_cluster(engine="postgresql", nodes=1, settings=settings) as cluster,
        ThreadPoolExecutor() as threads,
        psycopg.connect(cluster.url) as holder,
    ):
        holder.execute("CREATE TABLE t (id int, body text)")
        holder.execute(
            "CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS"
            " 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NEW; END'"
        )
        holder.execute(
            "CREATE TRIGGER wait BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION wait()"
        )
        holder.commit()
        holder.execute("SELECT pg_advisory_xact_lock(1)")
        patient = [threads.submit(copy_rows, cluster.url, **{it: True}) for it in PATIENT]
        with pytest.raises(psycopg.OperationalError):
            copy_rows(cluster.url)
        time.sleep(SILENT_S)
        holder.commit()
        for each in patient:
            each.result()
        assert holder.execute("SELECT count(*) FROM t").fetchone() == (len(PATIENT) * ROWS,)
