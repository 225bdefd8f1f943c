"""`primacy config`: validate a configuration file, apply it to a running cluster, or fetch it."""

from pathlib import Path
from typing import Annotated

import typer

from primacy.cli.deploy_options import SshUserOption
from primacy.cli.force_option import ForceOption
from primacy.cli.format import complain, echo, echo_json
from primacy.cli.options import (
    ConfigOption,
    JsonOption,
    StepTimeoutOption,
    loaded,
    run_to_end,
)
from primacy.cli.progress import step_printer
from primacy.cluster.control import tasks
from primacy.cluster.control.answers import as_json
from primacy.cluster.control.rolling_restart import Progress
from primacy.config import ConfigRejected, path_of, warnings
from primacy.config.loader import CONFIG_NAME, HOST_DIRECTORY, read_config_text
from primacy.deploy import directory
from primacy.deploy.logins import Login, is_deployed, logins_for
from primacy.errors import PrimacyError, Rejected
from primacy.local.forwarder import replace_outdated
from primacy.node.adapter import server_setting_problems
from primacy.operations.config_apply import TEXT_BYTES_MAX, apply_plan, plan_change, validate
from primacy.security.bundles import current_authority

app = typer.Typer(help="Check, apply or fetch a configuration file.", no_args_is_help=True)

FileArgument = Annotated[Path, typer.Argument(help="The new configuration file.")]


@app.command()
def check(*, file: FileArgument, is_json: JsonOption = False) -> None:
    """Validate FILE and report all errors, without changing anything."""
    text = read_config_text(file, bytes_max=TEXT_BYTES_MAX)
    config = validate(text, file.absolute().parent, str(file))
    if problems := server_setting_problems(config):
        raise ConfigRejected(str(file), tuple(problems))
    notes = warnings(config)
    if is_json:
        echo_json({"is_valid": True, "notes": notes})
        return
    echo(f"{file}: valid")
    for each in notes:
        echo(f"note: {each}")


@app.command()
def apply(
    *,
    file: FileArgument,
    no_restart: Annotated[
        bool, typer.Option("--no-restart", help="Distribute the file without restarting nodes.")
    ] = False,
    force: ForceOption = False,
    timeout_s: StepTimeoutOption = tasks.RESTART_WITHIN_S,
    config: ConfigOption = None,
    is_json: JsonOption = False,
) -> None:
    """Distribute FILE to every host and restart the affected processes, one node at a time.

    Use it for database settings, durability, routers, timing, priorities and locations. With SSH,
    `primacy deploy` does the same for the edited file itself, and also for nodes and programs.
    """
    current = loaded(config)
    text = read_config_text(file, bytes_max=TEXT_BYTES_MAX)
    plan = plan_change(current, path_of(config), text, str(file))
    if is_deployed(current):
        run_to_end(directory.send_new_files(current, plan.after, complain))
    replace_outdated(current)  # A local cluster's forwarder must understand the new settings.
    progress = Progress()
    applying = apply_plan(
        plan,
        progress,
        report=step_printer(is_json=is_json),
        warn=complain,
        may_restart=not no_restart,
        force=force,
        timeout_s=timeout_s,
    )
    try:
        outcome = run_to_end(applying)
    except PrimacyError as error:
        if is_json and not isinstance(error, ConfigRejected):
            answer = progress.answer(is_done=False, detail=str(error))
            echo_json({"changed": plan.differences, **as_json(answer)})
        raise
    for each in outcome.warnings:
        complain(f"warning: {each}")
    if is_json:
        answer = progress.answer(is_done=True, detail=outcome.detail)
        echo_json({"changed": plan.differences, **as_json(answer), "warnings": outcome.warnings})
    else:
        echo(f"done: {outcome.detail}")


@app.command()
def fetch(
    destination: Annotated[
        str | None,
        typer.Argument(help="The SSH destination of a host.", show_default="a configured host"),
    ] = None,
    *,
    ssh_user: SshUserOption = "",
    config: ConfigOption = None,
    is_json: JsonOption = False,
) -> None:
    """Rebuild a lost or outdated administrator's directory from a host, over SSH.

    A file that is replaced is kept with the suffix .previous. No host has the CA's key or the
    administrator's certificate. If they are lost, run `primacy certs rotate --ca` afterwards.
    """
    path = path_of(config, or_local=False).absolute()
    if not (path.exists() or path.suffix):
        path /= CONFIG_NAME
    if path.parent == HOST_DIRECTORY:
        raise Rejected(f"{HOST_DIRECTORY} is a node's directory", hint="Use another one.")
    if destination:
        sources = [Login(destination, ssh_user)]
    elif path.exists():
        sources = list(logins_for(loaded(path), user=ssh_user).values())
    else:
        raise Rejected("no host is named", hint="For example: primacy config fetch root@10.0.0.1")
    fetched = run_to_end(directory.fetch(path, sources, complain))
    lacks_key = fetched.config.tls.mode != "off" and current_authority(fetched.config) is None
    if is_json:
        files = {"written": fetched.written, "replaced": fetched.replaced}
        echo_json({"source": fetched.source, **files, "lacks_ca_key": lacks_key})
        return
    echo(f"Fetched from {fetched.source}: {', '.join(fetched.written) or 'nothing has changed'}.")
    for name in fetched.replaced:
        echo(f"The earlier {name} is now {name}.previous.")
    if lacks_key:
        echo("The CA's key is not here. If it is lost, run `primacy certs rotate --ca`.")
