"""What a host's distribution's Python runs, and the Python that a deployment brings."""

import ast
import inspect
import io
import json
import re
import subprocess
import sys
import tarfile
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest

from primacy.deploy import remote, ssh
from primacy.deploy.remote_commands import MARK, Failure

ROOT = Path(__file__).parents[3]
SOURCES = {each.__name__: inspect.getsource(each) for each in ssh.MODULES}


@pytest.mark.parametrize("name", SOURCES)
def test_module_for_the_first_contact_has_the_syntax_of_python_3_11(name):
    ast.parse(SOURCES[name], feature_version=(3, 11))


@pytest.mark.servers
def test_debians_python_loads_the_modules_and_answers():
    """This also finds annotations that an old Python evaluates too early, and missing imports."""
    request = {"operation": "missing", "programs": {"sh": ["sh"], "x": ["/nowhere"]}, "users": []}
    lines = f"{json.dumps(list(SOURCES.items()))}\n{json.dumps(request)}\n"
    command = ["/usr/bin/python3", "-I", "-c", ssh.LOADER, "serve"]
    output = subprocess.check_output(command, input=lines, text=True, timeout=60)
    assert output.endswith(f'{MARK}{{"result": ["x"]}}\n')


def test_hosts_get_the_python_and_the_uv_that_are_tested():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert project["requires-python"] == f">={remote.PYTHON_VERSION}"
    assert (ROOT / ".python-version").read_text().strip() == remote.PYTHON_VERSION
    locked = re.findall(r"^uv==\S+", (ROOT / "requirements.lock").read_text(), re.MULTILINE)
    assert locked == [remote.UV]


def archive_of(script):
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        member = tarfile.TarInfo("python/bin/python3.15")
        member.size, member.mode, member.uid = len(script), 0o755, 4242
        archive.addfile(member, io.BytesIO(script))
    return packed.getvalue()


def test_python_takes_its_place_only_if_it_works(tmp_path, monkeypatch):
    def install(archive):
        monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=io.BytesIO(archive)))
        return Path(remote.install_python(files=[("cpython-3.15.1.tar.gz", 0o644, len(archive))]))

    monkeypatch.setattr(remote, "PYTHONS", tmp_path)
    monkeypatch.setattr(remote, "run", without_sync(remote.run))
    good = b"#!/bin/sh\n"
    python = install(archive_of(good))
    assert python == tmp_path / "cpython-3.15.1/bin/python3.15"
    assert python.stat().st_uid == tmp_path.stat().st_uid
    for bad in (archive_of(good)[:60], archive_of(b"#!/bin/sh\nexit 1\n")):
        with pytest.raises(Failure):
            install(bad)
        assert python.read_bytes() == good
    python.write_bytes(b"")
    assert install(archive_of(good)).read_bytes() == good
    assert [each.name for each in tmp_path.iterdir()] == ["cpython-3.15.1"]


def without_sync(run):
    """Syncing a whole file system takes long while other tests write to it."""
    return lambda *command: "" if command[0] == "sync" else run(*command)
