"""What belongs to one connection leaves the copies equal, and is safe across servers."""

import json
from contextlib import closing
from urllib.request import Request, urlopen

import pytest
from tests.integration.sqlite.parity.private_state import compare, outcome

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
