"""The contents, installation and removal of a node's two systemd units."""

import configparser
import json
import shlex
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from primacy.cli.main import exit_code_of
from primacy.config import Config, load
from primacy.daemon.systemd.install import (
    installed_files,
    plan_install,
    refuse_while_running,
    unit_paths,
    write_units,
)
from primacy.daemon.systemd.units import UnitPaths, agent_unit, guard_unit, masked_by
from primacy.errors import Conflict, Rejected
from primacy.model import NodeId

FILE = """
[cluster]
name = "shop"
engine = "mariadb"
state_dir = "state"
[nodes.a]
host = "127.0.0.1"
[nodes.b]
host = "127.0.0.2"
[nodes.w]
host = "127.0.0.3"
database = false
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "primacy.toml").write_text(FILE)
    secret = tmp_path / "primacy.secret"
    secret.touch(0o600)
    secret.write_text("0f" * 32)
    (tmp_path / "units").mkdir()
    return tmp_path


@pytest.fixture
def config(folder: Path) -> Config:
    return load(folder / "primacy.toml")


def placed(config: Config, folder: Path, node: str = "a") -> UnitPaths:
    return unit_paths(config, node, folder / "primacy.toml")


def parsed(text: str) -> configparser.ConfigParser:
    found = configparser.ConfigParser(interpolation=None, strict=False)
    found.optionxform = str  # type: ignore[assignment,method-assign]  # Keys of units have case.
    found.read_string(text)
    return found


def snapshot(folder: Path) -> dict[str, str]:
    return {
        path.name: str(path.readlink()) if path.is_symlink() else path.read_text()
        for path in folder.iterdir()
    }


def service(folder: Path, command: str, *more: str) -> int:
    return exit_code_of(
        [
            "service", command, "--node", "a", "--config", str(folder / "primacy.toml"),
            "--unit-dir", str(folder / "units"), *more,
        ]
    )  # fmt: skip


def test_agent_unit_is_independent_of_guard_unit(config: Config, folder: Path) -> None:
    agent = parsed(agent_unit(placed(config, folder), ()))
    guard = parsed(guard_unit(placed(config, folder), ()))
    started, launcher = agent["Service"]["ExecStart"], guard["Service"]["ExecStart"]
    assert shlex.split(started)[-1] == shlex.split(launcher)[-1]  # The same socket.
    assert shlex.split(started)[-2] == "--launcher"
    unit = agent["Unit"]
    assert "primacy-shop-a-guard.service" in unit["Wants"]
    assert not {"Requires", "BindsTo", "PartOf"} & set(unit)  # It may be stopped alone.
    assert not {"Requires", "BindsTo", "PartOf", "Wants"} & set(guard["Unit"])
    assert (agent["Service"]["KillMode"], guard["Service"]["KillMode"]) == ("mixed", "process")


def test_guard_unit_keeps_required_settings(config: Config, folder: Path) -> None:
    guard = parsed(guard_unit(placed(config, folder), ()))["Service"]
    taken = {"User", "CapabilityBoundingSet", "PrivateTmp", "PrivateUsers", "SystemCallFilter"}
    assert not taken & set(guard)
    assert int(guard["OOMScoreAdjust"]) < 0
    assert guard["OOMPolicy"] == "continue"
    assert int(guard["LimitNOFILE"]) >= 65535
    assert guard["LimitMEMLOCK"] == "infinity"
    assert int(guard["TimeoutStopSec"]) >= 30


def test_odd_paths_are_quoted_as_systemd_reads_them() -> None:
    odd = UnitPaths(
        cluster="shop",
        node=NodeId("a"),
        python=Path("/opt/my python/bin/python3"),
        sources=Path("/opt/100%/src"),
        config=Path('/etc/a "b".toml'),
        state_dir=Path("/srv/$HOME"),
    )
    text = agent_unit(odd, ())
    assert 'ExecStart="/opt/my python/bin/python3" -P' in text
    assert "Environment=PYTHONPATH=/opt/100%%/src" in text
    assert r'"/etc/a \"b\".toml"' in text
    assert '"/srv/$$HOME/launcher/launcher.sock"' in text
    dollar = agent_unit(replace(odd, python=Path("/opt/$x/python3")), ())
    assert 'ExecStart="/opt/$x/python3" -P' in dollar
    with pytest.raises(Rejected, match="quotes"):
        agent_unit(replace(odd, python=Path('/opt/"x"/python3')), ())


def test_a_dry_run_prints_and_writes_nothing(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert service(folder, "install", "--dry-run") == 0
    said = capsys.readouterr().out
    assert "primacy-shop-a.service" in said
    assert "masked: mariadb.service" in said
    assert snapshot(folder / "units") == {}
    assert service(folder, "install", "--dry-run", "--json") == 0
    assert len(json.loads(capsys.readouterr().out)["files"]) == 2


def test_uninstall_removes_exactly_what_was_installed(folder: Path) -> None:
    units = folder / "units"
    (units / "other.service").write_text("[Unit]\n")
    (units / "primacy-shop-b.service").write_text("another node's")
    before = snapshot(units)
    assert service(folder, "install") == 0
    written = snapshot(units)
    assert set(written) - set(before) == {
        "primacy-shop-a.service",
        "primacy-shop-a-guard.service",
        "mariadb.service",
    }
    assert written["mariadb.service"] == "/dev/null"
    assert service(folder, "uninstall", "--dry-run") == 0
    assert snapshot(units) == written
    assert service(folder, "uninstall") == 0
    assert snapshot(units) == before
    assert service(folder, "uninstall") == 0  # Nothing left to remove.


def test_installing_again_remembers_what_was_masked(folder: Path) -> None:
    assert service(folder, "install") == 0
    assert service(folder, "install") == 0
    assert masked_by((folder / "units" / "primacy-shop-a.service").read_text()) == (
        "mariadb.service",
    )
    assert service(folder, "uninstall") == 0
    assert snapshot(folder / "units") == {}


def test_masked_units_are_remembered_after_failed_install(folder: Path) -> None:
    in_the_way = folder / "units" / "primacy-shop-a-guard.service.new"
    in_the_way.mkdir()
    assert service(folder, "install") == 2
    in_the_way.rmdir()
    assert service(folder, "install") == 0
    assert service(folder, "uninstall") == 0
    assert snapshot(folder / "units") == {}


def test_mask_set_by_operator_is_kept(folder: Path) -> None:
    (folder / "units" / "mariadb.service").symlink_to("/dev/null")
    assert service(folder, "install") == 0
    assert service(folder, "uninstall") == 0
    assert snapshot(folder / "units") == {"mariadb.service": "/dev/null"}


@pytest.mark.parametrize("name", ["primacy-shop-a.service", "mariadb.service"])
def test_foreign_unit_file_is_not_touched(folder: Path, name: str) -> None:
    (folder / "units" / name).write_text("[Unit]\nDescription=mine\n")
    before = snapshot(folder / "units")
    assert service(folder, "install") == 1
    assert snapshot(folder / "units") == before


def test_a_witness_masks_nothing(config: Config, folder: Path) -> None:
    plan = plan_install(placed(config, folder, "w"), folder / "units", server_units=())
    assert plan.masks == {}
    assert len(plan.files) == 2


def test_an_unknown_node_is_wrong_input(folder: Path) -> None:
    arguments = ["service", "install", "--node", "z", "--config", str(folder / "primacy.toml")]
    assert exit_code_of(arguments) == 2


def test_units_that_run_are_not_removed(config: Config, folder: Path) -> None:
    asked: list[list[str]] = []

    def running(arguments: Sequence[str]) -> int:
        asked.append(list(arguments))
        return 0

    with pytest.raises(Conflict, match="is running"):
        refuse_while_running(placed(config, folder), running)
    assert asked == [["is-active", "--quiet", "primacy-shop-a.service"]]
    assert installed_files(placed(config, folder), folder / "units") == []


def test_the_commands_name_programs_that_exist(config: Config, folder: Path) -> None:
    for text in (agent_unit(placed(config, folder), ()), guard_unit(placed(config, folder), ())):
        words = shlex.split(parsed(text)["Service"]["ExecStart"])
        assert words[0] == sys.executable
        sources = parsed(text)["Service"]["Environment"].removeprefix("PYTHONPATH=")
        module = words[words.index("-m") + 1].replace(".", "/")
        assert (Path(sources) / f"{module}.py").exists()


@pytest.mark.parametrize("unit", [agent_unit, guard_unit])
def test_units_wait_for_the_state_directory_to_be_mounted(config, folder, unit):
    paths = replace(placed(config, folder), state_dir=Path("/mnt/my db/100%"))
    assert parsed(unit(paths, ()))["Unit"]["RequiresMountsFor"] == '"/mnt/my db/100%%"'
    with pytest.raises(Rejected, match="control character"):
        unit(replace(paths, state_dir=Path("/mnt/a\nb")), ())


@pytest.mark.parametrize("has_alias", [False, True])
def test_both_unit_names_of_mysql_are_masked_and_unmasked(folder, has_alias):
    (folder / "primacy.toml").write_text(FILE.replace("mariadb", "mysql"))
    units, packaged = folder / "units", "/usr/lib/systemd/system/mysqld.service"
    if has_alias:
        (units / "mysql.service").symlink_to(packaged)
    before = snapshot(units)
    assert service(folder, "install") == 0
    assert snapshot(units)["mysqld.service"] == "/dev/null"
    assert snapshot(units)["mysql.service"] == (packaged if has_alias else "/dev/null")
    assert service(folder, "uninstall") == 0
    assert snapshot(units) == before


def test_upgrade_adds_a_mask_and_remembers_the_earlier_one(config, folder):
    paths, units = placed(config, folder), folder / "units"
    write_units(plan_install(paths, units, server_units=["mysql.service"]))
    write_units(plan_install(paths, units, server_units=["mysql.service", "mysqld.service"]))
    assert masked_by(snapshot(units)[paths.agent_unit]) == ("mysql.service", "mysqld.service")


def test_first_installation_is_refused_without_the_server(folder, monkeypatch, capsys):
    monkeypatch.setattr("primacy.cli.commands.service.UNIT_DIR", folder / "units")
    (folder / "primacy.toml").write_text(FILE + '[mariadb]\nserver = "/nowhere/mariadbd"\n')
    assert service(folder, "install") == 2
    assert "/nowhere/mariadbd" in capsys.readouterr().err
    assert snapshot(folder / "units") == {}


def test_an_application_router_needs_only_its_own_file(folder: Path) -> None:
    file, units = folder / "router.toml", folder / "units"
    file.touch(0o600)
    file.write_text(
        f'cluster = "shop"\nname = "web"\nkey = "{"0f" * 32}"\nrw_port = 1\nro_port = 2\n'
        'nodes.a = ["127.0.0.1", 3]'
    )
    options = ["--app-router", str(file), "--unit-dir", str(units)]
    assert exit_code_of(["service", "install", *options, "--node", "a"]) == 2
    assert exit_code_of(["service", "install", *options, "--dry-run"]) == 0
    assert not snapshot(units)
    assert exit_code_of(["service", "install", *options]) == 0
    unit = units / "primacy-shop-app-router.web.service"
    assert parsed(unit.read_text())["Service"]["ExecStart"].endswith(f"app-router run {file}")
    assert exit_code_of(["service", "uninstall", *options]) == 0
    assert not snapshot(units)
    unit.write_text("custom")
    for verb in ("install", "uninstall"):
        assert exit_code_of(["service", verb, *options]) != 0
    assert unit.read_text() == "custom"


def test_a_gateway_needs_only_its_own_file(folder: Path, capsys) -> None:
    file, units = folder / "gateway.toml", folder / "units"
    options = ["--gateway", str(file), "--unit-dir", str(units)]
    file.write_text('cluster = "shop"\nurl = "secret"\nport = 70000')
    assert exit_code_of(["service", "install", *options]) == 2
    assert "port" in capsys.readouterr().err
    file.write_text('cluster = "shop"\nurl = "secret"')
    assert exit_code_of(["shard", "serve", "--file", str(file), "--port", "1"]) == 2
    assert exit_code_of(["service", "install", *options]) == 0
    text = (units / "primacy-shop-shards.gateway.service").read_text()
    assert parsed(text)["Service"]["ExecStart"].endswith(f"shard serve --file {file}")
    assert "secret" not in text
    assert exit_code_of(["service", "uninstall", *options]) == 0
    assert not snapshot(units)


def test_server_that_only_this_shell_finds_is_reported(folder, monkeypatch, capsys):
    (folder / "own-mysqld").touch(0o755)
    monkeypatch.setenv("PATH", str(folder))
    text = FILE.replace("mariadb", "mysql") + '[mysql]\nserver = "own-mysqld"\n'
    (folder / "primacy.toml").write_text(text)
    assert service(folder, "install") == 0
    assert "'own-mysqld': not found" in capsys.readouterr().err
