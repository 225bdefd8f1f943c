"""Builds the wheel and installs it outside the checkout."""

import subprocess
import sys
from pathlib import Path

from tests.integration.manual.blocks import ROOT

SYSTEM_PYTHON = "/usr/bin/python3"
"""The Python of the test hosts, which is the oldest that primacy supports."""
DOWNLOAD = (sys.executable, "-m", "pip", "--python", SYSTEM_PYTHON, "download", "-qq")
PINNED = ("--constraints", "requirements.lock")
OLDEST = ("--resolution", "lowest-direct", "-r", "pyproject.toml")


def uv(*arguments):
    command = [Path(sys.executable).with_name("uv"), "--quiet", *arguments]
    subprocess.run(command, cwd=ROOT, check=True, timeout=600)


def install(directory, *options, python=sys.executable, extras=""):
    """Return a new virtual environment in `directory` that has the wheel."""
    venv = directory / "venv"
    directory.chmod(0o755)
    uv("build", "--wheel", "--no-build-isolation", "--python", sys.executable, "-o", directory)
    uv("venv", venv, "--python", python)
    (wheel,) = directory.glob("*.whl")
    uv("pip", "install", "--python", venv, *options, f"{wheel}{extras}")
    return venv
