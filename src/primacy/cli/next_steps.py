"""The instructions that `primacy init` prints for starting the new cluster.

A *bundle* is a directory with the configuration and one host's certificates.
"""

import shlex
from pathlib import Path

from primacy.cluster.policy import Policy
from primacy.config import Config, is_loopback, path_of
from primacy.config.loader import CONFIG_NAME, HOST_DIRECTORY
from primacy.model import Address
from primacy.security import bundles


def first_step(config: Config, path: Path) -> str:
    """Say how to start the cluster. The command that does so says what follows."""
    is_default = path == path_of(None, or_local=False).absolute()
    option = "" if is_default else f" --config {shlex.quote(str(path))}"
    if all(is_loopback(node.host) for node in config.nodes.values()):
        starts = "".join(f"\n  primacy run{option} --node {name}" for name in config.members)
        return f"Next, start each node in a terminal of its own:{starts}"
    deploy = f"Next, run `primacy deploy{option}`, which starts the nodes over SSH."
    if config.tls.mode != "off" and any(node.listen for node in config.nodes.values()):
        deploy += f" For containers, give each node its directory in {bundles.BUNDLES}/."
        if config.seed_path is not None:
            bundle = Path(bundles.BUNDLES, Policy(data_nodes=config.candidates).first_primary)
            deploy += f" {bundle}/ also needs {config.seed_path.name}*, the initial data."
    return deploy


def next_steps(config: Config, path: Path, *, user: str = "") -> list[str]:
    """Return all steps, for `--json`. `user` is the SQL user that `init` created, if any."""
    hosts = sorted({node.host for node in config.nodes.values()})
    steps: list[str] = []
    if config.tls.mode != "off":
        steps.append(
            f"Keep {bundles.CA_KEY_FILE} safe: adding nodes and rotating certificates need it."
        )
    starts = [start_step(config, name, path.name) for name in config.members]
    if all(map(is_loopback, hosts)):
        steps += starts
    else:
        by_hand = [*_copy_steps(config, path, hosts), *starts]
        # Steps count from 1, and those by hand follow the one that names `primacy deploy`.
        numbers = f"{len(steps) + 2} to {len(steps) + 1 + len(by_hand)}"
        deploy = f"Run `primacy deploy`, which works over SSH, or follow steps {numbers} by hand."
        steps += [deploy, *by_hand]
    first = config.nodes[config.members[0]]
    steps.append("Anywhere with these files: `primacy status`.")
    steps.append(f"Clients connect to any node, such as {first.rw} to write or {first.ro} to read.")
    if config.api.enabled:
        token = f", with the token in {config.api.token_file}" if config.api.token_file else ""
        api = api_url(config)
        steps.append(f"The dashboard is at {api}/dashboard/ and the HTTP API at {api}{token}.")
    if config.tls.mode != "off":
        steps.append(f"Give clients {config.tls.ca_file}, with which they verify the nodes.")
    return steps + _login_steps(config, path, user)


def _copy_steps(config: Config, path: Path, hosts: list[str]) -> list[str]:
    files = [path.name, config.secret_path.name]
    if config.api.token_file:
        files.append(config.api.token_file)
    if config.users_path is not None:
        files.append(config.users_path.name)
    if config.first_user_path.exists():
        files.append(config.first_user_path.name)
    steps = ["Install primacy in /opt/primacy on each host; see docs/manual/installing.md."]
    if config.tls.mode != "off":
        steps += [
            copy_step(Path(bundles.BUNDLES, name), node.host) for name, node in config.nodes.items()
        ]
    else:
        steps.append(
            f"Copy {', '.join(files[:-1])} and {files[-1]} (mode 0600) into {HOST_DIRECTORY} on"
            f" each of {', '.join(hosts)}."
        )
    if config.seed_path is not None:
        host = config.node(Policy(data_nodes=config.candidates).first_primary).host
        # The data of a restored cluster has further files beside it, which the pattern includes.
        seed = config.seed_path.name + ("*" if config.cluster.epoch_floor else "")
        steps.append(f"Copy {seed} into the directory of {path.name} on {host}.")
    return steps


def api_url(config: Config) -> str:
    first = config.nodes[config.members[0]]
    scheme = "https" if config.tls.mode == "require" else "http"
    return f"{scheme}://{Address(first.host, first.api_port)}"


def copy_step(bundle: Path, host: str) -> str:
    target = f"root@{f'[{host}]' if ':' in host else host}:{HOST_DIRECTORY}"
    command = shlex.join(["scp", "-rp", str(bundle), target])
    return f"Copy the bundle, to a directory that must not exist yet: `{command}`."


def start_step(config: Config, node: str, file_name: str = CONFIG_NAME) -> str:
    """How to start a node: under systemd on a server, and in the foreground on loopback."""
    host = config.node(node).host
    if is_loopback(host):
        return f"On {host}: `primacy run --node {node}`."
    path = shlex.quote(str(HOST_DIRECTORY / file_name))
    return (
        f"As root on {host}: `primacy service install --config {path} --node {node}`,"
        f" then `systemctl start primacy-{config.cluster.name}-{node}`."
    )


def _login_steps(config: Config, path: Path, user: str) -> list[str]:
    """Say how to log in to the database, as the administrator and as `user` if there is one."""
    engine = config.engine
    if engine.has_users_file:
        login = f" --user {user} --password-file {user}.password" if user else ""
        return [
            f"Open a SQL shell: `primacy sql --config {path.name}{login}`.",
            "Add SQL users with `primacy user add NAME`.",
        ]
    run_directory = config.state_dir(config.members[0]).with_name("PRIMARY") / "run"
    ports = {config.node(name).database_port for name in config.data_nodes}
    client = engine.admin_command.format(
        socket=shlex.quote(str(run_directory / engine.admin_socket)),
        port=ports.pop() if len(ports) == 1 else "DATABASE_PORT",
    )
    where = "On the primary's host, as root or primacy's user, with its node name for PRIMARY:"
    if user:
        return [
            f"The first start creates the user and database {user}.",
            f"{where} `{client}` logs in as the administrator.",
            f"Open a SQL shell: `primacy sql --user {user} --password-file {user}.password`.",
        ]
    return [f"{where} log in with `{client}` and run CREATE USER and GRANT."]
