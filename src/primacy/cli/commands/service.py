"""`primacy service`: install and remove a node's systemd units."""

import os
from pathlib import Path
from typing import Annotated

import typer

from primacy.cli.format import echo, echo_json
from primacy.cli.options import ConfigOption, JsonOption, NodeOption, loaded
from primacy.config import path_of
from primacy.daemon.adapter import adapter_for
from primacy.daemon.preflight import check_bundle
from primacy.daemon.systemd_install import (
    DEV_NULL,
    UNIT_DIR,
    Plan,
    installed_files,
    plan_install,
    refuse_while_running,
    systemctl_of,
    unit_paths,
    write_units,
)

app = typer.Typer(help="Install or remove a node's systemd units.", no_args_is_help=True)

UnitDirOption = Annotated[
    Path,
    typer.Option(
        "--unit-dir",
        help="Directory for unit files. systemctl is run only for the default directory.",
    ),
]
DryRunOption = Annotated[
    bool, typer.Option("--dry-run", help="Show the changes without making them.")
]


@app.command()
def install(
    *,
    node: NodeOption,
    unit_dir: UnitDirOption = UNIT_DIR,
    is_dry: DryRunOption = False,
    config: ConfigOption = None,
    is_json: JsonOption = False,
) -> None:
    """Install two units for a node: one for the agent, one for guard, database and router.

    The database keeps running when the agent is stopped or upgraded. The distribution's own
    database unit is masked, because it would start a second server.
    """
    found = loaded(config)
    paths = unit_paths(found, node, path_of(config))
    check_bundle(found, node)
    server_unit = adapter_for(found).server_unit if found.node(node).database else ""
    plan = plan_install(paths, unit_dir, server_unit=server_unit)
    if is_dry:
        _show(plan, is_json=is_json)
        return
    write_units(plan)
    systemctl = systemctl_of(unit_dir)
    systemctl(["daemon-reload"])
    systemctl(["enable", paths.guard_unit, paths.agent_unit])
    start = f"systemctl start {paths.agent_unit.removesuffix('.service')}"
    if is_json:
        echo_json({"written": [str(each) for each in plan.files], "masked": list(plan.masks)})
        return
    for path in plan.files:
        echo(f"written: {path}")
    for name in plan.masks:
        echo(f"masked: {name}")
    echo(f"Start them with: {start}")


@app.command()
def uninstall(
    *,
    node: NodeOption,
    unit_dir: UnitDirOption = UNIT_DIR,
    is_dry: DryRunOption = False,
    config: ConfigOption = None,
    is_json: JsonOption = False,
) -> None:
    """Remove a node's units and unmask any unit that `install` masked.

    Stop the units first. Stopping the guard's unit also stops the database.
    """
    found = loaded(config)
    paths = unit_paths(found, node, path_of(config))
    systemctl = systemctl_of(unit_dir)
    removed = installed_files(paths, unit_dir)
    if not is_dry:
        refuse_while_running(paths, systemctl)
        if removed:
            systemctl(["disable", paths.guard_unit, paths.agent_unit])
        for path in removed:
            path.unlink()
        systemctl(["daemon-reload"])
    if is_json:
        echo_json({"removed": [str(each) for each in removed], "is_dry_run": is_dry})
        return
    for path in removed:
        echo(f"{'would remove' if is_dry else 'removed'}: {path}")
    if not removed:
        echo(f"{unit_dir} has no unit for {node} from `primacy service install`")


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
