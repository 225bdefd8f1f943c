"""A restore by pgBackRest has every acknowledged write, across changes of primary."""

import os
import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest
from tests import servers
from tests.integration.administrator import checks, faults
from tests.integration.administrator.soak import administered
from tests.integration.postgresql.conftest import WITHIN_S, eventually

from primacy.demo.postgresql_client import DATABASE, TABLE

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]

USER = "postgres" if os.geteuid() == 0 else None
SEGMENTS_BEHIND = 8


@pytest.fixture
def folder():
    with tempfile.TemporaryDirectory(prefix="primacy-pgbackrest-") as name:
        if USER:
            shutil.chown(name, USER)
        Path(name, "pgbackrest.conf").write_text(
            f"[global]\nrepo1-path={name}/repository\nlock-path={name}/locks\n"
            f"spool-path={name}/spool\nlog-level-file=off\nstart-fast=y\ncompress-type=lz4\n"
        )
        yield Path(name)


def pgbackrest(folder):
    program = servers.program("pgbackrest", "pgbackrest")
    return [program, f"--config={folder}/pgbackrest.conf", "--stanza=shop"]


def on_primary(admin, folder, *arguments):
    config, node = admin.cluster.config, admin.cluster.primary
    admin.program(
        *pgbackrest(folder),
        f"--pg1-path={config.state_dir(node)}/data/pgdata",
        f"--pg1-socket-path={config.state_dir(node)}/run/postgresql",
        f"--pg1-port={config.node(node).database_port}",
        "--pg1-user=postgres",
        *arguments,
        user=USER,
    )


@contextmanager
def restored(admin, folder):
    """Restore the latest state, and connect to a plain PostgreSQL server on it."""
    pgdata = folder / "restored"
    options = (f"--pg1-path={pgdata}", "--archive-mode=off")
    admin.program(*pgbackrest(folder), *options, "restore", user=USER)
    argv = [admin.path("postgres"), "-D", pgdata, "-k", folder, "-h", "", "--hot_standby=off"]
    argv += ["--port=5432", "--max_prepared_transactions=100"]
    (pgdata / "pg_hba.conf").write_text("local all postgres trust\n")
    with subprocess.Popen(argv, user=USER, cwd=folder) as server:
        try:
            login = {"host": folder, "port": 5432, "user": "postgres", "dbname": DATABASE}
            with eventually(lambda: psycopg.connect(**login)) as connection:
                yield connection
        finally:
            server.terminate()
            server.wait(WITHIN_S)


@pytest.mark.parametrize("archive_mode", ["on", "always"])
def test_restore_after_a_switchover_and_a_failover(folder, archive_mode):
    stall = folder / "stall"
    push = " ".join([*pgbackrest(folder), '--pg1-path="$PWD" archive-push %p'])
    parameters = {"archive_mode": archive_mode, "archive_command": f"test ! -e {stall} && {push}"}
    with administered("postgresql", 1, settings={"postgresql": {"settings": parameters}}) as admin:
        unchecked = ["--no-archive-mode-check"] if archive_mode == "always" else []
        on_primary(admin, folder, "stanza-create")
        on_primary(admin, folder, *unchecked, "--type=full", "backup")
        for change in (faults.switchover, faults.host):
            old = admin.cluster.primary
            stall.touch()  # The old primary leaves segments with ledger rows unarchived.
            for _ in range(SEGMENTS_BEHIND):
                checks.check_writable(admin)
                admin.sql("SELECT pg_switch_wal()")
            change(admin)
            assert admin.cluster.primary != old
            stall.unlink()
            checks.check_healthy(admin)
        checks.check_writable(admin)
        acknowledged = set(admin.ledger.acknowledged)
        on_primary(admin, folder, *unchecked, "check")  # Archives the current segment.
        waiting = "SELECT FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'"
        eventually(lambda: not admin.sql(waiting))
        with restored(admin, folder) as connection:
            rows = {row for (row,) in connection.execute(f"SELECT id FROM {TABLE}")}
        assert len(acknowledged) > 2 * SEGMENTS_BEHIND
        assert sorted(acknowledged - rows) == []
