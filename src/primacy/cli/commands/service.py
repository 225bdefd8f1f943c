"""`primacy service`: install and remove a node's systemd units.

A node has two units. An application's router and a gateway have a single one each.
`daemon/systemd/` plans the files, and these commands write or only show them.

A `Plan` has the text of each file to write, and the distribution's units to *mask*, which keeps
them from starting. With a `--unit-dir` other than the default, the files are taken to be for
another host, so systemd and AppArmor here are left alone.
"""

import os
from pathlib import Path
from typing import Annotated

import typer

from primacy.cli.format import complain, echo, echo_json
from primacy.cli.options import ConfigOption, JsonOption, loaded
from primacy.config import Config, ConfigRejected, path_of
from primacy.daemon.systemd.install import (
    DEV_NULL,
    UNIT_DIR,
    Plan,
    installed_files,
    plan_app_router,
    plan_gateway,
    plan_install,
    refuse_while_running,
    sync_units,
    systemctl_of,
    unit_paths,
    update_needrestart,
    write_units,
)
from primacy.engines.process import SEARCH_PATH
from primacy.errors import Conflict, Rejected
from primacy.node.adapter import adapter_for, new_host_problems
from primacy.node.apparmor_rules import change_rules, plan_removal, plan_rules
from primacy.node.preflight import check_bundle

app = typer.Typer(help="Install or remove a node's systemd units.", no_args_is_help=True)

NodeOption = Annotated[
    str, typer.Option("--node", "-n", help="Name of this node in the configuration.")
]
AppRouterOption = Annotated[
    Path | None,
    typer.Option(help="Instead of a node, the router.toml of a router on an application's host."),
]
GatewayOption = Annotated[
    Path | None, typer.Option(help="Instead of a node, the gateway.toml of a gateway to shards.")
]
UnitDirOption = Annotated[
    Path,
    typer.Option(
        "--unit-dir",
        help="Directory for unit files. systemd and AppArmor are reloaded only for the default.",
    ),
]
DryRunOption = Annotated[
    bool, typer.Option("--dry-run", help="Show the changes without making them.")
]


@app.command()
def install(  # noqa: PLR0913 - one parameter per option.
    *,
    node: NodeOption = "",
    app_router: AppRouterOption = None,
    gateway: GatewayOption = None,
    unit_dir: UnitDirOption = UNIT_DIR,
    is_dry: DryRunOption = False,
    config: ConfigOption = None,
    is_json: JsonOption = False,
) -> None:
    """Install two units for a node: one for the agent, one for guard, database and router.

    The database keeps running when the agent is stopped or upgraded. The distribution's own
    database unit is masked, because it would start a second server. If the server has an
    AppArmor profile, the node's directory is added to the profile's local file. A file in
    /etc/needrestart/conf.d keeps needrestart from restarting the units.
    """
    if single_unit := _plan_single(node, app_router, gateway, unit_dir):
        _install_single(single_unit, is_dry=is_dry, is_json=is_json)
        return
    cluster = loaded(config)
    paths = unit_paths(cluster, node, path_of(config))
    check_bundle(cluster, node)
    adapter, has_database = adapter_for(cluster), cluster.node(node).database
    plan = plan_install(paths, unit_dir, server_units=adapter.server_units if has_database else ())
    is_this_host = unit_dir == UNIT_DIR
    if has_database and not installed_files(paths, unit_dir):
        _check_programs(cluster, node, is_strict=is_this_host and not is_dry)
    # This is the program to which an AppArmor profile may apply, or "" for none.
    server = adapter.confined_program(cluster) if has_database and is_this_host else ""
    apparmor_changes = plan_rules(server, paths.agent_unit, paths.state_dir, _warn)
    rule_files = {change.local_file: change.text for change in apparmor_changes}
    if is_dry:
        _show(Plan(plan.files | rule_files, plan.masks), is_json=is_json)
        return
    for change in apparmor_changes:
        change_rules(change)
    write_units(plan)
    update_needrestart(unit_dir, _warn)
    written = [*plan.files, *rule_files]
    systemctl = systemctl_of(unit_dir)
    systemctl(["daemon-reload"])
    systemctl(["enable", paths.guard_unit, paths.agent_unit])
    # Make the files and links durable.
    sync_units(unit_dir)
    start = f"systemctl start {paths.agent_unit.removesuffix('.service')}"
    if is_json:
        echo_json({"written": [str(each) for each in written], "masked": list(plan.masks)})
        return
    for path in written:
        echo(f"written: {path}")
    for name in plan.masks:
        echo(f"masked: {name}")
    echo(f"Start them with: {start}")


@app.command()
def uninstall(  # noqa: PLR0913 - one parameter per option.
    *,
    node: NodeOption = "",
    app_router: AppRouterOption = None,
    gateway: GatewayOption = None,
    unit_dir: UnitDirOption = UNIT_DIR,
    is_dry: DryRunOption = False,
    config: ConfigOption = None,
    is_json: JsonOption = False,
) -> None:
    """Remove a node's units and AppArmor rules, and unmask any unit that `install` masked.

    Stop the units first. Stopping the guard's unit also stops the database.
    """
    if single_unit := _plan_single(node, app_router, gateway, unit_dir):
        (unit,) = single_unit.files
        _remove_single(unit, is_dry=is_dry, is_json=is_json)
        return
    cluster = loaded(config)
    paths = unit_paths(cluster, node, path_of(config))
    systemctl = systemctl_of(unit_dir)
    removed = installed_files(paths, unit_dir)
    server = adapter_for(cluster).confined_program(cluster)
    apparmor_changes = plan_removal(server, paths.agent_unit) if unit_dir == UNIT_DIR else []
    if not is_dry:
        refuse_while_running(paths, systemctl)
        for change in apparmor_changes:
            change_rules(change)
        if removed:
            systemctl(["disable", paths.guard_unit, paths.agent_unit])
        for path in removed:
            path.unlink()
        sync_units(unit_dir)
        update_needrestart(unit_dir, _warn)
        systemctl(["daemon-reload"])
    if is_json:
        echo_json(
            {
                "removed": [str(each) for each in removed],
                "edited": [str(each.local_file) for each in apparmor_changes],
                "is_dry_run": is_dry,
            }
        )
        return
    for item in (
        *removed,
        *(f"the node's rules in {each.local_file}" for each in apparmor_changes),
    ):
        echo(f"{'would remove' if is_dry else 'removed'}: {item}")
    if not removed:
        echo(f"{unit_dir} has no unit for {node} from `primacy service install`")


def _plan_single(
    node: str, app_router: Path | None, gateway: Path | None, unit_dir: Path
) -> Plan | None:
    """The plan for the one unit that a file describes, or None for a node."""
    if sum(map(bool, (node, app_router, gateway))) != 1:
        raise Rejected(
            "exactly one of --node, --app-router and --gateway is required",
            hint="Use --node NAME on a node's host, or --app-router FILE on an application's.",
        )
    if app_router:
        return plan_app_router(app_router, unit_dir)
    return plan_gateway(gateway, unit_dir) if gateway else None


def _install_single(plan: Plan, *, is_dry: bool, is_json: bool) -> None:
    if is_dry:
        _show(plan, is_json=is_json)
        return
    (unit,) = plan.files
    write_units(plan)
    update_needrestart(unit.parent, _warn)
    systemctl = systemctl_of(unit.parent)
    systemctl(["daemon-reload"])
    systemctl(["enable", unit.name])
    sync_units(unit.parent)
    if is_json:
        echo_json({"written": [str(unit)], "masked": []})
    else:
        echo(f"written: {unit}")
        echo(f"Start it with: systemctl start {unit.name}")


def _remove_single(unit: Path, *, is_dry: bool, is_json: bool) -> None:
    systemctl, exists = systemctl_of(unit.parent), unit.exists()
    if exists and not is_dry:
        if systemctl(["is-active", "--quiet", unit.name]) == 0:
            raise Conflict(f"{unit.name} is running", hint=f"Run `systemctl stop {unit.name}`.")
        systemctl(["disable", unit.name])
        unit.unlink()
        sync_units(unit.parent)
        update_needrestart(unit.parent, _warn)
        systemctl(["daemon-reload"])
    if is_json:
        echo_json({"removed": [str(unit)] if exists else [], "edited": [], "is_dry_run": is_dry})
    elif exists:
        echo(f"{'would remove' if is_dry else 'removed'}: {unit}")
    else:
        echo(f"{unit} is not installed")


def _warn(text: str) -> None:
    complain(f"warning: {text}")


def _check_programs(config: Config, node: str, *, is_strict: bool) -> None:
    """Look for the programs as the units will, which do not get the PATH of this shell."""
    variables = os.environ  # noqa: TID251 - the engines search PATH through `shutil.which`.
    own_path, variables["PATH"] = os.pathsep.join(os.get_exec_path()), SEARCH_PATH
    try:
        problems = new_host_problems(config)
    finally:
        variables["PATH"] = own_path
    if problems and is_strict:
        raise ConfigRejected(f"node {node} cannot start here", tuple(problems))
    for problem in problems:
        _warn(str(problem))


def _show(plan: Plan, *, is_json: bool) -> None:
    if is_json:
        echo_json(
            {
                "files": {str(path): text for path, text in plan.files.items()},
                "masked": list(plan.masks),
                "is_dry_run": True,
            }
        )
        return
    for path, text in plan.files.items():
        echo(f"# {path}\n{text}")
    for name, path in plan.masks.items():
        echo(f"# masked: {name}, by {path} -> {DEV_NULL}")
    if os.geteuid() != 0:
        echo("# writing them needs root")
