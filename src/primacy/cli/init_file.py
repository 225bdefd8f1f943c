"""Turns the options of `primacy init` into the text of a configuration file.

`completed` fills in the options that follow from others, `rendered` writes the text, and `checked`
parses it as a node would. The file has only what the options and the hosts decide.

A *preset* is a named set of durability settings with its recovery objectives. A *site* is a node's
location, and `dr_site` the one that is kept for disaster recovery.
"""

import textwrap
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

import tomlkit

from primacy.backup.location import parse_location
from primacy.config import (
    ENGINE_KEYS,
    ENGINES,
    Config,
    ConfigRejected,
    Node,
    Problem,
    is_loopback,
    parse,
    port_keys,
)
from primacy.config.durability import WAIT_S
from primacy.config.presets import PRESETS, PresetName
from primacy.config.sections import PORTS_PER_NODE
from primacy.local.options import merged
from primacy.node.seeding import Isolate
from primacy.operations.backup.restored import restored_tables
from primacy.security.bundles import TOKEN_FILE

USERS_FILE = "primacy.users"

DR_RPO_S = 10
"""Replaces a preset's RPO of zero if the only other location follows asynchronously."""
PORT_STEP = 10
"""The distance between the default ports of two nodes on one host."""


@dataclass(frozen=True, slots=True, kw_only=True)
class InitOptions:
    """The options of `primacy init`."""

    name: str
    engine: str
    nodes: tuple[tuple[str, str], ...]
    """(name, host) of each data node."""
    witnesses: tuple[tuple[str, str], ...] = ()
    server_version: str = ""
    settings: Mapping[str, Any] = field(default_factory=dict)
    """The tables of `--set`, which override all other options."""
    profile: str = "default"
    acks: int | str | None = None
    on_timeout: Literal["degrade"] | None = None
    state_dir: str = ""
    is_insecure: bool = False
    has_tls: bool = False
    source: Path | None = None
    """The data from which the cluster starts, if it does not start empty."""
    accept_differences: bool = False
    isolate: Isolate = None
    restored: Mapping[str, object] | None = None
    """The keys of `[cluster]` that restored data requires."""
    backup: str | None = None
    base_port: int | None = None
    listen: str = ""
    has_token: bool = False
    """Whether changes over HTTP require the token in `TOKEN_FILE`."""
    user: str = ""
    """The first SQL user."""
    password: str = field(default="", repr=False)
    preset: PresetName | None = None
    """Replaces `acks` and `on_timeout`."""
    sites: tuple[tuple[str, str], ...] = ()
    """(name, location) of the nodes that have one."""
    dr_site: str = ""
    unmet: tuple[Problem, ...] = ()
    """The preset's objectives that these nodes cannot meet, and that are therefore left out."""
    store: str | None = None
    notify_command: tuple[str, ...] = ()
    files: Mapping[str, str] = field(default_factory=dict)
    """The names of the user's secret files, by keys such as `backup.key_file`."""


def rendered(options: InitOptions) -> str:
    """Return the configuration file. Nodes that share a host get different ports."""
    engine = ENGINE_KEYS.get(options.engine)
    has_server = engine is not None and not engine.is_builtin
    is_local = all(is_loopback(host) for _, host in options.nodes)
    # A value of None leaves its key out of the file, and a section without keys is left out too.
    tables: dict[str, dict[str, object]] = {
        "cluster": {
            "name": options.name,
            "engine": options.engine,
            "server_version": options.server_version or None,
            "profile": None if options.profile == "default" else options.profile,
            "state_dir": options.state_dir or None,
            "dr_site": options.dr_site or None,
            "seed": bool(options.source) or None,
            "insecure": options.is_insecure or None,
            "cache_size": "automatic" if has_server and not is_local else None,
            **(options.restored or {}),
        },
        "store": {"url": options.store},
        "tls": {"mode": "require" if options.has_tls else None},
        "api": {"token_file": TOKEN_FILE if options.has_token else None},
        "sqlite": {
            "users_file": USERS_FILE if options.user and options.engine == "sqlite" else None
        },
        "backup": {"url": None if options.backup is None else parse_location(options.backup).url},
        "notify": {"command": list(options.notify_command) or None},
        "durability": _durability(options),
        **restored_tables(options.source),
        "nodes": dict(_node_tables(options)),
    }
    for key, file_name in options.files.items():
        section, _, setting = key.partition(".")
        tables.setdefault(section, {})[setting] = file_name
    sections = {
        name: {key: value for key, value in table.items() if value is not None}
        for name, table in tables.items()
    }
    heading = "# The same on every host of the cluster. See docs/reference/configuration.md.\n"
    heading += "".join(f"# {line}\n" for line in preset_explanation(options.preset))
    document = merged(sections, options.settings)
    return heading + tomlkit.dumps({name: table for name, table in document.items() if table})


def _durability(options: InitOptions) -> dict[str, object]:
    """Return `[durability]`, with a preset adjusted to the engine and to the locations."""
    if options.preset is None:
        wait_s = WAIT_S if options.acks == 0 else None  # This confirms the choice.
        return {"acks": options.acks, "wait_s": wait_s, "on_timeout": options.on_timeout}
    preset = PRESETS[options.preset]
    engine = ENGINES.get(options.engine)
    settings = dict(preset.settings)
    if settings["acks"] == "quorum" and engine is not None and engine.acks_max is not None:
        settings["acks"] = engine.acks_max
    sites = [dict(options.sites).get(name) for name, _ in options.nodes]
    if preset.mode == "synchronous" and len(set(sites) - {None, options.dr_site}) > 1:
        settings["ack_from"] = "other-site"
    elif preset.mode == "synchronous" and options.dr_site:
        settings["rpo_s"] = DR_RPO_S
    for problem in options.unmet:
        del settings[problem.key.removeprefix("durability.")]
    return settings


def preset_explanation(name: PresetName | None) -> list[str]:
    if name is None:
        return []
    preset = PRESETS[name]
    return textwrap.wrap(f"Preset {name}: {preset.mode} replication. {preset.trade}", 96)


def _non_voters(options: InitOptions) -> set[str]:
    """The disaster-recovery nodes, which get no vote if three other data nodes remain.

    With an external store or a witness, all nodes keep their votes.
    """
    dr_nodes = {name for name, site in options.sites if site == options.dr_site}
    keep_votes = options.store or options.witnesses or len(options.nodes) - len(dr_nodes) < 3
    return set() if keep_votes else dr_nodes


def _node_tables(options: InitOptions) -> Iterator[tuple[str, dict[str, object]]]:
    hosts: list[str] = []
    non_voters = _non_voters(options)
    for name, host in (*options.nodes, *options.witnesses):
        table: dict[str, object] = {"host": host}
        has_database = (name, host) not in options.witnesses
        index_on_host = hosts.count(host)
        hosts.append(host)
        if site := dict(options.sites).get(name):
            table["site"] = site
        if name in non_voters:
            table["voter"] = False
        if options.listen:
            table["listen"] = options.listen
        if not has_database:
            table["database"] = False
        if options.base_port is not None:
            table["base_port"] = options.base_port + PORTS_PER_NODE * index_on_host
        elif index_on_host:
            ports = base_ports(options.engine, has_database=has_database)
            table |= {key: port + PORT_STEP * index_on_host for key, port in ports.items()}
        yield name, table


def base_ports(engine: str, *, has_database: bool = True) -> dict[str, int]:
    """Return the default ports of the first node on a host, by configuration key."""
    keys = port_keys(engine, has_database=has_database)
    return {key: int(Node.model_fields[key].default) for key in keys}


def _parse_toml(text: str) -> dict[str, object]:
    try:
        return tomllib.loads(text.encode().decode())
    except ValueError as error:  # An argument was not valid UTF-8.
        raise ConfigRejected(
            "the command line", (Problem("file", "", f"not valid text: {error}"),)
        ) from error


def checked(text: str, directory: Path) -> Config:
    """Parse the configuration. Raises `ConfigRejected` with every mistake."""
    config, problems = parse(_parse_toml(text), directory)
    if problems or config is None:
        raise ConfigRejected("the command line", tuple(problems))
    return config


def completed(options: InitOptions, directory: Path) -> InitOptions:
    """Fill in what depends on the nodes: the state directory, the objectives and TLS."""
    given_hosts = {host for _, host in (*options.nodes, *options.witnesses)}
    if given_hosts <= {"127.0.0.1", "::1", "localhost"}:
        options = replace(options, state_dir=options.state_dir or "state")
    draft, problems = parse(_parse_toml(rendered(options)), directory)  # This normalises the hosts.
    if draft is None:
        return options  # The caller's validation reports the problems.
    # TLS is needed unless all addresses are loopback ones. "::1" stands in for no `listen`.
    hosts = [options.listen or "::1", *(node.host for node in draft.nodes.values())]
    has_tls = options.has_tls or not (options.is_insecure or all(map(is_loopback, hosts)))
    unmet = tuple(each for each in problems if each.key == "durability.rto_s")
    return replace(options, has_tls=has_tls, has_token=options.has_token or has_tls, unmet=unmet)
