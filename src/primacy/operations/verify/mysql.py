"""Reads a node's MySQL or MariaDB server through its Unix socket."""

from functools import partial
from typing import cast

from primacy.config import Config
from primacy.engines.mariadb.server import connect_as_maintenance
from primacy.model import NodeId
from primacy.node.adapter import adapter_for
from primacy.node.adapters.mariadb import MariaDbAdapter
from primacy.verification.mysql.reader import MySqlReader


def reader_for(config: Config, node: NodeId) -> MySqlReader:
    """Return a reader that fingerprints the node's data, with primacy's maintenance account."""
    settings = cast(MariaDbAdapter, adapter_for(config)).settings(config, node)
    return MySqlReader(partial(connect_as_maintenance, settings))
