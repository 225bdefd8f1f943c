"""The modules that have moved since the previous release keep their public names.

This reads the release from Git, so it cannot be a unit test: `make test` must work without history.
"""

import ast
from importlib import import_module

import pytest
from tests import releases

pytestmark = pytest.mark.integration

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
    "primacy.daemon.verify.migration": {"WAITING_MAX"},
}
"""Undocumented internals of the import and the comparison, whose designs have been replaced."""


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
