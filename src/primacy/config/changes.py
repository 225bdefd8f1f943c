"""Compares two configurations and decides which differences a running cluster can apply.

Anything not listed here is refused. In particular, a file distributed through the store cannot
change a program that a node runs, unless it is *approved*: `primacy deploy` has also put it on the
host, as that host's administrator.

`changes` lists the differences by dotted key, such as `durability.acks`. `refusals` picks those
that cannot be applied. For the others, `needs_server_restart`, `is_reload` and
`live.needs_no_restart` say how much has to restart.
"""

import hashlib
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import get_args

from primacy.config.engines import ENGINE_KEYS
from primacy.config.problems import Problem
from primacy.config.secret import token_problems
from primacy.config.sections import Config
from primacy.coordination.url import is_same_store
from primacy.engines.mariadb.option_names import is_one_of
from primacy.engines.postgresql.parameters import PRELOAD, PRELOADABLE
from primacy.model import NodeId
from primacy.net.network import Mode

LEASE_FACTOR_MAX = 3.0
"""The largest factor by which the lease may change at once.

During the rolling restart, old and new agents elect the store's leader together, so the longest
heartbeat interval must fit into the shortest election timeout.
"""

DELAY_IN_TWO_STEPS = (
    'the node may hold the only replica of a recent write. First apply purpose = "analytics",'
    " which takes it out of the sync set"
)
ON_EACH_HOST = (
    "makes a node load code, run code or write files, so it cannot be set through the store alone."
    " Edit primacy.toml itself and run `primacy deploy`, or edit it on every host and run"
    " `primacy restart --rolling --agents --databases`"
)
ABSENT = "(absent)"
SETTINGS = ("mariadb.settings.", "mysql.settings.")
PRELOAD_KEY = f"postgresql.settings.{PRELOAD}"
_OF_LIBRARIES = f"only {', '.join(sorted(PRELOADABLE))} can be applied. Any other library "
_POOL_KEY = "innodb_buffer_pool_mb"
_SERVER_PATHS = ("postgresql.bin_dir", "mariadb.server", "mysql.server")
VERSION_KEY = "cluster.server_version"

TAKEN_OVER = re.compile(
    r"""cluster\.(profile|lease_ttl_s|failovers_before_back_off|preferred_site|return_to_preferred)
    | durability\.\w+ | cluster\.(dr_site|on_left_behind|minor_updates|cache_size)
    | tls\.(mode|extra_hosts) | cluster\.(insecure|unix_users) | api\.token_file
    | router\.\w+
    | etcd\.enabled
    | conflicts\.max_clock_skew_s
    | backup\.\w+ | verify\.\w+
    | nodes\.[\w-]+\.(site|priority|never_promote|upstream|purpose|delay_s)"""
    + "".join(rf"|{each.section}\.({each.changeable_keys})" for each in ENGINE_KEYS.values()),
    re.VERBOSE,
)
"""Keys that a rolling restart can apply."""

NEEDS_SERVER = re.compile(
    "|".join(rf"{each.section}\.({each.restart_keys})" for each in ENGINE_KEYS.values())
)
"""Keys that the database server reads only when it starts."""

LOADS_CODE = frozenset(
    "basedir chroot init_connect init_file init_slave plugin_dir secure_file_priv".split()  # noqa: SIM905 - easier to read than a list.
)
_LOADS_CODE_TOO = re.compile(r"plugin|load_|wsrep|init_replica", re.I)
"""Server variables that load or run code. They must be edited on each host."""

_DECIDE_GENERATED = (
    *("block_encryption_mode", "default_week_format", "div_precision_increment"),
    *("default_time_zone", "lc_time_names"),
)
"""MySQL's replicas compute generated columns with their own values of these variables."""
ALL_AT_ONCE = (
    "the nodes could store different values in generated columns during a rolling restart. Stop"
    " the cluster and edit the file on every host"
)


@dataclass(frozen=True, slots=True)
class Changed:
    key: str
    before: str
    after: str
    node: str = ""
    """The node whose own setting this is. `key` is then that of the shared setting."""

    def __str__(self) -> str:
        before, after = (
            ABSENT if each == repr(None) else each for each in (self.before, self.after)
        )
        key = f"nodes.{self.node}.{self.key.partition('.')[2]}" if self.node else self.key
        return f"{key}: {before} -> {after}"


def digest(text: str) -> str:
    """Return a short hash that identifies a file's content."""
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def changes(before: Config, after: Config) -> list[Changed]:
    """Return the differences, sorted by key. Spelling out a default value is not a change."""
    old = dict(_flat(_tree(before)))
    new = dict(_flat(_tree(after)))
    found = []
    for key in sorted({*old, *new}):
        if old.get(key) != new.get(key):
            own = re.fullmatch(r"nodes\.([^.]+)\.(settings\..*)", key)
            shared, node = (f"{after.cluster.engine}.{own[2]}", own[1]) if own else (key, "")
            found.append(Changed(shared, old.get(key, ABSENT), new.get(key, ABSENT), node))
    return found


def is_moved(before: Config, after: Config, node: str) -> bool:
    """Whether a node that both files name has to listen somewhere else."""
    old, new = ((c.node(node).host, c.node(node).listen, c.ports(node)) for c in (before, after))
    return old != new


def _is_node_change(key: str, before: Config, after: Config) -> bool:
    """Whether this key belongs to a change of nodes, which only `primacy node` may make.

    That covers all keys of added and removed nodes, and most keys of the others.
    """
    if not key.startswith("nodes."):
        return key == "cluster.nodes_version"
    _, name, field = key.split(".", 2)
    is_kept = name in before.nodes and name in after.nodes
    return not is_kept or field not in ("state_dir", "database")


def _needs_approval(key: str) -> bool:
    is_code = key.startswith(("hooks.", "notify.")) or ".settings." in key
    return is_code or key in (*_SERVER_PATHS, VERSION_KEY)


def _why_refused(key: str, before: Config, after: Config) -> str:
    if _is_node_change(key, before, after):
        return (
            "cannot be changed this way on a running cluster. Start from the current file and use"
            " `primacy node`"
        )
    if key == VERSION_KEY:
        return "follows the data. Run `primacy upgrade`, and then edit it for `primacy deploy`"
    if _needs_approval(key):
        return (_OF_LIBRARIES if key == PRELOAD_KEY else "") + ON_EACH_HOST
    if key == "postgresql.initdb_options":
        return (
            "is used only when a cluster is created. For another locale or encoding, run CREATE"
            " DATABASE with TEMPLATE template0 and load the data into that database"
        )
    return "cannot be changed on a running cluster. Stop it and edit the file on every host"


def refusals(
    before: Config, after: Config, *, allow_nodes: bool = False, is_approved: bool = False
) -> list[Problem]:
    """The changes that a running cluster cannot apply. `allow_nodes` is for `primacy node`."""
    problems = [
        Problem(each.key, each.after, _why_refused(each.key, before, after))
        for each in changes(before, after)
        if not (allow_nodes and _is_node_change(each.key, before, after))
        and not TAKEN_OVER.fullmatch(each.key)
        and not (is_approved and _needs_approval(each.key))
        # The preloaded libraries may change if only those in `PRELOADABLE` are affected.
        and not (each.key == PRELOAD_KEY and _other_libraries(before) == _other_libraries(after))
        and not (each.key == "store.url" and is_same_store(before.store.url, after.store.url))
    ]
    problems += [
        Problem(each.key, each.after, ON_EACH_HOST)
        for each in changes(before, after)
        if not is_approved
        and each.key.startswith(SETTINGS)
        and _loads_code(each.key.split(".", 2)[2])
    ]
    problems += [
        Problem(each.key, each.after, ALL_AT_ONCE)
        for each in changes(before, after)
        if each.key.startswith("mysql.settings.")
        and is_one_of(each.key.split(".", 2)[2], _DECIDE_GENERATED)
    ]
    problems += _security_refusals(before, after)
    problems += [
        Problem(f"nodes.{name}.delay_s", str(delay_s), DELAY_IN_TWO_STEPS)
        for name, delay_s in after.delays_s.items()
        if name in before.active_nodes and not allow_nodes
    ]
    if before.acks and not after.acks and "acks" not in after.durability.model_fields_set:
        rule = "no replica would be left to acknowledge writes. To accept that, write acks = 0"
        problems.append(Problem("durability.acks", ABSENT, rule))
    old_s = before.lease_ttl_s
    new_s = after.lease_ttl_s
    if max(old_s, new_s) > LEASE_FACTOR_MAX * min(old_s, new_s):
        rule = f"from {old_s} s: the lease can change at most threefold at once. Use two steps"
        problems.append(Problem("cluster.lease_ttl_s", f"{new_s}", rule))
    return problems


def _security_refusals(before: Config, after: Config) -> Iterator[Problem]:
    """Refuse changes of TLS and of the API token that a rolling restart could not survive."""
    modes = get_args(Mode)
    old = before.tls.mode
    new = after.tls.mode
    if abs(modes.index(old) - modes.index(new)) > 1:
        yield Problem("tls.mode", repr(new), f"change it one step at a time: {', '.join(modes)}")
    # TLS is being turned on.
    elif old == "off" != new and not any(
        Path(tls.ca_file).exists() and Path(tls.cert_file).exists()
        for tls in map(after.node_tls, after.members)
    ):
        rule = "this host has no certificate. Run `primacy certs init` and copy the bundles"
        yield Problem("tls.mode", repr(new), rule)
    if (token := after.api.token_file) != before.api.token_file:
        if before.api.token_file or token != "primacy.token":
            yield Problem("api.token_file", repr(token), 'only "primacy.token" can be added online')
        else:
            yield from token_problems(after.directory / token, "api.token_file")


def _other_libraries(config: Config) -> list[str]:
    """Return the preloaded libraries that may not be changed through the store.

    A name that is quoted or has a path is among them.
    """
    listed = str(config.postgresql.settings.get(PRELOAD, "")).split(",")
    return [name for name in map(str.strip, listed) if name and name not in PRELOADABLE]


def _loads_code(variable: str) -> bool:
    name = variable.replace("-", "_")
    return is_one_of(name, LOADS_CODE) or _LOADS_CODE_TOO.search(name) is not None


def is_reload(changed: list[Changed]) -> bool:
    """Whether running servers can load all of these changes, so that the primary need not move."""
    sections = tuple(f"{each.section}." for each in ENGINE_KEYS.values() if each.reloads)
    keys = [each.key for each in changed]
    is_reloadable = bool(keys) and all(
        key.startswith(sections) or key == "router.direct_clients" for key in keys
    )
    return is_reloadable and not needs_server_restart(changed)


def restarted_servers(changed: list[Changed], config: Config) -> frozenset[NodeId]:
    """Return the nodes whose servers take these changes only when they start."""
    nodes = {each.node for each in changed if needs_server_restart([each])}
    return frozenset(node for node in config.data_nodes if nodes & {"", node})


def needs_server_restart(changed: list[Changed]) -> bool:
    return any(
        each.key in ("tls.mode", "cluster.cache_size", *_SERVER_PATHS)
        or each.key.endswith(".delay_s")
        or NEEDS_SERVER.fullmatch(each.key)
        for each in changed
    )


def _tree(config: Config) -> Mapping[str, object]:
    tree = config.model_dump(mode="json")
    engine = config.cluster.engine
    is_automatic = config.cluster.cache_size == "automatic" and _POOL_KEY in tree.get(engine, ())
    if is_automatic and _POOL_KEY not in getattr(config, engine).model_fields_set:
        del tree[engine][_POOL_KEY]  # Its default is not in effect, so stating that is a change.
    return tree


def _flat(tree: Mapping[str, object], prefix: str = "") -> Iterator[tuple[str, str]]:
    for key, value in tree.items():
        if isinstance(value, Mapping):
            yield from _flat(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", repr(value)
