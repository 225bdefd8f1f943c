"""Builds a configuration, with chosen changes."""

import tomllib
from pathlib import Path

from primacy.config import Config, parse

FILE = """
[cluster]
name = "shop"
engine = "mariadb"
[mariadb.settings]
max_connections = 200
[nodes.a]
host = "127.0.0.1"
[nodes.b]
host = "127.0.0.2"
[nodes.c]
host = "127.0.0.3"
"""


def config(text: str = FILE) -> Config:
    found, problems = parse(tomllib.loads(text), Path("/etc/primacy"))
    assert found is not None
    assert problems == []
    return found
