"""Helpers for tests that run holders in other processes."""

import subprocess
import sys
from contextlib import contextmanager

import pytest

WITHIN_S = 120
SOAK_ONLY = ("etcd-newest", "kubernetes", "dynamodb", "azure", "gs")
PRIMACY = (sys.executable, "-m", "primacy.cli.main")


def on(names, *, soak=SOAK_ONLY):
    """Run a test on each of these services. CI leaves out those in `soak`."""

    def marks(name):
        found = [] if name == "embedded" else [pytest.mark.servers]
        return [*found, pytest.mark.soak] if name in soak else found

    cases = [pytest.param(name, marks=marks(name)) for name in names]
    return pytest.mark.parametrize("service", cases, indirect=True)


@contextmanager
def running(*argv, **options):
    """Start a program in a session without a terminal, with pipes, and kill it at the end."""
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    options = {**pipes, "text": True, "start_new_session": True, **options}
    with subprocess.Popen([*map(str, argv)], **options) as process:
        try:
            yield process
        finally:
            process.kill()


def python(program, *arguments, **options):
    return running(sys.executable, "-c", program, *arguments, **options)


def output_of(program, *arguments, **options):
    with python(program, *arguments, **options) as process:
        output, errors = process.communicate(timeout=WITHIN_S)
    assert process.returncode == 0, errors
    return output.strip() or errors
