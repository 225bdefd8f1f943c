"""The first program in the guide to locks runs, also without Linux-only calls."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from tests import coordination_services

pytestmark = pytest.mark.integration
services = coordination_services.services

GUIDE = Path(__file__).parents[3] / "docs/topics/locks.md"
WITHOUT_LINUX = """
import asyncio, os, socket, sys, time
sys.modules.update(dict.fromkeys(["fcntl", "pwd", "grp", "resource", "uvloop", "ctypes"]))
for module, names in (
    (time, "CLOCK_BOOTTIME CLOCK_MONOTONIC clock_gettime"),
    (socket, "TCP_USER_TIMEOUT TCP_KEEPIDLE TCP_QUICKACK SO_PEERCRED"),
    (os, "pidfd_open fdatasync geteuid O_DIRECTORY O_NOFOLLOW"),
):
    for name in names.split():
        vars(module).pop(name, None)
import primacy.coordination.backends.object_store
"""


def test_first_program_of_the_guide(services):
    program = re.search(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1]
    command = [sys.executable, "-c", WITHOUT_LINUX + program, services("embedded").url]
    assert subprocess.check_output(command, text=True, timeout=120) == "working under token 1\n"
