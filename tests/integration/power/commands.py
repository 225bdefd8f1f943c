"""Runs commands in the directory of a disk, and cuts its power in the middle of one."""

import signal
import subprocess
import sys

from tests.power import cut_power

PRIMACY = [sys.executable, "-m", "primacy.cli.main"]
WITHIN_S = 400
DYING = """
import re, runpy, signal, sys
pattern = re.compile(sys.argv.pop(1))
def die(event, arguments):
    if event in ("open", "os.rename", "tempfile.mkdtemp", "subprocess.Popen"):
        if pattern.search(" ".join([event, *map(str, arguments[:2])])):
            signal.raise_signal(signal.SIGKILL)
sys.addaudithook(die)
runpy.run_module("primacy.cli.main", run_name="__main__")
"""


def run(disk, *words, code=0, program=PRIMACY):
    argv = [*program, *map(str, words)]
    done = subprocess.run(argv, cwd=disk.place, capture_output=True, text=True, timeout=WITHIN_S)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def cut_before(disk, event, *words):
    """Cut the power when the command raises an audit event that matches this pattern."""
    run(disk, *words, code=-signal.SIGKILL, program=[sys.executable, "-c", DYING, event])
    cut_power([disk], keeps_journal=True)
