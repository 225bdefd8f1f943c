"""Runs `primacy import`, interrupts it, and inspects both sides."""

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager

import psycopg
from tests.integration.importing.sources import order, writing
from tests.integration.postgresql.conftest import command, query
from tests.integration.sessions.support import url_at
from tests.polling import until

from primacy.local.engines.postgresql import superuser

STOPPING_AT = """
import os, pkgutil, signal, sys
owner, name = sys.argv.pop(1).rsplit(".", 1)
owner = pkgutil.resolve_name("primacy.operations.importing." + owner)
step = getattr(owner, name)
def step_and_stop(*arguments, **options):
    setattr(owner, name, step)
    result = step(*arguments, **options)
    os.kill(os.getpid(), signal.SIGSTOP)
    return result
setattr(owner, name, step_and_stop)
from primacy.cli.main import exit_code_of
sys.exit(exit_code_of(sys.argv[1:]))
"""
LEFT_BEHIND = """
SELECT (SELECT count(*) FROM pg_replication_slots WHERE slot_name ~ 'import')
  + (SELECT count(*) FROM pg_publication)
  + (SELECT count(*) FROM pg_trigger WHERE tgname ~ 'import')
  + (SELECT count(*) FROM pg_namespace WHERE nspname ~ 'import')
  + (SELECT count(*) FROM pg_roles WHERE rolname ~ 'import')"""


def admin(cluster, statement, database="postgres"):
    with superuser(cluster.config, cluster.primary, database) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else None


def run(cluster, *words, code=0):
    done = command(cluster, "import", *words, "--json")
    assert done.returncode == code, done.stdout + done.stderr
    assert "secret" not in done.stdout + done.stderr
    return json.loads(done.stdout) if done.stdout else done.stderr


def obstacles(cluster, *words):
    findings = run(cluster, *words, code=1)["findings"]
    return "\n".join(f"{it['problem']}. {it['remedy']}" for it in findings if it["is_blocking"])


def notes(cluster, *words):
    return "\n".join(it["problem"] for it in run(cluster, *words, "--dry-run")["findings"])


def cluster_objects(cluster):
    """The cluster's own roles are left out, because it creates some on demand."""
    return admin(
        cluster,
        "SELECT datname FROM pg_database UNION ALL SELECT subname FROM pg_subscription UNION ALL"
        " SELECT rolname FROM pg_roles WHERE rolname !~ 'reader-' ORDER BY 1",
    )


@contextmanager
def stopped_after(step, cluster, *words):
    argv = [sys.executable, "-c", STOPPING_AT, step, "import", *words]
    argv += ["--config", cluster.config_path]
    with subprocess.Popen(argv, stderr=subprocess.PIPE, text=True) as process:
        try:
            change = os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            assert change.si_code == os.CLD_STOPPED, process.stderr.read()
            yield process
        finally:
            process.kill()


def killed_after(step, cluster, *words):
    with stopped_after(step, cluster, *words):
        pass


def primary_crashes_after(step, cluster, *words):
    with stopped_after(step, cluster, *words) as process:
        cluster.kill()
        cluster.start()
        process.send_signal(signal.SIGCONT)
        errors = process.communicate()[1]
    assert (process.returncode, "Traceback" in errors) == (1, False), errors


def url_of(cluster, user):
    address = url_at(cluster, cluster.replicas[0]).partition("@")[2].partition("/")[0]
    return f"postgresql://{user}:{user}-secret@{address}/shop"


def refuses_writes(url):
    with psycopg.connect(url, autocommit=True) as connection:
        try:
            connection.execute("BEGIN READ WRITE; DELETE FROM ranks WHERE false; COMMIT")
        except psycopg.errors.ReadOnlySqlTransaction:
            return True
    return False


def schema_of(url):
    argv = ["pg_dump", "--schema-only", "--create", "--exclude-schema=primacy_import", url]
    lines = subprocess.check_output(argv, text=True).splitlines()
    skipped = ("--", "\\", "SET ")
    return [it for it in lines if it and not it.startswith(skipped) and "primacy_import" not in it]


@contextmanager
def moved_under_load(source, cluster):
    """Check afterwards that each acknowledged write has arrived once, and that more can follow."""
    with writing(source.url("web")) as tokens:
        until(lambda: tokens)
        yield
    assert refuses_writes(source.url())
    admin(cluster, "ALTER ROLE web PASSWORD 'web-secret'")
    with psycopg.connect(url_of(cluster, "web"), autocommit=True) as web:
        for table in ("orders", "audit", "events"):
            stored = web.execute(f"SELECT token FROM {table} WHERE token ~ 'new'").fetchall()
            assert sorted(token for (token,) in stored) == sorted(tokens)
        rest = "SELECT n, lo_get(7000, 0, %s), (SELECT count(*) FROM notes) FROM hits"
        last = tokens[-1].encode()
        assert web.execute(rest, [len(last)]).fetchall() == [(len(tokens), last, 1)]
        order(web)
    assert admin(cluster, LEFT_BEHIND, "shop") == [(0,)]
    assert query(source.url(), "SELECT count(*) FROM pg_replication_slots") == 0
