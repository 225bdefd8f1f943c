"""`primacy node`: list, add, remove, replace and move the nodes of a running cluster.

Each change becomes a `NodeChange`, which holds the affected `[nodes.NAME]` tables of the
configuration, and `operations/membership/` runs it as a job. A new node needs a *bundle*: a
directory with its configuration and keys. The operator copies it to the host, unless `--deploy`
does that over SSH.

A deployed cluster may be reachable only through SSH *tunnels*, which `reach` opens. While a change
is under way, the nodes use its `first_text`, a configuration in which the nodes that come or go are
passive.
"""

import dataclasses
import shutil
from pathlib import Path
from typing import Annotated

import typer

from primacy.cli.commands.jobs import print_result
from primacy.cli.current_nodes import current_config
from primacy.cli.deploy_options import (
    InstallPackagesOption,
    SshOption,
    SshUserOption,
    WheelhouseOption,
    destinations_of,
)
from primacy.cli.deployment import run_deployment
from primacy.cli.force_option import ForceOption
from primacy.cli.format import complain, console, echo, echo_json, table
from primacy.cli.next_steps import copy_step, start_step
from primacy.cli.options import ConfigOption, JsonOption, loaded, run_to_end
from primacy.cli.reach import reach
from primacy.config import Config, is_loopback, path_of, warnings
from primacy.config.sections import PORT_OFFSETS, PORTS_PER_NODE
from primacy.deploy import logins
from primacy.deploy.request import Options
from primacy.deploy.servers import running_version
from primacy.errors import Rejected
from primacy.local.setup import existing, is_local
from primacy.model import NodeId
from primacy.operations.membership.change import NodeChange, Table, checked
from primacy.operations.membership.nodes import assign_ports, describe_nodes
from primacy.operations.membership.request import change_nodes, text_during
from primacy.operations.membership.steps import WAIT_FOR
from primacy.security import bundles
from primacy.security.redaction import secret_lines

TIMEOUT_S = 3600.0
SHUT_OUT = (
    "the old host's disk holds the cluster's secrets and a certificate that stays valid. Erase it."
    " If you cannot, block the host in the firewall, run `primacy certs rotate --ca`, give clients"
    " the new CA file, and run `primacy certs retire`; see docs/manual/security.md."
)
SHUT_OUT_WITHOUT_TLS = (
    "the old host's disk holds the cluster's secrets. Erase it, and block the host in the firewall."
)

app = typer.Typer(help="Add, remove, replace and move nodes.", no_args_is_help=True)

AcksOption = Annotated[
    str | None, typer.Option(help="Also set durability.acks: a number, quorum or all.")
]
BasePortOption = Annotated[
    int | None,
    typer.Option(min=1, max=65535, help=f"First of the node's {PORTS_PER_NODE} ports."),
]
TimeoutOption = Annotated[
    float,
    typer.Option("--timeout", min=1, help="Seconds to wait before leaving the job to the cluster."),
]
DeployOption = Annotated[
    bool,
    typer.Option("--deploy", help="Also install and start it over SSH, like `primacy deploy`."),
]
NoWaitOption = Annotated[
    bool, typer.Option("--no-wait", help="Return at once. Follow the job with `primacy jobs`.")
]


@app.command("list")
def list_nodes(*, config: ConfigOption = None, is_json: JsonOption = False) -> None:
    """Show each node's address, its vote and the feature level that it supports."""
    listing = run_to_end(describe_nodes(_load_with_tunnels(config), path_of(config)))
    if is_json:
        echo_json(listing)
        return
    rows = [[str(value) for value in node.values()] for node in listing["nodes"]]
    console().print(table(("node", "host", "membership", "state", "feature level"), rows))
    echo(f"The cluster is at feature level {listing['feature_level']}.")


@app.command()
def add(  # noqa: PLR0913 - one parameter per option.
    nodes: Annotated[list[str], typer.Argument(metavar="NAME=HOST...", help="The new nodes.")],
    *,
    non_voter: Annotated[
        bool, typer.Option("--non-voter", help="Add read replicas that do not vote.")
    ] = False,
    witness: Annotated[
        bool,
        typer.Option(
            "--witness",
            help="Add voters without data. With only two data nodes, writes wait by default"
            " while either is down.",
        ),
    ] = False,
    site: Annotated[str, typer.Option(help="The nodes' location.")] = "",
    purpose: Annotated[str, typer.Option(help="Reserve them for backup or analytics.")] = "",
    delay_s: Annotated[
        int, typer.Option("--delay", help="Add replicas that stay this many seconds behind.")
    ] = 0,
    listen: Annotated[str, typer.Option(help="Address to bind, if it is not HOST.")] = "",
    base_port: BasePortOption = None,
    acks: AcksOption = None,
    deploy: DeployOption = False,
    install_packages: InstallPackagesOption = False,
    ssh_user: SshUserOption = "",
    ssh: SshOption = None,
    wheelhouse: WheelhouseOption = None,
    no_wait: NoWaitOption = False,
    timeout_s: TimeoutOption = TIMEOUT_S,
    config: ConfigOption = None,
    is_json: JsonOption = False,
) -> None:
    """Add nodes. Writes a bundle for each, then waits until it has started and caught up."""
    options = {"site": site, "listen": listen, "purpose": purpose, "delay_s": delay_s}
    shared_keys: Table = {key: value for key, value in options.items() if value}
    shared_keys |= {
        key: False for key, is_off in (("voter", non_voter), ("database", witness)) if is_off
    }
    tables = {
        name: own_keys | shared_keys for name, own_keys in _tables(nodes, needs_host=True).items()
    }
    assign_ports(loaded(config), tables, base_port)
    change = NodeChange(action="add", nodes=tables, acks=_acks(acks))
    deploy_options = Options(
        destinations=destinations_of(ssh),
        user=ssh_user,
        wheelhouse=wheelhouse,
        install_packages=install_packages,
    )
    _deploy(config, change, deploy_options, is_wanted=deploy, is_json=is_json)
    _run(config, change, None if no_wait else timeout_s, is_json=is_json, is_deployed=deploy)


@app.command()
def remove(  # noqa: PLR0913 - one parameter per option.
    nodes: Annotated[list[str], typer.Argument(metavar="NAME...", help="The nodes to remove.")],
    *,
    acks: AcksOption = None,
    force: ForceOption = False,
    no_wait: NoWaitOption = False,
    timeout_s: TimeoutOption = TIMEOUT_S,
    config: ConfigOption = None,
    is_json: JsonOption = False,
) -> None:
    """Remove nodes, running or not. A primary is switched over first. Their data is kept."""
    change = NodeChange(action="remove", nodes={name: {} for name in nodes}, acks=_acks(acks))
    _run(config, change, None if no_wait else timeout_s, is_json=is_json, force=force)


@app.command()
def replace(  # noqa: PLR0913 - one parameter per option.
    node: Annotated[str, typer.Argument(metavar="NAME[=HOST]", help="The node, and a new host.")],
    *,
    force: ForceOption = False,
    deploy: DeployOption = False,
    install_packages: InstallPackagesOption = False,
    ssh_user: SshUserOption = "",
    ssh: SshOption = None,
    wheelhouse: WheelhouseOption = None,
    no_wait: NoWaitOption = False,
    timeout_s: TimeoutOption = TIMEOUT_S,
    config: ConfigOption = None,
    is_json: JsonOption = False,
) -> None:
    """Let a node whose disk is lost rejoin under the same name with an empty one."""
    change = NodeChange(action="replace", nodes=_tables([node], needs_host=False))
    deploy_options = Options(
        destinations=destinations_of(ssh),
        user=ssh_user,
        wheelhouse=wheelhouse,
        install_packages=install_packages,
    )
    _deploy(config, change, deploy_options, is_wanted=deploy, is_json=is_json, force=force)
    _run(
        config,
        change,
        None if no_wait else timeout_s,
        is_json=is_json,
        is_deployed=deploy,
        force=force,
    )


@app.command()
def address(  # noqa: PLR0913 - one parameter per option.
    node: Annotated[str, typer.Argument(metavar="NAME=HOST", help="The node and its new host.")],
    *,
    base_port: BasePortOption = None,
    force: ForceOption = False,
    no_wait: NoWaitOption = False,
    timeout_s: TimeoutOption = TIMEOUT_S,
    config: ConfigOption = None,
    is_json: JsonOption = False,
) -> None:
    """Change the address of a node that keeps its data. Only that node restarts."""
    # None deletes each port that is set individually, so that all count up from the new base.
    ports = {} if base_port is None else dict.fromkeys(PORT_OFFSETS) | {"base_port": base_port}
    tables = {name: own_keys | ports for name, own_keys in _tables([node], needs_host=True).items()}
    change = NodeChange(action="address", nodes=tables)
    _run(config, change, None if no_wait else timeout_s, is_json=is_json, force=force)


def carry_out(path: Path, change: NodeChange, options: Options, *, is_json: bool) -> None:
    """Add nodes as with `--deploy`, or remove them, for `primacy deploy`."""
    if change.action == "add":
        _deploy(path, change, options, is_wanted=True, is_json=is_json)
    _run(
        path,
        change,
        TIMEOUT_S,
        is_json=is_json,
        is_deployed=True,
        force=options.force,
        is_step=True,
    )


def _load_with_tunnels(config_path: Path | None) -> Config:
    """Load the file. If tunnels are needed, also open them to the nodes that it lacks."""
    config = loaded(config_path)
    if logins.is_deployed(config):
        current_config(config_path)
    return config


def _tables(arguments: list[str], *, needs_host: bool) -> dict[str, Table]:
    """Parse `NAME=HOST` arguments into each node's table of the configuration."""
    tables: dict[str, Table] = {}
    for argument in arguments:
        name, equals, host = argument.partition("=")
        if not name or not argument.isprintable() or (not host and (equals or needs_host)):
            raise Rejected(f"{argument!r} is not NAME=HOST", hint="For example: d=10.0.0.4")
        if name in tables:
            raise Rejected(f"node {name} is given twice", hint="Name each node once.")
        tables[name] = {"host": host} if host else {}
    return tables


def _acks(text: str | None) -> int | str | None:
    """Convert a small number. Other text is left for the configuration's validation."""
    return int(text) if text is not None and text.isdecimal() and len(text) < 4 else text


def _deploy(
    config_path: Path | None,
    change: NodeChange,
    options: Options,
    *,
    is_wanted: bool,
    is_json: bool,
    force: bool = False,
) -> None:
    """If `is_wanted`, install and start the new nodes over SSH.

    The cluster keeps them out until the change has announced them.
    """
    if not is_wanted:
        if options != Options():
            raise Rejected("the options for SSH and packages need --deploy", hint="Add it.")
        return
    path = path_of(config_path)
    _load_with_tunnels(config_path)
    text = run_to_end(text_during(path, change, force=force))
    _refuse_secrets(path, text)
    version = run_to_end(running_version(loaded(config_path)))
    options = dataclasses.replace(options, only=frozenset(change.nodes), version=version)
    run_deployment(checked(text, path.absolute().parent), text, options, is_json=is_json)


def _refuse_secrets(path: Path, text: str) -> None:
    if lines := secret_lines(text):
        raise Rejected(
            f"{path} seems to contain a secret in {lines[0]}, and would be distributed through"
            " the store",
            hint="Move the secret into a file of its own.",
        )


def _run(  # noqa: PLR0913 - most are options.
    config_path: Path | None,
    change: NodeChange,
    timeout_s: float | None,
    *,
    is_json: bool,
    is_deployed: bool = False,
    force: bool = False,
    is_step: bool = False,
) -> None:
    """Run the job, or only create it if `timeout_s` is None. `is_step` omits the result.

    In a local cluster, this also starts the new nodes once the job reports that it waits for them.
    """
    path = path_of(config_path)
    before = _load_with_tunnels(config_path)
    show = complain if is_json else echo

    def prepare(change: NodeChange) -> None:
        """Check the file, open tunnels to any new hosts, and write their bundles."""
        _refuse_secrets(path, change.text)
        if change.action != "remove":
            reach(checked(change.first_text(change.text), before.directory))
            for name in () if is_deployed else change.nodes:
                show(_write_bundle(change, name, before.directory))

    unstarted = set(change.nodes) if change.action in ("add", "replace") else set()

    def report(line: str) -> None:
        show(line)
        if unstarted and WAIT_FOR in line and is_local(before.directory):
            for name in unstarted:
                existing(before.directory).start(NodeId(name))
            unstarted.clear()

    job = run_to_end(
        change_nodes(path, change, prepare=prepare, report=report, timeout_s=timeout_s, force=force)
    )
    if not is_step:
        print_result(job, is_json=is_json)
    if job.is_finished:
        _print_notes(before, loaded(config_path))
    if change.action in ("remove", "replace") and not is_local(before.directory):
        complain(f"note: {SHUT_OUT if before.tls.mode != 'off' else SHUT_OUT_WITHOUT_TLS}")


def _print_notes(before: Config, after: Config) -> None:
    notes = warnings(after)
    new_hosts = set(bundles.certified_hosts(after)) - set(bundles.certified_hosts(before))
    if after.tls.mode != "off" and new_hosts:
        notes.append("run `primacy certs rotate` to add the new address to every certificate.")
    for note in notes:
        complain(f"note: {note}")


def _write_bundle(change: NodeChange, name: str, directory: Path) -> str:
    """Write the files that the node needs, and return what the operator has to do with them."""
    text = change.first_text(change.text)
    config = checked(text, directory)
    if is_local(directory):
        if config.tls.mode != "off":
            bundles.issue_node(config, name)
        return f"Node {name} runs on this machine, in {config.state_dir(name)}."
    shutil.rmtree(directory / bundles.BUNDLES / name, ignore_errors=True)
    bundle = bundles.write_bundle(config, text, name)
    host = config.node(name).host
    copy = f"Copy {bundle} to {host}." if is_loopback(host) else copy_step(bundle, host)
    steps = f"{copy} {start_step(config, name)}"
    if config.node(name).listen:
        return f"{steps} If {name} runs in a container, give it that bundle and restart it instead."
    return steps
