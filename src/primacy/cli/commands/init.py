"""`primacy init`: write the configuration, secrets and certificates of a new cluster.

The options are validated before anything is written. An existing configuration file, secret or CA
is never overwritten.
"""

import os
import secrets
import textwrap
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Annotated, Literal

import tomlkit
import typer

from primacy.backup.location import parse_location
from primacy.cli.commands.users import FILE_NAME, FILE_NAME_RULE, user_line
from primacy.cli.format import complain, say, say_json
from primacy.cli.next_steps import MYSQL_CLIENTS, next_steps
from primacy.cli.options import (
    BackupOption,
    ExternalStoreOption,
    JsonOption,
    SourceOption,
)
from primacy.cli.progress import progress_printer
from primacy.config import (
    DEFAULT_ENGINE,
    ENGINE_KEYS,
    ENGINES,
    Config,
    ConfigRejected,
    Node,
    Problem,
    is_loopback,
    parse,
    path_of,
    port_keys,
    warnings,
)
from primacy.config.presets import PRESETS, PresetName
from primacy.config.sections import PORTS_PER_NODE
from primacy.daemon.backup.restored import restored_settings
from primacy.daemon.seeding import stage
from primacy.security import bundles
from primacy.security.bundles import TOKEN_FILE, create_secret

USERS_FILE = "primacy.users"

DR_RPO_S = 10
"""Replaces a preset's RPO of zero if the only other site follows asynchronously."""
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
    profile: str = "default"
    acks: int | str = 1
    on_timeout: Literal["block", "degrade"] = "block"
    state_dir: str = ""
    is_insecure: bool = False
    has_tls: bool = False
    has_seed: bool = False
    restored: Mapping[str, object] | None = None
    """The keys of `[cluster]` that restored data requires."""
    backup: str | None = None
    base_port: int | None = None
    listen: str = ""
    has_token: bool = False
    """Whether changes over HTTP require the token in `TOKEN_FILE`."""
    has_users: bool = False
    """Whether clients must log in as a user from `USERS_FILE` (SQLite only)."""
    preset: PresetName | None = None
    """Replaces `acks` and `on_timeout`."""
    sites: tuple[tuple[str, str], ...] = ()
    """(name, site) of the nodes that have one."""
    dr_site: str = ""
    unmet: tuple[Problem, ...] = ()
    """The preset's objectives that these nodes cannot meet, and that are therefore left out."""
    store: str | None = None


def rendered(wish: InitOptions) -> str:
    """Return the configuration file. Nodes that share a host get different ports."""
    tables: dict[str, dict[str, object]] = {
        "cluster": {
            "name": wish.name,
            "engine": wish.engine,
            "profile": wish.profile,
            "state_dir": wish.state_dir or None,
            "dr_site": wish.dr_site or None,
            "seed": wish.has_seed or None,
            "insecure": wish.is_insecure or None,
            **(wish.restored or {}),
        },
        "store": {"url": wish.store},
        "tls": {"mode": "require" if wish.has_tls else None},
        "api": {"token_file": TOKEN_FILE if wish.has_token else None},
        "sqlite": {
            "user": "auto" if wish.engine == "sqlite" else None,
            "users_file": USERS_FILE if wish.has_users else None,
        },
        "backup": {"url": None if wish.backup is None else parse_location(wish.backup).url},
        "durability": _durability(wish),
        "nodes": dict(_node_tables(wish)),
    }
    given = {
        name: {key: value for key, value in table.items() if value is not None}
        for name, table in tables.items()
    }
    heading = "# The same on every host of the cluster. See docs/reference/configuration.md.\n"
    heading += "".join(f"# {line}\n" for line in _explanation(wish.preset))
    return heading + tomlkit.dumps({name: table for name, table in given.items() if table})


def _durability(wish: InitOptions) -> dict[str, object]:
    if wish.preset is None:
        return {"acks": wish.acks, "on_timeout": wish.on_timeout}
    preset, engine = PRESETS[wish.preset], ENGINES.get(wish.engine)
    settings = dict(preset.settings)
    if settings["acks"] == "quorum" and engine is not None and engine.acks_max is not None:
        settings["acks"] = engine.acks_max
    sites = [dict(wish.sites).get(name) for name, _ in wish.nodes]
    if preset.mode == "synchronous" and len(set(sites) - {None, wish.dr_site}) > 1:
        settings["ack_from"] = "other-site"
    elif preset.mode == "synchronous" and wish.dr_site:
        settings["rpo_s"] = DR_RPO_S
    for problem in wish.unmet:
        del settings[problem.key.removeprefix("durability.")]
    return settings


def _explanation(name: PresetName | None) -> list[str]:
    if name is None:
        return []
    preset = PRESETS[name]
    return textwrap.wrap(f"Preset {name}: {preset.mode} replication. {preset.trade}", 96)


def _non_voters(wish: InitOptions) -> set[str]:
    """The disaster-recovery nodes, unless the store needs their votes or a witness uses them."""
    standby = {name for name, site in wish.sites if site == wish.dr_site}
    keep_votes = wish.store or wish.witnesses or len(wish.nodes) - len(standby) < 3
    return set() if keep_votes else standby


def _node_tables(wish: InitOptions) -> Iterator[tuple[str, dict[str, object]]]:
    hosts: list[str] = []
    non_voters = _non_voters(wish)
    for name, host in (*wish.nodes, *wish.witnesses):
        table: dict[str, object] = {"host": host}
        has_database, place = (name, host) not in wish.witnesses, hosts.count(host)
        hosts.append(host)
        if site := dict(wish.sites).get(name):
            table["site"] = site
        if name in non_voters:
            table["voter"] = False
        if wish.listen:
            table["listen"] = wish.listen
        if not has_database:
            table["database"] = False
        if wish.base_port is not None:
            table["base_port"] = wish.base_port + PORTS_PER_NODE * place
        elif place:
            ports = base_ports(wish.engine, has_database=has_database)
            table |= {key: port + PORT_STEP * place for key, port in ports.items()}
        yield name, table


def base_ports(engine: str, *, has_database: bool = True) -> dict[str, int]:
    """Return the default ports of the first node on a host, by configuration key."""
    keys = port_keys(engine, has_database=has_database)
    return {key: int(Node.model_fields[key].default) for key in keys}


def _tree(text: str) -> dict[str, object]:
    try:
        return tomllib.loads(text.encode().decode())
    except ValueError as error:  # An argument was not valid UTF-8.
        raise ConfigRejected(
            "the command line", (Problem("file", "", f"not valid text: {error}"),)
        ) from error


def checked(text: str, directory: Path) -> Config:
    """Parse the configuration. Raises `ConfigRejected` with every mistake."""
    config, problems = parse(_tree(text), directory)
    if problems or config is None:
        raise ConfigRejected("the command line", tuple(problems))
    return config


def init(  # noqa: PLR0913 - one parameter per option is typer's way.
    *,
    name: Annotated[str, typer.Option(help="The cluster's name.")],
    node: Annotated[list[str], typer.Option(help="NAME=HOST of a data node. Repeat for each.")],
    witness: Annotated[
        list[str] | None, typer.Option(help="NAME=HOST of a voter without data.")
    ] = None,
    engine: Annotated[
        str, typer.Option(help=f"Database engine: {', '.join(ENGINES)}.")
    ] = DEFAULT_ENGINE,
    profile: Annotated[str, typer.Option(help="Timing profile: default, fast or wan.")] = "default",
    preset: Annotated[
        PresetName | None,
        typer.Option(case_sensitive=False, help="Choose durability and objectives for a workload."),
    ] = None,
    site: Annotated[
        list[str] | None, typer.Option(help="NAME=SITE of a node. Repeat for each.")
    ] = None,
    dr_site: Annotated[str, typer.Option(help="The site to keep for disaster recovery.")] = "",
    acks: Annotated[
        str | None,
        typer.Option(
            help="Replicas that must hold a write: a number, quorum or all.",
            show_default="1; 0 for a single node",
        ),
    ] = None,
    degrade: Annotated[
        bool, typer.Option("--degrade", help="Accept writes without replicas after a timeout.")
    ] = False,
    state_dir: Annotated[str, typer.Option(help="Parent of the nodes' data directories.")] = "",
    insecure: Annotated[
        bool, typer.Option("--insecure", help="Use non-loopback addresses without TLS.")
    ] = False,
    tls: Annotated[
        bool, typer.Option("--tls", help="Use TLS even if all nodes are on loopback.")
    ] = False,
    base_port: Annotated[
        int | None, typer.Option(help=f"First port on each host; a node takes {PORTS_PER_NODE}.")
    ] = None,
    listen: Annotated[
        str, typer.Option(help="Address to bind instead of each HOST, such as 0.0.0.0 or ::.")
    ] = "",
    token: Annotated[
        bool, typer.Option("--token", help="Create an HTTP API token. Implied by TLS.")
    ] = False,
    user: Annotated[
        str,
        typer.Option(help="Create a SQL user and write its password to NAME.password."),
    ] = "",
    source: SourceOption = None,
    backup: BackupOption = None,
    store: ExternalStoreOption = None,
    config: Annotated[
        Path | None,
        typer.Option(
            "--config",
            "-c",
            help="File to write. Defaults to $PRIMACY_CONFIG, then ./primacy.toml.",
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Create the configuration file, secrets and certificates of a new cluster."""
    problems: list[Problem] = []
    restored = restored_settings(source)
    restored_engine = restored.pop("engine", engine)
    engine = restored_engine if engine == DEFAULT_ENGINE else engine
    wish = InitOptions(
        name=name,
        engine=engine,
        nodes=_pairs("--node", node, problems),
        witnesses=_pairs("--witness", witness or [], problems),
        sites=_pairs("--site", site or [], problems, form="NAME=SITE, such as a=east"),
        dr_site=dr_site,
        profile=profile,
        preset=preset,
        acks=_acks_wished(acks, len(node)),
        on_timeout="degrade" if degrade else "block",
        state_dir=state_dir,
        is_insecure=insecure,
        has_tls=tls,
        has_token=token,
        base_port=base_port,
        listen=listen,
        has_seed=source is not None,
        restored=restored,
        backup=backup,
        store=store,
        has_users=bool(user) and engine == "sqlite",
    )
    path = path_of(config, or_local=False).absolute()
    if preset and (acks is not None or degrade):
        problems.append(Problem("--preset", preset, "cannot be combined with --acks or --degrade"))
    problems += [*_option_problems(wish, path), *_user_problems(user, engine, path.parent)]
    if problems:
        raise ConfigRejected("the command line", tuple(problems))
    _create(_completed(wish, path.parent), path, source, user, as_json=as_json)


def _option_problems(wish: InitOptions, path: Path) -> Iterator[Problem]:
    nodes, witnesses = dict(wish.nodes).keys(), dict(wish.witnesses).keys()
    if path.exists():
        yield Problem("--config", repr(str(path)), "exists and is never overwritten")
    if wish.has_tls and wish.is_insecure:
        yield Problem("--tls", "", "cannot be combined with --insecure")
    for both in sorted(nodes & witnesses):
        yield Problem("--witness", repr(both), "is also named by --node")
    for unknown in sorted(dict(wish.sites).keys() - nodes - witnesses):
        yield Problem("--site", repr(unknown), "is not the name of a node")
    if wish.preset and len(nodes) < 2:
        yield Problem("--preset", wish.preset, "needs a replica: add a --node, or better two")


def _completed(wish: InitOptions, directory: Path) -> InitOptions:
    """Fill in what depends on the nodes: the state directory, the objectives and TLS."""
    if {host for _, host in (*wish.nodes, *wish.witnesses)} <= {"127.0.0.1", "::1", "localhost"}:
        wish = replace(wish, state_dir=wish.state_dir or "state")
    draft, problems = parse(_tree(rendered(wish)), directory)  # This normalises the hosts.
    if draft is None:
        return wish  # The caller's validation reports the problems.
    hosts = [wish.listen or "::1", *(node.host for node in draft.nodes.values())]
    has_tls = wish.has_tls or not (wish.is_insecure or all(map(is_loopback, hosts)))
    unmet = tuple(each for each in problems if each.key == "durability.rto_s")
    return replace(wish, has_tls=has_tls, has_token=wish.has_token or has_tls, unmet=unmet)


def _create(
    wish: InitOptions, path: Path, source: Path | None, user: str, *, as_json: bool
) -> None:
    text = rendered(wish)
    made = checked(text, path.parent)
    for warning in stage(made, source, progress_printer()) if source else ():
        complain(f"note: {warning}")
    is_new_secret = _write_files(made, path, text, user)
    _tell(made, path, wish, is_new_secret=is_new_secret, user=user, as_json=as_json)


def _write_files(config: Config, path: Path, text: str, user: str) -> bool:
    """Write everything, the configuration file last. Return whether the secret is new."""
    if has_tls := config.tls.mode != "off":
        bundles.create_certificates(config)
    is_new_secret = create_secret(config.secret_path)
    if config.api.token_file:
        create_secret(path.parent / TOKEN_FILE)
    if user:
        _write_user(config, user)
    for node in config.members if has_tls else ():
        bundles.write_bundle(config, text, node, name=path.name)
    _write_new(path, text, mode=0o644)
    return is_new_secret


def _tell(
    made: Config,
    path: Path,
    wish: InitOptions,
    *,
    is_new_secret: bool,
    user: str,
    as_json: bool,
) -> None:
    preset, steps = wish.preset, next_steps(made, path, user=user)
    said = [*warnings(made), *(f"left out of the preset: {each}." for each in wish.unmet)]
    bundled = made.members if made.tls.mode != "off" else ()
    settings = made.durability.model_dump(exclude_unset=True)
    if as_json:
        chosen = preset and {"name": preset, **asdict(PRESETS[preset]), "settings": settings}
        say_json(
            {
                "config": str(path),
                "secret": str(made.secret_path),
                "is_new_secret": is_new_secret,
                "bundles": {name: str(path.parent / bundles.BUNDLES / name) for name in bundled},
                **({"preset": chosen} if preset else {}),
                "warnings": said,
                "next": steps,
            }
        )
        return
    if preset:
        say("\n".join([*_explanation(preset), textwrap.indent(tomlkit.dumps(settings), "  ")]))
    kept = "" if is_new_secret else "kept the existing "
    say(f"Wrote {path} and {kept}{made.secret_path.name}. Next steps:")
    for each in said:
        complain(f"note: {each}")
    for number, step in enumerate(steps, 1):
        say(f"{number}. {step}")


def _pairs(
    option: str,
    given: Sequence[str],
    problems: list[Problem],
    *,
    form: str = "NAME=HOST, such as a=10.0.0.1",
) -> tuple[tuple[str, str], ...]:
    pairs: dict[str, str] = {}
    for each in given:
        name, equals, host = each.partition("=")
        if not (name and equals and host):
            problems.append(Problem(option, repr(each), f"must be {form}"))
        elif name in pairs:
            problems.append(Problem(option, repr(each), f"{name} is named twice"))
        pairs[name] = host
    return tuple(pairs.items())


def _user_problems(user: str, engine: str, directory: Path) -> Iterator[Problem]:
    if not user:
        return
    if engine in ENGINE_KEYS and engine not in ("sqlite", *MYSQL_CLIENTS):
        yield Problem("--user", repr(user), f"create users in SQL; see docs/engines/{engine}.md")
    if not FILE_NAME.fullmatch(user):
        yield Problem("--user", repr(user), FILE_NAME_RULE)
    definition = f"{user}.sql" if engine in MYSQL_CLIENTS else USERS_FILE
    for path in (directory / definition, directory / f"{user}.password"):
        if path.exists():
            yield Problem("--user", repr(user), f"{path} exists and is never overwritten")


def _write_user(config: Config, name: str) -> None:
    directory, password = config.directory, secrets.token_urlsafe(24)
    _write_new(directory / f"{name}.password", f"{password}\n", mode=0o600)
    if config.users_path is not None:
        _write_new(config.users_path, f"{user_line(name, password)}\n", mode=0o600)
        return
    pattern = name.replace("_", r"\_")  # In GRANT, an underscore is a wildcard.
    script = (
        f"CREATE DATABASE IF NOT EXISTS `{name}`;\n"
        f"CREATE USER '{name}'@'%' IDENTIFIED BY '{password}';\n"
        f"GRANT ALL ON `{pattern}`.* TO '{name}'@'%';\n"
    )
    _write_new(directory / f"{name}.sql", script, mode=0o600)


def _write_new(path: Path, text: str, *, mode: int) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    opened = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(opened, "w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())


def _acks_wished(given: str | None, data_node_count: int) -> int | str:
    if given is None:
        return min(1, data_node_count - 1)
    return int(given) if given.isdecimal() else given
