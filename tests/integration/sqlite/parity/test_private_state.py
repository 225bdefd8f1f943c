"""What belongs to one connection leaves the copies equal, and is safe across servers."""

import json
import subprocess
import sys
from contextlib import closing
from urllib.request import Request, urlopen

import pytest
from tests import releases
from tests.integration.sqlite.parity.private_state import compare, outcome
from tests.integration.sqlite.serving import Served

import primacy
from primacy.cli.main import exit_code_of

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module", params=["statement", pytest.param("row", marks=pytest.mark.soak)])
def cluster(request):
    settings = {"cluster": {"lease_ttl_s": 30}, "sqlite": {"logging": request.param}}
    with primacy.local_cluster(partitions=False, settings=settings) as started:
        yield started


@pytest.mark.parametrize("seeds", [[1], pytest.param([2, 3], marks=pytest.mark.soak)])
def test_interleaved_connections_give_the_results_of_a_file(cluster, tmp_path, seeds):
    def clone_counts():  # A copy that has been replaced would be equal too.
        return [
            node.log.read_text().count("action=Clone") for node in cluster.processes.nodes.values()
        ]

    before = clone_counts()
    for seed in seeds:
        compare(tmp_path, cluster.url, seed)
    assert exit_code_of(["verify", "--dir", str(cluster.directory)]) == 0
    assert clone_counts() == before


def test_libsql_stream_has_its_own_temporary_tables(cluster):
    def run(sql, baton=None):
        body = {"baton": baton, "requests": [{"type": "execute", "stmt": {"sql": sql}}]}
        headers = {"Content-Type": "application/json"}
        request = Request(f"{cluster.http_url}/v2/pipeline", json.dumps(body).encode(), headers)
        with urlopen(request, timeout=60) as response:
            answer = json.load(response)
        return json.dumps(answer["results"]), answer["baton"]

    _, baton = run("CREATE TEMP TABLE mine AS SELECT 'private'")
    assert "no such table" in run("SELECT * FROM mine")[0]
    assert "private" in run("SELECT * FROM mine", baton)[0]


def test_switchover_keeps_settings_and_functions_and_reports_lost_tables(cluster):
    with closing(primacy.connect(cluster.url, autocommit=True)) as db:
        db.create_function("twice", 1, lambda value: 2 * value)
        db.executescript(
            "PRAGMA case_sensitive_like = ON; CREATE TABLE t (v); CREATE TEMP TABLE t (v)"
        )
        rows = db.execute(
            "WITH n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n LIMIT 1500) SELECT twice(i) FROM n"
        )
        cluster.switchover()
        assert rows.fetchall() == [(2 * i,) for i in range(1, 1501)]
        db.execute("INSERT INTO main.t VALUES (twice(2) + ('a' LIKE 'A'))")
        assert "was lost" in outcome(db, "DELETE FROM t")
        assert db.execute("SELECT v FROM main.t").fetchall() == [(4,)]


@pytest.mark.soak
def test_older_server_is_not_left_to_ignore_the_state(tmp_path, monkeypatch):
    source = releases.unpack("0.4.0", tmp_path / "release") / "src"
    with Served(tmp_path) as server:
        temporary, sensitive, calling = (server.connect(autocommit=True) for _ in range(3))
        temporary.executescript("CREATE TABLE t (v); CREATE TEMP TABLE t (v)")
        sensitive.execute("PRAGMA case_sensitive_like = ON")
        for name in ("own", "lower", "regexp"):
            calling.create_function(name, -1, lambda *_: 1)
        monkeypatch.setenv("PYTHONPATH", str(source))
        old_client = f"import primacy; primacy.connect({server.url!r}).execute('DELETE FROM t')"
        subprocess.run([sys.executable, "-c", old_client], check=True, timeout=120)
        server.stop()
        server.start()
        for db in (temporary, sensitive):
            with closing(db):
                assert "older release" in outcome(db, "SELECT * FROM t")
        with closing(calling):
            for call in ("own(1)", "lower('A')", "'a' REGEXP 'b'"):
                assert "release" in outcome(calling, f"SELECT {call}")
            calling.execute("INSERT INTO t VALUES (1)")
