"""Ports that demand no credential admit only root, the owner and `cluster.unix_users`."""

import errno
import json
import os
import pwd
import select
import socket
import subprocess
import sys
import tomllib
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
import tomlkit
from tests.polling import until

import primacy
from primacy.cli.commands.users import user_line
from primacy.cli.main import exit_code_of
from primacy.local.forwarder import stable_address
from primacy.net import socket_owner
from primacy.net.proxy import Ends
from primacy.net.resets import reset_on_close
from primacy.net.socket_owner import _ask_netlink
from primacy.net.unix_users import GONE, UnixUsers
from primacy.routing.proxyprotocol import Forwarded, encode
from primacy.routing.route import Intent

pytestmark = [
    pytest.mark.integration,
    pytest.mark.servers,
    pytest.mark.skipif(os.geteuid() != 0, reason="unavailable: acting as another user needs root"),
]

OTHER = "daemon"
OTHER_ID = pwd.getpwnam(OTHER).pw_uid
REFUSAL = f"the Unix user {OTHER} is not in cluster.unix_users"
PRIMACY = Path(sys.executable).with_name("primacy")
TOKEN = "t" * 32
PIPELINE = json.dumps({"requests": [{"type": "execute", "stmt": {"sql": "SELECT * FROM t"}}]})


def as_other(*arguments):
    """Return the command's output. It may read any file, so that it can import Python's modules."""
    reads = ("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search")
    line = ["setpriv", f"--reuid={OTHER}", *reads, *map(str, arguments)]
    done = subprocess.run(line, capture_output=True, text=True, timeout=120, cwd="/")
    return done.stdout + done.stderr


def fetch(url, *options):
    return as_other("curl", "-s", "--noproxy", "*", "-w", " %{http_code}", *options, url)


def others_socket(family=socket.AF_INET):
    sock = socket.socket(family)
    os.fchown(sock.fileno(), OTHER_ID, -1)
    sock.settimeout(60)
    return sock


def first_answer(address, request=b""):
    with others_socket() as sock:
        sock.connect((address.host, address.port))
        sock.sendall(request)
        try:
            return sock.recv(4096)
        except ConnectionResetError:
            return b""


@pytest.fixture(scope="module")
def cluster():
    settings = {"cluster": {"lease_ttl_s": 30}}
    options = {"nodes": 1, "etcd_api": True, "partitions": False, "settings": settings}
    with primacy.local_cluster(**options) as started:
        assert exit_code_of(["sql", started.url, "-c", "CREATE TABLE t AS SELECT 71234"]) == 0
        yield started


def attempts(cluster):
    """Yield what the other user is told on each port, and a part of the answer to a success."""
    config = cluster.config
    node = config.node("a")
    yield as_other(PRIMACY, "sql", cluster.url, "-c", "SELECT * FROM t"), "71234"
    for address in (node.rw, node.ro, node.database_address, stable_address(config)):
        yield first_answer(address).decode(errors="replace"), "local"  # The greeting's cluster.
    for url in (cluster.http_url, f"http://127.0.0.1:{node.http_port}"):
        yield fetch(f"{url}/v3/pipeline", "-d", PIPELINE), "71234"
    for url in (cluster.etcd_url, config.etcd_url("a")):
        yield fetch(f"{url}/v3/kv/range", "-d", '{"key": "YQ=="}'), "revision"
    yield as_other(PRIMACY, "kv", "put", "k", "v", "--store", cluster.store_url, "--json"), "revi"
    api = f"http://{config.api_address('a')}"
    for path in ("/status", "/metrics", "/logs", "/dashboard/api/overview"):
        yield fetch(api + path), " 200"
    yield fetch(f"{api}/resume", "--json", "{}"), " 200"


def set_key(cluster, users):
    tree = tomllib.loads(cluster.config_path.read_text())
    tree["cluster"]["unix_users"] = users
    changed = cluster.config_path.with_name("changed.toml")
    changed.write_text(tomlkit.dumps(tree))
    assert (
        exit_code_of(["config", "apply", str(changed), "--config", str(cluster.config_path)]) == 0
    )


def test_another_user_is_refused_on_every_port_until_the_key_admits_it(cluster):
    for answer, success in attempts(cluster):
        assert REFUSAL in answer
        assert success not in answer
    set_key(cluster, [OTHER])
    for answer, success in attempts(cluster):
        assert success in answer
    set_key(cluster, [])
    assert REFUSAL.encode() in first_answer(cluster.config.node("a").database_address)


def test_a_grpc_client_is_told_the_key(cluster):
    for url in (cluster.etcd_url, cluster.config.etcd_url("a")):
        assert REFUSAL in as_other(
            "etcdctl", "--endpoints", url, "--command-timeout=1s", "get", "k"
        )


def test_another_user_cannot_pose_as_a_node(cluster):
    node = cluster.config.node("a")
    ends = Ends(("127.0.0.1", 1), ("127.0.0.1", 2))
    assert first_answer(node.peer_router, encode(ends, Forwarded(Intent.RW, 1))) == b""
    assert first_answer(node.peer) == b""
    log = cluster.config.state_dir("a") / "agent.log"
    until(lambda: f'connection-refused why="{REFUSAL}"' in log.read_text())


def test_health_checks_stay_open_to_a_load_balancers_user(cluster):
    assert fetch(f"http://{cluster.config.api_address('a')}/primary").endswith(" 200")


@pytest.mark.soak
def test_a_password_or_a_token_admits_another_user(tmp_path):
    for name, text in (("users", user_line("app", "secret")), ("token", TOKEN)):
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(f"{text}\n")
    settings = {
        "sqlite": {"users_file": str(tmp_path / "users")},
        "api": {"token_file": str(tmp_path / "token")},
    }
    with primacy.local_cluster(nodes=1, partitions=False, settings=settings) as cluster:
        url = cluster.url.replace("//", "//app:secret@")
        assert "71234" in as_other(PRIMACY, "sql", url, "-c", "SELECT 71233 + 1")
        status = f"http://{cluster.config.api_address('a')}/status"
        assert REFUSAL in fetch(status)
        assert fetch(status, "-H", "Authorization: Bearer wrong").endswith(" 401")
        assert fetch(status, "-H", f"Authorization: Bearer {TOKEN}").endswith(" 200")


# ---- Finding the user


@pytest.fixture(params=["netlink", "proc"])
def source(request, monkeypatch):
    """Make the other source fail, as it does on a kernel that lacks it."""
    monkeypatch.setattr(socket_owner, OTHER_SOURCE[request.param], unsupported)


OTHER_SOURCE = {"netlink": "_read_proc", "proc": "_ask_netlink"}


def unsupported(*_ends):
    raise OSError("Protocol not supported")


@contextmanager
def connection(listen="127.0.0.1", target="127.0.0.1"):
    """Yield the other user's end and the accepted end."""
    with ExitStack() as stack:
        family = socket.AF_INET6 if ":" in listen else socket.AF_INET
        listener = socket.create_server((listen, 0), family=family, dualstack_ipv6=listen == "::")
        stack.enter_context(listener)
        client = others_socket(socket.AF_INET6 if ":" in target else socket.AF_INET)
        stack.enter_context(client).connect((target, listener.getsockname()[1]))
        yield client, stack.enter_context(listener.accept()[0])


@pytest.mark.usefixtures("source")
@pytest.mark.parametrize(
    ("listen", "target"),
    [
        ("127.0.0.2", "127.0.0.2"),
        ("::1", "::1"),
        ("::", "127.0.0.1"),
        ("127.0.0.1", "::ffff:127.0.0.1"),
    ],
)
def test_the_user_is_found_for_each_form_of_address(listen, target):
    with connection(listen, target) as (client, accepted):
        assert socket_owner.owner_of_peer(accepted) == OTHER_ID
        client.shutdown(socket.SHUT_WR)
        assert socket_owner.owner_of_peer(accepted) == OTHER_ID


@pytest.mark.usefixtures("source")
@pytest.mark.parametrize("resets", [False, True])
def test_a_client_that_has_closed_is_not_taken_for_root(resets):
    with connection() as (client, accepted):
        if resets:
            reset_on_close(client)
        client.close()
        select.select([accepted], [], [], 60)
        with pytest.raises(ConnectionError):
            socket_owner.owner_of_peer(accepted)


def test_a_listener_on_the_clients_port_is_not_taken_for_the_client():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        loopback = socket.inet_aton("127.0.0.1")
        with pytest.raises(OSError, match="not found"):
            _ask_netlink((loopback, listener.getsockname()[1]), (loopback, 1))


def test_without_any_source_even_the_owner_is_refused_and_told_the_way_through(monkeypatch):
    for name in OTHER_SOURCE.values():
        monkeypatch.setattr(socket_owner, name, unsupported)
    with connection() as (_, accepted):
        transport = SimpleNamespace(is_closing=lambda: False, get_extra_info=lambda _: accepted)
        assert 'cluster.unix_users lacks "*"' in UnixUsers((), (OTHER_ID,)).refusal(transport)
        assert UnixUsers(("*",)).refusal(transport) == ""


def test_a_lack_of_descriptors_is_no_final_refusal(monkeypatch):
    def exhausted(*_ends):
        raise OSError(errno.EMFILE, "Too many open files")

    for name in OTHER_SOURCE.values():
        monkeypatch.setattr(socket_owner, name, exhausted)
    with connection() as (_, accepted):
        transport = SimpleNamespace(is_closing=lambda: False, get_extra_info=lambda _: accepted)
        assert UnixUsers((), (OTHER_ID,)).refusal(transport) == GONE


def test_a_user_outside_the_user_namespace_is_not_taken_for_nobody():
    check = (
        "import socket, sys; from primacy.net.socket_owner import owner_of_peer;"
        " print(owner_of_peer(socket.socket(fileno=int(sys.argv[1]))))"
    )
    with connection() as (_, accepted):
        line = ["unshare", "--map-root-user", sys.executable, "-c", check, str(accepted.fileno())]
        done = subprocess.run(line, pass_fds=[accepted.fileno()], capture_output=True, text=True)
    assert "another user namespace" in done.stderr
