"""Processes are replaced without an error for their clients, or `status` says how to do it."""

import http.client
import json
import os
import re
import signal
import threading
from contextlib import closing, contextmanager
from urllib.parse import urlsplit

import grpc
import pytest
from tests.integration.apps.support import fetch, pipeline
from tests.integration.upgrade.support import run
from tests.polling import until

import primacy
from primacy.gateway.etcd.messages import pb
from primacy.runtime.processes import find_processes

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def cluster():
    limits = {"transaction_idle_s": 120, "transaction_total_s": 120}
    settings = {"cluster": {"lease_ttl_s": 20}, "sqlite": limits}
    with primacy.local_cluster(partitions=False, etcd_api=True, settings=settings) as started:
        yield started


def side_processes(cluster, node):
    def matches(words):
        return "primacy.daemon.services" in words and words[-4:-2] == ["--node", node]

    own = str(cluster.directory)
    return {p.pid for p in find_processes(lambda w: matches(w) and own in " ".join(w))}


@contextmanager
def repeating(*calls):
    """Call each function in a thread of its own, and fail if any call does."""
    is_done, errors, counts = threading.Event(), [], [0] * len(calls)

    def repeat(index):
        while not is_done.wait(0.01):
            try:
                calls[index]()
                counts[index] += 1
            except Exception as error:  # noqa: BLE001 - asserted below.
                errors.append(f"{calls[index].__name__}: {error!r}")

    def advance():
        before = list(counts)
        until(lambda: errors or all(n > m + 3 for n, m in zip(counts, before, strict=True)))

    threads = [threading.Thread(target=repeat, args=(index,)) for index in range(len(calls))]
    for thread in threads:
        thread.start()
    try:
        advance()
        yield
        advance()
    finally:
        is_done.set()
        for thread in threads:
            thread.join()
    assert errors == []


def execute(url, *statements, baton=None):
    status, answer = pipeline(url, *statements, baton=baton)
    assert status == 200, answer
    assert {each["type"] for each in answer["results"]} == {"ok"}, answer
    return answer


def etcd_call(channel, kind, name, response):
    method = getattr(channel, kind)
    return method(f"/etcdserverpb.{name}", lambda m: m.SerializeToString(), response.FromString)


def replace_processes(cluster, node, old_text, new_text, count):
    """Change a setting, and return the side processes that have handed over their ports."""
    changed = cluster.directory / "new.toml"
    changed.write_text(cluster.config_path.read_text().replace(old_text, new_text))
    run(cluster, "config", "apply", changed, "--no-restart")
    before = side_processes(cluster, node)
    run(cluster, "restart", "--node", node, "--agents")
    offers = cluster.config.state_dir(node) / "run"

    def replaced():
        pids = {pid for pid in before if not (offers / f"port-{pid}.sock").exists()}
        return len(pids) >= count and pids

    return until(replaced)


def test_http_clients_see_no_error_while_the_gateway_and_the_agent_are_replaced(cluster):
    node = cluster.replicas[0]
    own = cluster.config.node(node)
    url = f"http://{own.host}:{own.http_port}"
    execute(url, "CREATE TABLE t (x)")
    kept_alive = http.client.HTTPConnection(own.host, own.http_port, timeout=60)

    def new_connection():
        execute(url, "SELECT 1")

    def same_connection():
        kept_alive.request("POST", "/v3/pipeline", json.dumps({"requests": []}))
        with kept_alive.getresponse() as response:
            assert (response.status, json.load(response)["results"]) == (200, [])

    def health_check():
        assert fetch(f"http://{own.host}:{own.api_port}/liveness")[0] in (200, 503)

    baton = execute(url, "BEGIN", "INSERT INTO t VALUES (1)")["baton"]
    with closing(kept_alive), repeating(new_connection, same_connection, health_check):
        old = replace_processes(cluster, node, "idle_s = 120", "idle_s = 119", 1)
    assert old < side_processes(cluster, node)
    execute(url, "INSERT INTO t VALUES (2)", "COMMIT", baton=baton)
    count = execute(url, "SELECT count(*) FROM t")["results"][0]["response"]["result"]["rows"]
    assert count[0][0]["value"] == "2"
    until(lambda: not side_processes(cluster, node) & old, "the exit of the old process")


@pytest.mark.soak
def test_grpc_calls_and_watches_go_on_while_their_process_is_replaced(cluster):
    node = cluster.replicas[0]
    address = urlsplit(cluster.config.etcd_url(node)).netloc
    with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
        read = etcd_call(channel, "unary_unary", "KV/Range", pb.RangeResponse)
        requests = [pb.WatchRequest(create_request={"key": b"k"})]
        watch = etcd_call(channel, "stream_stream", "Watch/Watch", pb.WatchResponse)
        changes = watch(iter(requests), timeout=300)
        assert next(changes).created

        def call():
            read(pb.RangeRequest(key=b"k", serializable=True), timeout=60)

        with repeating(call):
            count = len(side_processes(cluster, node))
            old = replace_processes(cluster, node, "ttl_s = 20", "ttl_s = 21", count)
        etcd_call(channel, "unary_unary", "KV/Put", pb.PutResponse)(pb.PutRequest(key=b"k"))
        assert [each.kv.key for each in next(changes).events] == [b"k"]
        changes.cancel()
        until(lambda: not side_processes(cluster, node) & old, "the exit of the old processes")


@pytest.mark.soak
def test_status_names_processes_of_an_earlier_release_and_its_remedies_work(cluster):
    def findings():
        reported = run(cluster, "status", code=None)["findings"]
        return {each["message"]: each["remedy"] for each in reported if each["name"] == "processes"}

    node = cluster.replicas[0]
    assert findings() == {}
    for note in ("run/router.release", "guard/guard.release"):
        (cluster.config.state_dir(node) / note).unlink()
    remedies = until(lambda: len(reported := findings()) == 2 and reported)
    assert set(remedies) <= set(run(cluster, "status", code=None)["notes"])

    kill = remedies[f"{node}: its router still runs an earlier release"]
    os.kill(int(re.search(r"`kill (\d+)`", kill)[1]), signal.SIGTERM)
    restart = remedies[f"{node}: its database guard still runs an earlier release"]
    run(cluster, *re.search("`primacy (.*)`", restart)[1].split())
    until(lambda: not findings())
