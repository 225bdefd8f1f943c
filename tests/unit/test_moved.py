"""Names can be imported from the modules that held them in earlier releases."""

import ast
import json
import subprocess
import sys
from importlib import import_module

import pytest
from tests import releases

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
REPLACED = {
    "primacy.daemon.importing.catalog": {"schema_digest"},
    "primacy.daemon.importing.comparing": {"copy_the_rest"},
    "primacy.daemon.importing.loading": {
        "ERROR_CHARS_MAX",
        "EXTENSION_TABLES",
        "Load",
        "PROGRESS_EVERY_S",
        "find_programs",
    },
    "primacy.daemon.importing.roles": {"owners_of"},
    "primacy.daemon.importing.steps": {"OTHER_COMMAND_WAIT_MS", "read_record"},
}
"""Undocumented parts of `primacy import`, which was redesigned after its files had moved."""


@pytest.mark.parametrize(("module", "name"), DOCUMENTED.items())
def test_documented_name_is_in_its_old_module(module, name):
    assert callable(getattr(import_module(f"primacy.{module}"), name))


def test_old_modules_share_the_objects_of_their_successors():
    assert import_module("primacy.replication.pull.door").PullDoor is PullServer
    for old, new in MOVED.items():
        assert set(dir(import_module(old))) >= {n for n in dir(import_module(new)) if n[0] != "_"}


def public_definitions(path):
    names = set()
    for statement in ast.parse(path.read_text()).body:
        match statement:
            case ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)):
                names.add(name)
            case ast.ClassDef(name) | ast.FunctionDef(name) | ast.AsyncFunctionDef(name):
                names.add(name)
    return {name for name in names if not name.startswith("_")}


def test_files_that_have_moved_since_the_previous_release_keep_their_names(tmp_path):
    source = releases.unpack(releases.PREVIOUS, tmp_path) / "src"
    for path in source.rglob("*.py"):
        relative = path.relative_to(source)
        if not (releases.REPOSITORY / "src" / relative).exists():
            name = ".".join(relative.with_suffix("").parts).removesuffix(".__init__")
            missing = public_definitions(path) - set(dir(import_module(name)))
            assert missing == REPLACED.get(name, set()), name


def test_program_runs_under_its_old_path(tmp_path):
    config = tmp_path / "primacy.toml"
    command = [sys.executable, "-m", "primacy.daemon.doctor.start_check", config, "a"]
    assert json.loads(subprocess.check_output(command)) == [f"{config} is missing"]


@pytest.mark.parametrize("package", ["cluster", "daemon.doctor"])
def test_unknown_module_is_still_missing(package):
    with pytest.raises(ModuleNotFoundError):
        import_module(f"primacy.{package}.missing")
