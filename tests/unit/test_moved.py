"""Names can be imported from the modules that held them in earlier releases."""

import json
import subprocess
import sys
from importlib import import_module

import pytest

from primacy.moved import MOVED
from primacy.replication.pull.server import PullServer

DOCUMENTED = {
    "cluster.plan": "plan",
    "cluster.plan_vacant": "plan_vacant",
    "cluster.showing": "Window",
    "coordination.embedded.pieces": "Head",
    "engines.sqlite.server.leading": "Leading",
    "replication.pull.pulling": "Pull",
    "replication.pull.source": "Reign",
    "runtime.tcp": "Hello",
}


@pytest.mark.parametrize(("module", "name"), DOCUMENTED.items())
def test_documented_name_is_in_its_old_module(module, name):
    assert callable(getattr(import_module(f"primacy.{module}"), name))


def test_old_modules_share_the_objects_of_their_successors():
    assert import_module("primacy.replication.pull.door").PullDoor is PullServer
    for old, new in MOVED.items():
        assert set(dir(import_module(old))) >= {n for n in dir(import_module(new)) if n[0] != "_"}


def test_program_runs_under_its_old_path(tmp_path):
    config = tmp_path / "primacy.toml"
    command = [sys.executable, "-m", "primacy.daemon.doctor.start_check", config, "a"]
    assert json.loads(subprocess.check_output(command)) == [f"{config} is missing"]


@pytest.mark.parametrize("package", ["cluster", "daemon.doctor"])
def test_unknown_module_is_still_missing(package):
    with pytest.raises(ModuleNotFoundError):
        import_module(f"primacy.{package}.missing")
