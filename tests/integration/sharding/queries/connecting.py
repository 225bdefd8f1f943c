"""Connections and commands for a sharded database."""

import json
from contextlib import closing

from typer.testing import CliRunner

import primacy
from primacy.cli.commands.shard import app


def connect(group, timeout_s=90):
    return closing(primacy.connect(group.url, autocommit=True, timeout_s=timeout_s))


def command(group, *arguments):
    result = CliRunner().invoke(
        app, [*arguments, "--url", group.url, "--json"], catch_exceptions=False
    )
    return json.loads(result.stdout)
