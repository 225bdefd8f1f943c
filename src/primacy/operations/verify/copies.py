"""Finds the reader of a node's data."""

from pkgutil import resolve_name

from primacy.config import Config
from primacy.model import NodeId
from primacy.verification.model import Reader


def reader_for(config: Config, node: NodeId) -> Reader:
    """Return a reader that fingerprints the data of a node on this host. It connects when used.

    Each engine's entry names the function that builds it, as `module:function`.
    """
    reader: Reader = resolve_name(config.engine.reader)(config, node)
    return reader
