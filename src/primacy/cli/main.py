"""The entry point: dispatches to a command and turns every error into a message and an exit code.

The exit codes are 0 for success, 1 for a temporary failure or an unknown outcome, 2 for invalid
input, 70 for a bug in primacy (the traceback is saved to a file) and 130 for an interrupt. A
command whose standard output is closed early ends with 1 and no message.

Slow imports are lazy, so they happen where Ctrl-C is handled and prints no traceback.
"""

import gc
import importlib
import os
import sys
from collections.abc import Sequence
lazy import tempfile
lazy import traceback

lazy import typer

from primacy.cli.pipes import OutputClosed, flush_output, guard_streams
from primacy.errors import (
    AlreadyDone,
    Conflict,
    InvariantBroken,
    OutcomeUnknown,
    PrimacyError,
    Rejected,
    Unavailable,
)
lazy from primacy.cli.caller import as_caller
lazy from primacy.cli.format import (
    complain,
    echo_json_error,
    report_error,
    report_unchanged,
    use_json,
)
lazy from primacy.cli.reach import allowing_tunnels
lazy from primacy.cli.root import root_command
lazy from primacy.cli.summaries import description
lazy from primacy.cli.systems import check_system, is_due_to_system
lazy from primacy.runtime.systems import needs_linux

EXIT_NOT_NOW = 1
EXIT_REJECTED = 2
EXIT_BUG = 70
EXIT_INTERRUPTED = 130

_KINDS = (Rejected, Conflict, Unavailable, OutcomeUnknown)

GARBAGE_AFTER = 50_000
"""Allocations between garbage collections. The default of 700 costs a sixth of the startup time."""

SECTIONS = {
    "Get started": {
        "up": "local",
        "down": "local",
        "sql": "sql",
        "exec": "execute",
        "demo": "processes",
    },
    "Deploy": {
        "init": "init",
        "deploy": "deploy",
        "adopt": "adopt",
        "import": "importing",
        "run": "processes",
        "stop": "stop",
        "router": "processes",
        "app-router": "app_router",
        "service": "service",
        "config": "config",
        "node": "node",
        "certs": "certs",
        "user": "user",
        "token": "token",
    },
    "Inspect": {
        "status": "status",
        "history": "history",
        "why": "history",
        "sessions": "sessions",
        "doctor": "doctor",
        "notify": "notify",
        "verify": "verify",
        "report": "report",
        "jobs": "jobs",
        "logs": "logs",
        "log": "log",
        "changes": "changes",
    },
    "Operate": {
        "switchover": "requests",
        "drill": "drill",
        "pause": "requests",
        "resume": "requests",
        "restart": "restart",
        "upgrade": "upgrade",
        "backup": "backup",
        "restore": "restore",
        "export": "export",
        "durability": "durability",
    },
    "Recover from a failure": {
        "failover": "requests",
        "promote": "promote",
        "recover": "recover",
        "reinit": "reinit",
        "diverged": "diverged",
    },
    "Shards and sites": {"shard": "shard", "link": "link", "conflicts": "conflicts"},
    "Locks and coordination": {
        "lock": "lock",
        "elect": "lock",
        "cron": "cron",
        "locks": "locks",
        "kv": "kv",
        "registry": "registry",
    },
    "Learn and simulate": {"lab": "lab", "compare": "lab", "sim": "simulate"},
}
"""The sections of `primacy --help`. Each maps a command to its module in `cli/commands`, which
defines either a function of that name or a group called `app`. A module with a
`COMMAND_CLASS` has its command lines parsed by that class."""

# The section of each command.
COMMANDS = {name: section for section, commands in SECTIONS.items() for name in commands}


def application(wanted: str = "") -> typer.Typer:
    """Build the command line. If `wanted` names a command, import only that one, because a
    restarted agent must be running before its lease ends.
    """
    app = root_command()
    for name in [wanted] if wanted in COMMANDS else COMMANDS:
        _add_command(app, name)
    return app


def overview() -> typer.Typer:
    """Build a command line that can list the commands but not run them, without importing them."""
    app = root_command()
    for name, section in COMMANDS.items():
        if (text := description(_module_of(name), _function_of(name))) is None:
            _add_command(app, name)
        else:
            app.command(name, help=text, rich_help_panel=section)(lambda: None)
    return app


def _module_of(command: str) -> str:
    return f"primacy.cli.commands.{SECTIONS[COMMANDS[command]][command]}"


def _function_of(command: str) -> str:
    return "import_" if command == "import" else command


def _add_command(app: typer.Typer, name: str) -> None:
    module = importlib.import_module(_module_of(name))
    if hasattr(module, "app"):
        app.add_typer(module.app, name=name, rich_help_panel=COMMANDS[name])
    else:
        kind = getattr(module, "COMMAND_CLASS", None)
        function = getattr(module, _function_of(name))
        app.command(name, cls=kind, rich_help_panel=COMMANDS[name])(function)


def _application_for(arguments: Sequence[str]) -> typer.Typer:
    """Build as little of the command line as these arguments need."""
    if arguments == ["--version"]:
        return root_command()
    # A shell that asks for completions passes the line in a variable.
    line = os.environ.get("COMP_WORDS") or os.environ.get("_TYPER_COMPLETE_ARGS", "")  # noqa: TID251 - typer reads them too.
    arguments = arguments or line.split()[1:]
    if COMMANDS.keys().isdisjoint(arguments):
        return overview()
    return application(arguments[0])


def main() -> None:
    """The entry point of the `primacy` program."""
    gc.set_threshold(GARBAGE_AFTER)
    guard_streams()
    code = exit_code_of(sys.argv[1:])
    try:
        flush_output()
    except OSError as error:
        code = code or _report_error(error)
    gc.freeze()  # Spares the collection of every imported module at exit.
    sys.exit(code)


def exit_code_of(arguments: Sequence[str]) -> int:
    """Run one command line. Never raises; a traceback is kept in a file."""
    try:
        use_json(arguments)
        if arguments and arguments[0] in COMMANDS:
            check_system(arguments)
        # These record who runs the command for the history, and let it fall back on SSH.
        with as_caller(arguments), allowing_tunnels(arguments):
            _application_for(arguments)(args=list(arguments), prog_name="primacy")
    except SystemExit as end:
        # The code can also be None for success, or the text of an error.
        return end.code if isinstance(end.code, int) else (EXIT_NOT_NOW if end.code else 0)
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except Exception as error:  # noqa: BLE001 - users get a message instead of a traceback.
        return _report_error(_first_cause(error))
    return 0


def _report_error(error: BaseException) -> int:
    """Print the message for an error, and return its exit code."""
    # The error comes from running on a system other than Linux.
    if is_due_to_system(error):
        error = needs_linux("this command")
    match error:
        case OutputClosed():
            return EXIT_NOT_NOW
        case AlreadyDone():
            report_unchanged(error.what)
            return 0
        case PrimacyError():
            kind = next((each for each in type(error).__mro__ if each in _KINDS), PrimacyError)
            complain(str(error))
            echo_json_error(kind.__name__, error.what, error.hint)
            return EXIT_REJECTED if kind is Rejected else EXIT_NOT_NOW
        case OSError():
            where = f" ({error.filename})" if error.filename else ""
            report_error("SystemError", f"the system refused: {error.strerror or error}{where}")
            return EXIT_NOT_NOW
        case ImportError(name=str(name)) if name.partition(".")[0] != "primacy":
            report_error(
                "SystemError",
                f"the Python environment in {sys.prefix} is broken: {error}",
                "Install primacy again. On a deployed host, `primacy deploy` does that.",
            )
            return EXIT_NOT_NOW
        case _ if isinstance(error.__context__, KeyboardInterrupt):
            return EXIT_INTERRUPTED  # Python wraps an interrupt that arrives in a class definition.
        case _:
            report_error("Bug", _bug_report(error))
            return EXIT_BUG


def _first_cause(error: BaseException) -> BaseException:
    """Return the first error inside the exception groups that task groups raise."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def _bug_report(error: BaseException) -> str:
    text = "".join(traceback.format_exception(error))
    kind = (
        "an invariant was violated" if isinstance(error, InvariantBroken) else type(error).__name__
    )
    try:
        with tempfile.NamedTemporaryFile(
            "w", prefix="primacy-bug-", suffix=".txt", delete=False
        ) as file:
            file.write(text)
        where = f"in {file.name}"
    except OSError as write_error:
        where = f"here, since it could not be saved ({write_error.strerror}):\n{text}"
    return f"this is a bug in primacy: {kind}: {error}. The traceback is {where}"


if __name__ == "__main__":
    main()
