"""Validation rules that involve several keys, and warnings about risky but valid settings.

The *active* nodes are the data nodes that count for durability. A *cascading* replica has an
`upstream`, another replica from which it receives the log.

The *members* are all nodes, and a *witness* is one without a database. `config.acks` is
`durability.acks` resolved to a number.
"""

from collections.abc import Iterator
from pathlib import Path

from primacy.cluster.policy import layout_note
from primacy.config.engines import ENGINE_KEYS, ENGINES, ENGINES_PLANNED, other_engines_ports
from primacy.config.mysql import node_name_problems
from primacy.config.node import is_loopback as is_loopback
from primacy.config.node_settings import node_setting_problems
from primacy.config.problems import Problem
from primacy.config.regions import region_problems, region_warnings
from primacy.config.sections import NODES_MAX, Config
from primacy.engines.postgresql.hba import covers
from primacy.replication.topology import way_up


def cross_problems(config: Config) -> Iterator[Problem]:
    """Yield the violations of all rules in a configuration whose single keys are valid."""
    yield from _text_problems(config.model_dump(mode="json"))
    yield from _engine_problems(config)
    yield from _address_problems(config)
    yield from _node_problems(config)
    yield from _setting_problems(config)
    yield from node_setting_problems(config)
    yield from config.backup.problems(has_databases=bool(config.data_nodes))
    yield from config.notify.problems()
    yield from region_problems(config)
    yield from config.etcd.problems(has_external_store=bool(config.store.url))


def _text_problems(value: object, key: str = "") -> Iterator[Problem]:
    """Reject NUL characters, which paths, names and program arguments cannot contain."""
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from _text_problems(inner, f"{key}.{name}" if key else name)
    elif isinstance(value, list):
        for inner in value:
            yield from _text_problems(inner, key)
    elif isinstance(value, str) and "\0" in value:
        yield Problem(key, repr(value), "has a NUL character")


def _engine_problems(config: Config) -> Iterator[Problem]:
    """Check that the engine exists and supports the configured durability and router mode."""
    name = config.cluster.engine
    acks = config.durability.acks
    ack_on = config.durability.ack_on
    engine = ENGINES.get(name)
    if engine is None:
        planned = " It is planned, and not in this version." if name in ENGINES_PLANNED else ""
        rule = f"this version has: {', '.join(ENGINES)}.{planned}"
        yield Problem("cluster.engine", repr(name), rule)
        return
    uncounted = sorted(set(config.data_nodes) - set(config.active_nodes))
    why = engine.acks_problem(acks, replica_count=len(config.active_nodes) - 1, uncounted=uncounted)
    if why and config.data_nodes:
        yield Problem("durability.acks", repr(acks), why)
    if ack_on not in engine.ack_on:
        kept = " or ".join(sorted(engine.ack_on))
        rule = f"{name} supports {kept}; for other values: {engine.alternative}"
        yield Problem("durability.ack_on", repr(ack_on), rule)
    version, example = config.cluster.server_version, config.engine.newest_tested
    if version and (not example or ("." in version) != ("." in example)):
        rule = f'must be a major version, such as "{example}"' if example else "needs a server"
        yield Problem("cluster.server_version", repr(version), rule)
    yield from _foreign_problems(config)
    yield from _session_mode_problems(config)
    yield from _access_rule_problems(config)


def _session_mode_problems(config: Config) -> Iterator[Problem]:
    if config.router.mode != "session":
        return
    if not config.engine.session_mode:
        rule = f'{config.cluster.engine} has no session mode. Use "tcp"'
        yield Problem("router.mode", "'session'", rule)
    yield from config.postgresql.session_mode_problems()


def _access_rule_problems(config: Config) -> Iterator[Problem]:
    """Reject a rule for some addresses that the routers would defeat, unless they check those."""
    hosts = [config.nodes[name].listen or config.nodes[name].host for name in config.data_nodes]
    if config.router.allow is not None or all(map(is_loopback, hosts)):
        return
    sources = ["127.0.0.1" if each in ("0.0.0.0", "::") else each for each in hosts]
    for rule in config.postgresql.address_rules():
        try:
            is_defeated = rule.method == "reject" or any(covers([rule.address], s) for s in sources)
        except ValueError:  # The rule or a node has a name.
            is_defeated = True
        if is_defeated:
            why = (
                "the server sees every client of a router at its own address, so this rule would"
                " keep none out. List the clients' networks in router.allow"
            )
            yield Problem("postgresql.hba", repr(rule.without_options), why)


def _foreign_problems(config: Config) -> Iterator[Problem]:
    """Reject the settings of other engines, which would otherwise be silently ignored."""
    engine = config.cluster.engine
    for keys in ENGINE_KEYS.values():
        name = keys.section
        if name != ENGINE_KEYS[engine].section and name in config.model_fields_set:
            rule = f"belongs to engine {name}, but cluster.engine is {engine!r}: remove the section"
            yield Problem(name, "", rule)
    for node in config.members:
        for key in sorted(other_engines_ports(engine) & config.nodes[node].model_fields_set):
            port = getattr(config.nodes[node], key)
            yield Problem(
                f"nodes.{node}.{key}", str(port), f"{engine} does not use this port: remove it"
            )


def _address_problems(config: Config) -> Iterator[Problem]:
    """Reject a port that is used twice on a host, and listening beyond loopback without TLS."""
    taken: dict[tuple[str, int], str] = {}
    for name in config.members:
        node = config.nodes[name]
        host = "127.0.0.1" if node.host == "localhost" else node.host.lower()
        for key, port in config.ports(name).items():
            full_key = f"nodes.{name}.{key}"
            other = taken.setdefault((host, port), full_key)
            if other != full_key:
                yield Problem(full_key, str(port), f"{node.host}:{port} is already used by {other}")
    exposed = [str(name) for name in config.members if not is_loopback(config.nodes[name].host)]
    listens = {node.listen for node in config.nodes.values() if node.listen}
    exposed += [f"listen = {each}" for each in sorted(listens) if not is_loopback(each)]
    if config.api.enabled and config.api.listen and not is_loopback(config.api.listen):
        exposed.append(f"api.listen {config.api.listen}")
    if exposed and not config.cluster.insecure and config.tls.mode != "require":
        rule = (
            f"{', '.join(exposed)} would listen beyond loopback without requiring TLS."
            ' Set tls.mode = "require" or, on a network that you trust, set insecure = true'
        )
        yield Problem("cluster.insecure", "false", rule)


def _node_problems(config: Config) -> Iterator[Problem]:
    for name in config.members:
        if not all(each.isalnum() or each == "-" for each in name) or not name[:1].isalpha():
            rule = "a node's name must be letters, digits and hyphens, starting with a letter"
            yield Problem(f"nodes.{name}", "", rule)
        elif len(name) > 32 or not name.isascii() or name != name.lower():
            yield Problem(
                f"nodes.{name}", "", "a node's name must be at most 32 lower-case ASCII characters"
            )
    yield from config.store.problems(
        has_databases=bool(config.data_nodes), consensus=config.cluster.consensus
    )
    if not config.data_nodes and not config.store.only:
        rule = "no node has a database: every one is a witness. If that is meant, set store.only"
        yield Problem("nodes", "", rule)
    elif config.data_nodes and all(config.nodes[name].never_promote for name in config.data_nodes):
        yield Problem("nodes", "", "every data node has never_promote, so none can be primary")
    yield from _voter_problems(config)
    yield from _site_problems(config)
    yield from _cascade_problems(config)
    taken: dict[tuple[str, Path], str] = {}
    for name in config.members:
        place = config.state_dir(name)
        other = taken.setdefault((config.nodes[name].host, place), name)
        if other != name:
            rule = f"{other} on the same host has the same directory"
            yield Problem(f"nodes.{name}.state_dir", repr(str(place)), rule)


def _voter_problems(config: Config) -> Iterator[Problem]:
    if len(config.voters) > NODES_MAX:
        rule = f"at most {NODES_MAX} nodes can vote; set voter = false for the others"
        yield Problem("nodes", "", rule)
    for name, node in config.nodes.items():
        if not node.voter and (not node.database or config.cluster.consensus != "raft"):
            rule = 'a non-voter needs a database and consensus = "raft"'
            yield Problem(f"nodes.{name}.voter", "false", rule)


def _site_problems(config: Config) -> Iterator[Problem]:
    preferred = config.cluster.preferred_site
    if config.cluster.return_to_preferred and not preferred:
        yield Problem("cluster.return_to_preferred", "true", "needs a preferred_site")
    if preferred and not config.preferred_nodes:
        able = [name for name in config.data_nodes if not config.nodes[name].never_promote]
        known = sorted({config.nodes[name].site for name in able} - {""})
        rule = f"no node that may be primary has this site; sites: {', '.join(known) or 'none'}"
        yield Problem("cluster.preferred_site", repr(preferred), rule)


def _cascade_problems(config: Config) -> Iterator[Problem]:
    engine = ENGINES.get(config.cluster.engine)
    upstreams = config.upstreams
    for name, upstream in ((each, config.nodes[each].upstream) for each in config.members):
        rule = ""
        if not upstream:
            continue
        if engine is not None and not engine.cascades:
            rule = f"replicas of {engine.name} follow the primary: remove it, or use sqlite"
        elif name not in upstreams:
            rule = "a witness has no data and gets no log: remove it"
        elif upstream not in config.data_nodes:
            rule = f"is not a data node; the data nodes are {', '.join(config.data_nodes)}"
        elif name in way_up(name, upstreams):  # The node is among its own upstreams.
            rule = f"forms a cycle: {' < '.join([name, *way_up(name, upstreams)])}"
        if rule:
            yield Problem(f"nodes.{name}.upstream", repr(upstream), rule)
    direct = direct_nodes(config)
    if upstreams and len(direct) <= config.acks:
        rule = (
            f"with acks = {config.acks}, {config.acks + 1} nodes that may be primary must have no"
            f" upstream; now: {', '.join(direct) or 'none'}. Remove one, or ask for fewer acks"
        )
        yield Problem("nodes", "", rule)


def direct_nodes(config: Config) -> list[str]:
    """Return the promotable nodes without an upstream, which the sync set prefers."""
    left_out = {name for name in config.data_nodes if config.nodes[name].never_promote}
    return [name for name in config.data_nodes if name not in left_out | config.upstreams.keys()]


def _setting_problems(config: Config) -> Iterator[Problem]:
    yield from _limit_problems(config)
    for section in (config.mariadb, config.mysql):
        yield from section.problems(has_tls=config.tls.mode != "off")
    if config.cluster.engine == "mysql":
        yield from node_name_problems(config.data_nodes)


def _limit_problems(config: Config) -> Iterator[Problem]:
    sqlite = config.sqlite
    for kind in ("transaction", "read"):
        idle_s = getattr(sqlite, f"{kind}_idle_s")
        total_s = getattr(sqlite, f"{kind}_total_s")
        if idle_s > total_s and f"{kind}_idle_s" in sqlite.model_fields_set:
            rule = f"more than sqlite.{kind}_total_s, {total_s}: it would never be reached"
            yield Problem(f"sqlite.{kind}_idle_s", str(idle_s), rule)


def warnings(config: Config) -> list[str]:
    """Return warnings about settings that are valid but risky."""
    voters = len(config.voters)
    found: list[str] = []
    if voters < 3 and not config.store.url:
        found.append(
            f"{voters} node(s): the cluster stops if one fails. Use three, or two and a witness."
        )
    elif voters % 2 == 0 and not config.store.url:
        found.append(
            f"{voters} voters tolerate no more losses than {voters - 1}: use an odd number."
        )
    return [
        *found,
        *_durability_warnings(config),
        *region_warnings(config),
        *_port_warnings(config),
    ]


def _durability_warnings(config: Config) -> Iterator[str]:
    if config.store.only:
        return
    data = len(config.active_nodes)
    acks = config.acks
    # Writes are blocked, and never continue asynchronously, if replicas are missing.
    is_strict = acks != 0 and config.durability.on_timeout == "block"
    if note := layout_note(data, acks=acks, on_timeout=config.durability.on_timeout):
        yield f"{note}."
    if is_strict and data > 2 and acks == data - 1:
        yield (
            f"acks = {acks} of {data - 1} replicas: while any one of them is down, writes are"
            " blocked."
        )
    promotable_count = sum(not config.nodes[name].never_promote for name in config.data_nodes)
    # Some nodes are `never_promote`, and a commit needs every one of the others.
    if is_strict and data > promotable_count == acks + 1:
        number = "two" if promotable_count == 2 else promotable_count
        yield (
            f"{number} nodes may be primary, and what a never_promote node holds does not count:"
            f" while one of the {number} is down, the others' writes are blocked."
        )
    direct = len(direct_nodes(config))
    if is_strict and config.upstreams and direct == acks + 1:
        yield (
            f"{direct} nodes without an upstream and acks = {acks}: if one of them fails, writes"
            " wait about a second until a cascading replica replaces it."
        )
    if acks == 0:
        yield "acks = 0: a failover may lose acknowledged writes. They are counted and saved."


def _port_warnings(config: Config) -> Iterator[str]:
    """Warn of missing authentication and encryption, unless TLS is required."""
    if config.tls.mode == "require":
        return
    users_key = config.engine.users_key
    open_at = [name for name in config.data_nodes if not is_loopback(config.nodes[name].host)]
    if users_key and open_at and config.users_path is None:
        where = ", ".join(open_at)
        yield (f"no {users_key}: any client that can reach {where} can read and write all data.")
    if config.api.enabled and not config.api.token_file:
        asked_at = sorted(name for name in config.members if not _is_api_on_loopback(config, name))
        if asked_at:
            yield (f"no api.token_file: the HTTP API of {', '.join(asked_at)} is read-only.")
    if any(not is_loopback(node.host) for node in config.nodes.values()):
        yield "insecure = true: traffic between hosts is not encrypted. Use a private network."


def _is_api_on_loopback(config: Config, name: str) -> bool:
    return is_loopback(config.api_address(name).host)
