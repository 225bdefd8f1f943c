"""etcd's clients go on through restarts of the nodes, and leave a node that has no leader."""

import json
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.integration.etcd_api.client import Client

import primacy

pytestmark = [pytest.mark.integration, pytest.mark.servers, pytest.mark.soak]


def next_event(read):
    """Skip progress notifications, and return the kind, the key and the value."""
    while (line := read(1)[0]).startswith("progress notify"):
        pass
    return [line, *read(2)]


@pytest.mark.parametrize("tls", [False, True])
def test_candidates_and_watches_survive_stops_and_crashes(tls):
    with primacy.local_cluster(store_only=True, etcd_api=True, tls=tls) as cluster:
        files = cluster.directory / "tls"
        options = [f"--cacert={files}/ca.crt", f"--cert={files}/admin.pem"] if tls else []
        options += [f"--key={files}/admin.pem"] if tls else []
        singles = [Client(each, *options) for each in cluster.etcd_endpoints]
        ctl = Client(",".join(cluster.etcd_endpoints), *options)

        def write(through, megabytes):
            for _ in range(megabytes):
                assert through("put filler", "x" * (1 << 20)) == "OK\n"

        ctl.until("put ready yes", "OK")
        start = json.loads(ctl("put app/a 0 -w json"))["header"]["revision"]
        with (
            ctl.running("elect e one") as one,
            ctl.running(f"watch app/ --prefix --rev {start}") as roaming,
            singles[0].running(f"watch app/ --prefix --rev {start}") as pinned,
        ):
            key = one(2)[0]
            assert next_event(roaming) == next_event(pinned) == ["PUT", "app/a", "0"]
            with ctl.running("elect e two") as two:
                ctl.until("get e/ --prefix", "two")
                write(ctl, 70)  # That is more than the history holds.
                for number, fault in enumerate((cluster.stop, cluster.kill, cluster.stop)):
                    fault(cluster.nodes[number])
                    other = singles[number - 1]
                    other.until("get ready", "yes")
                    if number == 0:
                        assert other("put app/b 1") + other("del app/b") == "OK\n1\n"
                        write(other, 18)  # The store takes a snapshot after 16 MiB.
                    cluster.start(cluster.nodes[number])
                ctl.until(f"lease revoke {key[2:]}", "revoked")
                assert two(2)[1] == "two"
            assert ctl("put app/c 2") == "OK\n"
            for watch in (roaming, pinned):
                assert next_event(watch) == ["PUT", "app/b", "1"]
                assert next_event(watch) == ["DELETE", "app/b", ""]
                assert next_event(watch) == ["PUT", "app/c", "2"]


def test_node_that_is_cut_off_tells_clients_that_require_a_leader():
    with primacy.local_cluster(store_only=True, etcd_api=True) as cluster:
        cut_off, healthy = map(Client, cluster.etcd_endpoints[:2])
        read = {"key": b"k", "serializable": True}
        required = {"Grpc-Metadata-hasleader": "true"}
        cut_off.until("put k old", "OK")
        assert set(re.findall(r"http://[^,]+", cut_off("member list"))) == {*cluster.etcd_endpoints}
        with ThreadPoolExecutor() as pool:
            watch = pool.submit(cut_off, "watch k")
            cluster.partition(cluster.nodes[0])
            healthy.until("put other new", "OK")
            assert "etcdserver: no leader" in watch.result()
        status, body = cut_off.post("kv/range", read, required)
        assert (status, body["error"]) == (503, "etcdserver: no leader")
        assert cut_off.post("kv/range", read)[0] == 200
        assert cut_off.post("watch", {"create_request": {"key": b"k"}})[1]["result"]["created"]
        cluster.heal()
        cut_off.until("get other", "new")
        assert cut_off.post("kv/range", read, required)[0] == 200
