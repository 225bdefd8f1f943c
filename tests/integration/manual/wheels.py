"""Builds the wheel and installs it outside the checkout."""

import shutil
import subprocess
import sys
from pathlib import Path

from tests.integration.manual.blocks import ROOT
from tests.integration.manual.sandbox import SYSTEM_PATH

DEBIAN_PYTHON = "/usr/bin/python3"
"""The Python of the test hosts' distribution, which is too old for primacy."""
SYSTEM_PYTHON = shutil.which("python3.15", path=SYSTEM_PATH) or sys.executable
"""The Python that the test hosts have for primacy."""
PINNED = ("--constraints", "requirements.lock")
OLDEST = ("--resolution", "lowest-direct", "-r", "pyproject.toml")


def uv(*arguments, cwd=ROOT):
    command = [Path(sys.executable).with_name("uv"), "--quiet", *arguments]
    subprocess.run(command, cwd=cwd, check=True, timeout=600)


def download(directory, *arguments, python=sys.executable):
    command = [sys.executable, "-m", "pip", "--python", python, "download", "-qq", "-d", directory]
    subprocess.run([*command, *arguments], cwd=ROOT, check=True)


def build(directory, source=ROOT):
    """Return the wheel of the files in `source`."""
    options = ("--wheel", "--no-build-isolation", "--python", sys.executable)
    uv("build", *options, "-o", directory, source)
    (wheel,) = directory.glob("*.whl")
    return wheel


def install(directory, *options, python=sys.executable, extras="", source=ROOT):
    """Return a new virtual environment in `directory` that has the wheel."""
    venv = directory / "venv"
    directory.chmod(0o755)
    uv("venv", "--no-project", venv, "--python", python)
    requirement = f"{build(directory, source)}{extras}"
    uv("pip", "install", "--python", venv, *options, requirement, cwd=source)
    return venv
