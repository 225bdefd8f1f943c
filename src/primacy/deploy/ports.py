"""Tries the ports of the nodes that a deployment will start, and the routes between the hosts.

A closed firewall should show before anything is installed. Each step runs on all hosts:

1. Open temporary listeners on the ports of the *idle* nodes, which do not run yet.
2. Connect to the other hosts' listeners. A host with an idle node also tries the running nodes.
3. Close the listeners, by asking to listen on no address.

The `Goal` is the deployment that the administrator has asked for, and `Facts` is what one host has
reported about itself. An `Obstacle` is a problem with its remedy.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial

from primacy.config import Config
from primacy.deploy import remote
from primacy.deploy.facts import Facts
from primacy.deploy.hosts import Hosts, on_each
from primacy.deploy.plan import Goal, Obstacle
from primacy.model import Address
from primacy.net.listening import OWN_NAME_REMEDY
from primacy.net.names import is_literal


async def check_network(goal: Goal, hosts: Hosts, facts: Mapping[str, Facts]) -> list[Obstacle]:
    """Listen on the ports of the nodes that do not run yet, and connect to them."""
    idle = {host: _idle_nodes(goal, host, own) for host, own in facts.items()}
    live_peers = [
        goal.config.node(node).peer
        for host in idle
        for node in goal.nodes_on(host)
        if node not in idle[host]
    ]
    # The addresses at which the other hosts should reach the temporary listeners.
    targets: list[Address] = []
    obstacles: list[Obstacle] = []
    own_loopback: dict[str, str] = {}
    """For each host that resolves its own name to a loopback address, that address."""

    async def probe(
        host: str, operation: Callable[..., object], addresses: Sequence[Address]
    ) -> dict[Address, str]:
        # The operation runs on the host, and returns a text for each address: "" if all is well.
        pairs = [(each.host, each.port) for each in addresses]
        errors = await hosts[host].call(operation, addresses=pairs)
        return dict(zip(addresses, errors, strict=True))

    async def listen(host: str) -> None:
        addresses = listeners(goal, idle[host])
        errors = await probe(host, remote.listen, list(addresses))
        obstacles.extend(_port_obstacles(host, errors))
        targets.extend(to for own, to in addresses.items() if to and not errors[own])
        # A node that listens on its host's name is unreachable if that resolves to loopback.
        by_name = [own for own, to in addresses.items() if own == to and not is_literal(own.host)]
        if by_name and (bound := (await probe(host, remote.loopback, by_name))[by_name[0]]):
            own_loopback[host] = bound

    async def connect(host: str) -> None:
        others = [
            each for each in targets + (live_peers if idle[host] else []) if each.host != host
        ]
        errors = await probe(host, remote.connect, others)
        # A node that is just starting, or has an external store, refuses this connection.
        errors |= {each: "" for each in live_peers if "refused" in errors.get(each, "")}
        obstacles.extend(_route_obstacles(host, errors, own_loopback))

    for step in (listen, connect, partial(probe, operation=remote.listen, addresses=())):
        if failures := await on_each(idle, step):
            return obstacles + failures
    return obstacles


def _idle_nodes(goal: Goal, host: str, facts: Facts) -> list[str]:
    """Return the nodes to be started whose ports should be free."""
    services = {node: facts.services.get(goal.service_name(node)) for node in goal.wanted_on(host)}
    return [node for node, service in services.items() if service is None or service.is_stopped]


def listeners(goal: Goal, nodes: Sequence[str]) -> dict[Address, Address | None]:
    """Map each address on which these nodes will listen to the one that others use.

    The value is None for a port that the other hosts need not reach, such as one for clients.
    """
    config = goal.config
    addresses: dict[Address, Address | None] = {}
    for name in nodes:
        node = config.node(name)
        ports = config.ports(name)
        if ports.pop("api_port") and config.api.enabled:
            addresses[config.api_address(name)] = None
        for port in _optional_ports(config, name):
            addresses[Address(node.listen or node.host, port)] = None
        for key, port in ports.items():
            is_for_clients = key in ("rw_port", "ro_port")
            bind_address = Address(node.listen or node.host, port)
            addresses[bind_address] = None if is_for_clients else Address(node.host, port)
    return addresses


def _optional_ports(config: Config, name: str) -> set[int]:
    """Return the ports of SQL over HTTP and the etcd API, unless the host's nodes share them."""
    node = config.node(name)
    ports = {node.http_port} if config.serves_http else set()
    ports |= {node.etcd_port} if config.etcd.enabled else set()
    others = [each for key, each in config.nodes.items() if key != name and each.host == node.host]
    return ports - {port for each in others for port in (each.http_port, each.etcd_port)}


def _port_obstacles(host: str, errors: Mapping[Address, str]) -> Iterator[Obstacle]:
    for (other, error), ports in _grouped(errors).items():
        remedy = (
            "Stop and disable what listens there, which `ss -ltnp` shows, or set other ports."
            if "in use" in error
            else "Check the SSH destination. Behind NAT, set the node's `listen` to 0.0.0.0."
        )
        yield Obstacle(host, f"it cannot listen on {other}, port {ports}: {error}", remedy)


def _route_obstacles(
    host: str, errors: Mapping[Address, str], own_loopback: Mapping[str, str]
) -> Iterator[Obstacle]:
    for (other, error), ports in _grouped(errors).items():
        remedy = "Open these TCP ports between the hosts, and check the node's address."
        if bound := own_loopback.get(other):
            remedy = f"{other} resolves its own name to {bound}. {OWN_NAME_REMEDY} there."
        yield Obstacle(host, f"it cannot reach {other}, port {ports}: {error}", remedy)


def _grouped(errors: Mapping[Address, str]) -> dict[tuple[str, str], str]:
    """Map each pair of a host and an error to its ports, such as "5432, 7400"."""
    ports: dict[tuple[str, str], list[int]] = {}
    for address, error in errors.items():
        if error:
            ports.setdefault((address.host, error), []).append(address.port)
    return {key: ", ".join(map(str, sorted(each))) for key, each in ports.items()}
