"""Options are spelled alike in all commands, and likely mistakes get the right advice."""

import pytest
import typer

from primacy.cli.main import application, exit_code_of
from primacy.config import path_of

THREE = ("--node", "a=10.0.0.1", "--node", "b=10.0.0.2", "--node", "c=10.0.0.3")


def commands(command, name=""):
    yield name, [option for parameter in command.params for option in parameter.opts]
    for word, child in getattr(command, "commands", {}).items():
        yield from commands(child, f"{name} {word}".strip())


def test_yes_and_dir_are_accepted_wherever_they_make_sense():
    options = dict(commands(typer.main.get_command(application())))
    confirming = {name for name, own in options.items() if "--yes" in own}
    configured = {name for name, own in options.items() if "--config" in own}
    assert {"reinit", "restore", "shard repair", "upgrade"} <= confirming
    assert {name for name, own in options.items() if "-y" in own} == confirming
    with_dir = {name for name, own in options.items() if "--dir" in own}
    assert with_dir == configured - {"init"} | {"up", "down"}
    assert [name for name, own in options.items() if len(set(own)) < len(own)] == []


@pytest.mark.parametrize("command", [["status"], ["sql"], ["kv", "list"], ["reinit", "b", "-y"]])
def test_dir_leads_to_the_file_in_it(command, tmp_path, capfd):
    (tmp_path / "primacy.toml").write_text("[cluster]\nx = 1\n")
    assert exit_code_of([*command, "--dir", str(tmp_path)]) == 2
    assert "cluster.x = 1: unknown key" in capfd.readouterr().err


def test_directory_of_several_clusters_stands_for_the_first(tmp_path):
    (tmp_path / "east").mkdir()
    (tmp_path / "east/primacy.toml").touch()
    (tmp_path / "default").symlink_to("east")
    assert path_of(tmp_path) == tmp_path.resolve() / "east/primacy.toml"


def test_start_points_to_up_and_run(capfd):
    assert exit_code_of(["start"]) == 2
    error = capfd.readouterr().err
    assert "`primacy up`" in error
    assert "`primacy run`" in error


@pytest.mark.parametrize(("name", "advice"), [("a.sql", "sql < a.sql"), ("a.db", "--from a.db")])
def test_file_given_to_sql_gets_advice_for_its_kind(name, advice, capfd):
    assert exit_code_of(["sql", name]) == 2
    assert advice in capfd.readouterr().err


def test_init_prints_the_address_of_the_dashboard(tmp_path, capfd):
    path = str(tmp_path / "primacy.toml")
    assert exit_code_of(["init", "--name", "shop", "--config", path, *THREE, "--json"]) == 0
    assert "The dashboard is at https://10.0.0.1:7104/dashboard/ " in capfd.readouterr().out


@pytest.mark.parametrize("command", [["run"], ["service", "install", "--dry-run"]])
def test_the_bundle_of_another_node_is_named_as_the_only_mistake(command, tmp_path, capfd):
    path = str(tmp_path / "primacy.toml")
    assert exit_code_of(["init", "--name", "shop", "--config", path, *THREE]) == 0
    capfd.readouterr()
    assert exit_code_of([*command, "--node", "b", "--dir", str(tmp_path / "bundles/a")]) == 2
    error = capfd.readouterr().err
    assert "holds the bundle of a. Use --node a here" in error
    assert "certs issue" not in error
    assert "_port" not in error


def test_every_limit_on_a_wait_can_be_given_as_timeout():
    options = dict(commands(typer.main.get_command(application())))
    limited = {name for name, own in options.items() if {"--within", "--within-s"} & set(own)}
    assert {"lock", "durability set"} <= limited
    assert [name for name in limited if "--timeout" not in options[name]] == []


def test_configuration_file_given_to_sql_as_a_command_gets_advice(tmp_path, capfd):
    assert exit_code_of(["sql", "--dir", str(tmp_path), "-c", "east/primacy.toml"]) == 2
    assert "Name the file with --config." in capfd.readouterr().err


def test_cron_is_named_when_its_store_has_no_keys(capfd):
    line = ["cron", "--store", "redis://127.0.0.1:1/0", "@daily", "report", "--", "true"]
    assert exit_code_of(line) == 2
    assert "`primacy cron`" in capfd.readouterr().err
