"""Backs up and restores a sharded database."""

import asyncio
import json
import tempfile
from pathlib import Path

import pytest
from tests.integration.sharding.clusters import patient_settings

from primacy.backup.targets import format_time
from primacy.cli.main import exit_code_of
from primacy.local.shards import local_shards
from primacy.operations.restore_points import request_point

OWN_SETTINGS = pytest.mark.filterwarnings("ignore:.*not taken over")


@pytest.fixture
def folder():
    """The servers' own user must be able to enter it."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.fixture
def cli(capsys):
    def run(*arguments):
        """Return the JSON output, or the error message."""
        capsys.readouterr()
        code = exit_code_of([*map(str, arguments), "--json"])
        output = capsys.readouterr()
        return json.loads(output.out) if code == 0 else output.err

    return run


def record_point(group):
    return format_time(asyncio.run(request_point(group.first.config, 120, lambda _: None)).time_s)


def started(engine, source, count=2):
    return local_shards(count, source=source, nodes=1, settings=patient_settings(engine))
