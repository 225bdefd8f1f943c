"""`primacy deploy`: install, upgrade or remove the cluster on its hosts, over SSH.

`deploy/plan.py` decides what each host lacks, and `deploy/run.py` does it. Before an uninstallation
is confirmed, the deployment runs once as a check, so that the question follows the list of steps.
"""

import asyncio
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import asdict
from functools import partial
from typing import Annotated

import typer

from primacy.cli.deploy_options import (
    InstallPackagesOption,
    SshOption,
    SshUserOption,
    WheelhouseOption,
    destinations_of,
)
from primacy.cli.force_option import ForceOption
from primacy.cli.format import Json, complain, echo, echo_json, printable
from primacy.cli.next_steps import api_url
from primacy.cli.options import ConfigOption, JsonOption, loaded, run_to_end
from primacy.config import Config, path_of
from primacy.config.notify import read_url
from primacy.deploy.hosts import Obstructed
from primacy.deploy.plan import Mode
from primacy.deploy.request import TIMEOUT_S, Options, Outcome
from primacy.deploy.run import Deployment
from primacy.deploy.servers import server_of
from primacy.deploy.tasks import WRONG_PASSWORD
from primacy.deploy.urls import portable_url
from primacy.errors import NotFound, Rejected
from primacy.security.bundles import CA_KEY_FILE
from primacy.textfile import read_text

CHECKED = "The hosts are ready. Nothing was changed."
UNINSTALLED = "primacy is uninstalled. The hosts keep their data, configuration and keys."
NOT_INSTALLED = "primacy is not installed on these hosts, so there is nothing to remove."
INTERRUPTED = (
    "interrupted. A host finishes the step that it has begun. Run the same command to continue."
)
NOTHING_TO_UNDO = "No node runs this installation of primacy, so there is nothing to undo."
NO_NOTIFICATIONS = 'off, so nobody is told of a problem; see "Monitoring" in the manual.'
NO_BACKUPS = "off. To turn them on, set url in a section [backup], and deploy again."

ResetPasswordOption = Annotated[
    bool,
    typer.Option(
        "--reset-password", help="Give an existing SQL user the password in NAME.password."
    ),
]
Steps = Mapping[str, Sequence[str]]
"""What is left to do, by host."""


def deploy(  # noqa: PLR0913 - one parameter per option.
    *,
    is_check: Annotated[
        bool, typer.Option("--check", help="Check the hosts and show what would be done.")
    ] = False,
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
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask before uninstalling.")] = False,
    timeout_s: Annotated[
        float,
        typer.Option("--timeout", min=1, help="Seconds to wait for a node to become healthy."),
    ] = TIMEOUT_S,
    config: ConfigOption = None,
    is_json: JsonOption = False,
) -> None:
    """Install the cluster on its hosts over SSH, repair it, or upgrade it to this release.

    All hosts are checked before any is changed. Running the command again does only what is
    missing: it rebuilds a broken installation, renews certificates and copies new files. It never
    overwrites a node's data.
    """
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
        steps, outcome = run(is_check=is_check or must_ask)
        if must_ask and any(steps.values()):
            _confirm(cluster)
            steps, outcome = run(is_check=False)
    except Obstructed as error:
        if is_json:
            echo_json({"problems": [asdict(each) for each in error.obstacles]})
        raise
    _print_result(steps, outcome, mode, is_check=is_check, is_json=is_json)


def _print_result(
    steps: Steps, outcome: Outcome | None, mode: Mode, *, is_check: bool, is_json: bool
) -> None:
    """Print the result.

    There is no `outcome` after a check, an uninstallation, or a rollback with nothing to undo.
    """
    result: dict[str, Json] = {"problems": [], "steps": dict(steps), "is_check": is_check}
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


def run_deployment(
    config: Config, text: str, options: Options, *, is_json: bool, is_check: bool = False
) -> tuple[Steps, Outcome | None]:
    """Check the hosts, show the missing steps and, unless `is_check`, carry them out."""
    if options.mode == "deploy":
        _check_urls(config)
    output: Callable[[str], None] = complain if is_json else echo

    def show(line: str) -> None:
        output(printable(line))

    async def run() -> tuple[Steps, Outcome | None]:
        async with aclosing(Deployment(config, text, options, show)) as deployment:
            try:
                steps = await deployment.check()
                for host, each in steps.items():
                    show(f"  To do on {host}: {'; '.join(each) or 'nothing'}")
                if is_check:
                    await deployment.check_upgrade()
            finally:
                for note in deployment.notes:
                    complain(f"note: {note}")
            try:
                return steps, None if is_check else await deployment.carry_out()
            except asyncio.CancelledError:
                complain(INTERRUPTED)
                raise

    return run_to_end(run())


def _check_urls(config: Config) -> None:
    """Check the URL files of `[notify]`, so that a mistake does not replace a URL that works.

    A missing file is accepted, since it may exist only on the hosts.
    """
    for name in config.notify.url_files.values():
        with suppress(NotFound):
            read_url(config.directory / name, must_be_private=False)


def _confirm(config: Config) -> None:
    if not sys.stdin.isatty():
        raise Rejected("uninstalling stops the cluster", hint="Confirm it with --yes.")
    question = f"Stop the cluster {config.cluster.name} and uninstall primacy from its hosts?"
    if not typer.confirm(question, err=True):
        raise Rejected("the answer was no", hint="Nothing was changed.")


def _summary(outcome: Outcome) -> dict[str, Json]:
    """Return the fields of --json. A *portable* URL suits libraries that accept only one host."""
    config = outcome.config
    user = next(iter(outcome.users), "")
    return {
        "primary": outcome.status.primary,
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
    if error := result["login_error"]:
        echo(printable(f"Password:   a login with {result['password_file']} failed: {error}"))
        if WRONG_PASSWORD.search(str(error)):
            echo("            The password that this user already had in the database applies.")
            echo("            `primacy deploy --reset-password` sets the one in the file.")
    elif result["password_file"]:
        echo(f"Password:   in {result['password_file']}")
    if result["dashboard_url"]:
        token = f" (token in {config.api.token_file})" if config.api.token_file else ""
        echo(f"Dashboard:  {result['dashboard_url']}{token}")
    if config.data_nodes:
        echo(printable(f"Backups:    {config.backup.url or NO_BACKUPS}"))
    if not config.notify.channels:
        echo(f"Alerts:     {NO_NOTIFICATIONS}")
    if (config.directory / CA_KEY_FILE).exists() and not result["warnings"]:
        echo(f"Keep a copy of {config.directory}, since no host has the CA's key.")
