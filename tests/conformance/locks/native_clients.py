"""Each service's usual lock client, as a context manager that yields whether it got the lock.

client-go and the AWS lock client are not run. Their records are written and read here instead.
"""

import select
import subprocess
from contextlib import contextmanager, suppress

from tests.coordination_services import HOST, SECRET
from tests.servers import program


@contextmanager
def command_lock(command, wait_s):
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        try:
            is_held = bool(select.select([process.stdout], [], [], wait_s)[0])
            yield is_held and bool(process.stdout.readline())
        finally:
            process.terminate()


def etcdctl(service, name, wait_s):
    return command_lock([*service.ctl, "lock", name], wait_s)


def consul(service, name, wait_s):
    options = [f"-http-addr=https://{service.address}", f"-ca-file={service.ca}"]
    command = [program("consul", "consul"), "lock", *options, f"-token={SECRET}"]
    return command_lock([*command, f"-timeout={wait_s + 1}s", name, "echo; exec sleep 99"], wait_s)


@contextmanager
def kazoo(service, name, _wait_s):
    from kazoo.client import KazooClient

    files = {"ca": str(service.ca), "certfile": str(service.pem), "keyfile": str(service.pem)}
    login = [("digest", f"app:{SECRET}")]
    client = KazooClient(service.address, 60, auth_data=login, use_ssl=True, **files)
    client.start(60)
    try:
        yield client.Lock(f"/app/{name}", extra_lock_patterns=["-lock-"]).acquire(blocking=False)
    finally:
        client.stop()
        client.close()


@contextmanager
def redis_py(service, name, _wait_s):
    from redis import Redis

    pem = str(service.pem)
    files = {"ssl_ca_certs": str(service.ca), "ssl_certfile": pem, "ssl_keyfile": pem}
    with Redis(HOST, service.port, 1, SECRET, ssl=True, socket_timeout=60, **files) as client:
        lock = client.lock(name, timeout=120)
        yield lock.acquire(blocking=False)
        if lock.owned():
            lock.release()


@contextmanager
def azure_sdk(service, name, _wait_s):
    from azure.core.exceptions import ResourceExistsError

    with service.client() as container:
        lease = None
        with suppress(ResourceExistsError):
            lease = container.get_blob_client(name).acquire_lease(60)
        yield lease is not None
        if lease:
            lease.release()


@contextmanager
def client_go_format(service, name, _wait_s):
    import requests

    url = f"https://{service.address}/apis/coordination.k8s.io/v1/namespaces/default/leases/{name}"
    access = {"verify": str(service.ca), "headers": {"Authorization": f"Bearer {SECRET}"}}
    lease = requests.get(url, **access).json()
    if lease["spec"].get("holderIdentity"):
        assert lease["spec"].keys() >= {"leaseDurationSeconds", "acquireTime", "renewTime"}
        yield False
        return
    lease["spec"] |= {"holderIdentity": "go", "leaseDurationSeconds": 60}
    lease["spec"]["leaseTransitions"] += 1
    lease = requests.put(url, json=lease, **access).json()
    yield True
    lease["spec"] |= {"holderIdentity": "", "leaseDurationSeconds": 1}
    requests.put(url, json=lease, **access).raise_for_status()


@contextmanager
def aws_lock_client_format(service, name, _wait_s):
    key = {"key": {"S": name}}
    fields = {"ownerName": "java", "leaseDuration": "60000", "recordVersionNumber": "one"}
    with service.client() as client:
        item = client.get_item(TableName="locks", Key=key)["Item"]
        assert all(item[field]["S"] for field in fields)
        if "isReleased" not in item:
            yield False
            return
        client.put_item(TableName="locks", Item=key | {k: {"S": v} for k, v in fields.items()})
        yield True
        client.delete_item(TableName="locks", Key=key)


NATIVE_CLIENTS = {
    "etcd": etcdctl,
    "etcd-newest": etcdctl,
    "zookeeper": kazoo,
    "consul": consul,
    "kubernetes": client_go_format,
    "redis": redis_py,
    "dynamodb": aws_lock_client_format,
    "azure": azure_sdk,
}
