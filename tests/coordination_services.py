"""Starts one server of each coordination service on loopback, by default with TLS and a login."""

import asyncio
import gc
import json
import os
import secrets
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from tests.ports import free_ports
from tests.servers import directory, program

from primacy.coordination.connect import open_locks
from primacy.coordination.url import below
from primacy.errors import PrimacyError
from primacy.net.tls import Identity, Kind
from primacy.security.authority import Authority, chain_pem

LEAKY_CLIENTS = pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")
"""kazoo and aiohttp leave failed or interrupted TLS connections to the garbage collector."""

HOST = "127.0.0.1"
SECRET = "c2VjcmV0LWZvci10ZXN0cw00"
START_S = 180
ACCEPT = "accept_lost_leases=true"
"""Debian 12's etcd needs this. On Redis, it saves the wait after each start."""


class Service:
    """Subclasses set `command` and `url` in `configure`."""

    is_durable = True

    def __init__(self, root, *, is_secure=True):
        self.root = root
        self.is_secure = is_secure
        self.port, *self.other_ports = free_ports(4)
        self.address = f"{HOST}:{self.port}"
        self.environment = dict(os.environ)
        self.process = None
        self.ca, self.pem = root / "ca.crt", root / "server.pem"
        root.mkdir(exist_ok=True)
        authority = Authority.create("test")
        self.ca.write_bytes(chain_pem([authority.certificate]))
        self.pem.write_bytes(
            authority.issue(Identity(Kind.NODE, "server"), [HOST, "localhost"], 30)
        )
        self.secret_file = root / "secret"
        self.secret_file.write_text(SECRET + "\n")
        self.login = f"tls_ca={self.ca}&password_file={self.secret_file}"
        self.configure()

    @property
    def strict_url(self):
        """The URL with the default checks of the server."""
        return self.url.removesuffix(ACCEPT).rstrip("?&")

    def fresh_url(self):
        return below(self.url, "t" + secrets.token_hex(4))

    def prepare(self):
        """Create users or tables. Called until it succeeds."""

    def start(self):
        log = self.root / "log"
        with log.open("ab") as output:
            self.process = subprocess.Popen(
                self.command, stdout=output, stderr=output, cwd=self.root, env=self.environment
            )
        deadline = time.monotonic() + START_S
        while True:
            try:
                socket.create_connection((HOST, self.port)).close()
                self.prepare()
                return asyncio.run(self._probe())
            except (PrimacyError, subprocess.CalledProcessError, ConnectionError) as error:
                if self.process.poll() is not None or time.monotonic() > deadline:
                    pytest.fail(f"{error}\n{log.read_text()[-2000:]}")
                time.sleep(0.3)

    async def _probe(self):
        async with open_locks(self.url) as locks:
            await locks.holder("probe")

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def shut_down(self):
        self.process.terminate()
        self.process.wait(START_S)

    def close(self):
        self.kill()


class Embedded(Service):
    def configure(self):
        self.url = f"primacy-store://{self.address}"
        self.command = [sys.executable, Path(__file__).with_name("coordination_fakes.py"), "store"]
        self.command += [str(self.port), str(self.other_ports[0])]


class Etcd(Service):
    server = "etcd"

    def configure(self):
        client = f"{'https' if self.is_secure else 'http'}://{self.address}"
        peer = f"http://{HOST}:{self.other_ports[0]}"
        self.url = f"etcd://{self.address}?{ACCEPT}"
        self.ctl = [program(self.server, "etcdctl"), f"--endpoints={client}", "--dial-timeout=30s"]
        self.command = [
            program(self.server, "etcd"),
            f"--listen-client-urls={client}",
            f"--advertise-client-urls={client}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster=default={peer}",
            "--bcrypt-cost=4",
        ]
        self.setup = []
        if self.is_secure:
            self.url = f"etcd://root@{self.address}?{self.login}&{ACCEPT}"
            self.command += [f"--cert-file={self.pem}", f"--key-file={self.pem}"]
            self.ctl += [f"--cacert={self.ca}", f"--user=root:{SECRET}", "--command-timeout=60s"]
            self.setup = [f"user add root:{SECRET}", "auth enable"]

    def prepare(self):
        while self.setup:
            subprocess.run([*self.ctl, *self.setup[0].split()], check=True, capture_output=True)
            self.setup.pop(0)


class NewestEtcd(Etcd):
    server = "etcd-newest"

    def configure(self):
        super().configure()
        self.url = self.strict_url


class ZooKeeper(Service):
    def configure(self):
        self.url = f"zookeeper://{self.address}"
        lines = ["tickTime=500", "maxSessionTimeout=90000", "dataDir=./data"]
        if self.is_secure:
            self.url = f"zookeeper://app@{self.address}/app?{self.login}&tls_cert={self.pem}"
            lines += [
                f"secureClientPort={self.port}",
                f"secureClientPortAddress={HOST}",
                "serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory",
                f"ssl.keyStore.location={self.pem}",
                f"ssl.trustStore.location={self.ca}",
                "ssl.trustStore.type=PEM",
            ]
        else:
            lines += [f"clientPort={self.port}", f"clientPortAddress={HOST}"]
        (self.root / "zoo.cfg").write_text("\n".join([*lines, "admin.enableServer=false"]))
        jars = directory("zookeeper") / "share/java"
        classes = ":".join(map(str, [jars / "zookeeper.jar", *jars.glob("netty-*.Final.jar")]))
        self.command = ["java", "-Xmx128m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp"]
        self.command += [classes, "org.apache.zookeeper.server.ZooKeeperServerMain", "./zoo.cfg"]


class Consul(Service):
    def configure(self):
        server, gossip, _ = self.other_ports
        ports = {"https": self.port, "server": server, "serf_lan": gossip}
        settings = {
            "server": True,
            "bootstrap": True,
            "node_name": "test",
            "data_dir": "data",
            "bind_addr": HOST,
            "disable_update_check": True,
            "performance": {"raft_multiplier": 1},
            "ports": ports | {"http": -1, "dns": -1, "serf_wan": -1},
            "cert_file": str(self.pem),
            "key_file": str(self.pem),
            "primary_datacenter": "dc1",
            "acl": {"enabled": True, "default_policy": "deny", "tokens": {"master": SECRET}},
        }
        (self.root / "consul.json").write_text(json.dumps(settings))
        self.command = [program("consul", "consul"), "agent", "-config-file=consul.json"]
        self.url = f"consul://{self.address}?tls_ca={self.ca}&token_file={self.secret_file}"


class Kubernetes(Service):
    def configure(self):
        self.etcd = Etcd(self.root / "etcd", is_secure=False)
        (self.root / "tokens").write_text(f"{SECRET},test,1,system:masters\n")
        self.command = [
            program("kubernetes", "kube-apiserver"),
            f"--etcd-servers=http://{self.etcd.address}",
            f"--bind-address={HOST}",
            f"--advertise-address={HOST}",
            f"--secure-port={self.port}",
            f"--tls-cert-file={self.pem}",
            f"--tls-private-key-file={self.pem}",
            f"--service-account-key-file={self.pem}",
            f"--service-account-signing-key-file={self.pem}",
            "--service-account-issuer=test",
            "--token-auth-file=tokens",
            "--endpoint-reconciler-type=none",
            "--disable-admission-plugins=NamespaceLifecycle",
            "--watch-cache=false",
        ]
        options = f"tls_ca={self.ca}&token_file={self.secret_file}"
        self.url = f"kubernetes://{self.address}/default?{options}"

    def start(self):
        if self.etcd.process is None or self.etcd.process.poll() is not None:
            self.etcd.start()
        super().start()

    async def _probe(self):
        from primacy.coordination.backends.http import open_http
        from primacy.coordination.url import parse_url

        async with open_http(parse_url(self.url)) as http:
            await http.request("GET", "/readyz")

    def kill(self):
        super().kill()
        self.etcd.kill()


class Redis(Service):
    def configure(self):
        options = (
            f"--bind {HOST} --port 0 --tls-port {self.port} --tls-cert-file {self.pem}"
            f" --tls-key-file {self.pem} --tls-ca-cert-file {self.ca} --requirepass {SECRET}"
            " --appendonly yes --appendfsync always"
        )
        self.command = [program("redis", "redis-server"), *options.split()]
        self.url = f"redis://{self.address}/1?{self.login}&tls_cert={self.pem}&{ACCEPT}"

    def fresh_url(self):
        return self.url


class DefaultRedis(Service):
    """A server with its default settings, under which a crash loses the recent writes."""

    def configure(self):
        self.command = [program("redis", "redis-server"), "--bind", HOST, "--port", str(self.port)]
        self.url = f"redis://{self.address}/0"


class DynamoDb(Service):
    is_durable = False

    def configure(self):
        # moto's conditional writes are not atomic, so it serves one request at a time.
        script = (
            "from moto.server import create_backend_app as app;"
            f"app('dynamodb').run('{HOST}', {self.port}, threaded=False)"
        )
        self.command = [program("moto", "python"), "-c", script]
        self.environment["AWS_EC2_METADATA_DISABLED"] = "true"
        self.url = f"dynamodb://id:{SECRET}@locks?region=us-east-1&endpoint=http://{self.address}"

    def client(self):
        from botocore.session import Session

        keys = {"aws_access_key_id": "id", "aws_secret_access_key": SECRET}
        endpoint = f"http://{self.address}"
        return closing(
            Session().create_client("dynamodb", "us-east-1", endpoint_url=endpoint, **keys)
        )

    def prepare(self):
        with self.client() as client:
            if not client.list_tables()["TableNames"]:
                client.create_table(
                    TableName="locks",
                    KeySchema=[{"AttributeName": "key", "KeyType": "HASH"}],
                    AttributeDefinitions=[{"AttributeName": "key", "AttributeType": "S"}],
                    BillingMode="PAY_PER_REQUEST",
                )


class Azure(Service):
    def configure(self):
        options = (
            f"--blobHost {HOST} --blobPort {self.port} --cert {self.pem} --key {self.pem}"
            " --silent --skipApiVersionCheck --disableTelemetry"
        )
        self.command = [program("azurite", "azurite-blob"), *options.split()]
        self.environment["AZURITE_ACCOUNTS"] = f"test:{SECRET}"
        self.endpoint = f"https://{self.address}/test"
        self.url = f"azure://test/locks?{self.login}&endpoint={self.endpoint}"

    def client(self):
        from azure.storage.blob import ContainerClient

        key = {"account_name": "test", "account_key": SECRET}
        return ContainerClient(self.endpoint, "locks", key, connection_verify=str(self.ca))

    def prepare(self):
        with self.client() as container:
            if not container.exists():
                container.create_container()

    def kill(self):
        if self.process:
            self.process.terminate()  # Azurite saves its state when it shuts down.
            self.process.wait()


class CloudStorage(Service):
    def configure(self):
        self.command = [sys.executable, Path(__file__).with_name("coordination_fakes.py"), "gs"]
        self.command.append(str(self.port))
        options = f"tls_ca={self.ca}&token_file={self.secret_file}&endpoint=https://{self.address}"
        self.url = f"gs://bucket?{options}"


SERVICES = {
    "embedded": Embedded,
    "etcd": Etcd,
    "etcd-newest": NewestEtcd,
    "zookeeper": ZooKeeper,
    "consul": Consul,
    "kubernetes": Kubernetes,
    "redis": Redis,
    "dynamodb": DynamoDb,
    "azure": Azure,
    "gs": CloudStorage,
}


@pytest.fixture(scope="module")
def services(tmp_path_factory):
    """Return a function that starts a service by name, once for each test module."""
    started = {}

    def get(name, *, is_secure=True):
        if (name, is_secure) not in started:
            service = SERVICES[name](tmp_path_factory.mktemp(name), is_secure=is_secure)
            service.name = name
            stack.callback(service.close)
            service.start()
            started[name, is_secure] = service
        return started[name, is_secure]

    with ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        patch.setenv("no_proxy", HOST)
        yield get
    gc.collect()  # Sockets that a client library leaked must not fail another module.
