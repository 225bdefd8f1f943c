"""The remedy for a refused script that cannot be edited: run it elsewhere, and load the result."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from urllib.parse import urlsplit

import pymysql
import pytest
from tests import servers
from tests.integration.adoption.sources import PASSWORD, MariaDb, MySql
from tests.integration.sessions.mysql_hazards import CASES
from tests.integration.sessions.mysql_support import (
    answer_on_all_nodes,
    in_empty_database,
    mysql_cluster,
    rows,
)
from tests.integration.sessions.support import succeed
from tests.ports import free_ports

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak, pytest.mark.release]

INVISIBLE_KEY = "ALTER TABLE t ADD place SERIAL INVISIBLE"
AFTER_THE_SCRIPT = {
    "declared-members": ["UPDATE t SET c = '📂'"],
    "renamed-temporary": [],
    "like-temporary": [],
    "weeks": [],
    "spatial-index": [INVISIBLE_KEY],
    "volatile-column": [INVISIBLE_KEY],
    "volatile-default": [],
    "writing-function": [],
    "directory": [],
    "tablespace": [],
}
"""The refusals for which this remedy is tried, with what the scratch server needs afterwards."""
PROGRAMS = {
    "mariadb": (["mariadb"], ["mariadb-dump"]),
    "mysql": (["mysql"], ["mysqldump", "--set-gtid-purged=OFF", "--no-tablespaces"]),
}


@pytest.fixture(params=[MariaDb, MySql])
def scratch(request):
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        server = request.param(Path(directory) / "scratch", *free_ports(1))
        try:
            server.create()
            server.admin(
                "SET GLOBAL log_bin_trust_function_creators = 1",
                f"CREATE USER 'app'@'127.%' IDENTIFIED BY {PASSWORD!r}",
                "GRANT ALL ON hazards.* TO 'app'@'127.%'",
                "GRANT FILE ON *.* TO 'app'@'127.%'",  # MySQL requires it for DATA DIRECTORY.
            )
            yield server
        finally:
            server.stop()


def copy_database(engine, source, target):
    """Replace the database with a dump. Each side is a port and the password of `app`."""

    def run(program, login, *options, text=None):
        argv = [servers.program(engine, program[0]), "--no-defaults", *program[1:], *options]
        argv += ["-h127.0.0.1", f"-P{login[0]}", "-uapp", "--default-character-set=utf8mb4"]
        env = os.environ | {"MYSQL_PWD": login[1]}
        done = subprocess.run(argv, input=text, env=env, capture_output=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    client, dumper = PROGRAMS[engine]
    options = ("--single-transaction", "--routines", "--events", "--add-drop-database")
    dump = run(dumper, source, *options, "--databases", "hazards")
    # The manual has the user put back the emoji that a dump loses from a definition.
    run(client, target, text=dump.replace(b"enum('?','?')", "enum('📁','📂')".encode()))


def reimport_tablespace(scratch, client, discard):
    file, kept = scratch.data / "hazards/t.ibd", scratch.root / "kept.ibd"
    scratch.admin("FLUSH TABLES hazards.t FOR EXPORT", "UNLOCK TABLES")
    shutil.copy(file, kept)
    rows(client, discard)
    shutil.copy(kept, file)
    shutil.chown(file, "nobody")
    rows(client, "ALTER TABLE t IMPORT TABLESPACE")


def test_the_result_of_a_refused_script_reaches_all_nodes_through_a_dump(scratch):
    engine, elsewhere = scratch.engine, (scratch.port, PASSWORD)
    with mysql_cluster(engine) as cluster:
        router = (urlsplit(cluster.url).port, urlsplit(cluster.url).password)
        for name, afterwards in AFTER_THE_SCRIPT.items():
            if (case := CASES[name]).only_on not in ("", engine):
                continue
            of_session = [it for it in case.before if it.startswith(("SET", "CREATE TEMPORARY"))]
            with in_empty_database(cluster) as client:
                for statement in case.before:
                    rows(client, statement)
                with pytest.raises(pymysql.MySQLError, match=r"1674.*scratch server"):
                    rows(client, case.refused)
            copy_database(engine, router, elsewhere)
            with scratch.connect(database="hazards") as client:
                for statement in of_session:
                    rows(client, statement)
                if name == "tablespace":
                    reimport_tablespace(scratch, client, case.refused)
                else:
                    rows(client, case.refused)
                for statement in afterwards:
                    rows(client, statement)
            copy_database(engine, elsewhere, router)
            question = "SELECT name FROM t" if name == "volatile-column" else case.question
            with scratch.connect(database="hazards") as client:
                assert answer_on_all_nodes(cluster, question) == rows(client, question), name
        succeed(cluster, "verify")
