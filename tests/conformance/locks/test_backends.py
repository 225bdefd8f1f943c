"""What is particular to each service: its accounts, its temporary errors and what it keeps."""

import asyncio
import json
import re
import subprocess
import threading
from contextlib import closing, contextmanager

import pytest
import requests
from tests.conformance.locks.support import WITHIN_S, on, running
from tests.coordination_services import HOST, LEAKY_CLIENTS, SECRET
from tests.polling import until
from tests.ports import free_ports
from tests.servers import program
from tests.silence import drop_packets

import primacy
from primacy.coordination.api import Put, Txn
from primacy.coordination.connect import open_locks
from primacy.coordination.url import parse_url
from primacy.errors import Conflict, LeaseLost, Rejected, Unavailable
from primacy.net.keepalive import set_keepalive

pytestmark = [pytest.mark.integration, LEAKY_CLIENTS]


def renewed_token(url, name):
    """Hold a lock until it has been renewed, and return its token."""
    with primacy.lock(url, name, 60, WITHIN_S) as lock:
        first_s = lock.deadline_boottime_s
        until(lambda: lock.deadline_boottime_s > first_s or lock.lost.is_set())
        with pytest.raises(Conflict), primacy.lock(url, name, 60, 0):
            pytest.fail("two holders")
        # Waiting needs further rights. On a busy machine it can end before the first answer.
        with pytest.raises((Conflict, Unavailable)), primacy.lock(url, name, 60, 0.5):
            pytest.fail("two holders")
    return lock.token


@on(["etcd", "etcd-newest"])
def test_etcd_user_needs_only_the_prefix_of_its_lock(service):
    setup = f"user add app:{SECRET}; role add jobs; user grant-role app jobs"
    for line in [*setup.split(";"), "role grant-permission jobs readwrite jobs/ --prefix"]:
        subprocess.run([*service.ctl, *line.split()], check=True, capture_output=True)
    url = service.url.replace("root@", "app@")
    assert renewed_token(url, "jobs/nightly")
    with pytest.raises(Rejected, match="permission denied"), primacy.lock(url, "other"):
        pytest.fail("acquired")

    async def renew_before_any_read():
        async with primacy.open_store(url) as store:
            return await store.renew((await store.grant(60)).lease)

    assert asyncio.run(renew_before_any_read()).ttl_s == 60


@on(["etcd"])
async def test_impatient_etcd_requests_share_one_login(service):
    def logins():
        metrics = requests.get(f"https://{service.address}/metrics", verify=service.ca, timeout=60)
        return int(re.search(r'started_total{grpc_method="Authenticate".* (\d+)', metrics.text)[1])

    async def read(store, within_s=0.001):
        try:
            await asyncio.wait_for(store.range("key"), within_s)
        except TimeoutError:
            await read(store, 2 * within_s)

    async with primacy.open_store(service.url) as store:
        await store.range("key")
        revoke_tokens = [*service.ctl, "user", "passwd", "root", "--interactive=false"]
        await asyncio.to_thread(subprocess.run, revoke_tokens, input=SECRET.encode(), check=True)
        before = logins()
        await asyncio.gather(*(read(store) for _ in range(10)))
        assert logins() == before + 1


@pytest.mark.soak
@on(["etcd"])
async def test_etcd_watch_resumes_after_its_connection_went_silent(service, monkeypatch):
    from primacy.coordination.backends import etcd

    sockets = []

    def remember(sock, keepalive):
        sockets.append(sock)
        set_keepalive(sock, keepalive)

    monkeypatch.setattr(etcd, "set_keepalive", remember)
    async with primacy.open_store(service.fresh_url()) as store, asyncio.timeout(WITHIN_S):
        put = Txn(then=(Put("key", b""),))
        async with store.watch("key", from_revision=(await store.txn(put)).revision) as batches:
            await anext(batches)
            drop_packets(sockets[0])
            assert (await store.txn(put)).revision == (await anext(batches)).revision


@on(["etcd", "zookeeper", "consul"], soak=["zookeeper", "consul"])
def test_lock_below_another_name_is_a_separate_lock(service, name):
    with primacy.lock(service.url, f"{name}/1", 60):
        assert primacy.lock(service.url, name).leader() is None
        with primacy.lock(service.url, name, 60, 0):
            pass


@contextmanager
def zookeeper_client(service):
    from kazoo.client import KazooClient

    files = {"ca": str(service.ca), "certfile": str(service.pem), "keyfile": str(service.pem)}
    login = [("digest", f"app:{SECRET}")]
    with closing(
        KazooClient(service.address, 60, auth_data=login, use_ssl=True, **files)
    ) as client:
        client.start(60)
        try:
            yield client
        finally:
            client.stop()


@on(["zookeeper"])
def test_zookeeper_keeps_only_the_nodes_of_others(service):
    from kazoo.security import make_acl

    url = service.fresh_url()
    root = f"/{parse_url(url).path}"
    with zookeeper_client(service) as client:
        client.create(f"{root}/granted/existing", makepath=True)
        client.set_acls(root, [make_acl("world", "anyone", read=True)])
        tokens = [renewed_token(url, "granted/orders/1") for _ in range(2)]
        renewed_token(url, "granted/existing")
        assert client.get_children(f"{root}/granted") == ["existing"]
    assert tokens[0] < tokens[1]


def consul(service, method, path, **arguments):
    access = {"verify": str(service.ca), "headers": {"X-Consul-Token": SECRET}}
    return requests.request(method, f"https://{service.address}/v1/{path}", **access, **arguments)


@pytest.mark.soak
@on(["consul"])
def test_consul_needs_only_sessions_and_the_prefix_and_keeps_nothing(service, name):
    rules = f'key_prefix "{name}/" {{ policy = "write" }} session_prefix "" {{ policy = "write" }}'
    consul(service, "PUT", "acl/policy", json={"Name": name, "Rules": rules}).raise_for_status()
    token = consul(service, "PUT", "acl/token", json={"Policies": [{"Name": name}]}).json()
    url = f"consul://{service.address}?tls_ca={service.ca}&token={token['SecretID']}"
    assert renewed_token(url, f"{name}/a") < renewed_token(url, f"{name}/a")
    assert consul(service, "GET", f"kv/{name}?keys").status_code == 404


@pytest.mark.soak
@pytest.mark.servers
def test_consul_agent_that_leaves_does_not_give_the_lock_away(tmp_path):
    ports = free_ports(6)

    def agent(node, http, serf, rpc, **settings):
        off = dict.fromkeys(("dns", "serf_wan", "grpc"), -1)
        settings |= {"node_name": node, "data_dir": str(tmp_path / node), "bind_addr": HOST}
        settings |= {"disable_update_check": True, "disable_host_node_id": True}
        settings["ports"] = {"http": http, "serf_lan": serf, "server": rpc, **off}
        (path := tmp_path / f"{node}.json").write_text(json.dumps(settings))
        quiet = {"stdout": subprocess.DEVNULL}
        return running(program("consul", "consul"), "agent", "-config-file", path, **quiet)

    with (
        agent("server", *ports[:3], server=True, bootstrap=True),
        agent("client", *ports[3:], retry_join=[f"{HOST}:{ports[1]}"]) as client,
    ):
        first = primacy.lock(f"consul://{HOST}:{ports[3]}", "job", 40, WITHIN_S)
        held = first.__enter__()
        client.terminate()
        with primacy.lock(f"consul://{HOST}:{ports[0]}", "job", 40, WITHIN_S):
            assert held.lost.is_set()
        with pytest.raises(LeaseLost):
            first.__exit__(None, None, None)


def redis_client(service):
    from redis import Redis

    pem = str(service.pem)
    files = {"ssl_ca_certs": str(service.ca), "ssl_certfile": pem, "ssl_keyfile": pem}
    return Redis(HOST, service.port, 1, SECRET, ssl=True, socket_timeout=60, **files)


@on(["redis"])
@pytest.mark.parametrize(("setting", "value"), [("min-replicas-to-write", 1), ("maxmemory", 1)])
def test_redis_errors_that_pass_are_retried(service, name, setting, value):
    with redis_client(service) as client:
        client.config_set(setting, value)
        repair = threading.Timer(0.6, client.config_set, (setting, 0))
        repair.start()
        try:
            with primacy.lock(service.url, name, 60) as lock:
                assert lock.is_held
        finally:
            repair.join()


@on(["redis"])
def test_redis_counters_expire_without_setting_tokens_back(service, name):
    keeping = f"{service.url}{'&' if '?' in service.url else '?'}expire_counters=false"
    with redis_client(service) as client:
        kept = renewed_token(keeping, f"{name}-kept")
        assert renewed_token(service.url, f"{name}-kept") > kept
        assert client.ttl(f"primacy:token:{name}-kept") == -1
        token = renewed_token(service.url, name)
        assert client.ttl(f"primacy:token:{name}") > 0
        client.delete(f"primacy:token:{name}")
        assert renewed_token(keeping, name) > token
        renewed_token(service.url, f"{name}-mixed")
        renewed_token(keeping, f"{name}-mixed")
        assert client.ttl(f"primacy:token:{name}-mixed") == -1


@on(["redis"])
def test_redis_listing_sends_no_request_for_each_name(service, name):
    with redis_client(service) as client:
        client.mset({f"primacy:token:{name}-{number}": 1 for number in range(3000)})
        client.hset(f"{name}-0", "field", "value")
        with pytest.raises(Rejected, match="holds other data"):
            primacy.lock(service.url, f"{name}-0").__enter__()
        with primacy.lock(service.url, f"{name}-7", 60):
            client.config_resetstat()
            assert [each.name for each in asyncio.run(holders(service.url))] == [f"{name}-7"]
        assert client.info("commandstats")["cmdstat_mget"]["calls"] < 10


async def holders(url):
    async with open_locks(url) as locks:
        return await locks.holders()


@on(["redis"])
def test_redis_user_needs_only_the_keys_of_its_lock(service, name):
    commands = ["+select", "+eval", "+get", "+set", "+del", "+incr", "+pexpire", "+mget"]
    keys = [f"~{name}", f"~primacy:token:{name}"]
    with redis_client(service) as client:
        client.execute_command("ACL", "SETUSER", name, "on", f">{SECRET}", *commands, *keys)
    url = service.url.replace("redis://", f"redis://{name}@")
    assert [renewed_token(url, name) for _ in range(2)] == [1, 2]
    with pytest.raises(Rejected, match="run INFO and TIME"):
        renewed_token(service.strict_url.replace("redis://", f"redis://{name}@"), name)


@on(["redis"])
def test_redis_lock_of_redis_py_has_a_leader(service, name):
    with redis_client(service) as client, client.lock(name, timeout=60):
        assert primacy.lock(service.url, name).leader().token is None


def kubernetes(service, method, path, **arguments):
    headers = {"Authorization": f"Bearer {SECRET}", **arguments.pop("headers", {})}
    url = f"https://{service.address}/api/v1/namespaces/default/{path}"
    reply = requests.request(method, url, verify=str(service.ca), headers=headers, **arguments)
    reply.raise_for_status()
    return reply.json()


@on(["kubernetes"])
def test_kubernetes_secret_keeps_what_others_add(service):
    async def put(value):
        async with primacy.open_store(service.url) as store:
            await store.txn(Txn(then=(Put("key", value),)))

    added = {"labels": {"a": "b"}, "annotations": {"c": "d"}, "finalizers": ["example.com/keep"]}
    merge = {"Content-Type": "application/merge-patch+json"}
    asyncio.run(put(b"1"))
    patch = {"metadata": added, "data": {"note": "aGk="}}
    before = kubernetes(service, "PATCH", "secrets/primacy-state", json=patch, headers=merge)
    asyncio.run(put(b"2"))
    after = kubernetes(service, "GET", "secrets/primacy-state")
    assert after["data"]["state"] != before["data"]["state"]
    assert (after["metadata"] | added, after["data"]["note"]) == (after["metadata"], "aGk=")


@on(["kubernetes"])
def test_pod_finds_the_api_server_in_its_environment(service, name, monkeypatch):
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", HOST)
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(service.port))
    with primacy.lock(service.url.replace(service.address, ""), name, 60) as lock:
        assert primacy.lock(service.url, name).leader().token == lock.token


@on(["gs"])
def test_cloud_storage_is_reached_through_the_proxy(service, name, monkeypatch):
    tunnels = []

    async def copy(reader, writer):
        while data := await reader.read(65536):
            writer.write(data)
        writer.close()

    async def tunnel(reader, writer):
        tunnels.append((await reader.readuntil(b"\r\n\r\n")).split()[1].decode())
        from_server, to_server = await asyncio.open_connection(HOST, service.port)
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await asyncio.gather(copy(reader, to_server), copy(from_server, writer))

    async def scenario():
        async with await asyncio.start_server(tunnel, HOST, 0) as proxy:
            monkeypatch.setenv("https_proxy", f"{HOST}:{proxy.sockets[0].getsockname()[1]}")
            monkeypatch.setenv("no_proxy", "")
            assert await primacy.lock(service.url, name).leader_async() is None

    asyncio.run(scenario())
    assert tunnels == [service.address]


@on(["dynamodb"])
def test_dynamodb_throttling_is_not_taken_for_a_holder(service, name, monkeypatch):
    from botocore.client import BaseClient
    from botocore.exceptions import ClientError

    call, causes = BaseClient._make_api_call, ["ThrottlingError"]  # noqa: SLF001 - the only hook.

    def throttled(client, operation, arguments):
        if operation == "TransactWriteItems" and causes:
            reasons = [{"Code": "None"}, {"Code": causes.pop()}]
            reply = {"Error": {"Code": "TransactionCanceledException"}}
            raise ClientError(reply | {"CancellationReasons": reasons}, operation)
        return call(client, operation, arguments)

    monkeypatch.setattr(BaseClient, "_make_api_call", throttled)
    with primacy.lock(service.url, name, 60, timeout_s=0):
        assert not causes
