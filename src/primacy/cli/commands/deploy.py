"""`primacy deploy`: install, upgrade or remove the cluster on its hosts, over SSH.

`deploy/plan.py` decides what each host lacks, and `deploy/run.py` does it. Before an uninstallation
or a change of nodes, the deployment runs once as a check, so that a question follows the steps.
"""

import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from primacy.cli.commands.node import carry_out
from primacy.cli.deploy_options import (
    InstallPackagesOption,
    SshOption,
    SshUserOption,
    WheelhouseOption,
    destinations_of,
)
from primacy.cli.deployment import Result, run_deployment
from primacy.cli.force_option import ForceOption
from primacy.cli.format import Json, echo, echo_json, printable
from primacy.cli.next_steps import api_url
from primacy.cli.options import ConfigOption, JsonOption, loaded
from primacy.cli.reach import allowing_tunnels
from primacy.config import Config, path_of
from primacy.deploy.differences import Differences
from primacy.deploy.hosts import Obstructed
from primacy.deploy.plan import Mode
from primacy.deploy.request import TIMEOUT_S, Options, Outcome
from primacy.deploy.servers import server_of
from primacy.deploy.tasks import WRONG_PASSWORD
from primacy.deploy.urls import portable_url
from primacy.errors import AlreadyDone, Rejected, Unavailable
from primacy.operations.config_sync import PREVIOUS
from primacy.runtime.files import replace_file
from primacy.security.bundles import CA_KEY_FILE
from primacy.textfile import read_text

EXIT_TO_DO = 3
CHECKED = "The hosts are ready. Nothing was changed."
UNINSTALLED = "primacy is uninstalled. The hosts keep their data, configuration and keys."
NOT_INSTALLED = "primacy is not installed on these hosts, so there is nothing to remove."
NOTHING_TO_UNDO = "No node runs this installation of primacy, so there is nothing to undo."
NO_NOTIFICATIONS = 'off, so nobody is told of a problem; see "Monitoring" in the manual.'
NO_BACKUPS = "off. To turn them on, set url in a section [backup], and deploy again."

ResetPasswordOption = Annotated[
    bool,
    typer.Option(
        "--reset-password", help="Give an existing SQL user the password in NAME.password."
    ),
]
ExitCodeOption = Annotated[
    bool,
    typer.Option(
        "--exit-code", help=f"With --check, exit with {EXIT_TO_DO} if anything is to be done."
    ),
]


def deploy(  # noqa: PLR0913 - one parameter per option.
    *,
    is_check: Annotated[
        bool, typer.Option("--check", help="Check the hosts and show what would be done.")
    ] = False,
    exit_code: ExitCodeOption = False,
    install_packages: InstallPackagesOption = False,
    ssh_user: SshUserOption = "",
    ssh: SshOption = None,
    wheelhouse: WheelhouseOption = None,
    rollback: Annotated[
        bool, typer.Option("--rollback", help="Return upgraded nodes to their previous release.")
    ] = False,
    uninstall: Annotated[
        bool, typer.Option("--uninstall", help="Remove the program and units, and keep the data.")
    ] = False,
    reset_password: ResetPasswordOption = False,
    force: ForceOption = False,
    yes: Annotated[
        bool, typer.Option("--yes", help="Do not ask before removing nodes or uninstalling.")
    ] = False,
    timeout_s: Annotated[
        float,
        typer.Option("--timeout", min=1, help="Seconds to wait for a node to become healthy."),
    ] = TIMEOUT_S,
    config: ConfigOption = None,
    is_json: JsonOption = False,
) -> None:
    """Make the cluster match its configuration file and this release, over SSH.

    It installs the cluster, applies changed settings, adds and removes nodes, repairs and upgrades.
    All hosts are checked before any is changed. Running the command again does only what is
    missing, and never overwrites a node's data.
    """
    if exit_code and not is_check:
        raise Rejected("--exit-code needs --check", hint="Add it.")
    if rollback and uninstall:
        raise Rejected("--rollback cannot be combined with --uninstall", hint="Choose one.")
    mode: Mode = "uninstall" if uninstall else "rollback" if rollback else "deploy"
    options = Options(
        destinations=destinations_of(ssh),
        user=ssh_user,
        wheelhouse=wheelhouse,
        install_packages=install_packages,
        timeout_s=timeout_s,
        mode=mode,
        resets_password=reset_password,
        force=force,
        file_name=path_of(config).name,
    )
    cluster, text = loaded(config), read_text(path_of(config))
    try:
        must_ask = uninstall and not (yes or is_check)
        run = partial(run_deployment, cluster, text, options, is_json=is_json)
        first = last = run(is_check=is_check or must_ask)
        if must_ask and any(first.steps.values()):
            name = cluster.cluster.name
            question = f"Stop the cluster {name} and uninstall primacy from its hosts?"
            _confirm("uninstalling stops the cluster", question)
            last = run()
        elif first.differences.node_changes and not is_check:
            if (removed := ", ".join(first.differences.nodes("remove"))) and not yes:
                _confirm(
                    f"the file no longer names {removed}", f"Remove {removed} from the cluster?"
                )
            _change_nodes(path_of(config), first.differences, options, is_json=is_json)
            last = run()
            if last.outcome is None:
                raise Unavailable("the nodes have changed meanwhile", hint="Run the command again.")
    except Obstructed as error:
        if is_json:
            echo_json({"problems": [asdict(each) for each in error.obstacles]})
        raise
    _print_result(replace(first, outcome=last.outcome), mode, is_check=is_check, is_json=is_json)
    if exit_code and (first.changes or any(first.steps.values())):
        raise typer.Exit(EXIT_TO_DO)


def _change_nodes(path: Path, differences: Differences, options: Options, *, is_json: bool) -> None:
    """Do what `primacy node` does, on a copy of the hosts' file, which that command rewrites."""
    copy = path.with_name(f".{path.name}.hosts")
    try:
        replace_file(copy, [differences.present_text.encode()], mode=0o644)
        with allowing_tunnels(["node"]):
            for change in differences.node_changes:
                with suppress(AlreadyDone):
                    carry_out(copy, change, options, is_json=is_json)
    finally:
        copy.unlink(missing_ok=True)
        copy.with_name(copy.name + PREVIOUS).unlink(missing_ok=True)
        path.touch()  # The hosts' files are newer now, but this one is not outdated.


def _print_result(done: Result, mode: Mode, *, is_check: bool, is_json: bool) -> None:
    """Print the result.

    There is no outcome after a check, an uninstallation, or a rollback with nothing to undo.
    """
    steps, outcome = done.steps, done.outcome
    result: dict[str, Json] = {"problems": [], "steps": dict(steps), "is_check": is_check}
    result["changes"] = list(done.changes)
    if outcome is not None:
        result |= _summary(outcome)
    if is_json:
        echo_json(result)
    elif outcome is not None:
        _print_summary(outcome.config, result)
        for warning in outcome.warnings:
            echo(printable(f"Warning:    {warning}"))
    elif mode == "uninstall" and not is_check:
        echo(UNINSTALLED if any(steps.values()) else NOT_INSTALLED)
    else:
        echo(CHECKED if is_check else NOTHING_TO_UNDO)


def _confirm(what: str, question: str) -> None:
    if not sys.stdin.isatty():
        raise Rejected(what, hint="Nothing was changed. Confirm it with --yes.")
    if not typer.confirm(question, err=True):
        raise Rejected("the answer was no", hint="Nothing was changed.")


def _summary(outcome: Outcome) -> dict[str, Json]:
    """Return the fields of --json. A *portable* URL suits libraries that accept only one host."""
    config = outcome.config
    user = next(iter(outcome.users), "")
    return {
        "primary": outcome.status.primary,
        "server_version": next(
            (each.version for each in outcome.status.nodes if each.node == outcome.status.primary),
            None,
        ),
        "url": server_of(config).plain_url(config, user),
        "url_with_timeouts": server_of(config).url(config, user),
        "url_for_bulk_jobs": server_of(config).bulk_url(config, user),
        "portable_url": portable_url(server_of(config).url(config, user)),
        "portable_url_for_bulk_jobs": portable_url(server_of(config).bulk_url(config, user)),
        "password_file": str(config.directory / f"{user}.password") if user else None,
        "login_error": outcome.refused.get(user),
        "warnings": list(outcome.warnings),
        "has_backups": bool(config.backup.url),
        "has_notifications": bool(config.notify.channels),
        "dashboard_url": f"{api_url(config)}/dashboard/" if config.api.enabled else None,
    }


def _print_summary(config: Config, result: Mapping[str, Json]) -> None:
    state = "running" if result["warnings"] else "healthy"
    echo(f"The cluster {config.cluster.name} is {state}, and {result['primary']} is its primary.")
    echo(f"URL:        {result['portable_url']}")
    if advice := server_of(config).url_advice:
        echo(f'            {advice}; see "Connecting applications" in the manual.')
    if result["url_for_bulk_jobs"] != result["url_with_timeouts"]:
        echo(f"Bulk jobs:  {result['portable_url_for_bulk_jobs']}")
    _print_password(result)
    if result["dashboard_url"]:
        token = f" (token in {config.api.token_file})" if config.api.token_file else ""
        echo(f"Dashboard:  {result['dashboard_url']}{token}")
    if result["server_version"] and not config.engine.is_builtin:
        echo(printable(f"Server:     {config.cluster.engine} {result['server_version']}"))
    if config.data_nodes:
        echo(printable(f"Backups:    {config.backup.url or NO_BACKUPS}"))
    if not config.notify.channels:
        echo(f"Alerts:     {NO_NOTIFICATIONS}")
    if (config.directory / CA_KEY_FILE).exists() and not result["warnings"]:
        echo(f"Keep a copy of {config.directory}, since no host has the CA's key.")


def _print_password(result: Mapping[str, Json]) -> None:
    if error := result["login_error"]:
        echo(printable(f"Password:   a login with {result['password_file']} failed: {error}"))
        if WRONG_PASSWORD.search(str(error)):
            echo("            The password that this user already had in the database applies.")
            echo("            `primacy deploy --reset-password` sets the one in the file.")
    elif result["password_file"]:
        echo(f"Password:   in {result['password_file']}")
