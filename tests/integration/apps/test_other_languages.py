"""The example programs in PHP and Go, which use SQL over HTTP without a client library."""

import os
import subprocess
from pathlib import Path

import pytest
from tests.servers import program

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]
EXAMPLES = Path(__file__).parents[3] / "examples/http"


@pytest.mark.parametrize(("language", "arguments"), [("php", []), ("go", ["run"])])
def test_the_program_inserts_a_row_and_reports_an_error(cluster, db, tmp_path, language, arguments):
    source = EXAMPLES / f"order.{language}"
    offline = {"GOPROXY": "off", "GOCACHE": str(tmp_path / "cache")}
    environment = os.environ | offline | {"LIBSQL_URL": cluster.describe()["http_url"]}

    def run():
        command = [program(language, language), *arguments, source]
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    db.execute("CREATE TABLE orders (item)")
    assert run().stdout == "1\n"
    assert db.execute("SELECT item FROM orders").fetchall() == [("tea",)]
    db.execute("DROP TABLE orders")
    failed = run()
    assert failed.returncode
    assert "no such table: orders" in failed.stdout + failed.stderr
