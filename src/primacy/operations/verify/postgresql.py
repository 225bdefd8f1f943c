"""Reads a node's PostgreSQL server through its Unix socket."""

from primacy.config import Config
from primacy.engines.postgresql.readers import Access
from primacy.model import NodeId
from primacy.node.adapters.postgresql import postgres_settings
from primacy.verification.postgresql.reader import PostgresReader


def reader_for(config: Config, node: NodeId) -> PostgresReader:
    return PostgresReader(Access.of_node(postgres_settings(config, node)))
