"""SQL over HTTP, with libSQL's own clients and with plain requests."""

import json
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from tests import servers
from tests.integration.apps.support import fetch, pipeline, run_libsql
from tests.integration.security.support import cli
from tests.polling import until

import primacy
from primacy.local.processes import send
from primacy.runtime.processes import find_processes

pytestmark = pytest.mark.integration


def node_urls(cluster):
    return [f"http://{cluster.config.node(name).http}" for name in cluster.replicas]


def outcomes(response):
    status, body = response
    assert status == 200, body
    return [each.get("error", {"code": "ok"})["code"] for each in body["results"]]


def values(db):
    return [v for (v,) in db.execute("SELECT v FROM t")]


@pytest.mark.servers
def test_python_client(cluster, db):
    run_libsql("transactions", cluster.describe()["http_url"])
    assert values(db) == [1, 1.5, "é'", b"\x00\xff", None]


@pytest.mark.servers
def test_python_client_begins_a_new_transaction_after_a_failed_commit(cluster, db):
    run_libsql("failed_commit", cluster.describe()["http_url"])
    assert values(db) == [2]


@pytest.mark.servers
def test_javascript_client_and_drizzle(cluster, db, tmp_path):
    (tmp_path / "node_modules").symlink_to(servers.directory("libsql-js") / "node_modules")
    script = shutil.copy(Path(__file__).with_name("client.mjs"), tmp_path)
    subprocess.run(["node", script, node_urls(cluster)[0]], check=True, timeout=120)
    assert values(db) == ["named", "batch", "script", "outer"]


def test_session_state_follows_the_baton_and_does_not_leak(cluster):
    one, other = node_urls(cluster)
    baton = pipeline(one, "PRAGMA foreign_keys = OFF")[1]["baton"]
    for url, given, expected in ((one, None, "1"), (other, baton, "0"), (other, None, "1")):
        (result,) = pipeline(url, "PRAGMA foreign_keys", baton=given)[1]["results"]
        assert result["response"]["result"]["rows"] == [[{"type": "integer", "value": expected}]]


def test_a_transaction_continues_only_with_its_current_baton(cluster, db):
    url, other = node_urls(cluster)
    old = pipeline(url, "BEGIN", "INSERT INTO t VALUES (1)")[1]["baton"]
    new = pipeline(url, "INSERT INTO t VALUES (2)", baton=old)[1]["baton"]
    for where, baton, token in ((url, old, ""), (other, new, ""), (url, new, "other:user")):
        status, body = pipeline(where, "INSERT INTO t VALUES (3)", baton=baton, token=token)
        assert (status, body["code"]) == (400, "STREAM_EXPIRED")
    assert outcomes(pipeline(other, "ROLLBACK;", baton=new)) == ["ok"]
    assert pipeline(url, {"type": "close"}, baton=new)[1]["baton"] is None
    assert values(db) == []


def test_a_keyed_request_takes_effect_once_on_any_node(cluster, db):
    request = ["INSERT INTO t VALUES (random()) RETURNING v", "BEGIN", "DELETE FROM t", "ROLLBACK"]
    with ThreadPoolExecutor(4) as pool:
        first, *rest = pool.map(lambda u: pipeline(u, *request, key="k"), node_urls(cluster) * 2)
    assert outcomes(first) == ["ok"] * 4
    assert rest == [first] * 3
    assert pipeline(cluster.http_url, "DELETE FROM t", key="k")[0] == 422
    assert pipeline(cluster.http_url, "DELETE FROM t", "BEGIN", key="open")[0] == 400
    assert len(values(db)) == 1


def test_bad_requests_get_errors(cluster):
    url = cluster.http_url
    nested = '{"type":"not","cond":' * 5000
    nested = '{"requests":[{"type":"batch","batch":{"steps":[{"condition":' + nested
    for body in (b"", b"\xff", b"[]", b'{"requests":[{"type":"x"}]}', nested.encode()):
        status, response = fetch(f"{url}/v2/pipeline", body)
        assert (status, json.loads(response)["code"]) == (400, "BAD_REQUEST")
    assert fetch(f"{url}/v2/pipeline", b"{}", {"Origin": "null"})[0] == 403
    assert fetch(f"{url}/v2/pipeline", b" " * ((16 << 20) + 1))[0] == 413
    statements = [{"sql_id": 1}] + [
        {"sql": "SELECT ?", "args": [{"type": kind, "value": "x", "base64": "!"}]}
        for kind in ("integer", "float", "blob")
    ]
    requests = [{"type": "execute", "stmt": each} for each in statements]
    assert outcomes(pipeline(url, *requests)) == ["INVALID_REQUEST"] * 4
    assert outcomes(pipeline(url, "SELECT 1e999", "SELECT 1")) == ["RESULT_NOT_ENCODABLE", "ok"]


def test_tokens_are_sql_users_and_the_process_starts_on_demand(tmp_path):
    settings = {"cluster": {"lease_ttl_s": 30}}
    with primacy.local_cluster(nodes=1, tls=True, partitions=False, settings=settings) as cluster:
        url, ca = cluster.http_url, cluster.config.node_tls("a").ca_file

        def gateways():
            return find_processes({"gateway", str(cluster.config_path)}.issubset)

        def accepts(token):
            try:
                return pipeline(url, "SELECT 1", token=token, ca=ca)[0] == 200
            except OSError:
                return False

        assert gateways() == []
        writer = "writer:" + cli(cluster, "user", "add", "writer")["password"]
        reader = "reader:" + cli(cluster, "user", "add", "reader", "--read-only")["password"]
        until(lambda: accepts(reader))
        assert outcomes(pipeline(url, "CREATE TABLE t (v)", token=writer, ca=ca)) == ["ok"]
        assert "read-only" in str(pipeline(url, "DROP TABLE t", token=reader, ca=ca))
        assert pipeline(url, "SELECT 1", token="writer:wrong", ca=ca)[0] == 401
        (first,) = gateways()
        send([first], 9)
        until(lambda: accepts(writer) and gateways() != [first])
    assert gateways() == []
