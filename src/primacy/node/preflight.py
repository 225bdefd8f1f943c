"""Checks that a node can run on this host, before anything is started or written.

All problems are reported together. Ports are probed but not reserved. Ports held by the node's own
database or router are accepted, because those processes outlive the agent.
"""

import errno
import os
from collections.abc import Collection, Iterator
from pathlib import Path

from primacy.config import (
    ROUTER_PORTS,
    SERVER_PORTS,
    Config,
    ConfigRejected,
    Problem,
    is_loopback,
    port_keys,
)
from primacy.engines.directory import MARK_NAME, has_lost_its_mark
from primacy.engines.layout import Layout
from primacy.model import Address, NodeId
from primacy.net import names
from primacy.net.listening import OWN_NAME_REMEDY, listen
from primacy.node.adapter import adapter_for
from primacy.node.lifecycle import find_by_arguments, read_pid_file
from primacy.runtime import kept_listeners
from primacy.security.inspection import catch_up, tls_problems


def check_run(config: Config, node: str) -> None:
    """Raise `ConfigRejected` if the node cannot run on this host."""
    # An agent that has restarted itself still has some of its ports open.
    kept_listeners.inherit()
    has_database = config.node(node).database
    agent = read_pid_file(config.state_dir(node) / "run" / "agent.pid", {"run", node}.issubset)
    if agent is not None:
        rule = f"the node is already running, as process {agent.pid}"
        raise ConfigRejected(f"node {node} cannot start here", (Problem("--node", node, rule),))
    check_bundle(config, node)
    # Start from the addresses that the agent has saved, in case the resolver does not answer.
    names.use_file(config.state_dir(node), follows=False)
    _check_own_name(config, node)
    keys = set(port_keys(config.cluster.engine, has_database=has_database)) - {"api_port"}
    if _has_router(config, node):
        keys -= {*ROUTER_PORTS}
    if _has_server(config, node):
        keys -= {*SERVER_PORTS}
    problems = list(_port_problems(config, node, keys))
    problems += _api_problems(config, node)
    catch_up(config.network(node).tls)  # Replaces a certificate that expired during a downtime.
    problems += tls_problems(config, node)
    problems += _state_dir_problems(config, node)
    if has_database:
        problems += _engine_problems(config, node)
    if problems:
        raise ConfigRejected(f"node {node} cannot start here", tuple(problems))


def check_router(config: Config, node: str) -> None:
    """Raise `ConfigRejected` if the router cannot listen on its ports."""
    names.use_file(config.state_dir(node))
    problems = list(_port_problems(config, node, ROUTER_PORTS))
    if problems:
        raise ConfigRejected(f"the router of {node} cannot start here", tuple(problems))


def check_bundle(config: Config, node: str) -> None:
    """Refuse to run a node from the bundle of another host.

    A bundle is a directory with the configuration and one host's certificates. This is checked
    first, because the many problems that follow from it would hide the cause.
    """
    host = config.node(node).host
    nodes = [name for name in config.members if os.access(config.node_tls(name).cert_file, os.F_OK)]
    hosts = {config.node(name).host for name in nodes}
    if config.tls.mode != "off" and len(hosts) == 1 and host not in hosts:
        rule = (
            f"{config.directory} holds the bundle of {', '.join(nodes)}. Use --node {nodes[0]}"
            f" here, and start {node} from its own bundle on {host}"
        )
        raise ConfigRejected(f"node {node} cannot start here", (Problem("--node", node, rule),))


def _check_own_name(config: Config, node: str) -> None:
    """Refuse to listen on loopback because of the host's own name, if other nodes are elsewhere."""
    own = config.node(node)
    if own.listen or is_loopback(own.host):
        return
    others = {each.host for each in config.nodes.values()} - {own.host}
    # This starts the lookup and waits briefly. `known` then reads what has been found.
    names.wait_for_first([own.host])
    if not all(map(is_loopback, names.known(own.host).addresses)):
        return
    names.wait_for_first(others)
    is_apart = not all(is_loopback(ip) for host in others for ip in names.known(host).addresses)
    # The addresses so far may be saved ones, so wait for the resolver before refusing.
    if is_apart and (addresses := names.awaited(own.host)) and all(map(is_loopback, addresses)):
        rule = (
            f"this host resolves the name to {addresses[0]}, where the other nodes cannot reach"
            f" it. {OWN_NAME_REMEDY}"
        )
        problem = Problem(f"nodes.{node}.host", own.host, rule)
        raise ConfigRejected(f"node {node} cannot start here", (problem,))


def _port_problems(config: Config, node: str, keys: Collection[str]) -> Iterator[Problem]:
    host = config.node(node).listen or config.node(node).host
    for key, port in config.ports(node).items():
        if key in keys:
            yield from port_problem(f"nodes.{node}.{key}", host, port)


def port_problem(key: str, host: str, port: int) -> Iterator[Problem]:
    """Yield a problem if the port cannot be bound. `key` is the setting that names it."""
    reason = _refusal(host, port)
    if reason is not None:
        yield Problem(key, str(port), f"{host}:{port}: {reason}")


def _api_problems(config: Config, node: str) -> Iterator[Problem]:
    if not config.api.enabled:
        return
    address = config.api_address(node)
    if not kept_listeners.holds("api", address.port):
        yield from port_problem(f"nodes.{node}.api_port", address.host, address.port)
    try:
        config.api_token()
    except ConfigRejected as error:
        yield from error.problems


def _refusal(host: str, port: int) -> str | None:
    """Return why the port cannot be bound, or None if it can."""
    try:
        try:
            listen(Address(host, port)).close()
        except OSError as error:
            if error.errno != errno.EADDRNOTAVAIL:
                raise
            names.awaited(host)  # The host may have moved while the node was down.
            listen(Address(host, port)).close()
    except OSError as error:
        if error.errno == errno.EADDRNOTAVAIL and not names.is_literal(host):
            return f"the name has the address {names.known(host).addresses[0]}, not this host's"
        return (error.strerror or str(error)).lower()
    return None


def _has_router(config: Config, node: str) -> bool:
    """Whether the node's router is running, by its PID file or by its arguments."""
    own = {"router", node}
    folder = str(config.directory)

    def matches(arguments: list[str]) -> bool:
        return own.issubset(arguments) and any(each.startswith(folder) for each in arguments)

    pid_file = config.state_dir(node) / "run" / "router.pid"
    return (read_pid_file(pid_file, own.issubset) or find_by_arguments(matches)) is not None


def _has_server(config: Config, node: str) -> bool:
    """Whether the node's server or guard is running, judging by paths in their arguments."""
    place = config.state_dir(node)

    def is_server(arguments: list[str]) -> bool:
        return any(str(place) in each for each in arguments)

    def is_guard(arguments: list[str]) -> bool:
        return any(each.startswith(f"{place}/guard/") for each in arguments)

    return (
        read_pid_file(place / "run" / "db.pid", is_server) or find_by_arguments(is_guard)
    ) is not None


def _state_dir_problems(config: Config, node: str) -> Iterator[Problem]:
    place = config.state_dir(node)
    key = f"nodes.{node}.state_dir"
    shown = repr(str(place))
    existing = next(each for each in (place, *place.parents) if each.exists())
    if not existing.is_dir():
        yield Problem(key, shown, f"{existing} is not a directory")
    elif not os.access(existing, os.W_OK | os.X_OK):
        rule = f"{existing} is not writable for this user. Set cluster.state_dir, or run as root"
        yield Problem(key, shown, rule)
    # Without the file `MARK_NAME`, the directory does not have this node's data yet.
    elif os.path.ismount(data := Layout(place).data) and not os.path.lexists(data / MARK_NAME):
        rule = (
            f"{data} is a mount point, but a new copy must replace it. Mount the volume at {place}"
        )
        yield Problem(key, shown, rule)
    elif os.geteuid() == 0 and config.node(node).database:
        user = adapter_for(config).unix_user(config)
        # These directories lack the execute permission for other users.
        inaccessible = [
            each for each in (existing, *existing.parents) if not each.stat().st_mode & 0o001
        ]
        if user and inaccessible and not _is_owner(inaccessible, user):
            rule = f"the server runs as {user}, who may not enter {inaccessible[-1]}"
            yield Problem(key, shown, rule)


def _is_owner(places: list[Path], user: str) -> bool:
    return all(each.owner() == user for each in places)


def _engine_problems(config: Config, node: str) -> Iterator[Problem]:
    adapter = adapter_for(config)
    yield from adapter.program_problems(config)
    try:
        # The mark is the file that says to which node the data belongs. A node that has lost it
        # still votes in the store, and `status` gives the remedy for its data.
        if not has_lost_its_mark(Layout(config.state_dir(node))):
            yield from adapter.data_problems(config, NodeId(node))
    except OSError as error:
        key = f"nodes.{node}.state_dir"
        shown = repr(str(config.state_dir(node)))
        yield Problem(key, shown, (error.strerror or str(error)).lower())
