"""Which modules a command line loads, and that every command is there."""

import subprocess
import sys
from importlib.metadata import version

import pytest
import typer

from primacy.cli.main import COMMANDS, application, exit_code_of, overview

IMPORTS = (
    "from primacy.node.adapter import adapter_named; from primacy.cli.main import application; "
)
NOT_FOR_THE_AGENT = ("rich", "starlette", "uvicorn", "primacy.sim", "primacy.driver", "primacy.web")


def test_agent_does_not_import_modules_of_other_commands() -> None:
    """A primary's agent must restart before the lease expires, even on a busy host."""
    script = (
        "import primacy.daemon.agent, primacy.engines.mariadb.engine;"
        " adapter_named('mariadb'); application('run')"
    )
    loaded = modules_after(script)
    assert "primacy.cluster.agent" in loaded
    assert [each for each in NOT_FOR_THE_AGENT if each in loaded] == []


@pytest.mark.parametrize("engine", ["mariadb", "sqlite"])
def test_router_does_not_import_agent_modules(engine: str) -> None:
    """After a crash of the host's router, its clients wait for the next one."""
    loaded = modules_after(
        f"import primacy.daemon.router; adapter_named({engine!r}); application('router')"
    )
    assert "primacy.routing.router" in loaded
    agents = ("primacy.cluster.agent", "primacy.consensus.raft.node")
    sqlite = ("primacy.engines.sqlite.directory", "primacy.driver")
    foreign = (*agents, f"primacy.engines.{engine}.engine", "primacy.sim", "primacy.web")
    assert [each for each in (*foreign, *sqlite) if each in loaded] == []


def test_sqlite_agent_without_tls_imports_neither_the_driver_nor_certificates() -> None:
    loaded = modules_after(
        "import primacy.daemon.agent, primacy.engines.sqlite.engine, primacy.security.node_sync;"
        " adapter_named('sqlite'); application('run')"
    )
    unused = (*NOT_FOR_THE_AGENT, "cryptography.x509", "tomlkit")
    assert [each for each in unused if each in loaded] == []


@pytest.mark.parametrize("arguments", [[], ["--help"], ["--version"], ["misspelled"]])
def test_help_and_version_import_no_command(arguments: list[str]) -> None:
    script = f"from primacy.cli.main import exit_code_of; exit_code_of({arguments})"
    loaded = modules_after(script, begin="")
    assert "typer" in loaded
    assert "primacy.config" not in loaded


def test_overview_describes_each_command_as_the_command_does() -> None:
    def descriptions(app: typer.Typer) -> dict[str, str]:
        commands = typer.main.get_command(app).commands  # type: ignore[attr-defined]  # A group.
        return {name: command.help for name, command in commands.items()}

    assert descriptions(overview()) == descriptions(application())


def modules_after(script: str, begin: str = IMPORTS) -> set[str]:
    done = subprocess.run(
        [sys.executable, "-c", f"import sys; {begin}{script}; print(*sys.modules)"],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    return set(done.stdout.split())


def test_every_command_loads_alone_and_with_all_others() -> None:
    for name in COMMANDS:
        assert names_of(name) == [name]
    assert set(names_of("")) == set(COMMANDS)


def names_of(wanted: str) -> list[str]:
    command = typer.main.get_command(application(wanted))
    context = typer.Context(command)
    return command.list_commands(context)  # type: ignore[attr-defined, no-any-return]  # A group.


def test_version_is_printed(capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code_of(["--version"]) == 0
    assert capsys.readouterr().out == f"primacy {version('primacy')}\n"


def test_an_agent_starts_before_it_loads_cryptography() -> None:
    assert "cryptography" not in modules_after("import primacy.daemon.agent", "")
