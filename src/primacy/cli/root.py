"""The top-level `primacy` command and its own options."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated, Any, cast
lazy from importlib.metadata import version

import typer
from typer.core import TyperGroup

from primacy.cli.format import echo, echo_json_error
from primacy.cli.repeated_options import refuse_lost_values
from primacy.errors import Rejected

_UsageError = cast(
    type[typer.BadParameter], typer.BadParameter.__base__
)  # Typer does not export it.


def _show_version(is_wanted: bool) -> None:  # noqa: FBT001 - typer passes it by position.
    if is_wanted:
        echo(f"primacy {version('primacy')}")
        raise typer.Exit


VersionOption = Annotated[
    bool,
    typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version."),
]


def _all_commands(*, _version: VersionOption = False) -> None:
    # Without this function typer takes a single command for the whole program.
    return


EXPECTED_COMMANDS = {
    "start": "`primacy up` starts a cluster on this machine, and `primacy run` starts one node.",
    "list": "`primacy status` lists the nodes.",
    "psql": "`primacy sql` opens the client of the cluster's database.",
    "shell": "`primacy sql` opens a SQL shell.",
}
"""Commands that users know from other tools, for which a similar spelling is no help."""


class _Root(TyperGroup):
    """The program's group of commands, with primacy's changes to typer's parsing and errors."""

    def __init__(self, **settings: Any) -> None:  # Any: typer's classes are private.
        super().__init__(**settings)
        _add_common_spellings(self)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        _tidy_help(self, ctx)
        with _usage_errors_as_json():
            return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        try:
            with _usage_errors_as_json():
                return super().invoke(ctx)
        except BrokenPipeError as error:
            # Typer takes every EPIPE for a closed output and exits silently, even for a socket.
            raise OSError(None, error.strerror or str(error), error.filename) from error

    def resolve_command(self, ctx: Any, args: list[str]) -> tuple[str | None, Any, list[str]]:
        if args and args[0] in EXPECTED_COMMANDS:
            raise Rejected(f"there is no command {args[0]}", hint=EXPECTED_COMMANDS[args[0]])
        refuse_lost_values(self, args)
        return super().resolve_command(ctx, args)


def _add_common_spellings(command: Any, *, creates_config: bool = False) -> None:
    """Accept `-y` for every `--yes`, and `--dir` wherever `--config` names an existing cluster."""
    existing_options = {option for parameter in command.params for option in parameter.opts}
    for parameter in command.params:
        if "--yes" in parameter.opts and "-y" not in existing_options:
            parameter.opts.append("-y")
        if "--config" in parameter.opts and "--dir" not in existing_options and not creates_config:
            parameter.opts.append("--dir")
    for name, each in getattr(command, "commands", {}).items():
        _add_common_spellings(each, creates_config=isinstance(command, _Root) and name == "init")


def _tidy_help(command: Any, context: Any) -> None:
    """Typer's help shows `<bool>` beside a flag, which suggests that it takes a value."""
    if not hasattr(command, "commands"):
        command.rich_markup_mode = None  # The tables of rich cut off the names of options.
        return
    for parameter in command.get_params(context):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    for each in getattr(command, "commands", {}).values():
        _tidy_help(each, context)


@contextmanager
def _usage_errors_as_json() -> Iterator[None]:
    try:
        yield
    except _UsageError as error:  # Typer goes on to print it on stderr.
        echo_json_error("Rejected", error.format_message(), "See --help.")
        raise


def root_command() -> typer.Typer:
    """Return the program without any subcommands."""
    app = typer.Typer(
        cls=_Root,
        help="Replicated SQL databases with automatic failover. Start with `primacy up`.",
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    app.callback()(_all_commands)
    return app
