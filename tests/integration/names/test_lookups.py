"""How one process resolves names while the resolver is slow, fails or reports a move."""

import asyncio
import json
import os
import random
import socket
import threading
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.integration.coordination.conftest import Cluster
from tests.polling import eventually
from tests.ports import free_ports
from tests.resolver import resolver as resolver

from primacy.cli.init_file import InitOptions, checked, rendered
from primacy.clock import SystemClock
from primacy.config import ConfigRejected
from primacy.coordination.embedded.client import StoreClient
from primacy.daemon.agent_tasks.allowed_clients import AllowedClientsFile
from primacy.deploy import ports, remote
from primacy.engines.mariadb.accounts import Login
from primacy.engines.mariadb.connection import Target, open_socket
from primacy.model import Address
from primacy.net import allowed, names
from primacy.net.threads import open_transport, resolve
from primacy.node.preflight import check_run, port_problem

pytestmark = pytest.mark.integration

ONE, TWO = "127.0.0.2", "127.0.0.3"


@pytest.fixture
def _always_due(resolver, monkeypatch):
    """Each use of a name starts a look-up, and gives it the usual short time."""
    monkeypatch.setattr(names, "FRESH_S", 0.0)
    monkeypatch.setattr(names, "GRACE_S", 0.1)


def keep(state_dir: Path, addresses: dict[str, list[str]]) -> None:
    (new := state_dir / "new").write_text(json.dumps(addresses))
    new.replace(state_dir / names.FILE_NAME)


def three_nodes(directory: Path):
    nodes = tuple((name, f"{name}.test") for name in "abc")
    options = InitOptions(
        name="shop", engine="sqlite", nodes=nodes, state_dir="state", has_tls=True
    )
    return checked(rendered(options), directory)


@pytest.mark.usefixtures("_always_due")
async def test_silent_name_keeps_its_addresses_has_one_lookup_and_delays_no_other(resolver):
    resolver.addresses |= {"a.test": [ONE], "b.test": [TWO]}
    await resolve("a.test")
    resolver.silence("a.test")
    assert {await resolve("a.test") for _ in range(100)} == {(ONE,)}
    assert names.addresses_of("a.test") == (ONE,)
    assert await resolve("b.test") == (TWO,)
    await eventually(lambda: names.problems(["a.test"]) == ["the look-up of a.test gets no answer"])
    assert resolver.lookups["a.test"] == 2


@pytest.mark.usefixtures("_always_due")
def test_failed_lookup_keeps_the_addresses_and_is_described(resolver):
    resolver.addresses["a.test"] = [ONE]
    names.addresses_of("a.test")
    resolver.addresses.clear()
    assert names.awaited("a.test") == (ONE,)
    assert "a.test fails (Temporary failure" in names.known("a.test").problem
    with pytest.raises(socket.gaierror, match=r"the look-up of b\.test fails"):
        names.addresses_of("b.test")


async def test_lookups_do_not_grow_with_connections_or_refusals(resolver, monkeypatch):
    monkeypatch.setattr(names, "FRESH_S", 600.0)
    resolver.addresses["a.test"] = [ONE]
    with socket.create_server((ONE, 0), backlog=100) as server:
        port = server.getsockname()[1]
        for _ in range(50):
            (await open_transport("a.test", port, asyncio.Protocol)).abort()
    for _ in range(50):
        with pytest.raises(ConnectionRefusedError):
            await open_transport("a.test", port, asyncio.Protocol)
    assert resolver.lookups["a.test"] == 2  # The first refusal may mean that the host has moved.


async def test_connection_to_a_kept_address_ends_once_the_name_is_known_to_have_moved(
    resolver, tmp_path, monkeypatch
):
    monkeypatch.setattr(names, "GRACE_S", 0.01)
    monkeypatch.setattr(names, "FRESH_S", 0.01)
    keep(tmp_path, {"moves.test": [ONE], "stays.test": [ONE]})
    names.use_file(tmp_path)
    resolver.addresses |= {"moves.test": [TWO], "stays.test": [ONE]}
    resolver.silence(*resolver.addresses)
    with socket.create_server((ONE, 0)) as server:
        port = server.getsockname()[1]
        stays = await open_transport("stays.test", port, asyncio.Protocol)
        moves = await open_transport("moves.test", port, asyncio.Protocol)
        resolver.answer()
        await eventually(lambda: moves.is_closing() and names.known("stays.test").answer_count)
        assert not stays.is_closing()
        stays.abort()


@pytest.fixture
def half_silent_port():
    """A port that accepts connections at TWO. At ONE, its queue is full, so it does not answer."""
    with socket.create_server((ONE, 0), backlog=0) as silent:
        port = silent.getsockname()[1]
        with socket.create_connection((ONE, port)), socket.create_server((TWO, port)):
            yield port


async def test_silent_address_does_not_hide_the_next_one(resolver, half_silent_port):
    resolver.addresses |= {"a.test": [ONE, TWO], "b.test": [ONE, TWO]}
    async with asyncio.timeout(30):
        transport = await open_transport("a.test", half_silent_port, asyncio.Protocol)
    assert transport.get_extra_info("peername")[0] == TWO
    transport.abort()
    names.create_connection("b.test", half_silent_port, 1.0).close()
    assert names.known("a.test").addresses == names.known("b.test").addresses == (TWO, ONE)

    resolver.addresses["a.test"] = [ONE, "127.0.0.4", TWO]
    await eventually(lambda: len(names.refreshed("a.test").addresses) == 3)
    assert names.libpq_addresses("a.test", "1")["hostaddr"] == f"{TWO},{ONE},127.0.0.4"
    with pytest.raises(ConnectionRefusedError):
        await open_transport("a.test", free_ports(1)[0], asyncio.Protocol)


def test_name_with_the_address_of_another_host_is_explained(resolver):
    resolver.addresses["a.test"] = ["192.0.2.1"]
    (problem,) = port_problem("port", "a.test", free_ports(1)[0])
    assert "192.0.2.1, not this host's" in problem.rule


def test_process_follows_the_agents_file_and_ignores_damage(resolver, tmp_path):
    names.use_file(tmp_path)
    for address in (ONE, TWO):
        keep(tmp_path, {"a.test": [address]})
        assert names.addresses_of("a.test") == (address,)
    keep(tmp_path, {"a.test": ["not an address"]})
    assert names.addresses_of("a.test") == (TWO,)
    (tmp_path / names.FILE_NAME).write_text("{")
    assert names.addresses_of("a.test") == (TWO,)


async def test_address_from_the_file_is_not_an_allowed_client(resolver, tmp_path):
    config = three_nodes(tmp_path)
    config = config.model_copy(update={"router": config.router.model_copy(update={"allow": []})})
    (state_dir := config.state_dir("a")).mkdir(parents=True)
    keep(state_dir, {"a.test": [ONE], "b.test": [TWO]})
    names.use_file(state_dir)
    resolver.addresses["a.test"] = [ONE]
    await resolve("a.test"), await resolve("b.test")
    await AllowedClientsFile(config, "a", SystemClock(), lambda _: None).write()
    assert json.loads((state_dir / allowed.FILE_NAME).read_text()) == [ONE]


@pytest.mark.usefixtures("_always_due")
def test_node_that_has_moved_waits_for_its_name_before_it_binds(resolver, tmp_path):
    keep(tmp_path, {"a.test": ["192.0.2.1"]})
    names.use_file(tmp_path)
    resolver.addresses["a.test"] = [ONE]
    resolver.silence("a.test")
    threading.Timer(0.3, resolver.answer).start()
    assert list(port_problem("port", "a.test", free_ports(1)[0])) == []


def test_first_lookups_are_awaited_except_for_that_of_a_dead_host(resolver, monkeypatch):
    monkeypatch.setattr(names, "OTHERS_S", 0.01)
    monkeypatch.setattr(names, "FIRST_S", 3600.0)
    resolver.addresses |= {"a.test": [ONE], "b.test": [TWO]}
    resolver.silence("b.test", "dead.test")
    threading.Timer(0.3, resolver.answer, ["b.test"]).start()
    names.wait_for_first(["a.test", "b.test", "dead.test"], needs_majority=True)
    assert names.known("b.test").addresses == (TWO,)


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_forked_process_does_not_wait_for_its_parents_lookup(resolver):
    resolver.silence("a.test")
    assert names.refreshed("a.test").lookup is not None
    if not (pid := os.fork()):
        os._exit(names.known("a.test").lookup is not None)
    assert os.waitpid(pid, 0)[1] == 0


def test_libpq_gets_every_address_beside_the_name(resolver):
    resolver.addresses |= {"a.test": ["::1", ONE], "b.test": [TWO]}
    names.addresses_of("a.test"), names.addresses_of("b.test")
    assert names.libpq_addresses("a.test,dead.test,b.test", "1,2,3") == {
        "host": "a.test,a.test,b.test",
        "hostaddr": f"::1,{ONE},{TWO}",
        "port": "1,1,3",
    }
    assert names.libpq_addresses("dead.test", "1") == names.libpq_addresses(ONE, "1") == {}


def test_mariadb_is_reached_at_a_name_with_only_an_ipv6_address(resolver):
    resolver.addresses["a.test"] = ["::1"]
    with socket.create_server(("::1", 0), family=socket.AF_INET6) as server:
        where = Address("a.test", server.getsockname()[1])
        target = Target(login=Login("user", ""), where=where, connect_s=30, read_s=30)
        with closing(open_socket(target)) as opened:
            assert opened.getpeername()[0] == "::1"


@pytest.mark.parametrize(("other", "is_refused"), [("192.0.2.2", True), ("127.0.1.2", False)])
def test_run_refuses_its_own_name_on_loopback_if_other_nodes_are_elsewhere(
    resolver, tmp_path, other, is_refused
):
    resolver.addresses |= {"a.test": ["127.0.1.1"], "b.test": [other], "c.test": [other]}
    with pytest.raises(ConfigRejected) as caught:  # It has no certificates in any case.
        check_run(three_nodes(tmp_path), "a")
    rules = {each.key: each.rule for each in caught.value.problems}
    assert ("127.0.1.1" in rules.get("nodes.a.host", "")) == is_refused
    assert ("`listen` to 0.0.0.0" in str(caught.value)) == is_refused


async def test_deploy_check_names_an_own_name_on_loopback(resolver, tmp_path):
    """The hosts take turns on this machine, and each finds the others at an unused address."""

    class Host:
        def __init__(self, name, own):
            self._addresses = {f"{each}.test": ["127.0.2.1"] for each in "abc"} | {name: [own]}
            self._listeners = []

        async def call(self, operation, **arguments):
            resolver.addresses = self._addresses
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(remote, "_listeners", self._listeners)
                patch.setattr(threading.Timer, "start", lambda _: None)
                return operation(**arguments)

    hosts = {
        f"{name}.test": Host(f"{name}.test", f"127.0.1.{n}") for n, name in enumerate("abc", 1)
    }
    goal = SimpleNamespace(config=three_nodes(tmp_path), service_name=str)
    goal.nodes_on = goal.wanted_on = lambda host: [host[0]]
    facts = dict.fromkeys(hosts, SimpleNamespace(services={}))
    obstacles = await ports.check_network(goal, hosts, facts)
    assert len(obstacles) == 6
    assert "a.test resolves its own name to 127.0.1.1. Set the node's `listen`" in str(obstacles)


async def test_store_client_leaves_a_member_that_has_taken_the_leaders_address(tmp_path):
    async with Cluster(tmp_path).running() as cluster:
        leader = await cluster.leader()
        await eventually(lambda: len(cluster.followed) == 3)
        follower = next(node for node in cluster.nodes if node != leader)
        addresses = {leader: cluster.addresses[follower]}
        async with StoreClient(addresses, SystemClock(), random.Random(1)) as client:
            assert (await client.status()).node == follower
            addresses |= cluster.addresses
            assert not (await client.range("key")).items


async def test_link_local_addresses_of_a_name_are_passed_over(resolver):
    resolver.addresses |= {"own.test": ["fe80::77:1", ONE], "only.test": ["fe80::77:1"]}
    assert tuple(await resolve("own.test")) == (ONE,)
    with pytest.raises(OSError, match="only link-local addresses"):
        await resolve("only.test")
    (port,) = free_ports(1)
    assert remote.listen(addresses=[("own.test", port)]) == [""]
    assert remote.loopback(addresses=[("own.test", port)]) == [ONE]
    remote.listen(addresses=[])
