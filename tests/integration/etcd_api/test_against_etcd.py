"""The same requests get the same answers from the embedded store and from a real etcd."""

import json
import random
import re
import socket
import subprocess

import h2.connection
import h2.events
import pytest
from hyperframe.frame import GoAwayFrame
from tests.integration.etcd_api.client import Client
from tests.ports import free_addresses
from tests.servers import program

import primacy
from primacy.cli.main import exit_code_of

pytestmark = [pytest.mark.integration, pytest.mark.servers]


@pytest.fixture(scope="module")
def both(tmp_path_factory):
    url, peer = (f"http://{each}" for each in free_addresses(2))
    argv = [program("etcd", "etcd"), f"--data-dir={tmp_path_factory.mktemp('etcd')}"]
    argv += [f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
    argv += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
    with (
        primacy.local_cluster(nodes=1, store_only=True, etcd_api=True, partitions=False) as cluster,
        subprocess.Popen([*argv, f"--initial-cluster=default={peer}"]) as etcd,
    ):
        try:
            clients = Client(cluster.etcd_endpoints[0]), Client(url)
            for client in clients:
                client.until("put ready yes", "OK")
            yield clients
        finally:
            etcd.kill()


SCRIPT = """put a 2 --prev-kv; put b 'x y'; put café 0; get a; get none; get a c; get b --from-key
get '' --prefix --keys-only --limit 2; get a z --sort-by VALUE --order DESCEND; get a --rev {first}
get a --rev 999999; get a --consistency s; put '' x; put none --ignore-value; put a x --lease 99
put l 1 --lease {lease}; put l 2 --ignore-lease; lease timetolive {lease} --keys; lease list
lease keep-alive --once {lease}; lease revoke {lease}; get l; lease revoke {lease}
lease timetolive {lease}; lease keep-alive --once {lease}; lock m echo held; alarm list
del a c --prev-kv; del none; del c --prefix; put x1 1; put x3 3; del x0 x2
del '' --from-key --prev-kv"""


def transcript(ctl):
    ctl("del '' --prefix")
    first = json.loads(ctl("put a 1 -w json"))["header"]["revision"]
    lease = ctl("lease grant 600").split()[1]
    for line in re.split("[;\n]", SCRIPT):
        output = ctl(line.format(first=first, lease=lease))
        yield line, re.sub(rf"{lease}|remaining\([3-5]\d\ds\)", "*", output)
    for _ in range(2):
        yield ctl("txn", 'create("a") = "0"\n\nput a new\nget a\n\nget a\ndel a\n\n')
    with ctl.running(f"watch a --prev-kv --rev {first}") as read:
        yield read(21)
        last = json.loads(ctl("put a live -w json"))["header"]["revision"]
        yield read(3)
    for line in [f"compact {last}"] * 2 + [f"get a --rev {first}", f"watch a --rev {first}"]:
        yield ctl(line).replace(str(last), "*")
    yield ctl(f"get a --rev {last}")


def test_etcdctl_prints_the_same(both):
    ours, theirs = (list(transcript(ctl)) for ctl in both)
    assert ours == theirs
    assert ours[-1] == "a\nlive\n"


def test_election_passes_on_when_the_leaders_lease_ends(both):
    for ctl in both:
        with ctl.running("elect e one") as one:
            key, value = one(2)
            with ctl.running("elect e two") as two, ctl.running("elect -l e") as observer:
                ctl.until("get e/ --prefix", "two")
                assert observer(2) == [key, value] == [key, "one"]
                ctl(f"lease revoke {key[2:]}")
                assert two(2)[1] == observer(2)[1] == "two"


KEYS = [b"ra", b"ra/1", b"rb", b"rc", b"r\xff"]


def random_op(rng, unwritten, depth=0):
    key, flag = rng.choice(KEYS), rng.random() < 0.5
    kind = rng.choice(["put", "put", "range", "txn", "delete"]) if unwritten else "range"
    if kind == "put":
        fields = {"value": rng.randbytes(3), "lease": rng.choice([0, 7]), "prev_kv": flag}
        return {"request_put": {"key": unwritten.pop(), **fields}}
    if kind == "delete":
        end = b"" if depth else rng.choice([b"", b"rb", b"s"])
        return {"request_delete_range": {"key": unwritten.pop(), "range_end": end, "prev_kv": flag}}
    if kind == "txn" and depth < 2:
        operands = [("VERSION", 1), ("VALUE", b"\x80"), ("LEASE", 7)]
        (target, operand), result = rng.choice(operands), rng.randrange(4)
        compare = {"key": key, "target": target, "result": result, target.lower(): operand}
        ops = [random_op(rng, unwritten, depth + 1) for _ in range(4)]
        return {"request_txn": {"compare": [compare], "success": ops[:2], "failure": ops[2:]}}
    order = {"sort_order": rng.randint(1, 2), "sort_target": rng.choice(["KEY", "VALUE"])}
    fields = {"range_end": rng.choice([b"", b"rc", b"s"]), "limit": rng.randrange(3)}
    return {"request_range": {"key": key, "keys_only": flag, **order, **fields}}


def json_transcript(client):
    rng = random.Random(1)
    client("del '' --prefix")
    answers = [client.post("lease/grant", {"ID": 7, "TTL": "600"}) for _ in range(2)]
    for _ in range(200):
        op = random_op(rng, rng.sample(KEYS, len(KEYS)))
        answers.append(client.post("kv/txn", {"success": [op]}))
    answers.append(client.post("kv/txn", {"success": [{"request_put": {"key": b"r"}}] * 2}))
    answers.append(client.post("watch", {"create_request": {"key": b"r"}}))
    for path in ["lease/keepalive", "kv/lease/revoke"] * 2 + ["auth/authenticate", "kv/put"]:
        answers.append(client.post(path, {"ID": "7"}))
    # Revisions differ, but their order must not.
    text = re.sub(
        r'"header": \{.*?\}', "header", "\n".join(json.dumps(a, sort_keys=True) for a in answers)
    )
    pattern = r'(?<=_revision": ")\d+'
    order = sorted(set(re.findall(pattern, text)), key=int)
    return re.sub(pattern, lambda match: str(order.index(match[0])), text).splitlines()


def test_random_json_transactions_get_the_same_answers(both):
    for ours, theirs in zip(*map(json_transcript, both), strict=True):
        assert ours == theirs


def test_limits_that_kubernetes_meets_are_those_of_etcd(both):
    for ctl in both:
        assert ctl("put large", "x" * 1_570_000) == "OK\n"
        lease = ctl.post("lease/grant", {"TTL": 600})[1]["ID"]
        for batch in range(11):
            puts = [{"key": b"events/%d/%d" % (batch, n), "lease": lease} for n in range(100)]
            assert ctl.post("kv/txn", {"success": [{"request_put": p} for p in puts]})[0] == 200
        ctl.post("lease/revoke", {"ID": lease})
        assert ctl("get events/ --prefix") + ctl("del large") == "1\n"


def test_call_in_progress_is_answered_after_goaway(both):
    fields = {":method": "POST", ":scheme": "http", ":path": "/etcdserverpb.KV/Put"}
    fields |= {":authority": "etcd", "content-type": "application/grpc", "te": "trailers"}
    for ctl in both:
        host, port = ctl.url.split("//")[1].split(":")
        client, events = h2.connection.H2Connection(), []
        client.initiate_connection()
        with socket.create_connection((host, port), timeout=60) as sock:
            client.send_headers(1, list(fields.items()))
            sock.sendall(client.data_to_send() + GoAwayFrame(0).serialize())
            client.send_data(1, b"\0\0\0\0\x06\x0a\x01g\x12\x01v", end_stream=True)
            while not any(isinstance(each, h2.events.StreamEnded) for each in events):
                sock.sendall(client.data_to_send())
                data = sock.recv(65536)
                assert data
                events += client.receive_data(data)
        assert ctl("get g") + ctl("del g") == "g\nv\n1\n"


def test_snapshot_points_to_backups(both, tmp_path):
    assert "primacy backup" in both[0](f"snapshot save {tmp_path}/snapshot.db")


def test_unsupported_and_invalid_requests_are_explained(both):
    ctl = both[0]
    assert "UserList is not supported" in ctl("user list")
    assert "permission denied" in ctl("put cluster/primary x")
    assert "permission denied" in ctl("put sharding/map x")
    assert "too large" in ctl("put big", "x" * 1_600_000)
    assert ctl("get cluster/ --prefix") == ""
    assert ctl.url in ctl("member list")
    assert ", true, false, " in ctl("endpoint status")
    assert ctl.post("maintenance/snapshot", {})[0] == 501
    for body in ([], {"key": 5}, {"key": b"k" * 2000}, {"key": b"k", "sort_order": 9}):
        assert ctl.post("kv/range", body)[0] == 400


def test_users_have_their_grants_over_tls():
    options = {"nodes": 1, "store_only": True, "partitions": False}
    with primacy.local_cluster(etcd_api=True, tls=True, **options) as cluster:
        for line in ("user grant jobs --write jobs/ --read conf/", "certs issue --user jobs"):
            assert exit_code_of([*line.split(), "--config", str(cluster.config_path)]) == 0
        tls = cluster.directory / "tls"
        base = (cluster.etcd_url, f"--cacert={tls}/ca.crt")
        admin, user = (
            Client(*base, f"--cert={tls}/{name}.pem", f"--key={tls}/{name}.pem")
            for name in ("admin", "user-jobs")
        )
        admin.until("put conf/a 1", "OK")
        assert "certificate is required" in Client(*base)("get conf/a")
        assert user("get conf/ --prefix") == "conf/a\n1\n"
        assert user("lock jobs/l echo held") == "held\n"
        lease = admin("lease grant 600").split()[1]
        for line in (
            "put conf/a 2",
            "get jobs/ z",
            "watch x",
            "compact 1",
            f"lease revoke {lease}",
        ):
            assert "permission denied" in user(line)
        files = f"tls_ca={tls}/ca.crt&tls_cert={tls}/user-jobs.pem"
        url = f"{cluster.etcd_url.replace('https', 'etcd')}?{files}"
        assert exit_code_of(["kv", "put", "jobs/1", "x", "--store", url]) == 0
        assert exit_code_of(["kv", "put", "conf/a", "x", "--store", url]) == 2
        assert exit_code_of(["lock", "jobs/m", "--ttl", "60", "--store", url, "--", "true"]) == 0
