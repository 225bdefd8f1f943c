"""Finds the reader of a node's data."""

from pkgutil import resolve_name

from primacy.config import Config
from primacy.model import NodeId
from primacy.verification.model import Reader


def reader_for(config: Config, node: NodeId) -> Reader:
    """Return a reader of a node on this host. It connects on first use."""
    reader: Reader = resolve_name(config.engine.reader)(config, node)
    return reader
