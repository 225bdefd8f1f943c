"""Connections opened before a fork, as in a web server that preloads its application."""

import os
from contextlib import closing
from pathlib import Path

import pytest
from tests.integration.sqlite.serving import Served

from primacy.driver import Connection, Unavailable

pytestmark = pytest.mark.integration


def asked_by_a_child(connection: Connection, sql: str) -> str:
    """Run `sql` on the inherited connection in a forked child and return the outcome."""
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            answer = str(connection.execute(sql).fetchone())
        except Unavailable as error:
            answer = error.what
        os.write(writer, answer.encode())
        os._exit(0)
    os.close(writer)
    os.waitpid(child, 0)
    with os.fdopen(reader) as said:
        return said.read()


def test_a_forked_process_has_a_connection_of_its_own(tmp_path: Path) -> None:
    with Served(tmp_path) as server, closing(server.connect()) as connection:
        connection.execute("CREATE TABLE t (a)")
        count = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 3000)"
        rows = connection.execute(f"{count} SELECT i FROM n")
        assert rows.fetchone() == (1,)
        assert asked_by_a_child(connection, "SELECT 7") == "(7,)"
        assert len(rows.fetchall()) == 2999
        connection.execute("INSERT INTO t VALUES (1)")
        assert "was forked from" in asked_by_a_child(connection, "SELECT count(*) FROM t")
        connection.commit()
        assert connection.execute("SELECT count(*) FROM t").fetchone() == (1,)
